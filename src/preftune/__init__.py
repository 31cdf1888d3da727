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

from preftune._compat import LegacyFinder, find_moved_module

if TYPE_CHECKING:
    from preftune import extend as extend
    from preftune.abstention.command import know
    from preftune.abstention.knowledge import Knowledge
    from preftune.abstention.questions import write_questions
    from preftune.api.compare import Comparison
    from preftune.api.data import Records, read
    from preftune.api.debias import debias
    from preftune.api.evaluate import evaluate
    from preftune.api.evaluation import Evaluation
    from preftune.api.head_to_head import compare
    from preftune.api.models import Policy, Reward, load_policy, load_reward
    from preftune.api.sampling import converse, sample
    from preftune.api.scorecard import scorecard
    from preftune.api.scoring import score
    from preftune.api.sweep import Sweep, sweep
    from preftune.api.training import Run, train
    from preftune.errors import UserError
    from preftune.evaluation.scorecard.result import Scorecard
    from preftune.exporting.command import export
    from preftune.exporting.forms import Exported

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
    "Scorecard",
    "Sweep",
    "UserError",
    "compare",
    "converse",
    "debias",
    "evaluate",
    "export",
    "know",
    "load_policy",
    "load_reward",
    "read",
    "sample",
    "score",
    "scorecard",
    "sweep",
    "train",
    "write_questions",
]

_MODULES = {
    "preftune.api.compare": ("Comparison",),
    "preftune.api.data": ("Records", "read"),
    "preftune.api.debias": ("debias",),
    "preftune.api.models": ("Policy", "Reward", "load_policy", "load_reward"),
    "preftune.api.sweep": ("Sweep", "sweep"),
    "preftune.api.training": ("Run", "train"),
    "preftune.api.evaluation": ("Evaluation",),
    "preftune.api.head_to_head": ("compare",),
    "preftune.api.evaluate": ("evaluate",),
    "preftune.api.sampling": ("converse", "sample"),
    "preftune.api.scoring": ("score",),
    "preftune.api.scorecard": ("scorecard",),
    "preftune.evaluation.scorecard.result": ("Scorecard",),
    "preftune.errors": ("UserError",),
    "preftune.exporting.command": ("export",),
    "preftune.exporting.forms": ("Exported",),
    "preftune.abstention.command": ("know",),
    "preftune.abstention.knowledge": ("Knowledge",),
    "preftune.abstention.questions": ("write_questions",),
}
"""The module that defines each public name. It is imported on first access."""

# First in the list: otherwise Python would import a moved package's modules a second time, under their old names.
sys.meta_path.insert(0, LegacyFinder())


def _import_lazily(module: str) -> Any:
    from preftune.cli.common.preload import set_up_pytorch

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
        if name == "api" or find_moved_module(f"preftune.{name}"):
            return import_module(f"preftune.{name}")
        raise AttributeError(f"module 'preftune' has no attribute {name!r}")


def __dir__() -> list[str]:
    return list({*globals(), *__all__, "extend"})
