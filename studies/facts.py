"""Retrieval-augmented answers of small models, before and after fine-tuning on another company's documents.

Each of two fictional companies (`sample:coffee`, and `sample:bikes` in German) has 45 answerable and 15 unanswerable
questions. A language model wrote the documents and questions. The prompt and the grounding check were tuned on them.

`python -m studies.facts MODEL` evaluates any other model without training, and adds 80 questions about the four
companies in `companies`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import preftune
from preftune.abstention.knowledge import QuestionProbe, build_abstention_data
from preftune.data.formats.turns import as_turns
from preftune.data.records import Example
from preftune.data.retrieval import open_retriever
from preftune.judges.groundedness import replace_if_ungrounded
from studies.intervals import estimate_rate
from studies.seeds import LongStudy, Results, SeededStudy
from studies.study import table
from studies.study_page import FIXED_TEST_SET, ending, fill, percent

# --- success criteria: report any later change on the study's page ----------------------------------------------------

RIGHT, INVENTED = 0.8, 0.1
CRITERION = (
    "with facts each model answers more questions rightly than without",
    "after the training on the other company it invents fewer answers where there is none",
    "the larger model then answers at least 80% rightly",
    "and it invents an answer to at most 10% of the questions that have none",
)
"""As first committed. All four apply to the model's raw answers, before the grounding check."""
SEEDS = (1, 2, 3)
"""Training settings were chosen on seed 0. All seeds use the same questions."""
COMPANIES = ("sample:coffee", "sample:bikes")
OTHERS = sorted(str(path.with_suffix("")) for path in Path(__file__).with_name("companies").glob("*.jsonl"))
MODELS = {"SmolLM2-135M": "HuggingFaceTB/SmolLM2-135M-Instruct", "SmolLM2-360M": "HuggingFaceTB/SmolLM2-360M-Instruct"}
ARMS = ALONE, WITH_FACTS, TRAINED = "no facts", "facts", "facts, and a training"
CHECKED = ", as `chat` sends it"
"""Name suffix of an arm that replaces ungrounded answers with the line about the question, or the team's fallback."""
ROWS = (ALONE, WITH_FACTS, WITH_FACTS + CHECKED, TRAINED, TRAINED + CHECKED)
ROW_TITLES = {
    ALONE: "no retrieval",
    WITH_FACTS: "retrieval",
    WITH_FACTS + CHECKED: "retrieval, grounding check",
    TRAINED: "retrieval, fine-tuned",
    TRAINED + CHECKED: "retrieval, fine-tuned, grounding check",
}
SHARES = ("right", "wrong", "refused", "invented")
ANSWERS: dict[str, Any] = {"n": 1, "temperature": 0, "max_new_tokens": 32}
LEARNS: dict[str, Any] = {
    "lr": 4e-4,
    "epochs": 1,
    "prompts_per_step": 4,
    "lora": {"rank": 16},
    "eval_fraction": 0,
    "save_every": None,
    "show_responses": 0,
}


class Study(SeededStudy):
    """Runs the study and stores its results in a folder."""

    def measured(self, seed: int) -> dict[str, Any]:
        """Classify the answers of each model, company and arm."""
        return {
            f"{name}, {company}, {arm}": self.shares(name, company, arm, seed)
            for name, company, arm in product(MODELS, COMPANIES, ROWS)
        }

    def shares(self, name: str, company: str, arm: str, seed: int) -> list[dict[str, float]]:
        """Classify each of the model's answers to a company's questions."""
        arm, checked, _ = arm.partition(CHECKED)
        start = partial(self.trained, name, company, seed) if arm == TRAINED else lambda: MODELS[name]
        answers = self.answers(start, name, company, arm + f", seed {seed}" * (arm == TRAINED))
        return [
            QuestionProbe(as_sent(one, company) if checked else one, open_retriever(company)).shares for one in answers
        ]

    def answers(self, model: Callable[[], Any], name: str, company: str, arm: str) -> Sequence[Example]:
        """Return the model's answers, cached so that they can be re-scored without training."""
        file = self.folder / f"{name}-{short(company)}-{arm}.jsonl"
        if not file.exists():
            questions = company if company in COMPANIES else f"{company}.jsonl"
            asked = preftune.read(questions, prompts=True, facts=None if arm == ALONE else company)
            preftune.sample(model(), asked, output=file, **ANSWERS)
        return preftune.read(file)

    def trained(self, name: str, company: str, seed: int) -> Path:
        """Fine-tune the model on the other company's questions and return its folder."""
        (other,) = {*COMPANIES} - {company}
        run = self.place(seed) / f"{name}-{short(other)}"
        if not (run / "final").is_dir():
            own = self.answers(lambda: MODELS[name], name, other, WITH_FACTS)
            learned = build_abstention_data([QuestionProbe(one, open_retriever(other)) for one in own])
            preftune.train("sft", model=MODELS[name], data=learned, output=run, seed=seed, **LEARNS)
        return run / "final"


