"""Atomic checkpoints: `root/step-00000012/` with tensors, `state.json` and `manifest.json`, complete or absent.

With a sharded model (FSDP), each process writes its shard, and any number of processes can resume from the result.

A save writes and syncs all files in a hidden directory, then the manifest with their sizes and SHA-256, then renames
the directory into place, and only then removes older checkpoints. A load checks every hash first. Files are safetensors
and JSON, so loading cannot run code.
"""

import base64
import json
import logging
import os
import random
import re
import shutil
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor

from preftune.distributed.checkpoint import (
    SHARD_PREFIX,
    ShardingLookup,
    read_shards,
    shard_like,
    to_local_tensor,
    write_shards,
)
from preftune.distributed.world import Processes
from preftune.errors import NonFiniteError, UserError
from preftune.language import listed, t
from preftune.utils.device import GPU_TYPES
from preftune.utils.durable import (
    apply_default_permissions,
    explain_io_errors,
    failpoint,
    file_sha256,
    sync_directory,
    sync_file,
)

FORMAT_VERSION = 1
MANIFEST_FILE = "manifest.json"
STATE_FILE = "state.json"
_SUFFIX = ".safetensors"
_STEP = re.compile(r"step-(\d{8,})")
_TEMPORARY = ".tmp-"  # incomplete: deleted by `recover_checkpoint`
_REPLACED = ".replaced-"  # complete, renamed while its successor moves in: restored by recovery if that failed
_BROKEN = "broken-"  # does not match its manifest: left for the user

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Checkpoint:
    """A verified checkpoint. `problems` has a line for each newer checkpoint that was broken and skipped."""

    step: int
    path: Path
    state: dict[str, Any]
    groups: tuple[str, ...]
    problems: tuple[str, ...] = ()

    def tensors(self, group: str, device: str | torch.device = "cpu") -> dict[str, Tensor]:
        """Read the tensors of `group` from disk."""
        return load_file(self.path / f"{group}{_SUFFIX}", device=str(device))

    def load_all_tensors(self, like: ShardingLookup = lambda group, name: None) -> dict[str, dict[str, Tensor]]:
        """Read all groups from disk. For tensors that `like` marks as sharded, returns this process's shard."""
        if any(self.path.glob(f"{SHARD_PREFIX}*")):
            return {**{group: {} for group in self.groups}, **read_shards(self.path, like)}
        groups = {}
        for group in self.groups:
            groups[group] = {
                name: shard_like(tensor, like(group, name)) for name, tensor in self.tensors(group).items()
            }
        return groups


def step_path(root: Path, step: int) -> Path:
    """Return the directory of the checkpoint of `step`."""
    return root / f"step-{step:08d}"


def saved_steps(root: Path) -> list[int]:
    """Return the steps that have a checkpoint with a manifest, oldest first, without verifying them."""
    return sorted(step for step, path in _step_directories(root) if (path / MANIFEST_FILE).is_file())


def save_checkpoint(
    root: Path,
    step: int,
    tensors: Mapping[str, Mapping[str, Tensor]],
    state: Mapping[str, Any],
    *,
    keep: int,
    protect: Collection[int] = (),
    world: Processes | None = None,
) -> Path:
    """Write the checkpoint of `step` atomically and return its path. Keeps the newest `keep` and those in `protect`.

    `tensors` maps a group (the file's name: `model`, `optimizer`) to tensors of any device, dtype and stride; tied
    tensors are written once per name. `state` must be JSON. Checkpoints newer than `step` are neither counted nor
    removed. With `world`, the tensors are sharded, and every process must call this.

    Raises UserError on a disk error (earlier checkpoints stay intact and nothing is left behind), and NonFiniteError
    for a NaN or infinity.
    """
    if keep < 1:
        raise ValueError(f"keep must be at least 1, not {keep}")
    state_bytes = _to_json(state)
    _require_finite(tensors, world)
    first = world is None or world.first
    final = step_path(root, step)
    temporary = root / f"{_TEMPORARY}{final.name}"
    with explain_io_errors(t("saving the checkpoint of step {step}", step), final):
        try:
            if first:
                root.mkdir(parents=True, exist_ok=True)
                shutil.rmtree(temporary, ignore_errors=True)
                temporary.mkdir()
            if world is None:
                files = _write_tensors(temporary, tensors)
                extra = {}
            else:
                files = _write_sharded(temporary, tensors, world)
                extra = {"groups": list(tensors)}
            if first:
                _write_manifest(temporary, step, files, state_bytes, extra)
                _move_into_place(temporary, final)
        except BaseException:
            if first:
                shutil.rmtree(temporary, ignore_errors=True)
            raise
    if first:
        _remove_old_checkpoints(root, step, keep, protect)
    return final


