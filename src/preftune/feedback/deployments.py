"""The deployment record: the live model, a candidate with its share of the traffic, promotion and rollback.

Each change is one transaction, and a unique index allows one live model, so a crash leaves exactly one.
"""

from __future__ import annotations

import hashlib
import random
import time
from collections.abc import Mapping, Set
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from sqlalchemy import Connection, Engine, Row, func, insert, select, update

from preftune.data.lineage import EXCHANGES_SUFFIX, format_id_ranges, parse_id_ranges
from preftune.errors import UserError
from preftune.feedback.database import locked_transaction, log_event
from preftune.feedback.endpoints import require_no_secret
from preftune.feedback.exchanges import clean_text
from preftune.feedback.schema import IS_SERVING, deployments, events, exchanges, settings
from preftune.language import t
from preftune.runs.directory import FINAL
from preftune.runs.manifest import read_manifest

ModelState = Literal["live", "candidate", "replaced", "rejected", "rolled_back"]
COMPARISON_FOLDER = "comparison"
MAX_NAME_LENGTH = 80
MAX_SYSTEM_PROMPT_LENGTH = 50_000
CHANGE_EVENTS = (
    "made a model live",
    "rolled back a model",
    "added a candidate",
    "rejected a model",
    "changed the A/B test",
)
"""The audit log's events that change who gets which model."""


@dataclass(frozen=True, slots=True)
class DeployedModel:
    """A model that serves the project's users, has served them, or was trained to."""

    id: int
    name: str
    """Unique in the project. Exchanges are recorded under it."""
    location: str
    """An absolute path, a Hub id or `URL#MODEL`."""
    state: ModelState
    share: float
    """A candidate's share of the traffic."""
    previous: int | None
    """The id of the model that a rollback returns to."""
    parent: int | None
    """The id of the model that it was trained from, if that one is in the record."""
    exchange_ranges: str
    judgement_ranges: str
    details: Mapping[str, Any]
    created: float
    promoted: float | None
    system_prompt: str = ""
    """If not empty, it replaces the system prompt of each request."""

    @property
    def is_endpoint(self) -> bool:
        """Whether it is reached through an API, so that its weights are not available."""
        return "://" in self.location

    @property
    def is_added(self) -> bool:
        """Whether a person named it as a candidate. Other candidates were trained by a round."""
        return bool(self.details.get("added"))

    @property
    def baseline(self) -> int | None:
        """The id of the model that was live when this one became the candidate."""
        baseline: int | None = self.details.get("baseline", self.parent)
        return baseline

    @property
    def comparison_folder(self) -> Path | None:
        """The folder for the prompts and answers of its comparison, or None if it has none."""
        if "folder" in self.details:
            return Path(self.details["folder"]) / COMPARISON_FOLDER
        if self.is_added or self.baseline is None:
            return None
        return Path(self.location).parent / COMPARISON_FOLDER

    @property
    def exchanges(self) -> set[int]:
        """The ids of the exchanges whose feedback it was trained on."""
        return parse_id_ranges(self.exchange_ranges)

    @property
    def judgements(self) -> set[int]:
        """The ids of the annotations that it was trained on."""
        return parse_id_ranges(self.judgement_ranges)

    @property
    def share_history(self) -> list[tuple[float, float]]:
        """When each of a candidate's shares began, and the share. Earlier releases kept only the current one."""
        stored = self.details.get("shares", [(self.created, self.share)])
        return [(start, share) for start, share in stored]


@dataclass(frozen=True, slots=True)
class Deployment:
    """The models that are serving now."""

    live: DeployedModel | None
    candidate: DeployedModel | None

    def choose_model(self, end_user: str | None) -> DeployedModel | None:
        """Return the model that answers a request. A user keeps their model for the whole A/B test."""
        if self.candidate is None or not self.candidate.share:
            return self.live
        draw = random.random()
        if end_user:
            digest = hashlib.sha256(f"{self.candidate.id} {end_user}".encode(errors="replace")).digest()
            draw = int.from_bytes(digest[:6]) / 2**48
        return self.candidate if draw < self.candidate.share else self.live


def get_deployment(engine: Engine) -> Deployment:
    """Return the live model and the candidate, with one query."""
    with engine.connect() as connection:
        return _load_deployment(connection)


