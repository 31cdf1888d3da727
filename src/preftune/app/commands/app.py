"""`preftune app` and `preftune feedback demo`: start the annotation web app."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from preftune.app.commands import PROJECT
from preftune.cli.common.commands import command
from preftune.cli.common.console import print_result
from preftune.errors import UserError
from preftune.feedback.requirements import require_free_port, require_packages
from preftune.language import t

if TYPE_CHECKING:
    from preftune.serving.backends import ChatBackend


@command("preftune app", "preftune app ./project --port 8080")
def app(
    project: Annotated[str, typer.Argument(help="Folder of the project, or a postgresql:// URL.")] = PROJECT,
    host: Annotated[str, typer.Option(help="Address to listen on; anything but localhost needs HTTPS.")] = "127.0.0.1",
    port: Annotated[int, typer.Option(min=1, max=65535, help="Port to listen on.")] = 8000,
    chat: Annotated[
        list[str] | None,
        typer.Option(
            metavar="MODEL", help="Let people chat with two hidden models: folders, Hub ids, or https://HOST/v1#MODEL."
        ),
    ] = None,
    runs: Annotated[Path, typer.Option(help="Folder of your training runs and their models.")] = Path("runs"),
    certificate: Annotated[Path | None, typer.Option(help="TLS certificate (PEM), for HTTPS.")] = None,
    key: Annotated[Path | None, typer.Option(help="Its private key (PEM).")] = None,
    insecure_http: Annotated[
        bool, typer.Option(help="Allow plain HTTP from other machines, for instance behind a proxy with HTTPS.")
    ] = False,
    no_browser: Annotated[bool, typer.Option("--no-browser", help="Do not open a browser.")] = False,
    no_training: Annotated[
        bool, typer.Option("--no-training", help="Disable training in the app, for a shared server.")
    ] = False,
) -> None:
    """Open the web app: people annotate responses, and a model is trained on their feedback."""
    require_packages("fastapi", "uvicorn", "sqlalchemy")
    import ipaddress
    import shlex
    import sys

    import uvicorn

    from preftune.app.app import create_apps
    from preftune.feedback import people
    from preftune.feedback.database import open_database
    from preftune.runs.manifest import redact

    is_ip_address = host.replace(".", "").isdigit() or ":" in host
    local = host == "localhost" or (is_ip_address and ipaddress.ip_address(host).is_loopback)
    if not local and certificate is None and not insecure_http:
        fix = "Give --certificate and --key, or --insecure-http if a proxy in front of it has HTTPS."
        raise UserError("passwords would travel unprotected", where=f"--host {host}", fix=fix)
    speakers = _load_chat_backends(chat) if chat else {}
    require_free_port(host, port)
    engine = open_database(project)
    # Pages display the command, and a database URL may contain a password.
    command = shlex.join(["preftune", *redact(sys.argv[1:])])
    site = create_apps(
        engine,
        secure=certificate is not None,
        runs=runs,
        speakers=speakers,
        may_train=not no_training,
        command=command,
        port=port if local else None,
    )
    scheme = "https" if certificate else "http"
    url_host = f"[{host}]" if ":" in host else host
    address = f"{scheme}://{url_host}:{port}"
    names = site.names()
    if people.find_first_admin(engine) is not None:
        if len(names) > 1:
            address += "/projects"
        print_result(t("Open {address}", address))
    else:
        address = f"{address}/join/{people.invite_first_admin(engine)}"
        print_result(t("Open this link once to become the administrator:\n{address}", address))
    if local:
        for name in names:
            try:
                network = site.app(name).state.network
                if network.wanted:
                    print_result(t("People in your network can judge at {address}", network.listen()[0]))
            except UserError as error:
                print_result(t("People in your network cannot judge: {error}", error))
    elif not no_training:
        print_result(t("Administrators can start trainings on this machine. To forbid it: --no-training"))
    if local and not no_browser and _has_browser():
        threading.Thread(target=_open_browser, args=(host, port, address), daemon=True).start()
    uvicorn.run(
        site, host=host, port=port, log_level="warning", server_header=False, ssl_certfile=certificate, ssl_keyfile=key
    )


def _has_browser() -> bool:
    """Return whether a user is at this machine's screen: not over SSH, in a container, or with redirected output."""
    import os
    import sys

    screen = sys.platform in ("darwin", "win32") or "DISPLAY" in os.environ or "WAYLAND_DISPLAY" in os.environ
    return screen and sys.stdout.isatty() and "SSH_CONNECTION" not in os.environ


def _open_browser(host: str, port: int, address: str) -> None:
    """Open the address as soon as the server listens."""
    import socket
    import time
    import webbrowser

    for _ in range(100):
        try:
            socket.create_connection((host, port), timeout=1).close()
        except OSError:
            time.sleep(0.1)
        else:
            webbrowser.open(address)
            return


def _load_chat_backends(models: list[str]) -> dict[str, ChatBackend]:
    """Return the backends of the chat models, by name."""
    from preftune.serving.backends import get_backend

    backends = dict(map(get_backend, models))
    if len(backends) < max(2, len(models)):
        raise UserError(
            "two different models are needed", where="--chat", fix="Give --chat twice, with models of different names."
        )
    return backends


def demo(
    project: Annotated[str, typer.Argument(help="Folder of the new project.")] = "feedback-demo",
    port: Annotated[int, typer.Option(min=1, max=65535, help="Port to listen on.")] = 8000,
) -> None:
    """Open the app with bundled responses and simulated annotators, to try it."""
    require_packages("fastapi", "uvicorn", "sqlalchemy")
    from preftune.data import formats
    from preftune.feedback.database import DATABASE_FILE, open_database
    from preftune.feedback.demo import fill_demo_project

    require_free_port("127.0.0.1", port)
    if not (Path(project) / DATABASE_FILE).exists():
        print_result(t("Making a project with simulated annotators in {project} ...", project))
        fill_demo_project(open_database(project), list(formats.read("sample:hh_pairs", limit=60).examples))
    app(project, port=port)
