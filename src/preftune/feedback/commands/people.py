"""`preftune feedback invite`, `people`, `token` and `withdraw`: who takes part in a project."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from preftune.cli.console import progress_console, results_console, say
from preftune.errors import UserError
from preftune.feedback.commands import PROJECT, Project, require
from preftune.language import t

Address = Annotated[str, typer.Option(help="Address at which people reach `preftune app`.")]


def invite(
    names: Annotated[list[str], typer.Argument(metavar="NAME", help="Names of the people.", show_default=False)],
    project: Project = PROJECT,
    role: Annotated[str, typer.Option(help="annotator, adjudicator, viewer or admin.")] = "annotator",
    days: Annotated[int, typer.Option(min=1, max=366, help="Days for which the links work.")] = 14,
    again: Annotated[
        bool, typer.Option(help="Make new links for people who have accounts, as after a lost password.")
    ] = False,
    address: Address = "http://127.0.0.1:8000",
) -> None:
    """Invite people to judge: print a link for each, which works once."""
    require("sqlalchemy")
    from preftune.feedback import people
    from preftune.feedback.database import open_database, open_existing

    if role not in people.ROLES:
        raise UserError(
            t("there is no role called {name!r}", role), where="--role", fix=t("Use {roles}.", ", ".join(people.ROLES))
        )
    if again:
        engine = open_existing(project)
        known = {one.name: one.id for one in people.members(engine)}
        if unknown := [name for name in names if name not in known]:
            raise UserError(
                t("nobody is called {unknown!r}", unknown[0]),
                where=project,
                fix=t("Known: {known}.", ", ".join(known) or t("nobody")),
            )
        invitations = [people.invite_again(engine, known[name], days=days) for name in names]
    else:
        invitations = people.invite_all(open_database(project), names, role, days=days)
    for one in invitations:
        say(f"{one.name}: {address.rstrip('/')}/join/{one.token}")
    say(t("These links are shown only now."))


def show_people(
    project: Annotated[str, typer.Argument(help="Folder of the project, or a postgresql:// URL.")] = PROJECT,
) -> None:
    """List everybody with their role and how much they judged."""
    require("sqlalchemy")
    from rich.table import Table

    from preftune.feedback.database import open_existing
    from preftune.feedback.people import members

    table = Table("name", "role", "judged", "skipped", "state")
    for one in members(open_existing(project)):
        state = t("withdrawn") if one.disabled else t("invited") if one.invited else ""
        table.add_row(one.name, t(one.role), str(one.done), str(one.skipped), state)
    results_console(markup=False).print(table)


def token(
    name: Annotated[str, typer.Argument(help="What the token is for.", show_default=False)],
    project: Project = PROJECT,
    revoke: Annotated[bool, typer.Option(help="End the tokens of this name instead.")] = False,
) -> None:
    """Make a token with which a program uses the HTTP API."""
    require("sqlalchemy")
    from preftune.feedback import people
    from preftune.feedback.database import open_existing

    engine = open_existing(project)
    if revoke:
        valid = [one for one in people.all_tokens(engine) if one.name == name and one.revoked is None]
        if not valid:
            raise UserError(t("there is no token called {name!r}", name), where=project)
        for one in valid:
            people.revoke_token(engine, one.id, None)
        say(t("The token {name} works no more.", name))
        return
    admin = people.first_admin(engine)
    if admin is None:
        raise UserError(
            "the project has no administrator yet",
            where=project,
            fix="Run preftune app, and open the link that it prints.",
        )
    say(people.create_token(engine, name, admin))
    progress_console().print("Store it now: it is not shown again.")


def withdraw(
    name: Annotated[str, typer.Argument(help="Name of the annotator.", show_default=False)],
    project: Project = PROJECT,
    runs: Annotated[Path, typer.Option(help="Folder of your runs.")] = Path("runs"),
) -> None:
    """Stop counting an annotator's judgements, and list the models that learned from them."""
    require("sqlalchemy")
    from preftune.data.lineage import affected_runs
    from preftune.feedback import people
    from preftune.feedback.database import open_existing, project_id
    from preftune.feedback.people import members

    engine = open_existing(project)
    known = {one.name: one for one in members(engine)}
    if name not in known:
        raise UserError(
            t("there is no annotator called {name!r}", name),
            where=project,
            fix=t("Known: {known}.", ", ".join(known) or t("nobody")),
        )
    people.set_disabled(engine, known[name].id, True, None)
    affected = affected_runs(runs, project_id(engine), people.judgements_by(engine, known[name].id))
    say(
        t("{name}'s {done} judgements count no more. ", name, known[name].done)
        + (t("Models in {runs} to train again:", runs) if affected else t("No model in {runs} used them.", runs))
    )
    for one in affected:
        about = (
            t("uses the model of {run}", one.through) if one.through else t("learned from {n} of them", one.judgements)
        )
        say(t("  {run}: {about}", one.run, about))
