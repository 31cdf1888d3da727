"""Evaluate a run's checkpoints afterwards: all answer the same prompts, scored by the proxy judge and a gold judge.

The two curves show the step from which the policy began to exploit the judge that it was trained against.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from rich.console import Console

from preftune.config.file import load_config
from preftune.config.judge import parse_judge_config
from preftune.config.online import OnlineConfig
from preftune.data.formats.identity import hash_json
from preftune.distributed.world import Processes, require_one_process
from preftune.errors import UserError
from preftune.language import t
from preftune.methods import METHODS
from preftune.models.save import save_model
from preftune.runs import checkpoint
from preftune.runs.directory import CHECKPOINTS
from preftune.runs.manifest import read_manifest
from preftune.sampling.journal import Journal, work_through
from preftune.training.learner import Interrupted
from preftune.training.online.evaluate import evaluate_policy
from preftune.training.online.judge import RolloutScorer
from preftune.training.online.prepare import OnlineRun
from preftune.training.online.sampler import RolloutSampler

INITIAL_STEP = 0
"""The step number of the initial policy."""
CHECKPOINT_HINT = "Train with save_every=10 keep_checkpoints=100."


class CheckpointEvaluator:
    """The policies of a finished or stopped online run: the initial policy and each checkpoint."""

    def __init__(self, folder: Path, gold: str, *, n: int = 4) -> None:
        """Load the run's model and both judges. Raises UserError unless it is an online run with checkpoints."""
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
        self.folder = folder
        self.manifest = manifest
        if not checkpoint.saved_steps(folder / CHECKPOINTS):
            raise UserError("this run has no checkpoints", where=str(folder), fix=CHECKPOINT_HINT)
        rollout = manifest.config["rollout"]
        changes = {
            "gold": parse_judge_config(gold).model_dump(mode="json"),
            "rollout": {
                **rollout,
                "eval_n": n,
                "eval_temperature": rollout["temperature"],
                "asynchronous": False,
                "max_staleness": None,
            },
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

    def _load_step(self, step: int, folder: Path) -> None:
        """Load the policy's weights after `step` of a run. Step 0 is only valid before any other has been loaded."""
        if step != INITIAL_STEP:
            saved = checkpoint.load_checkpoint(checkpoint.step_path(folder / CHECKPOINTS, step)).load_all_tensors(
                self.learner.owner
            )
            # Keep the current value of anything the checkpoint lacks: another run may have no critic.
            weights = {name: saved["model"].get(name, current) for name, current in self.learner.parameters.items()}
            self.learner.restore_weights({**saved, "model": weights})

    def require_alike(self, other: Path) -> None:
        """Raise UserError unless another run has checkpoints and trained the same parameters from the same model."""
        manifest = read_manifest(other)
        if manifest is None:
            raise UserError("there is no run here", where=str(other))
        for key in ("model", "lora"):
            if manifest.config.get(key) != self.manifest.config.get(key):
                what = t("this run has another `{key}`, so its KL is measured from another start", key)
                raise UserError(what, where=str(other), fix="Train both from the same model with the same `lora`.")
        if not checkpoint.saved_steps(other / CHECKPOINTS):
            raise UserError("this run has no checkpoints", where=str(other), fix=CHECKPOINT_HINT)

    def evaluate(self, console: Console, prompts: int, other: Path | None = None) -> list[dict[str, Any]]:
        """Return `step`, `score`, `gold` (with intervals) and KL for each policy, on at most `prompts` prompts.

        With `other`, a run of any method from the same start (see `require_alike`), evaluate that run's checkpoints.
        Results are journaled in the run's folder, so repeating the call resumes after an interruption.
        """
        folder = other or self.folder
        steps = [step for step in checkpoint.saved_steps(folder / CHECKPOINTS) if step != INITIAL_STEP]
        if other is None:
            steps.insert(0, INITIAL_STEP)
        run = self.run
        config = run.config
        examples = (run.held_out or run.prompts)[:prompts]
        assert run.judges.gold is not None
        header = {
            "prompts": hash_json([example.id for example in examples]),
            "n": config.rollout.eval_n,
            "gold": run.judges.gold.facts,
            "seed": config.seed,
        }
        if other is not None:
            header["judge"] = run.judges.judge.facts
        path = folder / "gold" / f"{hash_json(header)[:8]}.jsonl"

        def evaluate_missing(on_done: Callable[[int], None], should_stop: Callable[[], bool]) -> bool | None:
            on_done(len(journal.done))
            world = self.learner.world
            sampler = RolloutSampler(
                config, self.learner.actor, run.tokenizer, [], [], console, should_stop, world, run.environment
            )
            scorer = RolloutScorer(config, run.tokenizer, run.judges, should_stop, world)
            with closing(sampler), suppress(Interrupted):
                for step in steps:
                    if str(step) not in journal.done:
                        self._load_step(step, folder)
                        metrics = evaluate_policy(self.learner, sampler, scorer, examples, step, should_stop)
                        journal.add({"prompt": str(step), "number": 0, "metrics": metrics})
                        on_done(len(journal.done))
                return True
            return None

        with Journal(path, header) as journal:
            work_through(evaluate_missing, console, "checkpoints", len(steps))
            rows = {int(line["prompt"]): line["metrics"] for line in journal.samples()}
        return [{"step": step, **rows[step]} for step in steps]

    def save(self, step: int, output: Path) -> None:
        """Save the policy of the checkpoint at `step` as a Hugging Face folder."""
        self._load_step(step, self.folder)
        save_model(self.learner.actor, self.run.tokenizer, output)