def load_checkpoint(path: Path, *, verify: bool = True) -> Checkpoint:
    """Load the checkpoint in `path` and verify every byte. Raises UserError if it is missing, incomplete or altered.

    Pass `verify=False` if another process has already verified it.
    """
    with explain_io_errors("reading the checkpoint", path):
        manifest = _read_verified_manifest(path, verify)
        state = read_state(path)
    groups = manifest.get("groups") or [
        name.removesuffix(_SUFFIX) for name in manifest["files"] if name.endswith(_SUFFIX)
    ]
    return Checkpoint(manifest["step"], path, state, tuple(groups))


def read_state(path: Path) -> dict[str, Any]:
    """Read a checkpoint's state, converting that of release a55290e, which kept the data cursor outside `online`."""
    state: dict[str, Any] = json.loads((path / STATE_FILE).read_bytes())
    if not {"cursor", "progress"} <= state.keys():
        return state
    position = state["cursor"]
    if "online" in state:
        position = {**state["online"], "cursor": state["cursor"]}
    progress = {name: value for name, value in state["progress"].items() if name != "stopped_early"}
    return {"source": position, "progress": progress, "rng": state["rng"]}


def load_latest_checkpoint(root: Path) -> Checkpoint | None:
    """Load the newest valid checkpoint under `root`, with the `problems` of skipped ones, or None if there is none.

    Raises UserError if all existing checkpoints are broken: starting over is then the user's decision.
    """
    problems: list[str] = []
    for _, path in sorted(_step_directories(root), reverse=True):
        try:
            checkpoint = load_checkpoint(path)
        except UserError as error:
            problems.append(error.message)
            continue
        return Checkpoint(checkpoint.step, checkpoint.path, checkpoint.state, checkpoint.groups, tuple(problems))
    if problems:
        fix = "Restore this directory from a backup, or train again into another output."
        raise UserError(t("no checkpoint can be used: {problems}", listed(problems, "; ")), where=str(root), fix=fix)
    return None


def recover_checkpoint(root: Path) -> Checkpoint | None:
    """Clean up after a crash and load the latest checkpoint. Only for the process that holds the run's lock.

    Removes incomplete saves, and renames broken checkpoints newer than the returned one to `broken-...`, so that they
    are not used again.
    """
    with explain_io_errors("removing incomplete checkpoints", root):
        for path in _children(root):
            if path.name.startswith(_TEMPORARY):
                shutil.rmtree(path)
            elif path.name.startswith(_REPLACED):
                original = root / path.name.removeprefix(_REPLACED)
                if original.exists():
                    shutil.rmtree(path)
                else:
                    os.rename(path, original)
        checkpoint = load_latest_checkpoint(root)
        if checkpoint and checkpoint.problems:
            for step, path in _step_directories(root):
                if step > checkpoint.step:
                    aside = root / f"{_BROKEN}{path.name}"
                    shutil.rmtree(aside, ignore_errors=True)
                    os.rename(path, aside)
        if root.is_dir():
            sync_directory(root)
    return checkpoint


def get_rng_state() -> dict[str, Any]:
    """Return the state of every global RNG (Python, NumPy, torch on the CPU and on GPUs) as JSON data."""
    version, words, gauss = random.getstate()
    numpy_state: dict[str, Any] = dict(np.random.get_state(legacy=False))
    numpy_state["state"] = {"key": numpy_state["state"]["key"].tolist(), "pos": numpy_state["state"]["pos"]}
    return {
        "python": [version, list(words), gauss],
        "numpy": numpy_state,
        "torch": _encode_rng(torch.get_rng_state()),
        **{kind: [_encode_rng(generator.get_state()) for generator in _generators(kind)] for kind in GPU_TYPES},
    }


def set_rng_state(state: Mapping[str, Any]) -> None:
    """Restore what `get_rng_state` returned. GPUs that no longer exist are skipped."""
    version, words, gauss = state["python"]
    random.setstate((version, tuple(words), gauss))
    key = np.asarray(state["numpy"]["state"]["key"], dtype=np.uint32)
    np.random.set_state({**state["numpy"], "state": {**state["numpy"]["state"], "key": key}})
    torch.set_rng_state(_decode_rng(state["torch"]))
    for kind in GPU_TYPES:
        for generator, saved in zip(_generators(kind), state.get(kind, []), strict=False):
            generator.set_state(_decode_rng(saved))