def list_models(engine: Engine) -> list[DeployedModel]:
    """Return all models of the deployment record, newest first."""
    with engine.connect() as connection:
        return [_row_to_model(row) for row in connection.execute(select(deployments).order_by(deployments.c.id.desc()))]


def find_last_change(engine: Engine) -> Row[Any] | None:
    """Return the newest of `CHANGE_EVENTS`, with its `what`, `details` and `created`."""
    newest = select(events).where(events.c.what.in_(CHANGE_EVENTS)).order_by(events.c.id.desc())
    with engine.connect() as connection:
        return connection.execute(newest.limit(1)).first()


def count_thumbs_by_model(engine: Engine) -> dict[str, tuple[int, int, int]]:
    """Return each model's numbers of answers, thumbs up and thumbs down, by name."""
    up, down = (func.count().filter(exchanges.c.rating == rating) for rating in (1, -1))
    query = select(exchanges.c.model, func.count(), up, down).group_by(exchanges.c.model)
    with engine.connect() as connection:
        return {name: (answers, ups, downs) for name, answers, ups, downs in connection.execute(query)}


def ensure_live_model(engine: Engine, location: str, name: str) -> DeployedModel:
    """Return the live model. If the project has none yet, the model at `location` becomes it."""
    with locked_transaction(engine) as connection:
        live = _load_deployment(connection).live
        if live is not None:
            return live
        return _make_live(connection, _insert_model(connection, location, name, "replaced"), None)


def set_live_model(
    engine: Engine, location: str, name: str, by: int | None = None, *, system_prompt: str = ""
) -> DeployedModel:
    """Make a model live without a comparison. A candidate is rejected, because it was compared with another model."""
    system_prompt = _clean_system_prompt(system_prompt)
    with locked_transaction(engine) as connection:
        known = [model for model in _find_same_weights(connection, location) if model.system_prompt == system_prompt]
        known.sort(key=lambda model: (model.name != name, model.state != "live"))
        if known:
            model = known[0]
        else:
            model = _insert_model(connection, location, name, "replaced", system_prompt=system_prompt)
        if model.state == "live":
            return model
        return _make_live(connection, model, by)


def add_candidate(
    engine: Engine,
    location: str,
    name: str,
    *,
    parent: int,
    exchange_ids: Set[int] = frozenset(),
    judgement_ids: Set[int] = frozenset(),
    details: Mapping[str, Any] | None = None,
    base: str = "",
) -> DeployedModel:
    """Record a model that was trained from the live model `parent`, or from the location `base` to replace it.

    It keeps the live model's system prompt, replaces any candidate, and gets no traffic.

    Raises UserError if `parent` is no longer live.
    """
    with locked_transaction(engine) as connection:
        live = _load_deployment(connection).live
        if live is None or live.id != parent:
            raise UserError("the live model changed during training", where=name, fix="Start the next round again.")
        _change_state(connection, "candidate", "rejected")
        origin = next(iter(_find_same_weights(connection, base)), None) if base else live
        return _insert_model(
            connection,
            location,
            name,
            "candidate",
            parent=origin.id if origin else None,
            details={**(details or {}), "baseline": live.id},
            exchanges=format_id_ranges(exchange_ids),
            judgements=format_id_ranges(judgement_ids),
            system_prompt=live.system_prompt,
        )


def add_model_as_candidate(
    engine: Engine,
    location: str | None = None,
    name: str = "",
    *,
    system_prompt: str | None = None,
    by: int | None = None,
) -> DeployedModel:
    """Make any model the candidate, without traffic. None stands for the live model's location or system prompt.

    Raises UserError if no model is live, a candidate is waiting, or it would be the same as the live model.
    """
    with locked_transaction(engine) as connection:
        deployment = _load_deployment(connection)
        live = deployment.live
        if live is None:
            raise UserError("the project has no live model", fix="Name one: preftune feedback deploy MODEL")
        if deployment.candidate is not None:
            what = t("{name} is already the candidate", deployment.candidate.name)
            raise UserError(what, fix="Promote or reject it first.")
        location = location or live.location
        system_prompt = live.system_prompt if system_prompt is None else _clean_system_prompt(system_prompt)
        if (location, system_prompt) == (live.location, live.system_prompt):
            raise UserError("this is the same as the live model", fix="Choose another model or system prompt.")
        details = {"added": True, "baseline": live.id}
        model = _insert_model(connection, location, name, "candidate", system_prompt=system_prompt, details=details)
        log_event(connection, by, "added a candidate", {"model": model.name})
        return model


