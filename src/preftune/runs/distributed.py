"""The processes of a run: one, or several under torchrun. Each computes a part of every step."""

from __future__ import annotations

import atexit
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor

from preftune.errors import UserError
from preftune.language import t
from preftune.runs.device import find_device
from preftune.runs.sequence import SequenceGroup
from preftune.runs.signals import Stopped

S = TypeVar("S")
T = TypeVar("T")
PATIENCE = timedelta(hours=4)
"""How long a process waits for the others, for instance while the first writes the model. One that died ends the wait at once."""
BACKENDS = {"cuda": "nccl", "xpu": "xccl"}
"""What sends messages between GPUs."""
SMALL = 2**20
"""Gradients with fewer numbers are summed together: an adapter has hundreds of them, and each sum of its own would be a message."""


def require_one_process(what: str) -> None:
    """Raise UserError under torchrun, where every process would do all the work and write the same files."""
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        raise UserError(t("{what} runs in one process", what), fix="Start it without torchrun.")


def _local_store(rank: int, size: int) -> dist.TCPStore:
    """Where the processes of one machine find each other. PyTorch's own listens on all interfaces of the machine."""
    address, port = "127.0.0.1", int(os.environ["MASTER_PORT"])
    listening = socket.create_server((address, port)).detach() if rank == 0 else None
    return dist.TCPStore(address, port, size, rank == 0, PATIENCE, master_listen_fd=listening)


def require_groups(sequence_parallel: int, processes: int, fix: str) -> None:
    """Raise UserError if the processes cannot be divided into groups that share each text."""
    if processes % sequence_parallel:
        what = t("{n} processes are to share each text, and there are {all} in all", sequence_parallel, processes)
        raise UserError(what, where="sequence_parallel", fix=fix)


def _sequence_group(size: int) -> SequenceGroup | None:
    """This process's group among those of `size` neighbours each."""
    if size == 1:
        return None
    group, _ = dist.new_subgroups(size, timeout=PATIENCE)
    return SequenceGroup(size, dist.get_rank(group), group)


