"""`preftune train weak_to_strong`: a weak supervisor, its labels, a strong student and a strong ceiling, compared on held-out records.

`weak/`, `student/` and `ceiling/` hold ordinary runs. A finished one is not repeated, so a stopped run continues anywhere.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from scipy.special import expit

from preftune.config.file import load as load_config
from preftune.config.run import RunConfig
from preftune.data import formats
from preftune.data.held_out import read_splits
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Comparison, Example
from preftune.errors import UserError
from preftune.evaluation.preferences import pairs_of
from preftune.evaluation.reports.weak import MODELS, RESULT_FILE, sentence
from preftune.experiments.weak.methods import WeakConfig
from preftune.language import t
from preftune.methods import METHODS, Method
from preftune.methods.process import outcomes
from preftune.models import load
from preftune.models.open import open_reward_model
from preftune.models.values import Values, response_values
from preftune.runs.device import compute_dtype
from preftune.runs.directory import FINAL
from preftune.runs.distributed import Processes, require_one_process
from preftune.runs.durable import replace_file
from preftune.runs.job import Job
from preftune.statistics import Estimate, accuracy_ci, as_json, clustered_ci
from preftune.training.check import Line
from preftune.training.prepared import PreparedRun, prepare, train

ITEMS = "held_out.jsonl"
"""Which held-out pairs or responses each model judged rightly."""
LEAST_GAP = 0.03
"""With a smaller gap between weak model and ceiling, the share that is recovered says nothing."""


class WeakToStrongRun(PreparedRun):
    """Three runs that train reward models, and their comparison."""

    def __init__(self, method: Method, config: WeakConfig, world: Processes) -> None:
        require_one_process("weak-to-strong training")
        self.config, self.world = config, world
        splits = read_splits(config)
        assert splits.held_out is not None
        self.held_out = splits.held_out.examples
        _require_judgements(self.held_out, config)
        self.first, self.second = halves(splits.train.examples, config.seed)
        load.locate(config.weak_model)
        self.notices, self.hashes = splits.notices, splits.hashes
        self.model_hash = load.fingerprint(load.locate(config.model))

    def check(self) -> Iterator[Line]:
        """The checks of the strong model's training."""
        config, method = _config(self.config, "ceiling", self.config.data.path)
        ceiling = prepare(method, config, self.world)
        yield Line("model and data", True, "\n".join([*ceiling.notices, str(ceiling.example)]))
        yield from ceiling.check()

    def train(self, job: Job) -> None:
        """Train the three models and print how much of the gap the student recovers."""
        config, console = self.config, job.console
        for part, examples in {"first": self.first, "second": self.second}.items():
            _write_records(job.output / f"{part}.jsonl", examples)
        for number, model in enumerate(MODELS, start=1):
            console.print(t("\n{number} of {all}: {what}", number, len(MODELS), WHAT[model]), soft_wrap=True)
            if model == "student":
                _write_records(job.output / "labels.jsonl", lambda: labelled(self.second, job, config))
            data = {"weak": "first", "student": "labels", "ceiling": "second"}[model]
            own, method = _config(config, model, (str(job.output / f"{data}.jsonl"),))
            train(method, own, console)
        answers = judged(self.held_out, job, config)
        replace_file(job.output / ITEMS, "".join(json.dumps(row) + "\n" for row in answers).encode())
        result = as_json(
            {name: {"value": one.value, "low": one.low, "high": one.high} for name, one in compare(answers).items()}
        )
        replace_file(job.output / RESULT_FILE, json.dumps(result, indent=1).encode())
        console.print(f"\n{sentence(result)}", soft_wrap=True)
        job.log(
            len(MODELS), "eval", {key: value["value"] for key, value in result.items() if value["value"] is not None}
        )
        shutil.rmtree(job.output / FINAL, ignore_errors=True)
        shutil.copytree(job.output / "student" / FINAL, job.output / FINAL)


WHAT = {
    "weak": "the weak model learns from the true labels of one half of the records.",
    "student": "the strong model learns from the weak model's labels of the other half.",
    "ceiling": "a second strong model learns from the true labels of that half.",
}


def halves(examples: Sequence[Example], seed: int) -> tuple[list[Example], list[Example]]:
    """The records in two halves; all records of a prompt are in the same one."""
    first, second = formats.split_by_prompt(examples, 0.5, seed + 1)
    if not first or not second:
        raise UserError("two prompts or more are needed, for the weak and the strong model", where="data")
    return first, second


def _require_judgements(held_out: Sequence[Example], config: WeakConfig) -> None:
    """Refuse held-out records on which no model could be judged: it would be noticed after all three trainings only."""
    rated = lambda one: isinstance(one.score, int | float) and 0 <= one.score <= 1
    labelled = lambda example: any(one.label is not None or rated(one) for one in example.responses)
    compared = lambda example: bool(formats.strict_pairs(example))
    known = compared if config.method.learns == "reward" else labelled
    if not any(map(known, held_out)):
        needs = METHODS[config.method.learns].needs
        fix = "Set method.learns to what the records have: comparisons, or labels."
        raise UserError(
            t("no held-out record has what the models learn: {needs}", needs),
            where="eval_data" if config.eval_data else "data",
            fix=fix,
        )