def require_model_files(location: str) -> None:
    """Raise UserError if the location is a folder or file that no longer exists."""
    if Path(location).is_absolute() and not Path(location).exists():
        fix = "Restore them, or choose another model: preftune feedback deploy MODEL"
        raise UserError("the model's files are gone", where=location, fix=fix)


def validate_name(name: str) -> str:
    """Return a name that a person chose, stripped. Raises UserError if it cannot name a file or be shown on a line."""
    name = name.strip()
    if len(name) > MAX_NAME_LENGTH or not name.isprintable():
        raise UserError(t("a model's name is one line of at most {n} characters", MAX_NAME_LENGTH), where="name")
    return name


def set_candidate_share(engine: Engine, share: float, by: int | None = None) -> DeployedModel:
    """Send a share of the traffic to the candidate. Raises UserError if there is none or the share is out of range."""
    if not 0 <= share < 1:
        raise UserError("the candidate's share is at least 0 and less than 1", where="share", fix="Give 0.1 for 10%.")
    with locked_transaction(engine) as connection:
        candidate = _require_candidate(connection, None)
        log_event(connection, by, "changed the A/B test", {"model": candidate.name, "share": f"{share:.0%}"})
        history = candidate.share_history
        if share != candidate.share:
            history.append((time.time(), share))
        return _update_model(connection, candidate.id, share=share, details={**candidate.details, "shares": history})


def update_details(engine: Engine, model: int, **details: Any) -> DeployedModel:
    """Set some of a model's details, and keep the others."""
    with locked_transaction(engine) as connection:
        stored = connection.scalars(select(deployments.c.details).where(deployments.c.id == model)).one()
        return _update_model(connection, model, details=stored | details)


def promote_candidate(engine: Engine, expected: int | None = None, by: int | None = None) -> DeployedModel:
    """Make the candidate live. Raises UserError if there is none, or if its id is not `expected`."""
    with locked_transaction(engine) as connection:
        return _make_live(connection, _require_candidate(connection, expected), by)


def reject_candidate(engine: Engine, expected: int | None = None, by: int | None = None) -> DeployedModel:
    """Reject the candidate, which ends its A/B test. Raises UserError as `promote_candidate` does."""
    with locked_transaction(engine) as connection:
        candidate = _require_candidate(connection, expected)
        log_event(connection, by, "rejected a model", {"model": candidate.name})
        return _update_model(connection, candidate.id, state="rejected", share=0.0)


def reopen_candidate(engine: Engine, model: DeployedModel) -> DeployedModel:
    """Make a rejected model the candidate again, without traffic. Raises UserError unless its baseline is live."""
    with locked_transaction(engine) as connection:
        deployment = _load_deployment(connection)
        if deployment.candidate is not None or deployment.live is None or deployment.live.id != model.baseline:
            raise UserError("the live model has changed", where=model.name, fix="Start the next round again.")
        history = [*model.share_history, (time.time(), 0.0)]
        return _update_model(connection, model.id, state="candidate", details={**model.details, "shares": history})


def roll_back(engine: Engine, expected: int | None = None, by: int | None = None) -> DeployedModel:
    """Make the previous model live again, and return it. A candidate is rejected.

    `expected` is the id of the model that the caller believes to be live, so that a double click rolls back once.

    Raises UserError if another model is live, or there is no previous one.
    """
    with locked_transaction(engine) as connection:
        live = _load_deployment(connection).live
        if live is None or live.previous is None:
            raise UserError("there is no earlier model to roll back to")
        if expected not in (None, live.id):
            raise UserError(t("the live model has changed: it is now {name}", live.name))
        _change_state(connection, "candidate", "rejected")
        _change_state(connection, "live", "rolled_back")
        restored = _update_model(connection, live.previous, state="live")
        log_event(connection, by, "rolled back a model", {"from": live.name, "to": restored.name})
        return restored


