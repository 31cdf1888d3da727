"""The commands for a deployed model: rounds, candidates, promotion and rollback, and its users' data."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from preftune.app.commands import PROJECT, Project
from preftune.cli.common.commands import command
from preftune.cli.common.console import print_result, results_console
from preftune.config.missing import check_paths_exist
from preftune.errors import UserError
from preftune.feedback.requirements import require_packages
from preftune.language import plural, t

SystemPrompt = Annotated[
    str | None,
    typer.Option(metavar="TEXT", help='A system prompt that replaces that of each request. "" keeps the client\'s.'),
]


@command(
    "preftune feedback next-round",
    "preftune feedback next-round --share 0.1",
    "preftune feedback next-round --judge http://127.0.0.1:8000/v1#MODEL --set epochs=2",
    "preftune feedback next-round --base smollm2",
)
def next_round(
    project: Project = PROJECT,
    runs: Annotated[Path, typer.Option(help="Folder in which each round gets a run.")] = Path("runs"),
    judge: Annotated[
        str | None,
        typer.Option(help="A judge, as in `preftune compare`. Without it, annotators compare the models blind."),
    ] = None,
    share: Annotated[
        float | None,
        typer.Option(min=0, max=0.9, help="Share of the users whom an undecided candidate answers, as an A/B test."),
    ] = None,
    prompts: Annotated[
        list[str] | None, typer.Option(help="Files with held-out prompts. Default: logged prompts.")
    ] = None,
    limit: Annotated[int, typer.Option(min=1, help="Held-out prompts to compare on. Raise it to add more.")] = 100,
    min_feedback: Annotated[int, typer.Option(min=5, help="Questions with new feedback that a round needs.")] = 50,
    max_days: Annotated[
        float | None,
        typer.Option(
            min=0,
            help="Days after which an A/B test ends and an undecided candidate is rejected. A new candidate gets 14.",
        ),
    ] = None,
    settings: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="KEY=VALUE", help="A training setting, such as lr=auto. Can be repeated."),
    ] = None,
    temperature: Annotated[
        float | None, typer.Option(min=0, help="Temperature of the compared answers. Default: as in users' requests.")
    ] = None,
    max_new_tokens: Annotated[
        int | None, typer.Option(min=1, help="Longest compared answer. Default: as in users' requests, or 256.")
    ] = None,
    base: Annotated[
        str | None,
        typer.Option(metavar="MODEL", help="Train this model on all liked answers, instead of the live model."),
    ] = None,
) -> None:
    """Train a candidate unless there is one, and promote it if it is better. Safe to repeat and to kill."""
    require_packages("sqlalchemy")
    check_paths_exist(judge=judge, data=prompts or [])
    from preftune.feedback.database import open_existing_database
    from preftune.feedback.next_round import RoundRunningError, run_next_round
    from preftune.feedback.promotion import ComparisonOptions

    engine = open_existing_database(project)
    if judge:
        from preftune.api.compare import require_valid_judge

        require_valid_judge(judge, None)
    comparison = ComparisonOptions(judge, prompts or (), limit, share, max_days, temperature, max_new_tokens)
    base_location = _locate_model(base)[0] if base else ""
    try:
        status = run_next_round(engine, runs, comparison, settings or (), min_feedback, base_location)
    except RoundRunningError:  # normal under cron, when a round takes longer than the interval
        print_result(t("A round of this project is already running."))
        return
    for sentence in status.sentences:
        print_result(sentence)


@command(
    "preftune feedback candidate runs/dpo",
    "preftune feedback candidate https://HOST/v1#MODEL,HOST_API_KEY",
    'preftune feedback candidate --system-prompt "Answer in two sentences."',
)
def add_candidate(
    model: Annotated[
        str | None,
        typer.Argument(
            help="A run, a folder, a Hub id, https://HOST/v1#MODEL, or a name from `preftune feedback models`. "
            "Default: the live model.",
            show_default=False,
        ),
    ] = None,
    project: Project = PROJECT,
    system_prompt: SystemPrompt = None,
    name: Annotated[str, typer.Option(help="Its name in the project.", show_default=False)] = "",
) -> None:
    """Make any model or system prompt the candidate, which `next-round` then compares with the live model."""
    require_packages("sqlalchemy")
    from preftune.feedback import deployments
    from preftune.feedback.database import open_existing_database
    from preftune.feedback.endpoints import check_endpoint

    engine = open_existing_database(project)
    name = deployments.validate_name(name)
    known = {deployed.name: deployed for deployed in deployments.list_models(engine)}
    location, default_name = None, ""
    if model in known:
        location, default_name = known[model].location, model
        system_prompt = known[model].system_prompt if system_prompt is None else system_prompt
        deployments.require_model_files(location)
    elif model:
        location, default_name = _locate_model(model)
        if "://" in location:
            check_endpoint(location)
    candidate = deployments.add_model_as_candidate(engine, location, name or default_name, system_prompt=system_prompt)
    print_result(t("{name} is the candidate, and gets no traffic yet.", candidate.name))
    if system_prompt is None and candidate.system_prompt:
        print_result(t("It has the live model's system prompt."))
    print_result(
        t("To compare it with the live model, run `preftune feedback next-round`; `--share 0.1` adds an A/B test.")
    )


def deploy(
    model: Annotated[
        str,
        typer.Argument(
            help="A run, a folder, a Hub id, or a name from `preftune feedback models`.", show_default=False
        ),
    ],
    project: Project = PROJECT,
    system_prompt: SystemPrompt = None,
) -> None:
    """Make a model live without a comparison. A running server switches to it."""
    require_packages("sqlalchemy")
    from preftune.feedback import deployments
    from preftune.feedback.database import open_database

    engine = open_database(project)
    known = {deployed.name: deployed for deployed in deployments.list_models(engine)}
    location, name = (known[model].location, model) if model in known else _locate_model(model)
    if system_prompt is None and model in known:
        system_prompt = known[model].system_prompt
    deployments.require_model_files(location)
    before = deployments.get_deployment(engine).live
    live = deployments.set_live_model(engine, location, name, system_prompt=system_prompt or "")
    print_result(t("{name} is live.", live.name))
    if system_prompt is None and before is not None and before.system_prompt:
        print_result(t("It does not have the system prompt of {name}. Give one with `--system-prompt`.", before.name))


def _locate_model(model: str) -> tuple[str, str]:
    """Return a model's location, which does not depend on the working directory, and its name."""
    if "://" in model:
        from preftune.feedback.endpoints import require_no_secret

        require_no_secret(model)
        name = model.partition("#")[2].partition(",")[0]
        if not name:
            raise UserError("the endpoint names no model", where="MODEL", fix="Write https://HOST/v1#MODEL.")
        return model, name
    from preftune.models.load import is_reward_model, locate_model  # imports torch
    from preftune.runs.model_card import resolve_final_model
    from preftune.runs.usage_examples import portable_model_name

    check_paths_exist(model=[model])
    path = Path(model).expanduser()
    location = model
    if path.exists():
        location = str((resolve_final_model(path) if path.is_dir() else path).resolve())
    if is_reward_model(locate_model(location)):
        raise UserError("this is a reward model, which writes no answers", where=model)
    return location, portable_model_name(location)


