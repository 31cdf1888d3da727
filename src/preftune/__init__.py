"""Preftune: from human feedback to an aligned language model.

For notebooks and scripts:

    import preftune

    run = preftune.train("dpo", model="smollm2", data="pairs.jsonl", output="runs/dpo")
    run.model().reply("Hello!")

PyTorch is loaded at the first use of a function, not by `import preftune`.
"""

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

from preftune.earlier import MOVED, Earlier

if TYPE_CHECKING:
    from preftune.cli.api.compare import Comparison
    from preftune.cli.api.data import Records, read
    from preftune.cli.api.evaluation import Evaluation
    from preftune.cli.api.models import Policy, Reward, load_policy, load_reward
    from preftune.cli.api.sweep import Sweep, sweep
    from preftune.cli.api.training import Run, train
    from preftune.cli.compare import compare
    from preftune.cli.evaluate import evaluate
    from preftune.cli.sample import converse, sample
    from preftune.cli.score import score
    from preftune.errors import UserError
    from preftune.experiments.export.command import export
    from preftune.experiments.export.forms import Exported
    from preftune.experiments.know.command import know
    from preftune.experiments.know.knowledge import Knowledge
    from preftune.experiments.know.questions import write_questions

    __version__: str

__all__ = [
    "Comparison",
    "Evaluation",
    "Exported",
    "Knowledge",
    "Policy",
    "Records",
    "Reward",
    "Run",
    "Sweep",
    "UserError",
    "compare",
    "converse",
    "evaluate",
    "export",
    "know",
    "load_policy",
    "load_reward",
    "read",
    "sample",
    "score",
    "sweep",
    "train",
    "write_questions",
]

_MODULES = {
    "cli.api.compare": ("Comparison",),
    "cli.api.data": ("Records", "read"),
    "cli.api.models": ("Policy", "Reward", "load_policy", "load_reward"),
    "cli.api.sweep": ("Sweep", "sweep"),
    "cli.api.training": ("Run", "train"),
    "cli.api.evaluation": ("Evaluation",),
    "cli.compare": ("compare",),
    "cli.evaluate": ("evaluate",),
    "cli.sample": ("converse", "sample"),
    "cli.score": ("score",),
    "errors": ("UserError",),
    "experiments.export.command": ("export",),
    "experiments.export.forms": ("Exported",),
    "experiments.know.command": ("know",),
    "experiments.know.knowledge": ("Knowledge",),
    "experiments.know.questions": ("write_questions",),
}


sys.meta_path.insert(
    0, Earlier()
)  # first, as Python also finds what is in a moved package by the package's folder, as another module


def __getattr__(name: str) -> Any:
    if name == "__version__":
        return import_module("preftune.version").version()
    for module, names in _MODULES.items():
        if name in names:
            from preftune.cli.preload import set_up_pytorch

            set_up_pytorch()
            return getattr(import_module(f"preftune.{module}"), name)
    if f"preftune.{name}" in MOVED:
        return import_module(f"preftune.{name}")
    raise AttributeError(f"module 'preftune' has no attribute {name!r}")


def __dir__() -> list[str]:
    return [*globals(), *__all__]
