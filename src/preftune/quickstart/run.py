"""Run the quickstart's stages (SFT, DPO, reward model), and evaluate the answers to held-out prompts after each.

It is sized to take a few minutes on two CPU cores with the bundled data. Each stage is an ordinary training run.
"""

from __future__ import annotations

import gc
import time
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from rich.console import Console

from preftune.data import formats
from preftune.data.packing.chat import ChatTokenizer
from preftune.evaluation.reports.page import write_quickstart_report
from preftune.evaluation.reports.schemas import EVALUATION_FILE
from preftune.language import t
from preftune.models import load
from preftune.models.open import open_policy, open_reward_model
from preftune.models.values import compute_response_values
from preftune.quickstart import DEFAULT_MODEL, QuickstartConfig, plan, restore_legacy_data
from preftune.quickstart.answers import (
    GeneratedAnswer,
    find_faults,
    generate_answers,
    make_likeness_rule,
    mark_prompt_specific,
    select_grading_rule,
)
from preftune.quickstart.relevance import add_relevance_check
from preftune.quickstart.results import MODEL_TITLES, HeldOutSet, QuickstartEvaluation, build_report
from preftune.runs.metrics import METRICS_FILE, read_metrics
from preftune.training.prepared import train_run
from preftune.utils.device import compute_dtype, find_device
from preftune.utils.durable import write_atomically
from preftune.utils.progress import meter

PRINTED_EXAMPLES = 2
"""Number of prompts whose answers are printed after each stage."""


def run_quickstart(config: QuickstartConfig, console: Console) -> None:
    """Run all stages into `config.output` and write `report.html`. Finished stages are not repeated."""
    config = restore_legacy_data(config)
    output = Path(config.output)
    device = find_device()
    if (
        config.model == DEFAULT_MODEL
        and device.type == "cpu"
        and compute_dtype(config.precision, device) == torch.bfloat16
    ):
        # One thread is faster: this model's bf16 matmuls finish before a second thread wakes up.
        torch.set_num_threads(1)
    source = load.locate_model(config.model)
    Path(source.whole)  # trigger any download before anything else
    start = time.monotonic()
    previous_seconds = _sum_logged_seconds(output)
    _print_heading(console, "Data")
    for line in plan.split_dataset(config, output / "data"):
        console.print(line, soft_wrap=True, markup=False, highlight=False)
    template = _write_no_reasoning_template(source, output)
    tokenizer = load.load_tokenizer(source, chat_template=template)
    held = _load_held_out(output, tokenizer)
    answers = {"base": _generate_and_print("base", config, held, tokenizer, console)}
    for stage in plan.STAGES:
        _print_heading(console, stage.title)
        prompts = sum(len(plan.read_split(output / "data", part)) for part in plan.get_stage_splits(stage, config))
        train_run(stage.method, plan.build_stage_config(stage, config, prompts, template), console)
        gc.collect()  # reference cycles would keep the model in memory
        if stage.method in MODEL_TITLES:
            answers[stage.method] = _generate_and_print(stage.method, config, held, tokenizer, console)
    measured = _evaluate_answers(config, held, tokenizer, answers)
    seconds = time.monotonic() - start
    content = build_report(config, measured, previous_seconds + seconds)
    write_atomically(output / EVALUATION_FILE, content.model_dump_json(indent=1).encode())
    page = write_quickstart_report(output)
    console.print(
        t("\n[bold]{headline}[/bold] {detail}", content.headline, content.detail), soft_wrap=True, highlight=False
    )
    console.print(t("\nDone in {seconds:.0f} seconds. Open {page}", seconds, page), soft_wrap=True, highlight=False)
    console.print("Next:")
    for line in content.next:
        console.print("  " + line, soft_wrap=True, highlight=False, markup=False)


def _write_no_reasoning_template(source: load.ModelSource, output: Path) -> str | None:
    """Write a chat template that turns off a hybrid model's reasoning (Qwen 3), and return its path; None for others.

    The trained model keeps this template. A quickstart that an older release started resumes without it.
    """
    template = load.read_tokenizer(source).chat_template
    file = output / "data/chat_template.jinja"
    if not isinstance(template, str) or "enable_thinking" not in template:
        return None
    if (output / "sft").exists() and not file.exists():
        return None
    write_atomically(file, f"{{% set enable_thinking = false %}}{template}".encode())
    return str(file)


