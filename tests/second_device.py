"""A second device without hardware: its tensors hold real numbers in the CPU's memory, and say that they lie elsewhere.

An operation that mixes it with the CPU raises an error, as on a GPU. Inside `second_device()` every run takes it instead of the CPU.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import torch
import torch.utils.backend_registration as registration
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map

from preftune.utils.device import float64_device

NAME = "pretend"


class _Device:
    """What the device can do, and who watches it."""

    in_use = False
    float64 = True
    data = True
    watch: Callable[[Any, Any, Any], None] | None = None


class _Module(registration._DummyBackendModule):  # type: ignore[misc]
    def is_available(self) -> bool:
        """Only inside `second_device()`: otherwise libraries such as peft would load weights onto it in other tests."""
        return _Device.in_use

    def get_amp_supported_dtype(self) -> list[torch.dtype]:
        return [torch.bfloat16, torch.float16]


registration._setup_privateuseone_for_python_backend(NAME, backend_module=_Module())
DEVICE = torch.device(NAME, 0)
aten = torch.ops.aten
BETWEEN_DEVICES = {aten._to_copy.default, aten.copy_.default}
TAKES_CPU_INDICES = {aten.index.Tensor, aten.index_put_.default, aten.index_put.default, aten._index_put_impl_.default}
TAKES_NO_CPU_NUMBERS = {aten.cat.default, aten.stack.default}
TO_PYTHON = {aten._local_scalar_dense.default, aten.equal.default}


KEY = "AutocastPrivateUse1"
LIBRARIES = [torch.library.Library("_", "IMPL"), torch.library.Library("aten", "IMPL")]
LIBRARIES[0].fallback(torch.library.fallthrough_kernel, KEY)


def _in_half(operation: Any) -> Any:
    """A product under autocast, as on a GPU: its factors are cast first."""

    def run(*args: Any) -> Any:
        dtype = torch.get_autocast_dtype(NAME)
        with torch._C._ExcludeDispatchKeyGuard(torch._C.DispatchKeySet(getattr(torch._C.DispatchKey, KEY))):
            return operation(
                *(x.to(dtype) if isinstance(x, torch.Tensor) and x.is_floating_point() else x for x in args)
            )

    return run


for operation in (aten.linear, aten.matmul):
    LIBRARIES[1].impl(operation.__name__, _in_half(operation), KEY)

WAITS: list[str] = []
"""Operations so far after which a GPU's results are waited for."""


def _waits(func: Any, args: Any, kwargs: dict[str, Any]) -> bool:
    """Whether the CPU must wait for a GPU to run this."""
    if func in (aten._to_copy.default, aten.copy_.default):
        source = args[0] if func is aten._to_copy.default else args[1]
        from_here, to_here = (
            isinstance(source, Elsewhere),
            _is_here(kwargs.get("device")) or isinstance(args[0], Elsewhere),
        )
        blocking = not (kwargs.get("non_blocking") or (len(args) > 2 and args[2]))
        leaves = from_here and kwargs.get("device") is not None and not _is_here(kwargs["device"])
        leaves |= func is aten.copy_.default and from_here and not isinstance(args[0], Elsewhere) and blocking
        return leaves or (not from_here and to_here and source.dim() > 0 and blocking)
    masks = [x for x in args[1] if x is not None and x.dtype == torch.bool] if func is aten.index.Tensor else []
    return func in (aten._local_scalar_dense.default, aten.nonzero.default) or bool(masks)


def _is_here(device: Any) -> bool:
    return device is not None and torch.device(device).type == NAME


class Elsewhere(torch.Tensor):
    """A tensor on the second device; `raw` is the tensor on the CPU that holds its numbers."""

    raw: torch.Tensor

    @staticmethod
    def __new__(cls, raw: torch.Tensor) -> Elsewhere:
        place = {"strides": raw.stride(), "storage_offset": raw.storage_offset(), "dtype": raw.dtype, "device": DEVICE}
        made: Elsewhere = torch.Tensor._make_wrapper_subclass(cls, raw.size(), **place)  # type: ignore[attr-defined]
        made.raw = raw
        return made

    __torch_function__ = torch._C._disabled_torch_function_impl

    def data_ptr(self) -> int:
        return self.raw.data_ptr()

    def untyped_storage(self) -> torch.UntypedStorage:
        return self.raw.untyped_storage()

    def tolist(self) -> Any:
        WAITS.append("tolist")
        return (self.raw if _Device.data else torch.ones(self.shape)).tolist()

    def new_tensor(self, data: Any, **options: Any) -> torch.Tensor:
        return torch.tensor(data, dtype=options.get("dtype", self.dtype)).to(DEVICE)

    def __getitem__(self, at: Any) -> torch.Tensor:
        return torch.Tensor.__getitem__(self, _index(at))

    def __setitem__(self, at: Any, value: Any) -> None:
        torch.Tensor.__setitem__(
            self, _index(at), value if isinstance(value, torch.Tensor) else torch.tensor(value, dtype=self.dtype)
        )

    def __repr__(self, **options: Any) -> str:
        return f"Elsewhere({self.raw})"

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return _run(func, args, kwargs or {})


