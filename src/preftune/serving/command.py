"""`preftune serve`: serve models through a local OpenAI-compatible API, and a reward model for remote training."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from preftune.cli.common import options
from preftune.cli.common.commands import command
from preftune.cli.common.console import print_result
from preftune.config.missing import check_paths_exist
from preftune.errors import UserError
from preftune.feedback.requirements import require_free_port, require_packages
from preftune.language import t
from preftune.serving.limits import choose_rate_limit

if TYPE_CHECKING:
    from preftune.data.retrieval import Retriever
    from preftune.serving.backends import ServedModel


@command(
    "preftune serve runs/dpo",
    "preftune serve runs/dpo smollm2 --port 8080",
    "preftune serve runs/dpo --facts documents",
    "preftune serve runs/dpo --record feedback",
    "preftune serve http://127.0.0.1:8000/v1#assistant --record feedback",
)
def serve(
    models: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="RUN...",
            help="Runs, or any models: folders, Hub ids, .gguf files, smollm2 or https://HOST/v1#MODEL. With --record, "
            "the project's live model unless given.",
            show_default=False,
        ),
    ] = None,
    port: Annotated[int, typer.Option(min=1, max=65535, help="Port to listen on.")] = 8001,
    facts: options.Facts = None,
    record: Annotated[
        str | None,
        typer.Option(
            metavar="PROJECT",
            help="Record conversations and their feedback in this project (a folder or a postgresql:// URL), and "
            "follow its promotions and rollbacks.",
        ),
    ] = None,
    keep_days: Annotated[
        int | None,
        typer.Option(min=1, help="Set after how many days the project's recorded conversations expire; at first 90."),
    ] = None,
    rate_limit: Annotated[
        int | None,
        typer.Option(
            min=0, help="Requests per user and minute; 0 is off. Unless given: 60 with --record, otherwise off."
        ),
    ] = None,
    batch_size: Annotated[int, typer.Option(min=1, help="Most requests that a local model answers at once.")] = 32,
    host: Annotated[
        str,
        typer.Option(
            help="Address to listen on. Any other than a loopback address needs an API key in PREFTUNE_API_KEY."
        ),
    ] = "127.0.0.1",
) -> None:
    """Serve models through a local OpenAI-compatible API, or serve a reward model's scores to a training run."""
    models = models or []
    if not models and not record:
        raise UserError("no model is given", where="RUN", fix="Name one: preftune serve runs/dpo")
    if keep_days and not record:
        raise UserError("this server records nothing", where="--keep-days", fix="Start it with --record PROJECT.")
    check_paths_exist(model=[model for model in models if "://" not in model])
    require_packages("fastapi", "uvicorn", *(["sqlalchemy"] if record else []))
    import uvicorn

    from preftune.serving.access import read_api_key
    from preftune.serving.backends import open_served_model
    from preftune.serving.server import create_api

    api_key = read_api_key(host)
    require_free_port(host, port)
    address = f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"
    open_model = partial(open_served_model, max_batch_size=batch_size)
    retriever = _open_documents(facts) if facts else None
    policies, reward_model = _locate_models(models)
    locations = _name_models(policies)
    served = {name: open_model(location, keep_loaded=True) for name, location in locations.items()}
    recording: dict[str, Any] = {}
    if record:
        if reward_model and not policies:
            raise UserError("a reward model has no conversations to record", where="--record", fix="Leave it out.")
        recording = _start_recording(record, keep_days, locations, retriever, open_model)
    if served or recording:
        per_minute = choose_rate_limit(rate_limit, is_recording=bool(record))
        names = [*dict.fromkeys([*recording.get("live_names", ()), *served])]
        _print_usage(names, locations, address, per_minute, has_key=bool(api_key))
    judge = None
    if reward_model:
        from preftune.api.models import load_reward

        judge = load_reward(reward_model).opened.judge
        reward_address = address.replace("://", "://preftune:$PREFTUNE_API_KEY@") if api_key else address
        print_result(t("Rewards for training, also with OpenRLHF: judge={address}/get_reward", reward_address))
    api = create_api(served, judge, retriever, rate_limit=rate_limit, api_key=api_key, **recording)
    uvicorn.run(api, host=host, port=port, log_level="warning", server_header=False)


def _open_documents(facts: str | Path) -> Retriever:
    from preftune.data.retrieval import open_retriever
    from preftune.judges.groundedness import prepare_checks

    retriever = open_retriever(facts)
    judge_notices = prepare_checks(retriever)
    for notice in [*retriever.notices, *judge_notices]:
        print_result(notice)
    return retriever


