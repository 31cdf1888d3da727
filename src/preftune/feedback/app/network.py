"""People at other computers and phones in the network judge: a second server beside the app, which has the pages to judge and no others."""

from __future__ import annotations

import ipaddress
import socket
import threading
from urllib.parse import quote

from sqlalchemy import Engine
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from preftune.errors import UserError
from preftune.feedback.app.below import PROJECTS, answer_below, project_in
from preftune.feedback.database import set_setting, setting

OPEN = "people in the network judge"
"""The setting of a project that says so, also after the app was started again."""
VIRTUAL = ("docker", "br-", "veth", "virbr", "vmnet", "vEthernet")
"""How the connections begin that lead to no other machine."""


def own_addresses() -> list[str]:
    """This machine's addresses in its networks. Those that the whole internet can reach are left out."""
    import psutil

    working = {name for name, state in psutil.net_if_stats().items() if state.isup}
    found = []
    for name, addresses in psutil.net_if_addrs().items():
        for one in addresses:
            if one.family == socket.AF_INET and name in working and not name.startswith(VIRTUAL):
                address = ipaddress.ip_address(one.address)
                if not (address.is_global or address.is_loopback or address.is_link_local):
                    found.append(one.address)
    return found


class Listener:
    """The second server: it listens while a project is open to the network."""

    def __init__(self, port: int) -> None:
        self.open: dict[str, ASGIApp] = {}
        """The pages to judge of these projects, by name; also by an empty one those of the project that needs no name."""
        self._port = port
        self._addresses: list[str] = []
        self._running: tuple[object, threading.Thread] | None = None
        self._lock = threading.Lock()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Hand a request on to its project."""
        name = project_in(scope["path"])
        if name in self.open:
            await answer_below(f"{PROJECTS}{name}" if name else "", self.open[name], scope, receive, send)
        else:
            await PlainTextResponse("This project is not open to the network.", 404)(scope, receive, send)

    def listen(self) -> list[str]:
        """Listen at this machine's addresses, which change when it moves to another network, and return what links begin with."""
        import uvicorn

        with self._lock:
            addresses = own_addresses()
            if not addresses:
                fix = "Connect it to your network, such as the Wi-Fi, and try again."
                raise UserError("this computer is in no local network", where="network", fix=fix)
            if addresses != self._addresses or self._running is None:
                self._end()
                sockets = [self._socket(address) for address in addresses]
                config = uvicorn.Config(
                    self, lifespan="off", log_level="warning", server_header=False, timeout_graceful_shutdown=2
                )
                server = uvicorn.Server(config)
                thread = threading.Thread(target=server.run, kwargs={"sockets": sockets}, daemon=True)
                thread.start()
                self._running, self._addresses = (server, thread), addresses
            return [f"http://{address}:{self._port}" for address in addresses]

    def stop(self) -> None:
        """Listen no longer."""
        with self._lock:
            self._end()

    def _socket(self, address: str) -> socket.socket:
        try:
            return socket.create_server((address, self._port))
        except OSError:
            fix = "End that program, or start the app with another --port."
            raise UserError(
                "another program uses the app's port in the network", where=f"{address}:{self._port}", fix=fix
            ) from None

    def _end(self) -> None:
        if self._running is not None:
            server, thread = self._running
            server.should_exit = True  # type: ignore[attr-defined]
            thread.join()
            self._running = None


class Network:
    """Whether others in the network may judge in a project."""

    def __init__(self, engine: Engine, app: ASGIApp, listener: Listener, *names: str) -> None:
        self._engine, self._app, self._listener, self._names = engine, app, listener, names or ("",)

    @property
    def wanted(self) -> bool:
        """Whether the switch is on."""
        return setting(self._engine, OPEN) == "yes"

    def switch(self, on: bool) -> None:
        """Let people in the network judge, or only those at this machine. Raises UserError where it is in no network."""
        if on:
            self.listen()
        else:
            for name in self._names:
                self._listener.open.pop(name, None)
            if not self._listener.open:
                self._listener.stop()
        set_setting(self._engine, OPEN, "yes" if on else "no")

    def listen(self) -> list[str]:
        """Let others in, and return what links for them begin with."""
        addresses = self._listener.listen()
        self._listener.open |= dict.fromkeys(self._names, self._app)
        return [f"{address}{quote(PROJECTS + self._names[0]) if self._names[0] else ''}" for address in addresses]
