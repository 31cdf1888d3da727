"""Launch a run with Ray, on one node or several: trainer processes, and vLLM servers for their rollouts.

Ray only places the processes. Each trainer is `preftune train` with a torchrun-style environment, unaware of Ray.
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

from preftune.cli.common.preload import unset_allocator_variables
from preftune.config.rollout import SAMPLER_URLS_VARIABLE, VllmConfig
from preftune.config.run import ClusterConfig, RunConfig
from preftune.errors import UserError
from preftune.language import listed, t
from preftune.sampling.engine import choose_cache_bytes
from preftune.sampling.vllm import launch
from preftune.utils.device import CPU
from preftune.utils.packages import import_package
from preftune.utils.signals import GracefulStop

GRACE_SECONDS = 20.0
"""Seconds that the remaining processes get to exit after one has failed."""
CLEAN_EXIT_CODES = (0, 128 + signal.SIGINT, 128 + signal.SIGTERM)
"""Exit codes of a trainer that has saved its work."""
RESUME_HINT = t("Run the same command again to continue.")
SINGLE_NODE_ENV = {
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    "GLOO_SOCKET_IFNAME": "lo" if sys.platform == "linux" else "lo0",
}
"""Environment for a single-node run. Without it, Ray and PyTorch listen on interfaces other than loopback."""


class ProcessActor:
    """A Ray actor that runs one trainer or vLLM server on the node where it was placed."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[str] | None = None
        self._stopped = threading.Event()

    def address(self) -> tuple[str, int]:
        """Return this node's address and a free port on it."""
        import ray

        node_id = ray.get_runtime_context().get_node_id()
        host = next(str(node["NodeManagerAddress"]) for node in ray.nodes() if node["NodeID"] == node_id)
        with socket.create_server((host, 0)) as listener:
            return host, listener.getsockname()[1]

    def train(self, words: Sequence[str], environment: dict[str, str], folder: str) -> Iterator[str | int]:
        """Run `preftune train WORDS` in `folder`. Yields its output lines, then its exit code."""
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
        for line in self._process.stdout:  # noqa: UP028  (Ray calls `send`, which `yield from` would pass to the file)
            yield line
        yield self._process.wait()

    def sample(self, config: VllmConfig, model: str, precision: str, cache_bytes: int, address: str) -> Iterator[str]:
        """Serve `model` with vLLM at `address`, or on a Unix socket. Yields its address, then why it exited."""
        from preftune.sampling.vllm.server import VllmProcess
        from preftune.utils.device import compute_dtype, find_device

        dtype = str(compute_dtype(precision, find_device())).removeprefix("torch.")
        with contextlib.closing(VllmProcess(config, dtype, cache_bytes, address)) as server:
            server.require()
            server.start(model)
            yield server.address
            while server.alive and not self._stopped.wait(0.5):
                pass
            yield server.read_exit_reason()

    def stop(self, number: int) -> None:
        """Stop the vLLM server, or send the signal `number` to the trainer."""
        self._stopped.set()
        if self._process is not None:
            with contextlib.suppress(ProcessLookupError):  # it has already exited
                os.killpg(self._process.pid, number)


def train_with_ray(words: Sequence[str], config: RunConfig, console: Console) -> int:
    """Run `preftune train WORDS` on the processes that `config.cluster` requests, and return the exit code."""
    cluster = config.cluster
    assert cluster is not None
    unset_allocator_variables()
    servers = ""
    if cluster.samplers:
        servers = t(", vLLM servers: {samplers} (they may take minutes)", cluster.samplers)
    console.print(
        t("Starting with Ray. Trainers: {trainers}{servers}", cluster.trainers, servers),
        soft_wrap=True,
        highlight=False,
    )
    with _connect_ray(cluster) as ray:
        actors = _create_actors(ray, cluster, config.device, console)
        hosts = ray.get([actor.address.remote() for actor in actors])
        run = _ClusterRun(ray, console, actors[: cluster.trainers], actors[cluster.trainers :])
        parent = Path(config.output).resolve().parent  # visible to all nodes
        parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=parent, prefix=".preftune-") as scratch, GracefulStop(notice="") as stop:
            try:
                if run.samplers:
                    if cluster.address is None:
                        addresses = [""] * len(run.samplers)  # Unix sockets
                    else:
                        addresses = [f"http://{host}:{port}" for host, port in hosts[cluster.trainers :]]
                    run.sample(config, addresses, Path(scratch))
                run.train(words, hosts[: cluster.trainers])
                return run.wait(stop)
            finally:
                run.close()