def reject(project: Project = PROJECT) -> None:
    """Reject the waiting candidate, and end its A/B test. A running server stops using it."""
    require_packages("sqlalchemy")
    from preftune.feedback import deployments
    from preftune.feedback.database import open_existing_database

    print_result(t("{name} is rejected.", deployments.reject_candidate(open_existing_database(project)).name))


def rollback(project: Project = PROJECT) -> None:
    """Make the previous model live again. A running server switches to it."""
    require_packages("sqlalchemy")
    from preftune.feedback import deployments
    from preftune.feedback.database import open_existing_database

    engine = open_existing_database(project)
    live = deployments.get_deployment(engine).live
    for model in deployments.list_models(engine):
        if live and model.id == live.previous:
            deployments.require_model_files(model.location)
    print_result(t("{name} is live.", deployments.roll_back(engine, live.id if live else None).name))


def show_models(project: Project = PROJECT) -> None:
    """List the deployed models, with their thumbs and the feedback that each learned from."""
    require_packages("sqlalchemy")
    from rich.table import Table
    from rich.text import Text

    from preftune.feedback import deployments
    from preftune.feedback.database import open_existing_database
    from preftune.feedback.round_status import get_current_round_status

    engine = open_existing_database(project)
    models = deployments.list_models(engine)
    thumbs = deployments.count_thumbs_by_model(engine)
    if not models and not thumbs:
        raise UserError("the project has no live model", fix="Name one: preftune feedback deploy MODEL")
    names = {model.id: model.name for model in models}
    table = Table("model", "state", "answers", "thumbs up", "trained from", "learned from")
    for model in models:
        state = t(model.state.replace("_", " ")) + (f" ({model.share:.0%})" if model.share else "")
        learned = ""
        if model.exchanges or model.judgements:
            learned = t("{n} answers, {votes} annotations", len(model.exchanges), len(model.judgements))
        counts = _format_thumbs(*thumbs.pop(model.name, (0, 0, 0)))
        table.add_row(Text(model.name), state, *counts, Text(names.get(model.parent or 0, "")), learned)
    for name, imported in thumbs.items():
        table.add_row(Text(name), "", *_format_thumbs(*imported), "", "")
    results_console(markup=False).print(table)
    status = get_current_round_status(engine)
    for sentence in status.sentences if status else ():
        print_result(sentence)


def _format_thumbs(answers: int, up: int, down: int) -> tuple[str, str]:
    if not up + down:
        return str(answers), "-"
    return str(answers), f"{up / (up + down):.0%} ({up}/{up + down})"


def forget(
    user: Annotated[str, typer.Argument(help="The end user's id, as sent in `user`.", show_default=False)],
    project: Project = PROJECT,
) -> None:
    """Delete one end user's conversations and feedback, also from the project's runs."""
    require_packages("sqlalchemy")
    from preftune.feedback.database import open_existing_database
    from preftune.feedback.retention import delete_end_user

    deleted = delete_end_user(open_existing_database(project), user)
    print_result(plural("{n} recorded answer deleted.", "{n} recorded answers deleted.", deleted.exchanges))
    for sentence in deleted.describe():
        print_result(sentence)


def expire(
    project: Project = PROJECT,
    days: Annotated[int | None, typer.Option(min=1, help="Set the retention period. At first it is 90 days.")] = None,
) -> None:
    """Delete recorded conversations that are past the retention period."""
    require_packages("sqlalchemy")
    from preftune.feedback import retention
    from preftune.feedback.database import open_existing_database

    engine = open_existing_database(project)
    if days is not None:
        retention.set_retention_days(engine, days)
    deleted = retention.delete_expired_exchanges(engine)
    print_result(plural("{n} recorded answer deleted.", "{n} recorded answers deleted.", deleted.exchanges))
    for sentence in deleted.describe():
        print_result(sentence)
    print_result(t("Conversations are kept for {n} days.", retention.get_retention_days(engine)))
