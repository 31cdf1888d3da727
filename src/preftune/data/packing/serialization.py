"""Lossless serialization of records as JSON followed by raw arrays. Only the listed classes can be created from it."""

from __future__ import annotations

import json
import math
from dataclasses import MISSING, Field, fields
from typing import Any

import numpy as np

from preftune import language
from preftune.data.dataset import ColumnUsage, Dataset, DroppedRow
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Comparison, Example, Message, Response, SpanLabel, StepLabel

_CLASSES = (Example, Message, Response, StepLabel, SpanLabel, Comparison, TokenizedRecord)
_CLASS_BY_NAME: dict[str, Any] = {kind.__name__: kind for kind in (*_CLASSES, Dataset, DroppedRow, ColumnUsage)}
_SCALARS = frozenset({str, int, float, bool, type(None)})
_LENGTH_BYTES = 8
_NARROW_INT = np.dtype("<i4")
_JSON_ENCODER = json.JSONEncoder(ensure_ascii=False, check_circular=False, separators=(",", ":"))


class UnsupportedValueError(TypeError):
    """A value has a type that would not be restored exactly."""


def serialize(value: Any) -> bytes:
    """Serialize records, arrays and containers of them. Raises UnsupportedValueError for anything else."""
    arrays = bytearray()
    header = _JSON_ENCODER.encode(_encode(value, arrays)).encode(errors="surrogatepass")
    return len(header).to_bytes(_LENGTH_BYTES, "little") + header + arrays


def deserialize(content: bytes | memoryview) -> Any:
    """Restore the value. It shares no memory with `content`."""
    end = _LENGTH_BYTES + int.from_bytes(content[:_LENGTH_BYTES], "little")
    header = str(content[_LENGTH_BYTES:end], "utf-8", "surrogatepass")
    return _decode(json.loads(header), memoryview(content)[end:])


def _get_default(field: Field[Any]) -> Any:
    return field.default if field.default_factory is MISSING else field.default_factory()


_DEFAULTS = {kind: [(field.name, _get_default(field)) for field in fields(kind)] for kind in _CLASS_BY_NAME.values()}


def _encode(value: Any, arrays: bytearray) -> Any:
    """Return a JSON scalar, or a list that begins with the name of the value's type."""
    kind = type(value)
    if kind in _SCALARS:
        return value
    if kind is np.ndarray:
        return _encode_array(value, arrays)
    if kind is tuple or kind is list:
        return [kind.__name__, *[_encode(item, arrays) for item in value]]
    if kind is dict:
        return ["dict", *[[_encode(key, arrays), _encode(item, arrays)] for key, item in value.items()]]
    if kind in _DEFAULTS:
        changed = {}
        for name, default in _DEFAULTS[kind]:
            item = getattr(value, name)
            if item is not default and (type(item) is not type(default) or item != default):
                changed[name] = _encode(item, arrays)
        return [kind.__name__, changed]
    if isinstance(value, language.Message):
        return ["message", language.message_to_json(value)]
    if isinstance(value, np.number | np.bool_):
        return ["scalar", value.dtype.str, value.item()]
    raise UnsupportedValueError(kind.__name__)


def _encode_array(array: np.ndarray, arrays: bytearray) -> list[Any]:
    if array.dtype.kind not in "biuf":
        raise UnsupportedValueError(str(array.dtype))
    content = array.tobytes()
    stored = array.dtype
    if stored == np.int64:  # token ids take half the space
        narrow = array.astype(_NARROW_INT)
        if narrow.astype(np.int64).tobytes() == content:
            content = narrow.tobytes()
            stored = _NARROW_INT
    start = len(arrays)
    arrays += content
    return ["array", array.dtype.str, stored.str, start, *array.shape]


def _decode(value: Any, arrays: memoryview) -> Any:
    if type(value) is not list:
        return value
    kind, *items = value
    if kind == "array":
        dtype, stored, start, *shape = items
        return np.frombuffer(arrays, stored, math.prod(shape), start).reshape(shape).astype(dtype)
    if kind == "tuple":
        return tuple([_decode(item, arrays) for item in items])
    if kind == "list":
        return [_decode(item, arrays) for item in items]
    if kind == "dict":
        return {_decode(key, arrays): _decode(item, arrays) for key, item in items}
    if kind == "message":
        return language.message_from_json(items[0])
    if kind == "scalar":
        return np.dtype(items[0]).type(items[1])
    return _CLASS_BY_NAME[kind](**{name: _decode(item, arrays) for name, item in items[0].items()})