def _config(config: WeakConfig, model: str, data: Sequence[str]) -> tuple[RunConfig, str]:
    """The config of one of the three trainings, and its method."""
    settings = config.method
    method = METHODS[settings.learns]
    own: dict[str, Any] = {
        "use": method.name,
        "model": config.weak_model if model == "weak" else config.model,
        "data": {
            "path": list(data),
            **{name: getattr(config.data, name) for name in ("template", "system", "on_error")},
        },
        "output": str(Path(config.output) / model),
        "method": {"confidence": settings.confidence} if model == "student" else {},
    }
    if model == "weak" and config.weak_lr is not None:
        own["lr"] = config.weak_lr
    alone: dict[str, Any] = {
        "eval_data": None,
        "eval_fraction": 0.0,
        "eval_every": None,
        "best_metric": None,
        "early_stopping": None,
    }
    alone |= {"best_mode": "min", "resume": "auto", "restart": False, "report_to": (), "show_responses": 0}
    shared = config.model_dump(mode="json", include=set(RunConfig.model_fields))
    return load_config(method.config, None, base={**shared, **own, **alone}), method.name


def _write_records(path: Path, examples: Any) -> None:
    """Write the records once; a function is called for them only then."""
    if not path.exists():
        formats.write(examples() if callable(examples) else examples, path)


def _scores(
    model: Path, examples: Sequence[Example], job: Job, config: WeakConfig
) -> tuple[list[TokenizedRecord], Values]:
    """The records that the model can read, as it reads them, and its scores."""
    source = load.locate(str(model))
    tokenizer = load.load_tokenizer(source)
    tokenized = tokenizer.tokenize(examples, config.max_length, on_error="skip").tokenized
    reward = open_reward_model(source, compute=compute_dtype("fp32", job.world.device), device=job.world.device)
    return tokenized, response_values(reward, tokenized, config.tokens_per_microbatch)


def labelled(examples: Sequence[Example], job: Job, config: WeakConfig) -> list[Example]:
    """The records with the weak model's probabilities in the place of the true labels, for the same pairs or responses."""
    tokenized, scores = _scores(job.output / "weak" / FINAL, examples, job, config)
    scores_of = {record.where: (record, values) for record, values in zip(tokenized, scores, strict=True)}
    made = []
    for example in examples:
        if example.where not in scores_of:
            continue
        record, values = scores_of[example.where]
        plain = tuple(replace(one, score=None, rank=None, label=None, steps=(), spans=()) for one in example.responses)
        if config.method.learns == "reward":
            pairs = zip(*np.nonzero(np.triu(record.preference + record.preference.T)), strict=True)
            judged = tuple(
                Comparison(int(i), int(j), float(expit(values[i] - values[j])), annotator="weak") for i, j in pairs
            )
            made.append(replace(example, responses=plain, comparisons=judged))
        else:
            responses = tuple(replace(one, score=float(value)) for one, value in zip(plain, values, strict=True))
            made.append(replace(example, responses=responses, comparisons=()))
    return made


def judged(examples: Sequence[Example], job: Job, config: WeakConfig) -> list[dict[str, Any]]:
    """One row for each held-out pair or response: its record, and for each model 1 if it judges it rightly, 0 if not, 0.5 for a tie.

    `prompt` is the same for all records of a prompt. What only some of the models can read is left out: their tokens differ.
    """
    right: dict[str, dict[tuple[str, int, int], float]] = {}
    for model in MODELS:
        tokenized, scores = _scores(job.output / model / FINAL, examples, job, config)
        places = [record.where for record in tokenized]
        if config.method.learns == "reward":
            pairs = pairs_of(tokenized)
            gaps = pairs.gaps(scores)
            keys = zip(pairs.of(places).tolist(), pairs.better.tolist(), pairs.worse.tolist(), strict=True)
            right[model] = dict(zip(keys, ((gaps > 0) + 0.5 * (gaps == 0)).tolist(), strict=True))
        else:
            right[model] = {}
            for place, record, own in zip(places, tokenized, scores, strict=True):
                labels = outcomes(record)
                for n in np.flatnonzero(~np.isnan(labels) & (labels != 0.5)).tolist():
                    right[model][place, n, n] = float((own[n] > 0.5) == (labels[n] > 0.5))
    prompts = {example.where: formats.prompt_key(example) for example in examples}
    common = [key for key in right["weak"] if all(key in one for one in right.values())]
    return [
        {"record": key[0], "prompt": prompts[key[0]], **{model: right[model][key] for model in MODELS}}
        for key in common
    ]


def compare(answers: Sequence[Mapping[str, Any]]) -> dict[str, Estimate]:
    """Accuracy of the three models over the rows of `judged`, and the share of the gap that the student recovers, with intervals.

    Every resample of prompts gives all three accuracies, so the interval of the share knows that they were measured on the same records.
    """
    clusters = [row["prompt"] for row in answers]
    right = {model: np.array([row[model] for row in answers], dtype=float) for model in MODELS}
    figures = {name: accuracy_ci(2 * own - 1, clusters) for name, own in right.items()}
    gap = lambda at: recovered(*(own[at].mean() for own in right.values()))
    return {**figures, "recovered": clustered_ci(gap, len(answers), clusters)}


def recovered(weak: float, student: float, ceiling: float) -> float:
    """(student - weak) / (ceiling - weak): 0 as good as its supervisor, 1 as good as with true labels. NaN if there is hardly a gap.

    >>> round(recovered(0.60, 0.78, 0.92), 4)
    0.5625
    """
    return float((student - weak) / (ceiling - weak)) if ceiling - weak >= LEAST_GAP else float("nan")
