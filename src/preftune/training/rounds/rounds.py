"""Rounds of sampling, scoring, selecting and training.

`rounds/R/` holds round R: its samples, their scores, what was selected, and the training run; `evaluation/R/` what the model after R rounds
(0: the starting model) answers to the held-out prompts. A step whose file exists is not repeated, so a killed run continues anywhere.
"""

from __future__ import annotations

import gc
import json
import shutil
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch

from preftune.config.file import load as load_config
from preftune.config.rollout import EngineName
from preftune.config.run import RunConfig
from preftune.data import formats
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.judges.judge import Opened, header, score, without_score
from preftune.judges.selection import best_of_n_curve, with_scores
from preftune.language import t
from preftune.methods import find
from preftune.methods.rounds import RoundsConfig, judged
from preftune.models import load
from preftune.runs.directory import CHECKPOINTS, FINAL
from preftune.runs.durable import failpoint, replace_file
from preftune.runs.job import Job
from preftune.runs.metrics import Kind, read_metrics
from preftune.runs.progress import peak_memory
from preftune.sampling.draw import sample_to_file
from preftune.sampling.journal import partial as partial_file
from preftune.sampling.journal import work_through
from preftune.sampling.responder import Responder
from preftune.sampling.sampling import Sampling
from preftune.training.prepared import train
from preftune.training.responses import write_responses
from preftune.training.rounds.scores import (
    change,
    divergence,
    evaluated,
    log_ratios,
    merged,
    penalised,
    score_words,
    scores_of,
    sentence,
)

FACTS = "facts.json"
"""Figures of a finished round or evaluation."""
PENALISED = "penalised.jsonl"
"""Records with the scores that choose responses, if those are not the judge's own."""