@contextlib.contextmanager
def _connect_ray(cluster: ClusterConfig) -> Iterator[Any]:
    """Yield the `ray` module, connected to the cluster or to a local instance started for this run."""
    fix = "Start one with `ray start --head`, or leave cluster.address out."
    if cluster.address not in (None, "auto"):
        host, _, port = str(cluster.address).rpartition(":")
        try:
            socket.create_connection((host, int(port)), 10).close()  # fail fast: Ray would retry for minutes
        except (OSError, ValueError) as error:
            raise UserError(
                t("no Ray cluster answers there: {error}", error), where="cluster.address", fix=fix
            ) from None
    # Ray reads these variables on import.
    os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
    if cluster.address is None:
        os.environ.update(SINGLE_NODE_ENV)
    ray = import_package("ray", "cluster", extra="cluster")
    local_options: dict[str, Any] = {}
    if cluster.address is None:
        cores = max(cluster.trainers + cluster.samplers, os.cpu_count() or 1)
        local_options = {"num_cpus": cores, "include_dashboard": False, "object_store_memory": 100 * 2**20}
    try:
        ray.init(address=cluster.address or "local", log_to_driver=False, logging_level="ERROR", **local_options)
    except (ConnectionError, RuntimeError, ValueError) as error:
        what = t("Ray does not start: {error}", str(error).splitlines()[0])
        raise UserError(what, where="cluster.address", fix=fix if cluster.address else "") from error
    try:
        yield ray
    finally:
        ray.shutdown()


def _create_actors(ray: Any, cluster: ClusterConfig, device: str, console: Console) -> list[Any]:
    """Create one actor per process, trainers first. Each gets dedicated GPUs if the cluster has any."""
    from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

    gpus = [1] * cluster.trainers + [cluster.gpus_per_sampler] * cluster.samplers
    available = 0
    if device != "cpu":
        available = int(ray.cluster_resources().get("GPU", 0))
    if available and sum(gpus) > available:
        what = t(
            "trainers ({trainers}) and samplers ({samplers}) need {n} GPUs, and there are {there}",
            cluster.trainers,
            cluster.samplers,
            sum(gpus),
            available,
        )
        raise UserError(what, where="cluster")
    bundles = [{"CPU": 1.0} for _ in gpus]
    if available:
        for bundle, count in zip(bundles, gpus, strict=True):
            bundle["GPU"] = float(count)
    group = ray.util.placement_group(bundles, strategy="PACK")
    if not group.wait(10):
        console.print("Waiting until the cluster has room for all processes", soft_wrap=True)
        ray.get(group.ready())
    actor_class = ray.remote(ProcessActor)
    return [
        actor_class.options(
            num_cpus=1,
            num_gpus=bundle.get("GPU", 0),
            max_concurrency=4,
            scheduling_strategy=PlacementGroupSchedulingStrategy(group, placement_group_bundle_index=i),
        ).remote()
        for i, bundle in enumerate(bundles)
    ]


