"""`preftune feedback invite`, `people`, `token` and `withdraw`: manage a project's accounts and API tokens."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from preftune.app.commands import PROJECT, Project
from preftune.cli.common.console import print_result, progress_console, results_console
from preftune.errors import UserError
from preftune.feedback.requirements import require_packages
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
    """Invite annotators: print a single-use link for each."""
    require_packages("sqlalchemy")
    from preftune.feedback import people
    from preftune.feedback.database import open_database, open_existing_database

    if role not in people.ROLES:
        raise UserError(
            t("there is no role called {name!r}", role), where="--role", fix=t("Use {roles}.", ", ".join(people.ROLES))
        )
    if again:
        engine = open_existing_database(project)
        known = {member.name: member.id for member in people.list_members(engine)}
        unknown = [name for name in names if name not in known]
        if unknown:
            raise UserError(
                t("nobody is called {unknown!r}", unknown[0]),
                where=project,
                fix=t("Known: {known}.", ", ".join(known) or t("nobody")),
            )
        invitations = [people.renew_invitation(engine, known[name], days=days) for name in names]
    else:
        invitations = people.invite_people(open_database(project), names, role, days=days)
    for invitation in invitations:
        print_result(f"{invitation.name}: {address.rstrip('/')}/join/{invitation.token}")
    print_result(t("These links are shown only now."))


def show_people(
    project: Annotated[str, typer.Argument(help="Folder of the project, or a postgresql:// URL.")] = PROJECT,
) -> None:
    """List all accounts with their role and number of annotations."""
    require_packages("sqlalchemy")
    from rich.table import Table

    from preftune.feedback.database import open_existing_database
    from preftune.feedback.people import list_members

    table = Table("name", "role", "judged", "skipped", "state")
    for member in list_members(open_existing_database(project)):
        state = ""
        if member.disabled:
            state = t("withdrawn")
        elif member.invited:
            state = t("invited")
        table.add_row(member.name, t(member.role), str(member.done), str(member.skipped), state)
    results_console(markup=False).print(table)


def token(
    name: Annotated[str, typer.Argument(help="What the token is for.", show_default=False)],
    project: Project = PROJECT,
    revoke: Annotated[bool, typer.Option(help="Revoke the tokens with this name instead.")] = False,
) -> None:
    """Create a token for the HTTP API."""
    require_packages("sqlalchemy")
    from preftune.feedback import people
    from preftune.feedback.database import open_existing_database

    engine = open_existing_database(project)
    if revoke:
        valid = [entry for entry in people.list_api_tokens(engine) if entry.name == name and entry.revoked is None]
        if not valid:
            raise UserError(t("there is no token called {name!r}", name), where=project)
        for entry in valid:
            people.revoke_api_token(engine, entry.id, None)
        print_result(t("The token {name} works no more.", name))
        return
    admin = people.find_first_admin(engine)
    if admin is None:
        raise UserError(
            "the project has no administrator yet",
            where=project,
            fix="Run preftune app, and open the link that it prints.",
        )
    print_result(people.create_api_token(engine, name, admin))
    progress_console().print("Store it now: it is not shown again.")


def withdraw(
    name: Annotated[str, typer.Argument(help="Name of the annotator.", show_default=False)],
    project: Project = PROJECT,
    runs: Annotated[Path, typer.Option(help="Folder of your runs.")] = Path("runs"),
) -> None:
    """Exclude an annotator's annotations, and list the models that were trained on them."""
    require_packages("sqlalchemy")
    from preftune.data.lineage import find_affected_runs
    from preftune.feedback import people
    from preftune.feedback.database import get_project_id, open_existing_database
    from preftune.feedback.people import list_members

    engine = open_existing_database(project)
    known = {member.name: member for member in list_members(engine)}
    if name not in known:
        raise UserError(
            t("there is no annotator called {name!r}", name),
            where=project,
            fix=t("Known: {known}.", ", ".join(known) or t("nobody")),
        )
    people.set_account_disabled(engine, known[name].id, True, None)
    affected = find_affected_runs(runs, get_project_id(engine), people.get_annotation_ids_by(engine, known[name].id))
    summary = t("Models in {runs} to train again:", runs) if affected else t("No model in {runs} used them.", runs)
    print_result(t("{name}'s {done} judgements count no more. ", name, known[name].done) + summary)
    for run in affected:
        if run.through:
            reason = t("uses the model of {run}", run.through)
        else:
            reason = t("learned from {n} of them", run.judgements)
        print_result(t("  {run}: {about}", run.run, reason))