def _make_live(connection: Connection, model: DeployedModel, by: int | None) -> DeployedModel:
    previous = _load_deployment(connection).live
    # A model that returns leaves its old place in the rollback chain, which would otherwise become a cycle.
    connection.execute(update(deployments).where(deployments.c.previous == model.id).values(previous=model.previous))
    _change_state(connection, "candidate", "rejected")
    _change_state(connection, "live", "replaced")
    log_event(connection, by, "made a model live", {"model": model.name})
    previous_id = previous.id if previous else None
    return _update_model(connection, model.id, state="live", previous=previous_id, promoted=time.time())


def _require_candidate(connection: Connection, expected: int | None) -> DeployedModel:
    candidate = _load_deployment(connection).candidate
    if candidate is None:
        raise UserError("there is no candidate model", fix="Train one: preftune feedback next-round")
    if expected not in (None, candidate.id):
        raise UserError(t("the candidate has changed: it is now {name}", candidate.name))
    return candidate


def _load_deployment(connection: Connection) -> Deployment:
    by_state = {row.state: _row_to_model(row) for row in connection.execute(select(deployments).where(IS_SERVING))}
    return Deployment(by_state.get("live"), by_state.get("candidate"))


def _change_state(connection: Connection, old: ModelState, new: ModelState) -> None:
    connection.execute(update(deployments).where(deployments.c.state == old).values(state=new, share=0.0))


def _update_model(connection: Connection, model: int, **values: Any) -> DeployedModel:
    statement = update(deployments).where(deployments.c.id == model).values(**values).returning(deployments)
    return _row_to_model(connection.execute(statement).one())


def _clean_system_prompt(text: str) -> str:
    """Return the text as it is stored. Browsers send line breaks as CR LF, and a database cannot store U+0000."""
    if len(text) > MAX_SYSTEM_PROMPT_LENGTH:
        raise UserError(t("the text is longer than {n} characters", MAX_SYSTEM_PROMPT_LENGTH), where="system prompt")
    return clean_text(text).replace("\r\n", "\n").strip()


def _find_same_weights(connection: Connection, location: str) -> list[DeployedModel]:
    """Return the recorded models at this location, newest first."""
    known = select(deployments).where(deployments.c.location == location).order_by(deployments.c.id.desc())
    return [_row_to_model(row) for row in connection.execute(known)]


def _insert_model(connection: Connection, location: str, name: str, state: ModelState, **values: Any) -> DeployedModel:
    same_weights = _find_same_weights(connection, location)
    if not same_weights:
        require_no_secret(location)
    elif not name:
        name = f"{same_weights[-1].name}-prompt"
    taken = set(connection.scalars(select(deployments.c.name)))
    unique_name = name
    number = 1
    while unique_name in taken:
        number += 1
        unique_name = f"{name}-{number}"
    row = {"name": unique_name, "location": location, "state": state, "share": 0.0, "created": time.time()}
    lineage = _copy_lineage(same_weights[0]) if same_weights else _read_lineage(connection, location)
    details = {**lineage.get("details", {}), **values.get("details", {})}
    row |= {**lineage, **values, "details": details}
    return _row_to_model(connection.execute(insert(deployments).values(row).returning(deployments)).one())


def _copy_lineage(model: DeployedModel) -> dict[str, Any]:
    """Return what a model's weights have learned from, which holds under every system prompt."""
    details = {name: model.details[name] for name in ("feedback_until", "last_judgement") if name in model.details}
    return {
        "parent": model.parent,
        "exchanges": model.exchange_ranges,
        "judgements": model.judgement_ranges,
        "details": {**details, "baseline": None},
    }


def _read_lineage(connection: Connection, location: str) -> dict[str, Any]:
    """Return the feedback of this project that a run's model was trained on, as its `run.json` records it."""
    manifest = read_manifest(Path(location).parent) if Path(location).name == FINAL else None
    recorded = manifest.judgements if manifest else {}
    project = connection.scalar(select(settings.c.value).where(settings.c.name == "id")) or ""
    return {"exchanges": recorded.get(project + EXCHANGES_SUFFIX, ""), "judgements": recorded.get(project, "")}


def _row_to_model(row: Row[Any]) -> DeployedModel:
    values = row._asdict()
    return DeployedModel(exchange_ranges=values.pop("exchanges"), judgement_ranges=values.pop("judgements"), **values)
