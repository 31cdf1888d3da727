"""Annotation from other devices on the local network, through a second server that has only the annotation pages."""

from __future__ import annotations

import ipaddress
import socket
import threading
from urllib.parse import quote

from sqlalchemy import Engine
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Receive, Scope, Send

from preftune.app.path_prefix import PROJECTS_PREFIX, project_name_from_path, serve_under_prefix
from preftune.errors import UserError
from preftune.feedback.database import get_setting, set_setting

NETWORK_ACCESS_SETTING = "people in the network judge"
"""The project setting that keeps network access on across restarts."""
VIRTUAL_INTERFACE_PREFIXES = ("docker", "br-", "veth", "virbr", "vmnet", "vEthernet")
"""Name prefixes of virtual interfaces, which do not lead to other machines."""


def list_private_addresses() -> list[str]:
    """Return this machine's IPv4 addresses on local networks. Public addresses are excluded."""
    import psutil

    active_interfaces = {name for name, state in psutil.net_if_stats().items() if state.isup}
    private = []
    for name, bindings in psutil.net_if_addrs().items():
        for binding in bindings:
            if (
                binding.family == socket.AF_INET
                and name in active_interfaces
                and not name.startswith(VIRTUAL_INTERFACE_PREFIXES)
            ):
                address = ipaddress.ip_address(binding.address)
                if not (address.is_global or address.is_loopback or address.is_link_local):
                    private.append(binding.address)
    return private


class NetworkListener:
    """The second server, which listens while at least one project is open to the network."""

    def __init__(self, port: int) -> None:
        self.open: dict[str, ASGIApp] = {}
        """The annotation apps of the open projects, by name. The default project is also under an empty name."""
        self._port = port
        self._addresses: list[str] = []
        self._running: tuple[object, threading.Thread] | None = None
        self._lock = threading.Lock()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Dispatch a request to its project."""
        name = project_name_from_path(scope["path"])
        if name in self.open:
            await serve_under_prefix(f"{PROJECTS_PREFIX}{name}" if name else "", self.open[name], scope, receive, send)
        else:
            await PlainTextResponse("This project is not open to the network.", 404)(scope, receive, send)

    def listen(self) -> list[str]:
        """Listen on this machine's current addresses, restarting if they have changed, and return the base URLs."""
        import uvicorn

        with self._lock:
            addresses = list_private_addresses()
            if not addresses:
                fix = "Connect it to your network, such as the Wi-Fi, and try again."
                raise UserError("this computer is in no local network", where="network", fix=fix)
            if addresses != self._addresses or self._running is None:
                self._shut_down()
                sockets = [self._bind_socket(address) for address in addresses]
                config = uvicorn.Config(
                    self, lifespan="off", log_level="warning", server_header=False, timeout_graceful_shutdown=2
                )
                server = uvicorn.Server(config)
                thread = threading.Thread(target=server.run, kwargs={"sockets": sockets}, daemon=True)
                thread.start()
                self._running = (server, thread)
                self._addresses = addresses
            return [f"http://{address}:{self._port}" for address in addresses]

    def stop(self) -> None:
        """Stop listening."""
        with self._lock:
            self._shut_down()

    def _bind_socket(self, address: str) -> socket.socket:
        try:
            return socket.create_server((address, self._port))
        except OSError:
            fix = "End that program, or start the app with another --port."
            raise UserError(
                "another program uses the app's port in the network", where=f"{address}:{self._port}", fix=fix
            ) from None

    def _shut_down(self) -> None:
        if self._running is not None:
            server, thread = self._running
            server.should_exit = True  # type: ignore[attr-defined]
            thread.join()
            self._running = None


class NetworkAccess:
    """The switch that opens one project to annotators on the local network."""

    def __init__(self, engine: Engine, app: ASGIApp, listener: NetworkListener, *names: str) -> None:
        self._engine = engine
        self._app = app
        self._listener = listener
        self._names = names or ("",)

    @property
    def wanted(self) -> bool:
        """Whether the switch is on."""
        return get_setting(self._engine, NETWORK_ACCESS_SETTING) == "yes"

    def switch(self, on: bool) -> None:
        """Turn network access on or off. Raises UserError if this machine is not on a local network."""
        if on:
            self.listen()
        else:
            for name in self._names:
                self._listener.open.pop(name, None)
            if not self._listener.open:
                self._listener.stop()
        set_setting(self._engine, NETWORK_ACCESS_SETTING, "yes" if on else "no")

    def listen(self) -> list[str]:
        """Open the project to the network and return its base URLs."""
        addresses = self._listener.listen()
        self._listener.open |= dict.fromkeys(self._names, self._app)
        prefix = quote(PROJECTS_PREFIX + self._names[0]) if self._names[0] else ""
        return [f"{address}{prefix}" for address in addresses]
