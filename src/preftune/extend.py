"""The stable extension API for custom losses, methods, rewards and environments.

An offline method is a `Method` with a `RecordLoss`. An online method is made by `online_method` from a
`PolicyGradient`.
"""

from preftune.data.packing.batch import Batch
from preftune.data.packing.reduction import by_prompt, by_response, by_token
from preftune.data.records import Comparison, Example, Message, Response
from preftune.errors import UserError
from preftune.losses.metrics import Metrics, mean_over
from preftune.losses.pairwise import mean_over_pairs, pair_metrics
from preftune.methods import Method, Options, Outputs, PolicyGradient, RecordLoss, add
from preftune.methods.advantages import RolloutTensors, token_rewards
from preftune.methods.online import ClipSettings, online_method
from preftune.methods.policy_gradient import clip
from preftune.methods.record_loss import always, never
from preftune.methods.responses import keep_best, keep_desirable, keep_preferred
from preftune.training.prepared import PreparedRun

__all__ = [
    "Batch",
    "ClipSettings",
    "Comparison",
    "Example",
    "Message",
    "Method",
    "Metrics",
    "Options",
    "Outputs",
    "PolicyGradient",
    "PreparedRun",
    "RecordLoss",
    "Response",
    "RolloutTensors",
    "UserError",
    "add",
    "always",
    "by_prompt",
    "by_response",
    "by_token",
    "clip",
    "keep_best",
    "keep_desirable",
    "keep_preferred",
    "mean_over",
    "mean_over_pairs",
    "never",
    "online_method",
    "pair_metrics",
    "token_rewards",
]