class _ClusterRun:
    """Starts and supervises the processes of a run, and forwards the trainers' output to the console."""

    def __init__(self, ray: Any, console: Console, trainers: Sequence[Any], samplers: Sequence[Any]) -> None:
        self.ray = ray
        self.console = console
        self.trainers = trainers
        self.samplers = samplers
        self._addresses: list[str] = []
        self._threads: list[threading.Thread] = []
        self._ended: queue.SimpleQueue[tuple[str, bool, str | int | None]] = queue.SimpleQueue()

    def sample(self, config: RunConfig, addresses: Sequence[str], scratch: Path) -> None:
        """Start the vLLM servers. They take minutes to come up."""
        from preftune.models.load import load_tokenizer, locate_model
        from preftune.sampling.responder import ensure_safetensors_folder
        from preftune.sampling.vllm.adapters import build_lora_arguments

        rollout = config.rollout  # type: ignore[attr-defined]
        gpus = config.cluster.gpus_per_sampler  # type: ignore[union-attr]
        source = locate_model(config.model)
        model = ensure_safetensors_folder(source, load_tokenizer(source), scratch)
        arguments = [*rollout.vllm.arguments]
        if gpus > 1:
            arguments += ["--tensor-parallel-size", str(gpus)]
        if rollout.vllm.weights == "nccl":
            arguments += ["--weight-transfer-config", '{"backend": "nccl"}']
        if rollout.vllm.weights == "adapter" and config.lora is not None:
            arguments[:0] = build_lora_arguments(config.lora.rank, config.concurrent_policy_versions)  # type: ignore[attr-defined]
        python = rollout.vllm.python
        if python and os.sep in python:
            python = os.path.abspath(python)
        settings = rollout.vllm.model_copy(update={"python": python, "arguments": tuple(arguments)})
        for actor, address in zip(self.samplers, addresses, strict=True):
            call = actor.sample.options(num_returns="streaming")
            lines = call.remote(settings, model, config.precision, choose_cache_bytes(rollout.cache_gb, CPU), address)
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
            SAMPLER_URLS_VARIABLE: " ".join(self._addresses),
        }
        for rank, (actor, machine) in enumerate(zip(self.trainers, machines, strict=True)):
            # LOCAL_RANK is always 0, because each trainer sees only its assigned GPU.
            per_rank = {"RANK": rank, "LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": machines.count(machine)}
            environment = {key: str(value) for key, value in {**shared, **per_rank}.items()}
            lines = actor.train.options(num_returns="streaming").remote(list(words), environment, os.getcwd())
            self._follow(t("Trainer {rank} of {n} on {machine}", rank + 1, len(hosts), machine), True, lines)

    def wait(self, stop: GracefulStop) -> int:
        """Wait for all trainers and return the exit code. After any process fails, the rest get `GRACE_SECONDS`."""
        running = len(self.trainers)
        code = 0
        stop_sent = False
        deadline = math.inf
        failures: list[str] = []
        while running:
            if stop.requested and not stop_sent:
                self._send(signal.SIGTERM)
                stop_sent = True
            if time.monotonic() > deadline:
                self._send(signal.SIGKILL)
                break
            try:
                title, is_trainer, outcome = self._ended.get(timeout=0.2)
            except queue.Empty:
                continue
            if is_trainer:
                running -= 1
            else:
                self._send(signal.SIGTERM)
            if is_trainer and outcome in CLEAN_EXIT_CODES:
                code = code or int(outcome)
                continue
            if code in CLEAN_EXIT_CODES:
                code = 1
                deadline = time.monotonic() + GRACE_SECONDS
            if isinstance(outcome, int) and outcome < 128:  # the process has already printed its error
                code = outcome
            else:
                failures.append(_describe_exit(title, outcome))
        if failures:
            self._print(t("{ended}. {again}", listed(failures, ", and "), RESUME_HINT))
        if stop.requested and code in CLEAN_EXIT_CODES[1:]:
            return 128 + stop.requested
        return code

    def close(self) -> None:
        """Stop all remaining processes."""
        self._send(signal.SIGKILL)
        for actor in self.samplers:
            actor.stop.remote(signal.SIGTERM)
        for thread in self._threads:
            thread.join(launch.GRACE_SECONDS + 5)

    def _send(self, signal_number: int) -> None:
        for actor in self.trainers:
            actor.stop.remote(signal_number)

    def _follow(self, title: str, is_trainer: bool, lines: Iterator[Any]) -> None:
        """Read a process's stream in a thread, and queue its last item when it ends."""

        def read() -> None:
            last: str | int | None = None
            try:
                for line in lines:
                    last = self.ray.get(line)
                    if is_trainer and isinstance(last, str):
                        self._print(last.rstrip("\n"))
            except self.ray.exceptions.RayTaskError as error:
                last = str(error.cause)
            except self.ray.exceptions.RayError:
                last = None
            self._ended.put((title, is_trainer, last))

        self._threads.append(threading.Thread(target=read, name=title, daemon=True))
        self._threads[-1].start()

    def _print(self, line: str) -> None:
        self.console.print(line, soft_wrap=True, markup=False, highlight=False)


def _describe_exit(title: str, outcome: str | int | None) -> str:
    """Describe how a process ended. `outcome` is an exit code, a server's exit reason, or None for a lost node."""
    if outcome is None:
        return t("{process} was lost with its machine", title)
    if isinstance(outcome, str):
        return t("{process} ended ({last})", title, outcome)
    return t("{process} was killed by {signal}", title, signal.Signals(outcome - 128).name)
