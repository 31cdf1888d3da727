"""The outcome of the latest `preftune feedback next-round`, stored in the project for the app and the command line."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal

from sqlalchemy import Engine

from preftune.feedback.database import get_setting, set_setting
from preftune.feedback.deployments import find_last_change
from preftune.language import message_from_json, message_to_json

ROUND_SETTING = "last round"

RoundState = Literal["no_feedback", "waiting", "rejected", "promoted"]
"""Too little new feedback; a candidate awaits votes or a person; it was not better, or forgot; it went live."""


@dataclass(frozen=True, slots=True)
class Advice:
    """What an undecided candidate still needs, and the options of `next-round` that collect it."""

    sentences: Sequence[str] = ()
    options: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class RoundStatus:
    """What the latest round did, and why."""

    state: RoundState
    sentences: Sequence[str]
    """The outcome, its reasons and what is still needed, as translatable messages."""
    model: str = ""
    """The candidate's name, if one was trained."""
    task: int | None = None
    """The id of the blind comparison task, if annotators can decide."""
    time: float = field(default_factory=time.time)
    options: Sequence[str] = field(default_factory=list)
    """The options of `next-round` that collect what is still needed."""


def get_round_status(engine: Engine) -> RoundStatus | None:
    """Return the outcome of the latest round, or None if there was none."""
    stored = json.loads(get_setting(engine, ROUND_SETTING) or "null")
    if stored is None:
        return None
    return RoundStatus(**stored | {"sentences": [message_from_json(sentence) for sentence in stored["sentences"]]})


def get_current_round_status(engine: Engine) -> RoundStatus | None:
    """Return the outcome of the latest round, unless the models or their traffic have changed since."""
    status = get_round_status(engine)
    change = find_last_change(engine)
    if status is not None and change is not None and change.created > status.time:
        return None
    return status


def set_round_status(engine: Engine, status: RoundStatus) -> None:
    """Store the outcome of a round."""
    sentences = [message_to_json(sentence) for sentence in status.sentences]
    stored = {"state": status.state, "sentences": sentences, "model": status.model, "task": status.task}
    set_setting(engine, ROUND_SETTING, json.dumps(stored | {"time": status.time, "options": list(status.options)}))
