"""Preftune: an RLHF toolkit, from human feedback to an aligned language model.

For notebooks and scripts:

    import preftune

    run = preftune.train("dpo", model="smollm2", data="pairs.jsonl", output="runs/dpo")
    run.model().reply("Hello!")

PyTorch is imported when a function is first used, not by `import preftune`.
"""

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

from preftune.earlier import MOVED, Earlier

if TYPE_CHECKING:
    from preftune import extend as extend
    from preftune.cli.api.compare import Comparison
    from preftune.cli.api.data import Records, read
    from preftune.cli.api.evaluate import evaluate
    from preftune.cli.api.evaluation import Evaluation
    from preftune.cli.api.head_to_head import compare
    from preftune.cli.api.models import Policy, Reward, load_policy, load_reward
    from preftune.cli.api.sampling import converse, sample
    from preftune.cli.api.scoring import score
    from preftune.cli.api.sweep import Sweep, sweep
    from preftune.cli.api.training import Run, train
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
    "preftune.cli.api.compare": ("Comparison",),
    "preftune.cli.api.data": ("Records", "read"),
    "preftune.cli.api.models": ("Policy", "Reward", "load_policy", "load_reward"),
    "preftune.cli.api.sweep": ("Sweep", "sweep"),
    "preftune.cli.api.training": ("Run", "train"),
    "preftune.cli.api.evaluation": ("Evaluation",),
    "preftune.cli.api.head_to_head": ("compare",),
    "preftune.cli.api.evaluate": ("evaluate",),
    "preftune.cli.api.sampling": ("converse", "sample"),
    "preftune.cli.api.scoring": ("score",),
    "preftune.errors": ("UserError",),
    "preftune.experiments.export.command": ("export",),
    "preftune.experiments.export.forms": ("Exported",),
    "preftune.experiments.know.command": ("know",),
    "preftune.experiments.know.knowledge": ("Knowledge",),
    "preftune.experiments.know.questions": ("write_questions",),
}
"""The module that defines each public name. It is imported on first access."""

# First in the list: otherwise Python would import a moved package's modules a second time, under their old names.
sys.meta_path.insert(0, Earlier())


def _import_lazily(module: str) -> Any:
    from preftune.cli.preload import set_up_pytorch

    set_up_pytorch()
    return import_module(module)


if not TYPE_CHECKING:  # a visible `__getattr__` would make type checkers accept misspelt names

    def __getattr__(name: str) -> Any:
        if name == "__version__":
            return import_module("preftune.version").version()
        if name == "extend":
            return _import_lazily("preftune.extend")
        for module, names in _MODULES.items():
            if name in names:
                return getattr(_import_lazily(module), name)
        if f"preftune.{name}" in MOVED:
            return import_module(f"preftune.{name}")
        raise AttributeError(f"module 'preftune' has no attribute {name!r}")


def __dir__() -> list[str]:
    return list({*globals(), *__all__, "extend"})
