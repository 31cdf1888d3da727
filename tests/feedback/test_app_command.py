"""`preftune app` opens a browser where somebody can see it."""

from __future__ import annotations

import socket
import sys
import webbrowser

import pytest

from preftune.app.commands import app


@pytest.mark.parametrize(
    ("names", "terminal", "opens"),
    [
        (["DISPLAY"], True, True),
        (["DISPLAY"], False, False),
        (["DISPLAY", "SSH_CONNECTION"], True, False),
        ([], True, False),
    ],
)
def test_a_browser_opens_only_on_a_screen(
    names: list[str], terminal: bool, opens: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("DISPLAY", "WAYLAND_DISPLAY", "SSH_CONNECTION"):
        monkeypatch.delenv(name, raising=False)
    for name in names:
        monkeypatch.setenv(name, "1")
    monkeypatch.setattr(sys, "platform", "linux")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: terminal)
    assert app._has_browser() == opens


def test_the_browser_opens_when_the_server_listens(monkeypatch: pytest.MonkeyPatch) -> None:
    opened: list[str] = []
    monkeypatch.setattr(webbrowser, "open", opened.append)
    with socket.create_server(("127.0.0.1", 0)) as server:
        app._open_browser("127.0.0.1", server.getsockname()[1], "http://the.address/join/x")
    assert opened == ["http://the.address/join/x"]
