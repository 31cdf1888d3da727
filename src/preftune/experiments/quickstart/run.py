"""`preftune quickstart`: SFT, DPO and a reward model, and what each changes in the answers to new prompts.

It is sized for the bundled data, two CPU cores and a few minutes. Every stage is an ordinary `preftune train` run.
"""

from __future__ import annotations

import gc
import time
from pathlib import Path

import numpy as np
import torch
from rich.console import Console

from preftune.data import formats
from preftune.data.packing.chat import ChatTokenizer
from preftune.evaluation.reports.contents import EVALUATION_FILE
from preftune.evaluation.reports.page import write_quickstart
from preftune.experiments.quickstart import BUNDLED, QuickstartConfig, plan
from preftune.experiments.quickstart.answers import Generated, faults, fits, generate, likeness, rule_for
from preftune.experiments.quickstart.results import TITLES, HeldOut, Measured, summarise
from preftune.language import t
from preftune.models import load
from preftune.models.open import open_policy, open_reward_model
from preftune.models.values import response_values
from preftune.runs.device import compute_dtype, find_device
from preftune.runs.durable import replace_file
from preftune.runs.metrics import METRICS_FILE, read_metrics
from preftune.runs.progress import meter
from preftune.training.prepared import train

SHOWN = 2
"""Prompts whose answers are printed after each stage."""


def quickstart(config: QuickstartConfig, console: Console) -> None:
    """Run all stages into `config.output` and write `report.html`. Finished stages are not repeated."""
    output, device = Path(config.output), find_device()
    if config.model == BUNDLED and device.type == "cpu" and compute_dtype(config.precision, device) == torch.bfloat16:
        torch.set_num_threads(
            1
        )  # bf16 products of so small a model are done before a second thread is awake: two threads take longer
    source = load.locate(config.model)
    Path(source.whole)  # what must be downloaded comes before anything else
    start, earlier = time.monotonic(), _logged_seconds(output)
    _heading(console, "Data")
    for line in plan.divide(config, output / "data"):
        console.print(line, soft_wrap=True, markup=False, highlight=False)
    template = _without_thoughts(source, output)
    tokenizer = load.load_tokenizer(source, chat_template=template)
    held = _held_out(output, tokenizer)
    answers = {"base": _answers("base", config, held, tokenizer, console)}
    for stage in plan.STAGES:
        _heading(console, stage.title)
        prompts = sum(len(plan.read(output / "data", part)) for part in plan.parts(stage, config))
        train(stage.method, plan.config(stage, config, prompts, template), console)
        gc.collect()  # reference cycles would keep the model in memory
        if stage.method in TITLES:
            answers[stage.method] = _answers(stage.method, config, held, tokenizer, console)
    measured = _measured(config, held, tokenizer, answers)
    seconds = time.monotonic() - start
    content = summarise(config, measured, earlier + seconds)
    replace_file(output / EVALUATION_FILE, content.model_dump_json(indent=1).encode())
    page = write_quickstart(output)
    console.print(
        t("\n[bold]{headline}[/bold] {detail}", content.headline, content.detail), soft_wrap=True, highlight=False
    )
    console.print(t("\nDone in {seconds:.0f} seconds. Open {page}", seconds, page), soft_wrap=True, highlight=False)
    console.print("Next:")
    for line in content.next:
        console.print("  " + line, soft_wrap=True, highlight=False, markup=False)


def _without_thoughts(source: load.ModelSource, output: Path) -> str | None:
    """The file of a chat template for a model that may think before it answers, as Qwen 3 does: here it answers at once. None for others.

    The trained model keeps it. A quickstart that an earlier release began goes on as it was.
    """
    own, file = load.read_tokenizer(source).chat_template, output / "data/chat_template.jinja"
    if not isinstance(own, str) or "enable_thinking" not in own or ((output / "sft").exists() and not file.exists()):
        return None
    replace_file(file, f"{{% set enable_thinking = false %}}{own}".encode())
    return str(file)


def _logged_seconds(output: Path) -> float:
    """Time that earlier calls spent on the training steps in `output`."""
    logs = [file for stage in plan.STAGES if (file := output / stage.method / METRICS_FILE).exists()]
    return float(sum(row["seconds"] for file in logs for row in read_metrics(file)))


def _heading(console: Console, text: str) -> None:
    console.print(t("\n[bold]{title}[/bold]", t(text)), highlight=False)


def _held_out(output: Path, tokenizer: ChatTokenizer) -> HeldOut:
    """The held-out records that fit; the models answer each prompt once."""
    records = plan.read(output / "data", "held-out")
    by_id = {record.id: record for record in records}
    tokenized = tokenizer.tokenize(records, plan.SHARED["max_length"]).tokenized
    examples = [by_id[tokenized_record.id] for tokenized_record in tokenized]
    prompts = [formats.prompt_key(example) for example in examples]
    return HeldOut(tokenized, examples, prompts, [i for i, prompt in enumerate(prompts) if prompt not in prompts[:i]])


def _answers(
    name: str, config: QuickstartConfig, held: HeldOut, tokenizer: ChatTokenizer, console: Console
) -> list[Generated]:
    """One model's answers to the held-out prompts. The first ones are printed: they show what the last stage changed."""
    device = find_device()
    path = config.model if name == "base" else str(Path(config.output) / name / "final")
    model = open_policy(path, compute=compute_dtype(config.precision, device), device=device)
    asked = [held.examples[i] for i in held.answered]
    prompts = [example.prompt for example in asked]
    with meter(console, t("answers {when}", t(TITLES[name])), len(prompts)) as shown:
        written = generate(model, tokenizer, prompts, max_new_tokens=held.longest_answer, on_done=shown.at)
    del model
    gc.collect()
    for example, answer in list(zip(asked, written, strict=True))[:SHOWN]:
        for mark, text in (("?", example.question), (">", answer.text + ("" if answer.finished else " …"))):
            console.print(f"  {mark} {' '.join(text.split())}", soft_wrap=True, markup=False, highlight=False)
    return written


def _measured(
    config: QuickstartConfig, held: HeldOut, tokenizer: ChatTokenizer, answers: dict[str, list[Generated]]
) -> Measured:
    """Judge all answers, and let the reward model score the held-out responses."""
    device = find_device()
    compute = compute_dtype(config.precision, device)
    judge = open_reward_model(str(Path(config.output) / "reward/final"), compute=compute, device=device)
    rewards = response_values(judge, held.tokenized)
    rule, wrong, wrong_in_data = rule_for(config, held.examples), faults(answers["dpo"]), list[str]()
    if rule is None:
        records = lambda written: [answer.ended(tokenizer.turn_end).record() for answer in written]
        pairs = [(rewards[i][better], rewards[i][worse]) for i in held.answered for better, worse in [held.pair(i)]]
        rule = likeness(
            lambda written: np.concatenate(response_values(judge, records(written))), *zip(*pairs, strict=True)
        )
        base = open_policy(config.model, compute=compute, device=device)
        wrong, wrong_in_data = (
            faults(written, fits(base, written)) for written in (answers["dpo"], held.preferred_answers())
        )
    asked = [held.examples[i] for i in held.answered]
    marks = {name: rule.marks(written, asked) for name, written in answers.items()}
    return Measured(held, rewards, answers, rule, marks, wrong, wrong_in_data)