def _sum_logged_seconds(output: Path) -> float:
    """Return the time that previous invocations spent on the training steps in `output`."""
    rows = []
    for stage in plan.STAGES:
        file = output / stage.method / METRICS_FILE
        if file.exists():
            rows += read_metrics(file)
    return float(sum(row["seconds"] for row in rows))


def _print_heading(console: Console, text: str) -> None:
    console.print(t("\n[bold]{title}[/bold]", t(text)), highlight=False)


def _load_held_out(output: Path, tokenizer: ChatTokenizer) -> HeldOutSet:
    """Load the held-out records that fit `max_length`, and select one per prompt for the models to answer."""
    records = plan.read_split(output / "data", "held-out")
    by_id = {record.id: record for record in records}
    tokenized = tokenizer.tokenize(records, plan.SHARED_SETTINGS["max_length"]).tokenized
    examples = [by_id[tokenized_record.id] for tokenized_record in tokenized]
    prompts = [formats.prompt_key(example) for example in examples]
    return HeldOutSet(
        tokenized, examples, prompts, [i for i, prompt in enumerate(prompts) if prompt not in prompts[:i]]
    )


def _generate_and_print(
    name: str, config: QuickstartConfig, held: HeldOutSet, tokenizer: ChatTokenizer, console: Console
) -> list[GeneratedAnswer]:
    """Generate one model's answers to the held-out prompts, and print the first few to show the stage's effect."""
    device = find_device()
    path = config.model if name == "base" else str(Path(config.output) / name / "final")
    model = open_policy(path, compute=compute_dtype(config.precision, device), device=device)
    examples = [held.examples[i] for i in held.answered]
    prompts = [example.prompt for example in examples]
    with meter(console, t("answers {when}", t(MODEL_TITLES[name])), len(prompts)) as progress:
        answers = generate_answers(model, tokenizer, prompts, max_new_tokens=held.longest_answer, report=progress.at)
    del model
    gc.collect()
    for example, answer in list(zip(examples, answers, strict=True))[:PRINTED_EXAMPLES]:
        for mark, text in (("?", example.question), (">", answer.display_text)):
            console.print(f"  {mark} {' '.join(text.split())}", soft_wrap=True, markup=False, highlight=False)
    return answers


def _evaluate_answers(
    config: QuickstartConfig, held: HeldOutSet, tokenizer: ChatTokenizer, answers: dict[str, list[GeneratedAnswer]]
) -> QuickstartEvaluation:
    """Grade all generated answers, and score the held-out responses with the reward model."""
    device = find_device()
    compute = compute_dtype(config.precision, device)
    judge = open_reward_model(str(Path(config.output) / "reward/final"), compute=compute, device=device)
    rewards = compute_response_values(judge, held.tokenized)
    rule = select_grading_rule(config, held.examples)
    final_faults = find_faults(answers["dpo"])
    data_faults: list[str] = []
    if rule is not None and config.about_tone:
        rule = add_relevance_check(rule)
    if rule is None:

        def score(generated: Sequence[GeneratedAnswer]) -> np.ndarray:
            records = [answer.ended(tokenizer.turn_end).record() for answer in generated]
            return np.concatenate(compute_response_values(judge, records))

        preferred_scores = []
        rejected_scores = []
        for i in held.answered:
            better, worse = held.pair(i)
            preferred_scores.append(rewards[i][better])
            rejected_scores.append(rewards[i][worse])
        rule = make_likeness_rule(score, preferred_scores, rejected_scores)
        base = open_policy(config.model, compute=compute, device=device)
        preferred = held.preferred_answers()
        final_faults = find_faults(answers["dpo"], mark_prompt_specific(base, answers["dpo"]))
        data_faults = find_faults(preferred, mark_prompt_specific(base, preferred))
    examples = [held.examples[i] for i in held.answered]
    marks = {name: rule.marks(generated, examples) for name, generated in answers.items()}
    return QuickstartEvaluation(held, rewards, answers, rule, marks, final_faults, data_faults)
