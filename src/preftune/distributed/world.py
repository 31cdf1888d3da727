"""Data parallelism with `torch.distributed`: process group, collectives, gradient all-reduce and failure detection."""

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

from preftune.distributed.ulysses import SequenceGroup
from preftune.errors import UserError
from preftune.language import t
from preftune.utils.device import find_device
from preftune.utils.signals import Stopped

S = TypeVar("S")
T = TypeVar("T")
COLLECTIVE_TIMEOUT = timedelta(hours=4)
"""How long a process waits for the others, for example while rank 0 saves. A dead process ends the wait at once."""
BACKENDS = {"cuda": "nccl", "xpu": "xccl"}
"""The communication backend for each GPU type."""
GRADIENT_BUCKET_THRESHOLD = 2**20
"""Gradients with fewer elements are all-reduced in one bucket: a LoRA adapter has hundreds of them."""


def require_one_process(what: str) -> None:
    """Raise UserError under torchrun, where every process would do all the work and write the same files."""
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        raise UserError(t("{what} runs in one process", what), fix="Start it without torchrun.")


def _create_loopback_store(rank: int, size: int) -> dist.TCPStore:
    """Create a rendezvous store that listens only on loopback. PyTorch's default listens on all interfaces."""
    address, port = "127.0.0.1", int(os.environ["MASTER_PORT"])
    listening = socket.create_server((address, port)).detach() if rank == 0 else None
    return dist.TCPStore(address, port, size, rank == 0, COLLECTIVE_TIMEOUT, master_listen_fd=listening)


def require_sequence_parallel_divides(sequence_parallel: int, processes: int, fix: str) -> None:
    """Raise UserError if the number of processes is not a multiple of `sequence_parallel`."""
    if processes % sequence_parallel:
        what = t("{n} processes are to share each text, and there are {all} in all", sequence_parallel, processes)
        raise UserError(what, where="sequence_parallel", fix=fix)


def _create_sequence_group(size: int) -> SequenceGroup | None:
    """Split the processes into sequence-parallel groups of `size` consecutive ranks, and return this one's group."""
    if size == 1:
        return None
    group, _ = dist.new_subgroups(size, timeout=COLLECTIVE_TIMEOUT)
    return SequenceGroup(size, dist.get_rank(group), group)