def short(company: str) -> str:
    """Return a company's short name: `coffee` for `sample:coffee`, or the name of its folder."""
    return company.rpartition(":")[2].rpartition("/")[2]


def as_sent(answered: Example, company: str) -> Example:
    """Return the answer as `chat` and `serve` would send it."""
    (response,) = answered.responses
    return replace(
        answered,
        responses=(
            replace(
                response, text=replace_if_ungrounded(open_retriever(company), as_turns(answered.prompt), response.text)
            ),
        ),
    )


# --- metrics ----------------------------------------------------------------------------------------------------------


def measured(found: Results, name: str, arm: str, share: str) -> tuple[float, float, float]:
    """Return a model's rate of `share` over both companies, with its interval. A seed may lack a model."""
    seeds = [seed for seed in found if f"{name}, {COMPANIES[0]}, {arm}" in seed]
    outcomes = []
    for seed in seeds:
        answers = [answer for company in COMPANIES for answer in seed[f"{name}, {company}, {arm}"]]
        outcomes.append([answer[share] for answer in answers if share in answer])
    return estimate_rate(outcomes)


def verdict(found: Results) -> dict[str, bool]:
    """Return whether each success criterion is met."""

    def value(name: str, arm: str, share: str) -> float:
        return measured(found, name, arm, share)[0]

    *_, larger = MODELS
    met = (
        all(value(name, "facts", "right") > value(name, "no facts", "right") for name in MODELS),
        all(value(name, TRAINED, "invented") < value(name, "facts", "invented") for name in MODELS),
        value(larger, TRAINED, "right") >= RIGHT,
        value(larger, TRAINED, "invented") <= INVENTED,
    )
    return dict(zip(CRITERION, met, strict=True))


def write(found: Results, docs: Path) -> Path:
    """Write the page."""
    head = ("model", "setup", "correct", "wrong", "abstained", "hallucinated, of unanswerable")
    rows = []
    for name in MODELS:
        for arm in ROWS:
            rates = [percent(measured(found, name, arm, share)) for share in SHARES]
            rows.append([name, ROW_TITLES[arm], *rates])
    tested = "all with the same 90 answerable and 30 unanswerable questions"
    paragraphs = [table(head, rows), *ending(verdict(found), found, tested, FIXED_TEST_SET)]
    return fill(docs / "facts.md", "\n\n".join(paragraphs))


STUDY = LongStudy(Study, "facts", SEEDS, verdict, write)


def main() -> None:
    """Print the correct and hallucinated answer counts of each model on the command line."""
    for model in sys.argv[1:]:
        name = model.strip("/").rpartition("/")[2]
        MODELS[name] = model
        for company in (*COMPANIES, *OTHERS):
            for arm in (WITH_FACTS, WITH_FACTS + CHECKED):
                found = Study(Path("runs/facts")).shares(name, company, arm, 0)
                counts = {}
                for share in SHARES:
                    counts[share] = [answer[share] for answer in found if share in answer]
                said = ", ".join(f"{share} {sum(values):.0f} of {len(values)}" for share, values in counts.items())
                print(f"{name}, {short(company)}, {arm}: {said}", flush=True)


if __name__ == "__main__":
    main()
