"""A gold judge for a run that is over: each checkpoint answers the same prompts, and the run's own judge and the gold judge score them.

The curve of the two scores shows from which step on the policy exploited the judge that it was trained with.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from rich.console import Console

from preftune.config.file import load as load_config
from preftune.config.judge import parse
from preftune.config.online import OnlineConfig
from preftune.data.formats.identity import digest
from preftune.errors import UserError
from preftune.language import t
from preftune.methods import METHODS
from preftune.models.save import save_model
from preftune.runs import checkpoint
from preftune.runs.directory import CHECKPOINTS
from preftune.runs.distributed import Processes, require_one_process
from preftune.runs.manifest import read_manifest
from preftune.sampling.journal import Journal, work_through
from preftune.training.learner import Interrupted
from preftune.training.online.evaluate import evaluate
from preftune.training.online.judge import Scorer
from preftune.training.online.prepare import OnlineRun
from preftune.training.online.sampler import RolloutSampler

START = 0
"""The step of the model that training started from."""
KEEP = "Train with save_every=10 keep_checkpoints=100."


class Checkpoints:
    """The policies of a finished or stopped online run: that of each checkpoint, and the one before the first step."""

    def __init__(self, folder: Path, gold: str, *, n: int = 4) -> None:
        """Open the run's model and both judges. Raises UserError if the run has no checkpoints, or is no online run."""
        require_one_process("preftune overoptimisation")
        manifest = read_manifest(folder)
        method = METHODS.get(manifest.method) if manifest else None
        if manifest is None or method is None or method.policy_gradient is None:
            fix = "For other runs sample responses, score them twice, and give that file."
            raise UserError(
                "only runs of online methods, such as grpo or ppo, are trained against a judge",
                where=str(folder),
                fix=fix,
            )
        self.folder, self.manifest = folder, manifest
        if not checkpoint.saved_steps(folder / CHECKPOINTS):
            raise UserError("this run has no checkpoints", where=str(folder), fix=KEEP)
        rollout = manifest.config["rollout"]
        changes = {
            "gold": parse(gold).model_dump(mode="json"),
            "rollout": {**rollout, "eval_n": n, "eval_temperature": rollout["temperature"], "asynchronous": False},
            "reference_sync": None,
            "average": None,
            "watch_reference": True,
            "device": "auto",
        }
        config = load_config(method.config, None, (), base={**manifest.config, **changes})
        assert isinstance(config, OnlineConfig)
        world = Processes.join(config.device)
        self.run = OnlineRun(method, config, world)
        self.learner = self.run.learner

    def _go_to(self, step: int, folder: Path) -> None:
        """Give the policy the weights that it had after `step` of a run. It has those of the start until the first call."""
        if step != START:
            saved = checkpoint.load(checkpoint.step_path(folder / CHECKPOINTS, step)).everything(self.learner.owner)
            known = {
                name: saved["model"].get(name, now) for name, now in self.learner.parameters.items()
            }  # another run has no critic
            self.learner.restore_weights({**saved, "model": known})

    def require_alike(self, other: Path) -> None:
        """Raise UserError unless another run trained the same weights from the same start, and has checkpoints."""
        manifest = read_manifest(other)
        if manifest is None:
            raise UserError("there is no run here", where=str(other))
        for key in ("model", "lora"):
            if manifest.config.get(key) != self.manifest.config.get(key):
                what = t("this run has another `{key}`, so its KL is measured from another start", key)
                raise UserError(what, where=str(other), fix="Train both from the same model with the same `lora`.")
        if not checkpoint.saved_steps(other / CHECKPOINTS):
            raise UserError("this run has no checkpoints", where=str(other), fix=KEEP)

    def judged(self, console: Console, prompts: int, other: Path | None = None) -> list[dict[str, Any]]:
        """Metrics of every policy's answers to at most so many prompts: `step`, `score`, `gold` with their intervals, and KL.

        With `other`, a run of any method from the same start (see `require_alike`), those of its checkpoints. They are kept in the run's
        folder as they come; the same call continues after a stop.
        """
        folder = other or self.folder
        steps = [
            *([START] if other is None else []),
            *(step for step in checkpoint.saved_steps(folder / CHECKPOINTS) if step != START),
        ]
        run, config = self.run, self.run.config
        asked = (run.held_out or run.prompts)[:prompts]
        assert run.judges.gold is not None
        facts = {
            "prompts": digest([example.id for example in asked]),
            "n": config.rollout.eval_n,
            "gold": run.judges.gold.facts,
            "seed": config.seed,
            **({} if other is None else {"judge": run.judges.judge.facts}),
        }
        path = folder / "gold" / f"{digest(facts)[:8]}.jsonl"

        def judge(on_done: Callable[[int], None], should_stop: Callable[[], bool]) -> bool | None:
            on_done(len(journal.done))
            world = self.learner.world
            sampler = RolloutSampler(
                config, self.learner.actor, run.tokenizer, [], [], console, should_stop, world, run.environment
            )
            scorer = Scorer(config, run.tokenizer, run.judges, should_stop, world)
            with closing(sampler), suppress(Interrupted):
                for step in steps:
                    if str(step) not in journal.done:
                        self._go_to(step, folder)
                        metrics = evaluate(self.learner, sampler, scorer, asked, step, should_stop)
                        journal.add({"prompt": str(step), "number": 0, "metrics": metrics})
                        on_done(len(journal.done))
                return True
            return None

        with Journal(path, facts) as journal:
            work_through(judge, console, "checkpoints", len(steps))
            rows = {int(line["prompt"]): line["metrics"] for line in journal.samples()}
        return [{"step": step, **rows[step]} for step in steps]

    def save(self, step: int, output: Path) -> None:
        """Write the policy of `step`, which has a checkpoint, as a Hugging Face folder."""
        self._go_to(step, self.folder)
        save_model(self.learner.actor, self.run.tokenizer, output)
