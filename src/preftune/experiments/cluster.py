"""A run whose processes Ray places, on one machine or several: trainers, and vLLM servers that sample for them.

Ray does nothing else. A trainer is `preftune train` with the environment that torchrun would give it, and knows nothing of Ray.
"""

from __future__ import annotations

import contextlib
import math
import os
import queue
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console

from preftune.cli.preload import forget_allocator
from preftune.config.rollout import PLACED, VllmConfig
from preftune.config.run import ClusterConfig, RunConfig
from preftune.errors import UserError
from preftune.language import listed, t
from preftune.runs.device import CPU
from preftune.runs.packages import import_package
from preftune.runs.signals import GracefulStop
from preftune.sampling import launch
from preftune.sampling.engine import cache_size

GRACE = 20.0
"""Seconds in which all processes must end after one has failed."""
SAVED = (0, 128 + signal.SIGINT, 128 + signal.SIGTERM)
"""Exit codes of a trainer that has saved its work."""
AGAIN = t("Run the same command again to continue.")
ALONE = {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0", "GLOO_SOCKET_IFNAME": "lo" if sys.platform == "linux" else "lo0"}
"""Environment of a run on this machine alone: without it, Ray and PyTorch listen on other interfaces than loopback."""


class Place:
    """Runs one process of the run. It is an actor, on the machine where Ray has put it."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[str] | None = None
        self._stopped = threading.Event()

    def address(self) -> tuple[str, int]:
        """The machine's address, and a port that is free there."""
        import ray

        here = ray.get_runtime_context().get_node_id()
        host = next(str(node["NodeManagerAddress"]) for node in ray.nodes() if node["NodeID"] == here)
        with socket.create_server((host, 0)) as free:
            return host, free.getsockname()[1]

    def train(self, words: Sequence[str], environment: dict[str, str], folder: str) -> Iterator[str | int]:
        """Run `preftune train WORDS` in `folder`. Yields the lines that it prints, then its exit code."""
        threads = max(1, (os.cpu_count() or 1) // int(environment["LOCAL_WORLD_SIZE"]))
        self._process = subprocess.Popen(
            [sys.executable, launch.__file__, "", sys.executable, "-m", "preftune", "train", *words],
            env={**os.environ, "OMP_NUM_THREADS": str(threads), **environment},
            cwd=folder,
            start_new_session=True,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
        )
        assert self._process.stdout is not None
        for line in self._process.stdout:  # noqa: UP028  (Ray sends to what is yielded from, which a file cannot take)
            yield line
        yield self._process.wait()

    def sample(self, config: VllmConfig, model: str, precision: str, cache_bytes: int, address: str) -> Iterator[str]:
        """Serve `model` with vLLM, at `address` or else on a Unix socket. Yields its address, and when it has ended the reason."""
        from preftune.runs.device import compute_dtype, find_device
        from preftune.sampling.server import Child

        dtype = str(compute_dtype(precision, find_device())).removeprefix("torch.")
        with contextlib.closing(Child(config, dtype, cache_bytes, address)) as server:
            server.require()
            server.start(model)
            yield server.address
            while server.alive and not self._stopped.wait(0.5):
                pass
            yield server.last_words()

    def stop(self, number: int) -> None:
        """End the vLLM server, or send the trainer this signal."""
        self._stopped.set()
        if self._process is not None:
            with contextlib.suppress(ProcessLookupError):  # it has ended
                os.killpg(self._process.pid, number)


def train(words: Sequence[str], config: RunConfig, console: Console) -> int:
    """`preftune train WORDS` in all processes that `config.cluster` asks for. Returns its exit code."""
    cluster = config.cluster
    assert cluster is not None
    forget_allocator()
    servers = t(", vLLM servers: {samplers} (they may take minutes)", cluster.samplers) if cluster.samplers else ""
    console.print(
        t("Starting with Ray. Trainers: {trainers}{servers}", cluster.trainers, servers),
        soft_wrap=True,
        highlight=False,
    )
    with _ray(cluster) as ray:
        places = _places(ray, cluster, config.device, console)
        hosts = ray.get([place.address.remote() for place in places])
        run = _Run(ray, console, places[: cluster.trainers], places[cluster.trainers :])
        parent = Path(config.output).resolve().parent  # all machines see it
        parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=parent, prefix=".preftune-") as scratch, GracefulStop(notice="") as stop:
            try:
                if run.samplers:
                    addresses = [
                        "" if cluster.address is None else f"http://{host}:{port}"
                        for host, port in hosts[cluster.trainers :]
                    ]
                    run.sample(config, addresses, Path(scratch))
                run.train(words, hosts[: cluster.trainers])
                return run.wait(stop)
            finally:
                run.close()


@contextlib.contextmanager
def _ray(cluster: ClusterConfig) -> Iterator[Any]:
    """Ray, connected to the cluster, or started for this run alone."""
    fix = "Start one with `ray start --head`, or leave cluster.address out."
    if cluster.address not in (None, "auto"):
        host, _, port = str(cluster.address).rpartition(":")
        try:
            socket.create_connection((host, int(port)), 10).close()  # Ray itself would try for minutes
        except (OSError, ValueError) as error:
            raise UserError(
                t("no Ray cluster answers there: {error}", error), where="cluster.address", fix=fix
            ) from None
    os.environ.update(
        {"RAY_USAGE_STATS_ENABLED": "0", **(ALONE if cluster.address is None else {})}
    )  # read when Ray is imported
    ray = import_package("ray", "cluster", extra="cluster")
    alone: dict[str, Any] = {}
    if cluster.address is None:
        cores = max(cluster.trainers + cluster.samplers, os.cpu_count() or 1)
        alone = {"num_cpus": cores, "include_dashboard": False, "object_store_memory": 100 * 2**20}
    try:
        ray.init(address=cluster.address or "local", log_to_driver=False, logging_level="ERROR", **alone)
    except (ConnectionError, RuntimeError, ValueError) as error:
        what = t("Ray does not start: {error}", str(error).splitlines()[0])
        raise UserError(what, where="cluster.address", fix=fix if cluster.address else "") from error
    try:
        yield ray
    finally:
        ray.shutdown()


def _places(ray: Any, cluster: ClusterConfig, device: str, console: Console) -> list[Any]:
    """A place for each process: trainers, then samplers. Each has its own GPUs, if there are any."""
    from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

    gpus = [1] * cluster.trainers + [cluster.gpus_per_sampler] * cluster.samplers
    there = int(ray.cluster_resources().get("GPU", 0)) if device != "cpu" else 0
    if there and sum(gpus) > there:
        what = t(
            "trainers ({trainers}) and samplers ({samplers}) need {n} GPUs, and there are {there}",
            cluster.trainers,
            cluster.samplers,
            sum(gpus),
            there,
        )
        raise UserError(what, where="cluster")
    needs = [{"CPU": 1.0, **({"GPU": float(n)} if there else {})} for n in gpus]
    group = ray.util.placement_group(needs, strategy="PACK")
    if not group.wait(10):
        console.print("Waiting until the cluster has room for all processes", soft_wrap=True)
        ray.get(group.ready())
    place = ray.remote(Place)
    return [
        place.options(
            num_cpus=1,
            num_gpus=need.get("GPU", 0),
            max_concurrency=4,
            scheduling_strategy=PlacementGroupSchedulingStrategy(group, placement_group_bundle_index=i),
        ).remote()
        for i, need in enumerate(needs)
    ]


class _Run:
    """The processes of the run. What the trainers print goes to the console."""

    def __init__(self, ray: Any, console: Console, trainers: Sequence[Any], samplers: Sequence[Any]) -> None:
        self.ray, self.console, self.trainers, self.samplers = ray, console, trainers, samplers
        self._addresses: list[str] = []
        self._threads: list[threading.Thread] = []
        self._ended: queue.SimpleQueue[tuple[str, bool, str | int | None]] = queue.SimpleQueue()

    def sample(self, config: RunConfig, addresses: Sequence[str], scratch: Path) -> None:
        """Start the vLLM servers; they are up minutes later."""
        from preftune.models.load import load_tokenizer, locate
        from preftune.sampling.responder import plain_folder

        rollout, gpus = config.rollout, config.cluster.gpus_per_sampler  # type: ignore[attr-defined,union-attr]
        source = locate(config.model)
        model = plain_folder(source, load_tokenizer(source), scratch)
        more = ["--tensor-parallel-size", str(gpus)] if gpus > 1 else []
        more += ["--weight-transfer-config", '{"backend": "nccl"}'] if rollout.vllm.weights == "nccl" else []
        python = rollout.vllm.python
        python = os.path.abspath(python) if python and os.sep in python else python
        settings = rollout.vllm.model_copy(update={"python": python, "arguments": (*rollout.vllm.arguments, *more)})
        for place, address in zip(self.samplers, addresses, strict=True):
            call = place.sample.options(num_returns="streaming")
            lines = call.remote(settings, model, config.precision, cache_size(rollout.cache_gb, CPU), address)
            try:
                self._addresses.append(self.ray.get(next(lines)))
            except self.ray.exceptions.RayTaskError as error:
                raise error.cause from None
            self._follow(t("The vLLM server at {address}", self._addresses[-1]), False, lines)

    def train(self, words: Sequence[str], hosts: Sequence[tuple[str, int]]) -> None:
        """Start the trainers, each with its rank."""
        machines = [host for host, _ in hosts]
        shared = {
            "WORLD_SIZE": len(hosts),
            "MASTER_ADDR": machines[0],
            "MASTER_PORT": hosts[0][1],
            PLACED: " ".join(self._addresses),
        }
        for rank, (place, machine) in enumerate(zip(self.trainers, machines, strict=True)):
            own = {
                "RANK": rank,
                "LOCAL_RANK": 0,
                "LOCAL_WORLD_SIZE": machines.count(machine),
            }  # it sees its own GPU alone
            environment = {key: str(value) for key, value in {**shared, **own}.items()}
            lines = place.train.options(num_returns="streaming").remote(list(words), environment, os.getcwd())
            self._follow(t("Trainer {rank} of {n} on {machine}", rank + 1, len(hosts), machine), True, lines)

    def wait(self, stop: GracefulStop) -> int:
        """The run's exit code, when all trainers have ended. After one has failed, or a server, the others have GRACE seconds."""
        left, code, told, deadline = len(self.trainers), 0, False, math.inf
        guilty: list[str] = []
        while left:
            if stop.requested and not told:
                self._send(signal.SIGTERM)
                told = True
            if time.monotonic() > deadline:
                self._send(signal.SIGKILL)
                break
            try:
                title, trains, last = self._ended.get(timeout=0.2)
            except queue.Empty:
                continue
            left -= trains
            if trains and last in SAVED:
                code = code or int(last)
                continue
            if code in SAVED:
                code, deadline = 1, time.monotonic() + GRACE
            if not trains:
                self._send(signal.SIGTERM)
            if isinstance(last, int) and last < 128:  # it has said why
                code = last
            else:
                guilty.append(_end_of(title, last))
        if guilty:
            self._print(t("{ended}. {again}", listed(guilty, ", and "), AGAIN))
        return 128 + stop.requested if stop.requested and code in SAVED[1:] else code

    def close(self) -> None:
        """End all that is left."""
        self._send(signal.SIGKILL)
        for place in self.samplers:
            place.stop.remote(signal.SIGTERM)
        for thread in self._threads:
            thread.join(launch.GRACE + 5)

    def _send(self, number: int) -> None:
        for place in self.trainers:
            place.stop.remote(number)

    def _follow(self, title: str, trains: bool, lines: Iterator[Any]) -> None:
        def read() -> None:
            last: str | int | None = None
            try:
                for line in lines:
                    last = self.ray.get(line)
                    if trains and isinstance(last, str):
                        self._print(last.rstrip("\n"))
            except self.ray.exceptions.RayTaskError as error:
                last = str(error.cause)
            except self.ray.exceptions.RayError:
                last = None
            self._ended.put((title, trains, last))

        self._threads.append(threading.Thread(target=read, name=title, daemon=True))
        self._threads[-1].start()

    def _print(self, line: str) -> None:
        self.console.print(line, soft_wrap=True, markup=False, highlight=False)


def _end_of(title: str, last: str | int | None) -> str:
    """How a process ended: `last` is its exit code, what a server said last, or None where its machine is gone."""
    if last is None:
        return t("{process} was lost with its machine", title)
    if isinstance(last, str):
        return t("{process} ended ({last})", title, last)
    return t("{process} was killed by {signal}", title, signal.Signals(last - 128).name)