@dataclass
class Rounds:
    """A run in rounds under way."""

    job: Job
    config: RoundsConfig
    prompts: Sequence[Example]
    held_out: Sequence[Example]
    judge: Opened
    compute: torch.dtype

    def __post_init__(self) -> None:
        self.world = self.job.world
        self._responder: Responder | None = None
        self._agreement: dict[str, float] = {}

    def run(self) -> dict[str, Any]:
        """Every round, with an evaluation before the first and after each; returns how the held-out score changed from first to last."""
        if self.job.directory is not None:
            self.job.directory.metrics.truncate(-1)  # its rows are written again from the facts
        evaluations = []
        for number in range(self.config.rounds + 1):
            if number:
                self._log(number, "train", self._round(number))
            if self.held_out:
                facts = self._evaluate(number)
                evaluations.append(facts["scores"])
                self._log(number, "eval", facts)
                self.job.console.print(
                    t("Held out, after {number} rounds: {figures}", number, score_words(facts)), soft_wrap=True
                )
        self._compare_server()
        self._write_responses()
        return change(evaluations[0], evaluations[-1]) if evaluations else {}

    def _write_responses(self) -> None:
        """Show in the report what the first and the last model answered to some held-out prompts."""
        if not self.world.first or not self.held_out or not self.config.show_responses:
            return
        sides = (
            list(formats.read(self.folder("evaluation", number) / "samples.jsonl").examples)
            for number in (0, self.config.rounds)
        )
        before, after = (examples[: self.config.show_responses] for examples in sides)
        texts = {
            when: [e.responses[0].text for e in examples] for when, examples in (("before", before), ("after", after))
        }
        write_responses(self.job.output, before, texts, held_out=True)

    def folder(self, kind: str, number: int) -> Path:
        """The folder of round `number`, or of the evaluation after it."""
        return self.job.output / kind / str(number)

    def close(self) -> None:
        """End the sampling server, if there is one."""
        if self._responder is not None:
            self._responder.close()

    # --- one round: sample, score, select, train --------------------------------------------------------------------------------

    def _round(self, number: int) -> dict[str, Any]:
        """Round `number`, counted from 1: from the model before it to the model after it."""
        folder, config, console = self.folder("rounds", number), self.config, self.job.console
        if self.world.share((folder / FACTS).exists()):
            return _read(folder / FACTS)
        start = time.monotonic()
        prompts, title = self._prompts(number), t("Round {number} of {rounds}", number, config.rounds)
        console.print(
            t("{title}: {n} responses to each of {prompts} prompts.", title, config.rollout.n, len(prompts)),
            soft_wrap=True,
        )
        seed = int(np.random.SeedSequence([config.seed, number]).generate_state(1)[0])
        sampled = self._sample(
            folder / "samples.jsonl", number - 1, prompts, config.rollout.n, self._sampling(number), seed
        )
        scored = self._penalise(folder / PENALISED, self._score(folder / "scored.jsonl", sampled), number)
        facts = self._select(folder / "selected.jsonl", scored, number)
        console.print(f"{title}: {sentence(facts)}", soft_wrap=True)
        facts |= self._train(folder, number)
        facts |= {"seconds": round(time.monotonic() - start, 3), "peak_memory": peak_memory()}
        failpoint("round.trained")
        self.write(folder / FACTS, facts)
        failpoint("round.written")
        if self.world.first:
            shutil.rmtree(folder / "train" / CHECKPOINTS, ignore_errors=True)
        if self.world.first and not config.keep_models:
            for old in range(1, number):
                shutil.rmtree(self.folder("rounds", old) / "train" / FINAL, ignore_errors=True)
        return facts

    def _evaluate(self, number: int) -> dict[str, Any]:
        """The judge's scores of what the model after `number` rounds answers to the held-out prompts."""
        folder, rollout = self.folder("evaluation", number), self.config.rollout
        if self.world.share((folder / FACTS).exists()):
            return _read(folder / FACTS)
        start = time.monotonic()
        sampling = replace(self._sampling(number), temperature=rollout.eval_temperature)
        sampled = self._sample(
            folder / "samples.jsonl", number, self.held_out, rollout.eval_n, sampling, self.config.seed
        )
        facts = evaluated(self._score(folder / "scored.jsonl", sampled))
        facts |= {"seconds": round(time.monotonic() - start, 3), "peak_memory": peak_memory()}
        self.write(folder / FACTS, facts)
        return facts

    def _sample(
        self, output: Path, rounds: int, examples: Sequence[Example], n: int, sampling: Sampling, seed: int
    ) -> list[Example]:
        """Responses of the model after `rounds` rounds, as records."""
        if self.world.share(output.exists()):
            return list(formats.read(output).examples)
        model = self._model(rounds)
        source = load.locate(model)
        facts = {"model": load.fingerprint(source), "precision": str(self.compute)}
        facts |= {"engine": "vllm"} if self.config.rollout.engine is EngineName.vllm else {}
        draws, seen = dict[str, int](), Counter[str]()
        for example in examples:  # where each row counts, a prompt may be in several
            key = formats.prompt_key(example)
            draws[example.id], seen[key] = n * seen[key], seen[key] + 1
        sample = lambda file, part: sample_to_file(
            file,
            part,
            n,
            sampling,
            seed,
            facts=facts,
            source=source.name,
            draws=draws,
            open_sampler=lambda: self._responder_of(model).open(),
            console=self.job.console,
            stop=self.job.stop,
        )
        sampled = self._spread(output, examples, sample, alone=self.config.rollout.engine is EngineName.vllm)
        self._phase_done("sampled")
        return sampled

    def _score(self, output: Path, examples: Sequence[Example]) -> list[Example]:
        """The records with the judge's scores."""
        if self.world.share(output.exists()):
            return list(formats.read(output).examples)

        def score_part(file: Path, part: Sequence[Example]) -> list[Example]:
            with partial_file(file, header(part, self.judge)) as journal:
                scoring = lambda **progress: score(part, self.judge.judge, journal, **progress)
                scored = work_through(scoring, self.job.console, "records", len(part), stop=self.job.stop)
                formats.write(scored, file)
            return scored

        scored_records = self._spread(output, examples, score_part)
        self._phase_done("scored")
        return scored_records

    def _spread(
        self,
        output: Path,
        examples: Sequence[Example],
        make: Callable[[Path, Sequence[Example]], list[Example]],
        *,
        alone: bool = False,
    ) -> list[Example]:
        """The records that `make(file, examples)` writes and returns: each process makes its part, or the first one `alone` makes all."""
        if self.world.size == 1:
            return make(output, examples)
        own, file = (
            (examples if self.world.first else []) if alone else self.world.part(examples),
            self.world.own_file(output),
        )
        finished = lambda: list(formats.read(file).examples) if file.exists() else make(file, own)
        made = [example for part in self.world.gather_results(lambda: finished() if own else []) for example in part]
        if self.world.first:
            formats.write(made, output)
        self.world.share(None)
        file.unlink(missing_ok=True)
        return made

    def _penalise(self, output: Path, scored: list[Example], number: int) -> list[Example]:
        """The records with the scores that choose responses: the judge's, less the divergence from the reference if the method asks so."""
        beta = self.config.method.penalty
        if not beta:
            return scored
        if self.world.share(output.exists()):
            return list(formats.read(output).examples)
        self._compare_server()
        model, reference, config = self._model(number - 1), self.config.reference or self.config.model, self.config
        ratios = [np.zeros(len(example.responses)) for example in scored]
        if model != reference:
            tokenizer = self._responder_of(model).tokenizer
            sides = (lambda: self._responder_of(model).policy), (lambda: self._responder_of(reference).policy)
            ratios = self.world.spread(
                scored,
                lambda part: log_ratios(part, *sides, tokenizer, config.max_length, config.tokens_per_microbatch),
            )
        records = penalised(scored, ratios, beta)
        if self.world.first:
            formats.write(records, output)
        self._phase_done("penalised")
        return records

    def _select(self, output: Path, scored: Sequence[Example], number: int) -> dict[str, Any]:
        """Write the records to learn, from this round's responses or from all rounds'; returns what that did to the scores."""
        pool = list(scored)
        if self.config.pool == "all":
            name = PENALISED if self.config.method.penalty else "scored.jsonl"
            earlier = (formats.read(self.folder("rounds", r) / name).examples for r in range(1, number))
            pool = merged([*(example for examples in earlier for example in examples), *scored])
        known, unscored = [scores for e in scored if (scores := scores_of(e))], without_score(scored)
        where = str(output.with_name("scored.jsonl"))
        if not known:
            what = t("the judge could score none of the {unscored} responses of round {number}", unscored, number)
            raise UserError(what, where=where, fix="Take a judge that can, or other prompts.")
        total = sum(len(e.responses) for e in pool)
        selection = self.config.method.select(with_scores(pool)[0], self.config.seed + number)
        if not selection.examples:
            raise UserError(
                t("round {number} leaves nothing to learn: none of {total} responses is kept", number, total),
                where=where,
                fix="Sample more or longer responses, lower method.at_least, or start from a model that can do some of the task.",
            )
        if self.world.first and not output.exists():
            formats.write(selection.examples, output)
        self.world.share(None)
        failpoint("round.selected")
        chosen = [judged(r) for e in selection.examples for r in e.responses]
        return {
            "responses": total,
            "selected": len(selection.after),
            "records": len(selection.examples),
            "prompts_without": selection.prompts_without,
            "score_sampled": float(np.concatenate(known).mean()),
            "score_selected": float(np.mean(chosen)),
            **divergence(scored),
            "unscorable": unscored / sum(len(e.responses) for e in scored),
            "best_of_n": best_of_n_curve(known),
        }

    def _train(self, folder: Path, number: int) -> dict[str, Any]:
        """Train on the selected records, by an ordinary run in the round's folder."""
        self._compare_server()
        self._responder = None
        gc.collect()
        base = self._model(number - 1) if self.config.start == "last" else self.config.model
        name, config = training_config(self.config, base, folder / "selected.jsonl", folder / "train")
        train(name, config, self.job.console)
        steps = [row for row in read_metrics(folder / "train" / "metrics.jsonl") if row["kind"] == "train"]
        return {
            "steps": len(steps),
            "loss": steps[-1]["loss"],
            "tokens": sum(row["tokens"] for row in steps),
            **self._agreement,
        }

    # --- what they need ---------------------------------------------------------------------------------------------------------

    def _model(self, rounds: int) -> str:
        """The model after this many rounds."""
        if rounds == 0:
            return self.config.model
        own = self.folder("rounds", rounds) / "train" / FINAL
        return str(own if own.is_dir() else self.job.output / FINAL)

    def _responder_of(self, model: str) -> Responder:
        """What samples from the model and loads it, kept as long as it is the same one."""
        if self._responder is None or self._responder.model != model:
            self._compare_server()
            self._responder = None
            gc.collect()
            rollout = self.config.rollout
            self._responder = Responder(
                model,
                compute=self.compute,
                device=self.job.world.device,
                cache_gb=rollout.cache_gb,
                console=self.job.console,
                chat_template=self.config.chat_template,
                plain_prompts=self.config.data.template,
                system=self.config.data.system,
                vllm=rollout.vllm if rollout.engine is EngineName.vllm else None,
                reload=True,
            )
        return self._responder

    def _compare_server(self) -> None:
        """End the sampling server, if there is one, and note how its log-probabilities agreed with the model's own."""
        if self._responder is not None and self._responder.serves:
            self._agreement = self._responder.compare()

    def _prompts(self, number: int) -> list[Example]:
        """The prompts of round `number`: all, or the next ones of shuffled passes."""
        prompts, count = list(self.prompts), self.config.rollout.prompts
        if count is None or count >= len(prompts):
            return prompts
        order: list[int] = []
        while len(order) < number * count:
            order += np.random.default_rng([self.config.seed, len(order)]).permutation(len(prompts)).tolist()
        chosen = dict.fromkeys(order[(number - 1) * count : number * count])
        return [prompts[i] for i in chosen]

    def _sampling(self, number: int) -> Sampling:
        """How round `number` samples."""
        rollout = self.config.rollout
        return Sampling.of(self.config, rollout.temperature_of(max(1, min(number, self.config.rounds))))

    def _phase_done(self, name: str) -> None:
        """Stop between two phases after a signal."""
        failpoint(f"round.{name}")
        if self.world.any(self.job.stop.requested is not None):
            raise self.job.stop.stopped(t("The responses are {folder}", name))

    def write(self, path: Path, facts: dict[str, Any]) -> None:
        """Write a JSON file, in the first process."""
        if self.world.first:
            path.parent.mkdir(parents=True, exist_ok=True)
            replace_file(path, json.dumps(facts, indent=1).encode())

    def _log(self, number: int, kind: Kind, facts: dict[str, Any]) -> None:
        """One row of the metrics: a round is a step."""
        self.job.log(number, kind, {key: value for key, value in facts.items() if isinstance(value, int | float)})


def _read(path: Path) -> dict[str, Any]:
    facts: dict[str, Any] = json.loads(path.read_text())
    return facts


def training_config(config: RoundsConfig, model: str, data: Path, output: Path) -> tuple[str, RunConfig]:
    """The method that trains a round, and its config: the run's settings with the round's model, data and folder."""
    name, options = config.method.trained_by()
    method = find(name)
    shared = config.model_dump(mode="json", include=set(RunConfig.model_fields))
    own = {
        "use": name,
        "model": model,
        "data": {"path": [str(data)], "template": config.data.template, "system": config.data.system},
        "output": str(output),
        "method": options,
    }
    alone = {"eval_data": None, "eval_fraction": 0.0, "resume": "auto", "report_to": (), "show_responses": 0}
    alone |= {} if method.reference(method.options()) else {"reference": None}  # which then changes scores only
    return name, load_config(method.config, None, base={**shared, **own, **alone})