def _locate_models(models: Sequence[str]) -> tuple[list[str], str | None]:
    """Return the locations of the language models, and that of the reward model if there is one."""
    if all("://" in model for model in models):  # a proxy needs no PyTorch
        return [*models], None
    from preftune.models.load import is_reward_model, locate_model
    from preftune.runs.model_card import resolve_final_model

    policies, reward_models = [], []
    for model in models:
        path = Path(model).expanduser()
        location = str(resolve_final_model(path)) if path.is_dir() else model
        if "://" not in location and is_reward_model(locate_model(location)):
            reward_models.append(location)
        else:
            policies.append(location)
    if len(reward_models) > 1:
        raise UserError(
            "a server answers with one reward model", where=reward_models[1], fix="Serve each at a --port of its own."
        )
    return policies, next(iter(reward_models), None)


def _name_models(locations: Sequence[str]) -> dict[str, str]:
    """Return the locations by the names that requests use."""
    from preftune.judges.client import parse_endpoint_url
    from preftune.runs.usage_examples import portable_model_name

    def name_model(location: str, **alphabet: str) -> str:
        if "://" in location:
            return parse_endpoint_url(location, "RUN").model
        return portable_model_name(location, **alphabet)

    named = {name_model(location): location for location in locations}
    if len(named) < len(locations):  # keep the letters of every script
        named = {name_model(location, letters=r"\w"): location for location in locations}
    if len(named) < len(locations):
        raise UserError("two models have the same name", where="RUN", fix="Give models in folders of different names.")
    return named


def _start_recording(
    project: str,
    keep_days: int | None,
    locations: Mapping[str, str],
    retriever: Retriever | None,
    open_model: Callable[[str], ServedModel],
) -> dict[str, Any]:
    """Open the project and load its live model. Return the arguments for `create_api`."""
    from preftune.feedback.database import open_database, open_existing_database
    from preftune.feedback.deployments import ensure_live_model, get_deployment, list_models
    from preftune.feedback.retention import set_retention_days
    from preftune.serving.backends import LocalModel
    from preftune.serving.deployment import LiveModels
    from preftune.serving.feedback_routes import FEEDBACK_KEY_VARIABLE
    from preftune.serving.recording import Recorder
    from preftune.serving.server import LIVE
    from preftune.utils.console import progress_console

    engine = open_database(project) if locations else open_existing_database(project)
    live = LiveModels(engine, open_model)
    live_names = [LIVE]
    with progress_console().status(t("loading the live model")):
        if locations:
            name, location = next(iter(locations.items()))
            location = _to_absolute_location(location)
            if get_deployment(engine).live is None:
                if isinstance(model := open_model(location), LocalModel):
                    model.load()  # a model that cannot be loaded must not become live
                ensure_live_model(engine, location, name)
            # Clients keep the name that they were set up with, and a restart with the same command undoes no promotion.
            if location in {known.location for known in list_models(engine)}:
                live_names.insert(0, name)
        live.start()
    assert live.deployment.live is not None
    print_result(
        t("The live model {name} answers requests for: {names}", live.deployment.live.name, ", ".join(live_names))
    )
    if keep_days:
        set_retention_days(engine, keep_days)
    recorder = Recorder(engine, retriever)
    print_result(t("Recording is on. Tell your users: {notice}", recorder.notice))
    if not os.environ.get(FEEDBACK_KEY_VARIABLE):
        how = "POST /v1/feedback takes an API token (preftune feedback token NAME), or the key in {variable}."
        print_result(t(how, FEEDBACK_KEY_VARIABLE))
    return {"recorder": recorder, "live": live, "live_names": live_names}


def _to_absolute_location(location: str) -> str:
    """Return a location that means the same in every working directory."""
    path = Path(location).expanduser()
    if "://" not in location and path.exists():
        return str(path.resolve())
    return location


def _print_usage(
    names: Sequence[str], locations: Mapping[str, str], address: str, rate_limit: int, *, has_key: bool
) -> None:
    from preftune.config.model_name import resolve_hub_id
    from preftune.runs.usage_examples import build_usage_examples

    if has_key:
        usage = "Models: {names}\nAddress for OpenAI clients, with the key in PREFTUNE_API_KEY: {address}/v1"
    else:
        usage = "Models: {names}\nAddress for OpenAI clients, with any key: {address}/v1"
    print_result(t(usage, ", ".join(names), address))
    if rate_limit:
        print_result(t("Rate limit per user and minute: {n}", rate_limit))
    name, location = next(iter(locations.items()), ("", "://"))
    if "://" not in location:
        examples = build_usage_examples(resolve_hub_id(location) or location, name)
        vllm = next(way for way in examples if way.name == "vLLM")
        print_result(t("For more throughput on a GPU: {command}", vllm.commands.partition("\n")[0]))