@dataclass(frozen=True)
class Processes:
    """This process's rank, world size and device, with the collective operations of the run."""

    device: torch.device
    rank: int = 0
    size: int = 1
    peers: PeerWatchdog | None = None
    sequence: SequenceGroup | None = None
    """The sequence-parallel group that shares each row of tokens with this process, if any."""

    @staticmethod
    def join(device: str = "auto", sequence_parallel: int = 1) -> Processes:
        """Join torchrun's process group, if there is one. `device` is auto, cpu or a GPU type.

        Groups of `sequence_parallel` processes share each row of tokens. Raises UserError if that does not divide the
        world size.
        """
        resolved = find_device(device)
        if resolved.type in BACKENDS:
            torch.get_device_module(resolved).set_device(resolved)
        size = int(os.environ.get("WORLD_SIZE", 1))
        fix = t(
            "Start it with `torchrun --nproc-per-node {n} -m preftune train ...`, or a multiple.", sequence_parallel
        )
        require_sequence_parallel_divides(sequence_parallel, size, fix)
        if size == 1:
            return Processes(resolved)
        if dist.is_initialized():  # by an enclosing run
            return Processes(resolved, dist.get_rank(), size, sequence=_create_sequence_group(sequence_parallel))
        backend = BACKENDS.get(resolved.type, "gloo")
        environment = os.environ
        if environment["MASTER_ADDR"] == "127.0.0.1" and "TORCHELASTIC_USE_AGENT_STORE" not in environment:
            rank = int(environment["RANK"])
            dist.init_process_group(
                backend,
                timeout=COLLECTIVE_TIMEOUT,
                store=_create_loopback_store(rank, size),
                rank=rank,
                world_size=size,
            )
        else:
            dist.init_process_group(backend, timeout=COLLECTIVE_TIMEOUT)
        world = Processes(resolved, dist.get_rank(), size, sequence=_create_sequence_group(sequence_parallel))
        return replace(world, peers=PeerWatchdog(world.rank, size, world.share))

    @property
    def first(self) -> bool:
        """Whether this is the main process (rank 0), which writes files."""
        return self.rank == 0

    @property
    def batches(self) -> tuple[int, int]:
        """The data-parallel world size and rank. A sequence-parallel group counts as one."""
        group_size = self.sequence.size if self.sequence else 1
        return self.size // group_size, self.rank // group_size

    @property
    def counts(self) -> bool:
        """Whether this process's loss counts: in a sequence-parallel group, only that of the first does."""
        return self.sequence is None or self.sequence.rank == 0

    def sum_gradients(self, parameters: Iterable[Tensor]) -> None:
        """All-reduce (sum) the gradients in place. A process without a micro-batch contributes zeros.

        A parameter with no gradient in any process keeps none, as in a single-process run, so the optimizer skips it.
        This is for replicated models: `shard: none`, and 4-bit models, which `fully_shard` cannot shard.
        """
        if self.size == 1:
            return
        parameters = list(parameters)
        small: list[Tensor] = []
        used = torch.tensor([float(parameter.grad is not None) for parameter in parameters], device=self.device)
        pending = []
        for parameter in parameters:
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
            if parameter.numel() < GRADIENT_BUCKET_THRESHOLD:
                small.append(parameter)
            else:
                pending.append(dist.all_reduce(parameter.grad, async_op=True))
        bucket = torch.cat([used, *(parameter.grad.flatten() for parameter in small if parameter.grad is not None)])
        pending.append(dist.all_reduce(bucket, async_op=True))
        used, *gradients = bucket.split([len(parameters), *(parameter.numel() for parameter in small)])
        for parameter, gradient in zip(small, gradients, strict=True):
            parameter.grad = gradient.view_as(parameter)
        for work in pending:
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
        for process_numbers in self.gather(numbers):
            for name, value in process_numbers.items():
                total[name] = total.get(name, 0.0) + value
        return dict(sorted(total.items()))

    def gather(self, value: T) -> list[T]:
        """All-gather `value`, in rank order."""
        if self.size == 1:
            return [value]
        gathered: list[Any] = [None] * self.size
        dist.all_gather_object(gathered, value)
        return gathered

    def share(self, value: Any) -> Any:
        """Broadcast the main process's `value`."""
        if self.size == 1:
            return value
        box = [value]
        dist.broadcast_object_list(box, src=0)
        return box[0]

    def broadcast_result(self, make: Callable[[], T]) -> T:
        """Call `make` in the main process only and broadcast its result. Its UserError is raised in all processes."""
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

    def per_rank_path(self, path: Path) -> Path:
        """Return `path`, or a per-rank file next to it if there are several processes."""
        if self.size == 1:
            return path
        return path.with_name(f"{path.stem}-{self.rank}-of-{self.size}{path.suffix}")

    def part(self, items: Sequence[S]) -> Sequence[S]:
        """Return this process's contiguous share of `items`."""
        start, end = (len(items) * rank // self.size for rank in (self.rank, self.rank + 1))
        return items[start:end]

    def gather_results(self, make: Callable[[], T]) -> list[T]:
        """Call `make` in every process and all-gather the results. If one raises UserError or Stopped, all do."""
        if self.size == 1:
            return [make()]
        result: Any = None
        try:
            result = make()
        except (UserError, Stopped) as error:
            result = error
        gathered = self.gather(result)
        for other in gathered:
            if isinstance(other, UserError | Stopped):
                raise other
        return gathered

    def spread(self, items: Sequence[S], make: Callable[[Sequence[S]], Sequence[T]]) -> list[T]:
        """Compute `make(items)`, one value per item, by splitting the items across processes and all-gathering."""
        local_items = self.part(items)
        return [
            value for part in self.gather_results(lambda: make(local_items) if local_items else []) for value in part
        ]

    def any(self, flag: bool) -> bool:
        """Return whether `flag` is true in any process."""
        return self.sum_numbers({"flag": float(flag)})["flag"] > 0

    def leave(self, error: BaseException | None = None) -> None:
        """Destroy the process group, after success or because of `error`."""
        if self.peers is None:
            return
        if isinstance(error, RuntimeError):
            time.sleep(1)  # if another process died, this lets the watchdog report it and end this one
        self.peers.leave(error if isinstance(error, Exception) else None)
        dist.destroy_process_group()


GOODBYE, FAILED = b".", b"!"
"""What a process sends before it exits: it finished, or it has printed an error."""
FAILURE_GRACE_SECONDS = 5.0
"""Seconds in which the other processes may end with the same error."""
RESUME_HINT = t("Run the same command again to continue from the last checkpoint.")


class PeerWatchdog:
    """Watches the other processes of a run, with one thread each. `share` broadcasts a value from rank 0."""

    def __init__(self, rank: int, size: int, share: Callable[[Any], Any]) -> None:
        self.rank = rank
        self.size = size
        self._left = False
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
                handshake = _receive(connection, 20)
                if handshake[:16] == token:
                    self._connections[int.from_bytes(handshake[16:])] = connection
            server.close()
        else:
            token, port = share(None)
            connection = socket.create_connection((address, port), timeout=60)
            connection.settimeout(None)
            connection.sendall(token + rank.to_bytes(4))
            self._connections[0] = connection
        for other, connection in self._connections.items():
            # A machine that loses power does not close its connections.
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            threading.Thread(target=self._watch, args=(other, connection), name=f"watch-{other}", daemon=True).start()
        atexit.register(self.leave)

    def leave(self, error: BaseException | None = None) -> None:
        """Notify the other processes that this one is exiting, and whether it failed."""
        if self._left:
            return
        self._left = True
        self._send_to_all(GOODBYE if error is None else FAILED)

    def _send_to_all(self, message: bytes) -> None:
        for connection in self._connections.values():
            try:
                connection.sendall(message)
            except OSError:  # it has ended already
                continue

    def _watch(self, other: int, connection: socket.socket) -> None:
        message = _receive(connection, 1)
        if message == GOODBYE or self._left:
            return
        if message == FAILED:
            time.sleep(FAILURE_GRACE_SECONDS)
            self._end(t("Process {number} of {all} ended with an error, so this one ends too.", other + 1, self.size))
        elif message:  # rank 0 sent its reason for exiting
            self._end((message + _receive(connection, 1000)).decode(errors="replace"))
        else:
            self._end(
                t(
                    "Process {number} of {all} was killed or crashed, so the run ends. {again}",
                    other + 1,
                    self.size,
                    RESUME_HINT,
                )
            )

    def _end(self, why: str) -> None:
        if self._left:
            return
        if self.rank == 0:
            self._send_to_all(why.encode())
        os.write(2, f"{why}\n".encode())
        os._exit(1)


def _listen(address: str) -> socket.socket:
    try:
        return socket.create_server((address, 0))
    except OSError:  # a service name that is not an address of this machine
        return socket.create_server(("", 0))


def _receive(connection: socket.socket, size: int) -> bytes:
    """Receive `size` bytes, or fewer if the connection closes."""
    data = b""
    try:
        while len(data) < size:
            part = connection.recv(size - len(data))
            if not part:
                break
            data += part
    except OSError:
        pass
    return data