@dataclass(frozen=True)
class Processes:
    """This process among all of the run, and its device."""

    device: torch.device
    rank: int = 0
    size: int = 1
    peers: Peers | None = None
    sequence: SequenceGroup | None = None
    """The processes that share each row of tokens with this one; None: each has rows of its own."""

    @staticmethod
    def join(device: str = "auto", sequence_parallel: int = 1) -> Processes:
        """Join the process group of torchrun, if there is one. `device` is auto, cpu or a kind of GPU.

        So many processes share each row of tokens. Raises UserError if their number does not fit.
        """
        place = find_device(device)
        if place.type in BACKENDS:
            torch.get_device_module(place).set_device(place)
        size = int(os.environ.get("WORLD_SIZE", 1))
        fix = t(
            "Start it with `torchrun --nproc-per-node {n} -m preftune train ...`, or a multiple.", sequence_parallel
        )
        require_groups(sequence_parallel, size, fix)
        if size == 1:
            return Processes(place)
        if dist.is_initialized():  # by a run that this one is a part of
            return Processes(place, dist.get_rank(), size, sequence=_sequence_group(sequence_parallel))
        backend, known = BACKENDS.get(place.type, "gloo"), os.environ
        if known["MASTER_ADDR"] == "127.0.0.1" and "TORCHELASTIC_USE_AGENT_STORE" not in known:
            rank = int(known["RANK"])
            dist.init_process_group(
                backend, timeout=PATIENCE, store=_local_store(rank, size), rank=rank, world_size=size
            )
        else:
            dist.init_process_group(backend, timeout=PATIENCE)
        world = Processes(place, dist.get_rank(), size, sequence=_sequence_group(sequence_parallel))
        return replace(world, peers=Peers(world.rank, size, world.share))

    @property
    def first(self) -> bool:
        """Whether this is the process that writes files."""
        return self.rank == 0

    @property
    def batches(self) -> tuple[int, int]:
        """Over how many processes, or groups of them, the micro-batches are divided, and which of these this is."""
        together = self.sequence.size if self.sequence else 1
        return self.size // together, self.rank // together

    @property
    def counts(self) -> bool:
        """Whether a loss counts here: of the processes that share a row, in the first."""
        return self.sequence is None or self.sequence.rank == 0

    def sum_gradients(self, parameters: Iterable[Tensor]) -> None:
        """Sum gradients over the processes in place; a process without a micro-batch adds zeros.

        A parameter without a gradient in any process gets none, as in a run of one process: the optimizer then leaves it alone.
        For models of which every process has a whole copy: with `shard: none`, and in 4 bits, which `fully_shard` cannot divide.
        """
        if self.size == 1:
            return
        parameters, small = list(parameters), list[Tensor]()
        used = torch.tensor([float(parameter.grad is not None) for parameter in parameters], device=self.device)
        waiting = []
        for parameter in parameters:
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
            if parameter.numel() < SMALL:
                small.append(parameter)
            else:
                waiting.append(dist.all_reduce(parameter.grad, async_op=True))
        joined = torch.cat([used, *(parameter.grad.flatten() for parameter in small if parameter.grad is not None)])
        waiting.append(dist.all_reduce(joined, async_op=True))
        used, *gradients = joined.split([len(parameters), *(parameter.numel() for parameter in small)])
        for parameter, gradient in zip(small, gradients, strict=True):
            parameter.grad = gradient.view_as(parameter)
        for work in waiting:
            if work is not None:
                work.wait()
        for parameter, processes in zip(parameters, used.tolist(), strict=True):
            if not processes:
                parameter.grad = None

    def sum_numbers(self, numbers: dict[str, float]) -> dict[str, float]:
        """Sum named numbers over the processes; a missing name counts as 0."""
        if self.size == 1:
            return numbers
        total: dict[str, float] = {}
        for one in self.gather(numbers):
            for name, value in one.items():
                total[name] = total.get(name, 0.0) + value
        return dict(sorted(total.items()))

    def gather(self, value: T) -> list[T]:
        """The value of every process, in their order."""
        if self.size == 1:
            return [value]
        everyone: list[Any] = [None] * self.size
        dist.all_gather_object(everyone, value)
        return everyone

    def share(self, value: Any) -> Any:
        """The value that the first process has."""
        if self.size == 1:
            return value
        box = [value]
        dist.broadcast_object_list(box, src=0)
        return box[0]

    def share_result(self, make: Callable[[], T]) -> T:
        """What `make` returns in the first process, where alone it is called; its UserError is raised in all."""
        if self.size == 1:
            return make()
        result: Any = None
        if self.first:
            try:
                result = make()
            except UserError as error:
                result = error
        result = self.share(result)
        if isinstance(result, UserError):
            raise result
        return result

    def own_file(self, path: Path) -> Path:
        """The path; with several processes one of this process's own beside it."""
        return path if self.size == 1 else path.with_name(f"{path.stem}-{self.rank}-of-{self.size}{path.suffix}")

    def part(self, items: Sequence[S]) -> Sequence[S]:
        """This process's consecutive part of the items."""
        start, end = (len(items) * rank // self.size for rank in (self.rank, self.rank + 1))
        return items[start:end]

    def gather_results(self, make: Callable[[], T]) -> list[T]:
        """What `make` returns in each process; if one raises UserError or Stopped, all do."""
        if self.size == 1:
            return [make()]
        made: Any = None
        try:
            made = make()
        except (UserError, Stopped) as error:
            made = error
        everyone = self.gather(made)
        for other in everyone:
            if isinstance(other, UserError | Stopped):
                raise other
        return everyone

    def spread(self, items: Sequence[S], make: Callable[[Sequence[S]], Sequence[T]]) -> list[T]:
        """What `make(items)` returns, a value for each item. Each process makes its part, and all get everything."""
        own = self.part(items)
        return [value for part in self.gather_results(lambda: make(own) if own else []) for value in part]

    def any(self, flag: bool) -> bool:
        """Whether the flag is true in any process."""
        return self.sum_numbers({"flag": float(flag)})["flag"] > 0

    def leave(self, error: BaseException | None = None) -> None:
        """End the process group, because everything is done or because of `error`."""
        if self.peers is None:
            return
        if isinstance(error, RuntimeError):
            time.sleep(1)  # if another process died, `peers` says so and ends this one
        self.peers.leave(error if isinstance(error, Exception) else None)
        dist.destroy_process_group()


GOODBYE, FAILED = b".", b"!"
"""What a process sends before it ends: everything is done, or an error that it has printed."""
GRACE = 5.0
"""Seconds in which the other processes may end with the same error."""
AGAIN = t("Run the same command again to continue from the last checkpoint.")


class Peers:
    """The other processes of a run, watched by a thread each. `share` gives every process the value of the first."""

    def __init__(self, rank: int, size: int, share: Callable[[Any], Any]) -> None:
        self.rank, self.size, self._left = rank, size, False
        self._connections: dict[int, socket.socket] = {}
        address = os.environ.get("MASTER_ADDR", "127.0.0.1")
        token = secrets.token_bytes(16)
        if rank == 0:
            server = _listen(address)
            server.settimeout(300)
            token, port = share((token, server.getsockname()[1]))
            while len(self._connections) < size - 1:
                connection, _ = server.accept()
                connection.settimeout(None)
                told = _read(connection, 20)
                if told[:16] == token:
                    self._connections[int.from_bytes(told[16:])] = connection
            server.close()
        else:
            token, port = share(None)
            connection = socket.create_connection((address, port), timeout=60)
            connection.settimeout(None)
            connection.sendall(token + rank.to_bytes(4))
            self._connections[0] = connection
        for other, connection in self._connections.items():
            connection.setsockopt(
                socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1
            )  # a machine that lost its power closes nothing
            threading.Thread(target=self._watch, args=(other, connection), name=f"watch-{other}", daemon=True).start()
        atexit.register(self.leave)

    def leave(self, error: BaseException | None = None) -> None:
        """Tell the others that this process ends, and whether an error is why."""
        if self._left:
            return
        self._left = True
        self._tell(GOODBYE if error is None else FAILED)

    def _tell(self, message: bytes) -> None:
        for connection in self._connections.values():
            try:
                connection.sendall(message)
            except OSError:  # it has ended already
                continue

    def _watch(self, other: int, connection: socket.socket) -> None:
        message = _read(connection, 1)
        if message == GOODBYE or self._left:
            return
        if message == FAILED:
            time.sleep(GRACE)
            self._end(t("Process {number} of {all} ended with an error, so this one ends too.", other + 1, self.size))
        elif message:  # the first process says why it ends
            self._end((message + _read(connection, 1000)).decode(errors="replace"))
        else:
            self._end(
                t(
                    "Process {number} of {all} was killed or crashed, so the run ends. {again}",
                    other + 1,
                    self.size,
                    AGAIN,
                )
            )

    def _end(self, why: str) -> None:
        if self._left:
            return
        if self.rank == 0:
            self._tell(why.encode())
        os.write(2, f"{why}\n".encode())
        os._exit(1)


def _listen(address: str) -> socket.socket:
    try:
        return socket.create_server((address, 0))
    except OSError:  # the name of a service, which is no address of this machine
        return socket.create_server(("", 0))


def _read(connection: socket.socket, size: int) -> bytes:
    """So many bytes, or fewer if the connection ends."""
    data = b""
    try:
        while len(data) < size and (part := connection.recv(size - len(data))):
            data += part
    except OSError:
        pass
    return data