def _generators(kind: str) -> Sequence[torch.Generator]:
    """Return the global RNG of each GPU of this device type."""
    gpu = torch.get_device_module(kind)
    if not gpu.is_available():
        return ()
    if kind == "mps":
        return (gpu._get_default_mps_generator(),)
    gpu.init()
    generators: Sequence[torch.Generator] = gpu.default_generators
    return generators


FileDigests = dict[str, dict[str, Any]]
"""Size and SHA-256 of each file, by name."""


def _write_tensors(directory: Path, tensors: Mapping[str, Mapping[str, Tensor]]) -> FileDigests:
    """Write one file per group, directly from the tensors.

    `torch.distributed.checkpoint`, which `_write_sharded` uses, copies them first, which doubles memory and time.
    """
    sealed: dict[str, Future[dict[str, Any]]] = {}
    with ThreadPoolExecutor(1) as pool:  # a file is synced and hashed while the next one is written
        for group, named in tensors.items():
            path = directory / f"{group}{_SUFFIX}"
            _write_group(path, named)
            failpoint(f"checkpoint.{path.name}")
            sealed[path.name] = pool.submit(_sync_and_hash, path)
    return {name: future.result() for name, future in sealed.items()}


def _write_sharded(directory: Path, tensors: Mapping[str, Mapping[str, Tensor]], world: Processes) -> FileDigests:
    """Write one file per process, with its shards of all groups."""
    world.share(None)  # wait until the directory exists
    write_shards(directory, tensors)
    failpoint("checkpoint.shard")
    assigned = sorted(directory.glob(f"{SHARD_PREFIX}*"))[world.rank :: world.size]
    sealed = world.gather({path.name: _sync_and_hash(path) for path in assigned})
    return {name: digest for files in sealed for name, digest in files.items()}


def _write_manifest(directory: Path, step: int, files: FileDigests, state: bytes, extra: Mapping[str, Any]) -> None:
    """Write the state, and last of all the manifest."""
    (directory / STATE_FILE).write_bytes(state)
    failpoint(f"checkpoint.{STATE_FILE}")
    files = {**files, STATE_FILE: _sync_and_hash(directory / STATE_FILE)}
    failpoint("checkpoint.before_manifest")
    (directory / MANIFEST_FILE).write_bytes(_to_json({"format": FORMAT_VERSION, "step": step, "files": files, **extra}))
    failpoint("checkpoint.after_manifest")
    sync_file(directory / MANIFEST_FILE)
    sync_directory(directory)


def _sync_and_hash(path: Path) -> dict[str, Any]:
    sync_file(path)
    return {"size": path.stat().st_size, "sha256": file_sha256(path)}


def _move_into_place(temporary: Path, final: Path) -> None:
    replaced = final.with_name(f"{_REPLACED}{final.name}")
    failpoint("checkpoint.before_rename")
    if final.exists():  # a directory cannot be renamed over a non-empty one
        shutil.rmtree(replaced, ignore_errors=True)
        os.rename(final, replaced)
        failpoint("checkpoint.replacing")
    try:
        os.rename(temporary, final)
    except OSError:
        if replaced.exists():
            os.rename(replaced, final)
        raise
    failpoint("checkpoint.after_rename")
    sync_directory(final.parent)
    shutil.rmtree(replaced, ignore_errors=True)


def _remove_old_checkpoints(root: Path, newest: int, keep: int, protect: Collection[int]) -> None:
    older = [step for step in saved_steps(root) if step <= newest]
    surplus = [step_path(root, step) for step in older[:-keep] if step not in protect]
    try:
        for path in surplus:  # renamed first, so that a checkpoint with its real name is always complete
            os.rename(path, root / f"{_TEMPORARY}{path.name}")
            failpoint("checkpoint.rotating")
        if surplus:
            sync_directory(root)
        for path in surplus:
            shutil.rmtree(root / f"{_TEMPORARY}{path.name}")
            failpoint("checkpoint.rotated")
    except OSError as error:  # the new checkpoint is safe: no reason to end the run
        _log.warning("could not remove old checkpoints in %s: %s", root, error)


def _write_group(path: Path, named: Mapping[str, Tensor]) -> None:
    seen: set[int] = set()
    plain: dict[str, Tensor] = {}
    for name, tensor in named.items():
        contiguous = tensor.detach().contiguous()
        plain[name] = contiguous.clone() if contiguous.data_ptr() in seen else contiguous
        seen.add(contiguous.data_ptr())
    save_file(plain, path)
    apply_default_permissions(path)


