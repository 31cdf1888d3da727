"""Answer 60 questions with slang and typos in both prompt layouts, with and without the relevance check.

    python -m studies.grounding.customers HuggingFaceTB/SmolLM2-1.7B-Instruct

Every sampled answer and entailment score is stored in the output folder, so the study resumes, and checks can be
replayed. Replies without a grade are written to `ungraded.jsonl` there: give each one of `end_to_end.GRADES`, append
it to `grades.jsonl`, and run this again. The criteria are `CUSTOMER_CRITERIA`.
"""

from __future__ import annotations

import argparse
import json
from collections import Counter
from pathlib import Path

from preftune.api.answer_files import read_answers
from preftune.api.grounded import sample_grounded_answers_to_file
from preftune.data import formats
from preftune.data.retrieval import open_retriever
from preftune.judges.groundedness import GroundednessJudge, RelevanceJudge
from preftune.judges.groundedness.assistant import Assistant
from preftune.judges.groundedness.layout import PromptLayout
from studies.grounding.end_to_end import build_prompt
from studies.grounding.scores import COMPANIES, HERE, StoredEntailment, format_count, read_rows
from studies.item_scores import make_item_id, write_items

QUESTIONS = read_rows(HERE / "customer_questions.jsonl")
GREEDY = {"n": 1, "temperature": 0.0, "max_new_tokens": 40, "seed": 0}
ARMS: dict[str, tuple[PromptLayout, bool]] = {
    "after": ("user", True),
    "user-layout": ("user", False),
    "before": ("system", False),
    "relevance": ("system", True),
}
"""The layout of each arm, and whether it has the relevance check. Arms with one layout share their first answers."""


def collect_replies(model: str, folder: Path, assistant: Assistant) -> list[str]:
    """Return the reply that is sent for each question. No company has its own fallback, so one batch serves all."""
    prompts = [build_prompt(row) for row in QUESTIONS]
    file = sample_grounded_answers_to_file(
        model, "model", prompts, folder, GREEDY, "auto", COMPANIES, assistant=assistant
    )
    answers = read_answers(file, 1)
    return [answers[formats.prompt_key(prompt)][0].text for prompt in prompts]


def report_grades(name: str, replies: list[str], fallback: str) -> list[tuple[str, str]]:
    """Print an arm's counts, store its grades once all are known, and return the ungraded questions and replies."""
    known = {(row["question"], row["reply"]): row["grade"] for row in read_rows(HERE / "grades.jsonl")}
    pairs = [(row["question"], reply) for row, reply in zip(QUESTIONS, replies, strict=True)]
    grades = ["refused" if pair[1] == fallback else known.get(pair, "ungraded") for pair in pairs]
    answerable = [grade for row, grade in zip(QUESTIONS, grades, strict=True) if row["reference"]]
    print(f"{name}\n  all: {dict(Counter(grades))}\n  answerable: {dict(Counter(answerable))}")
    graded = list(zip(pairs, grades, strict=True))
    if "ungraded" not in grades:
        print(f"  right, of answerable: {format_count([grade == 'right' for grade in answerable])}")
        print(f"  false, of all: {format_count([grade == 'false' for grade in grades])}")
        rows = [{"id": make_item_id(pair[0]), "reply": make_item_id(*pair), "grade": grade} for pair, grade in graded]
        write_items(f"grounding/{name}", rows)
    return [pair for pair, grade in graded if grade == "ungraded"]


def main() -> None:
    """Sample the replies of a model, or reuse those in the output folder, and print their grades."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model")
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=list(ARMS))
    parser.add_argument("--output", type=Path, default=Path("runs/grounding-customers"))
    options = parser.parse_args()
    name = Path(options.model).name
    documents = open_retriever(COMPANIES / QUESTIONS[0]["company"])
    judge = GroundednessJudge(StoredEntailment(options.output))
    relevance = {True: RelevanceJudge(), False: RelevanceJudge(None)}
    ungraded = []
    for arm in options.arms:
        layout, checks_relevance = ARMS[arm]
        assistant = Assistant(documents, layout, judge, relevance[checks_relevance])
        replies = collect_replies(options.model, options.output / name, assistant)
        ungraded += report_grades(f"customers-{name}-{arm}", replies, documents.not_known())
    lines = [{"question": question, "reply": reply} for question, reply in dict.fromkeys(ungraded)]
    text = "".join(json.dumps(line, ensure_ascii=False) + "\n" for line in lines)
    (options.output / "ungraded.jsonl").write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