def _without_data(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """What the CPU gets from a device without data: ones."""
    if func is aten.copy_.default:
        return args[0]
    return 1.0 if func is aten._local_scalar_dense.default else func is aten.equal.default or torch.ones(args[0].shape)


def _index(at: Any) -> Any:
    if isinstance(at, list):
        return torch.tensor(at, dtype=None if at else torch.long).to(DEVICE)
    return tuple(map(_index, at)) if isinstance(at, tuple) else at


def _run(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Run an operation on the CPU. Raises RuntimeError if it mixes devices; most take numbers without dimensions from the CPU."""
    tensors = [x for x in tree_leaves((args, kwargs)) if isinstance(x, torch.Tensor)]
    here = [x for x in tensors if isinstance(x, Elsewhere)]
    others = [x for x in tensors if not isinstance(x, Elsewhere) and (x.dim() or func in TAKES_NO_CPU_NUMBERS)]
    mixed = here and others and func not in BETWEEN_DEVICES
    if mixed and not (func in TAKES_CPU_INDICES and isinstance(args[0], Elsewhere)):
        raise RuntimeError(f"{func}: expected all tensors to be on the same device, but found {DEVICE} and cpu")
    if _waits(func, args, kwargs):
        WAITS.append(str(func))
    stays = _is_here(kwargs["device"]) if kwargs.get("device") is not None else bool(here)
    if func is aten.copy_.default:
        stays = isinstance(args[0], Elsewhere)
    if not _Device.data and (not stays or func in TO_PYTHON):
        return _without_data(func, args, kwargs)
    if kwargs.get("device") is not None:
        kwargs = {**kwargs, "device": torch.device("cpu" if _Device.data else "meta")}
    raw = lambda x: x.raw if isinstance(x, Elsewhere) else x
    out = func(*tree_map(raw, args), **tree_map(raw, kwargs))
    if (
        stays
        and not _Device.float64
        and any(isinstance(x, torch.Tensor) and x.dtype == torch.float64 for x in tree_leaves(out))
    ):
        raise TypeError(f"{func}: the device has no float64")
    if _Device.watch is not None:
        _Device.watch(func, (args, kwargs), out)
    known = {id(x.raw): x for x in here}  # an operation in place returns its argument
    wrap = lambda x: (
        known.get(id(x)) or Elsewhere(x) if isinstance(x, torch.Tensor) and (stays and func not in TO_PYTHON) else x
    )
    return tree_map(lambda x: known[id(x)] if id(x) in known else wrap(x), out)


class _New(TorchDispatchMode):
    """torch.zeros(.., device=DEVICE) and the like."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if _is_here(kwargs.get("device")) or any(isinstance(x, Elsewhere) for x in tree_leaves((args, kwargs))):
            return _run(func, args, kwargs)
        return func(*args, **kwargs)


class _NewFromPython(TorchFunctionMode):
    """torch.tensor(.., device=DEVICE), which makes its tensor below the dispatcher."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = dict(kwargs or {})
        if func is torch.tensor and _is_here(kwargs.get("device")):
            return func(*args, **{key: value for key, value in kwargs.items() if key != "device"}).to(DEVICE)
        return func(*args, **kwargs)


@contextmanager
def second_device(
    *, float64: bool = True, data: bool = True, watch: Callable[[Any, Any, Any], None] | None = None
) -> Iterator[torch.device]:
    """Inside the block tensors can be on the device, and runs take it. Apple's GPUs have no `float64`.

    Without `data` its tensors have a shape only. `watch` gets each operation, its arguments and its result.
    """
    find = mock.patch("preftune.distributed.world.find_device", lambda wanted="auto": DEVICE)
    float64_device.cache_clear()
    device = mock.patch.multiple(_Device, in_use=True, float64=float64, data=data, watch=watch and staticmethod(watch))
    with find, device, _NewFromPython(), _New():
        yield DEVICE