def _find_nonfinite(tensors: Mapping[str, Mapping[str, Tensor]]) -> str | None:
    """Return a description of the first tensor that has a NaN or infinity, or None."""
    for group, named in tensors.items():
        for name, tensor in named.items():
            if not _is_finite(tensor):
                return f"{group}: tensor {name}"
    return None


def _require_finite(tensors: Mapping[str, Mapping[str, Tensor]], world: Processes | None) -> None:
    bad = _find_nonfinite(tensors)
    if world is not None:
        bad = next(filter(None, world.gather(bad)), None)
    if bad:
        raise NonFiniteError(t("{tensor} holds NaN or infinity: such a checkpoint is not written", bad))


def _is_finite(tensor: Tensor) -> bool:
    plain = to_local_tensor(tensor.detach())
    if not plain.is_floating_point() or plain.numel() == 0:
        return True
    if plain.element_size() == 1:  # float8 has no aminmax
        plain = plain.float()
    # Unlike a sum, aminmax cannot overflow, and it copies nothing.
    return bool(torch.stack(torch.aminmax(plain)).isfinite().all())


def _broken_checkpoint(path: Path, why: str) -> UserError:
    return UserError(t("broken checkpoint: {why}", why), where=str(path))


def _read_verified_manifest(path: Path, verify: bool) -> dict[str, Any]:
    """Read a checkpoint's manifest and check the sizes of its files and, with `verify`, their hashes."""
    broken = partial(_broken_checkpoint, path)

    name = _STEP.fullmatch(path.name)
    try:
        manifest = json.loads((path / MANIFEST_FILE).read_bytes())
        version, step, files = manifest["format"], manifest["step"], manifest["files"]
        expected = {file: (about["size"], about["sha256"]) for file, about in files.items()}
    except FileNotFoundError:
        raise broken(
            t("{manifest} is missing", MANIFEST_FILE) if path.is_dir() else "there is no such directory"
        ) from None
    except (ValueError, KeyError, TypeError, AttributeError):
        raise broken(t("{manifest} cannot be read", MANIFEST_FILE)) from None
    if version != FORMAT_VERSION:
        raise broken(t("its format is {version!r}, this preftune reads {format}", version, FORMAT_VERSION))
    if name and step != int(name[1]):
        raise broken(t("{manifest} is of step {step}", MANIFEST_FILE, step))
    if STATE_FILE not in expected:
        raise broken(t("{manifest} does not list {state}", MANIFEST_FILE, STATE_FILE))
    for file, (size, _) in expected.items():
        if not (path / file).is_file():
            raise broken(t("{file} is missing", file))
        actual = (path / file).stat().st_size
        if actual != size:
            raise broken(t("{file} has {given} bytes, not {size}", file, actual, size))
    if verify:
        _verify_hashes(path, {file: digest for file, (_, digest) in expected.items()})
    return manifest


def _verify_hashes(path: Path, expected: Mapping[str, str]) -> None:
    with ThreadPoolExecutor(8) as pool:
        digests = pool.map(file_sha256, [path / file for file in expected])
        for file, digest in zip(expected, digests, strict=True):
            if digest != expected[file]:
                raise _broken_checkpoint(path, t("{file} was altered (its SHA-256 differs)", file))


def _children(root: Path) -> list[Path]:
    return sorted(root.iterdir()) if root.is_dir() else []


def _step_directories(root: Path) -> list[tuple[int, Path]]:
    matches = ((_STEP.fullmatch(path.name), path) for path in _children(root))
    return [(int(match[1]), path) for match, path in matches if match]


def _to_json(value: Mapping[str, Any]) -> bytes:
    """Encode as JSON. Raises TypeError or ValueError for what would not round-trip: integer keys, NaN, objects."""
    _require_string_keys(value)
    return json.dumps(value, ensure_ascii=False, allow_nan=False).encode()


def _require_string_keys(value: object) -> None:
    if isinstance(value, Mapping):
        for key, inner in value.items():
            if not isinstance(key, str):
                raise TypeError(f"JSON would turn the key {key!r} into a string")
            _require_string_keys(inner)
    elif isinstance(value, list | tuple):
        for inner in value:
            _require_string_keys(inner)


def _encode_rng(state: Tensor) -> str:
    return base64.b64encode(state.numpy().tobytes()).decode()


def _decode_rng(text: str) -> Tensor:
    return torch.frombuffer(bytearray(base64.b64decode(text)), dtype=torch.uint8)
