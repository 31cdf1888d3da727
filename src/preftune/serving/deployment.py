"""Follow a project's deployment record, so that promotion, A/B tests and rollback need no restart.

A new model gets traffic only once it is loaded. Requests in progress finish with the model that they began with.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from typing import NamedTuple

from sqlalchemy import Engine
from sqlalchemy.exc import SQLAlchemyError

from preftune.errors import UserError
from preftune.feedback.deployments import DeployedModel, Deployment, get_deployment
from preftune.language import t, translate_for_terminal
from preftune.serving.backends import LocalModel, ServedModel
from preftune.serving.recording import describe_failure

log = logging.getLogger(__name__)
POLL_SECONDS = 1.0
RELOAD_SECONDS = 60.0
"""The interval at which models in use are kept from being unloaded, and a model that failed to load is tried again."""


class _Routing(NamedTuple):
    deployment: Deployment
    models: dict[str, ServedModel]
    """By location."""


class LiveModels:
    """The project's live model and its candidate. `open_model` returns the model at a location."""

    def __init__(self, engine: Engine, open_model: Callable[[str], ServedModel]) -> None:
        self._engine = engine
        self._open_model = open_model
        self._routing = _Routing(Deployment(None, None), {})  # replaced as a whole, so readers need no lock
        self._failures: dict[str, tuple[float, str]] = {}  # by location: when it failed to load, and why
        self._stopping = threading.Event()

    @property
    def deployment(self) -> Deployment:
        """The models that get traffic now."""
        return self._routing.deployment

    @property
    def errors(self) -> list[str]:
        """Why models of the deployment record get no traffic."""
        return [reason for _, reason in [*self._failures.values()]]

    def choose(self, end_user: str | None) -> tuple[str, ServedModel]:
        """Return the name and the model that answer this user."""
        deployed, model = self.route(end_user)
        return deployed.name, model

    def route(self, end_user: str | None) -> tuple[DeployedModel, ServedModel]:
        """Return the model that answers this user, and its entry in the record, which has its system prompt."""
        deployment, models = self._routing
        chosen = deployment.choose_model(end_user)
        assert chosen is not None, "`start` comes first"
        return chosen, models[chosen.location]

    def start(self) -> None:
        """Load the live model, and follow the record from then on. Raises UserError if no model can be live."""
        live = get_deployment(self._engine).live
        if live is None:
            raise UserError(
                "the project has no live model yet", where="RUN", fix="Name one: preftune serve MODEL --record PROJECT"
            )
        self._routing = _Routing(Deployment(live, None), {live.location: self._load(live.location)})
        self.refresh()
        threading.Thread(target=self._follow, name="deployment", daemon=True).start()

    def close(self) -> None:
        """Stop following the record."""
        self._stopping.set()

    def refresh(self) -> None:
        """Read the record, load the models that are new in it, and switch to them."""
        wanted = get_deployment(self._engine)
        locations = {model.location for model in (wanted.live, wanted.candidate) if model is not None}
        self._failures = {location: failure for location, failure in self._failures.items() if location in locations}
        before, models = self.deployment, {**self._routing.models}
        live = wanted.live if self._try_loading(wanted.live, models) else before.live
        candidate = wanted.candidate
        if candidate is None or not candidate.share or not self._try_loading(candidate, models):
            candidate = None
        in_use = {model.location: models[model.location] for model in (live, candidate) if model is not None}
        self._routing = _Routing(Deployment(live, candidate), in_use)
        if _describe_traffic(self.deployment) != _describe_traffic(before):
            log.warning(translate_for_terminal(_describe_traffic(self.deployment)))

    def _try_loading(self, model: DeployedModel | None, models: dict[str, ServedModel]) -> bool:
        """Add the model to `models` unless it is there, and return whether it can answer."""
        if model is None:
            return False
        if model.location in models:
            return True
        failure = self._failures.get(model.location)
        if failure is not None and time.monotonic() < failure[0] + RELOAD_SECONDS:
            return False
        try:
            models[model.location] = self._load(model.location)
        except UserError as error:
            reason = t("The model {name} cannot be loaded, and gets no traffic: {error}", model.name, error.message)
            self._failures[model.location] = (time.monotonic(), reason)
            log.warning(translate_for_terminal(reason))
            return False
        self._failures.pop(model.location, None)
        return True

    def _load(self, location: str) -> ServedModel:
        model = self._open_model(location)
        if isinstance(model, LocalModel):
            model.load()
        return model

    def _follow(self) -> None:
        last_wake = time.monotonic()
        is_failing = False
        while not self._stopping.wait(POLL_SECONDS):
            if time.monotonic() > last_wake + RELOAD_SECONDS:
                last_wake = time.monotonic()
                self._keep_loaded()
            try:
                self.refresh()
                is_failing = False
            except SQLAlchemyError as error:
                if not is_failing:
                    what = t(
                        "The project cannot be read, and the models stay as they are: {error}", describe_failure(error)
                    )
                    log.warning(translate_for_terminal(what))
                is_failing = True

    def _keep_loaded(self) -> None:
        for model in self._routing.models.values():
            if isinstance(model, LocalModel):
                model.wake()


def _describe_traffic(deployment: Deployment) -> str:
    live, candidate = deployment.live, deployment.candidate
    assert live is not None
    if candidate is None:
        return t("Live model: {name}", live.name)
    return t("Live model: {name}; {share:.0%} of users get {candidate}", live.name, candidate.share, candidate.name)
