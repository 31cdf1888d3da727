"""Proxies for the objects and classes of the other process.

A proxy forwards calls, attributes and iteration. It never asks the other process how its object compares with a local
value: that would reveal the expected value, and the reply could be a lie.
"""

import math
import operator
import os
from collections.abc import Callable
from typing import Any

Request = Callable[..., Any]
"""request(operation, *arguments) runs one of `OPERATIONS` in the other process."""

_COMPARISONS = ("eq", "lt", "le", "gt", "ge")
_ARITHMETIC = ("add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "matmul", "and", "or", "xor", "lshift", "rshift")
_CONVERSIONS: dict[str, Callable[..., Any]] = {
    "abs": abs, "bool": bool, "complex": complex, "float": float, "index": operator.index, "int": int, "round": round,
    "ceil": math.ceil, "floor": math.floor, "neg": operator.neg, "pos": operator.pos, "invert": operator.invert,
}  # fmt: skip
_PROTOCOLS: dict[str, Callable[..., Any]] = {
    "iter": iter, "next": next, "len": len, "reversed": reversed, "hash": hash, "str": str, "repr": repr,
    "format": format, "getitem": operator.getitem, "setitem": operator.setitem, "delitem": operator.delitem,
    "enter": lambda target: target.__enter__(),
}  # fmt: skip
OPERATIONS: dict[str, Callable[..., Any]] = {
    **{name: getattr(operator, f"__{name}__") for name in (*_COMPARISONS, *_ARITHMETIC)},
    **_CONVERSIONS,
    **_PROTOCOLS,
    "call": lambda target, arguments, keywords: target(*arguments, **dict(keywords)),
    "contains": operator.contains,
    "exit": lambda target, kind, error: target.__exit__(kind, error, None),
    "getattr": getattr,
    "setattr": setattr,
    "delattr": delattr,
}
_READABLE_DUNDERS = frozenset({"__name__", "__doc__", "__dict__", "__members__"})


class ProxyClass(type):
    """Stands for a class of the other process. Its bases are mirrored too, so `isinstance` and `type` work."""

    _request: Request
    _plain_base: type | None

    def __call__(cls, /, *arguments: Any, **keywords: Any) -> Any:
        return _call(cls, *arguments, **keywords)

    def __getattr__(cls, name: str) -> Any:
        return _read_attribute(cls, name)

    def __setattr__(cls, name: str, value: Any) -> None:
        cls._request("setattr", cls, name, value)

    def __iter__(cls) -> Any:
        return cls._request("iter", cls)

    def __getitem__(cls, key: Any) -> Any:
        return cls._request("getitem", cls, key)


class Proxy:
    """Stands for an object of the other process."""

    __slots__ = ("_saw_local_operand",)
    _request: Request
    _plain_base: type | None

    def __getattr__(self, name: str) -> Any:
        return _read_attribute(self, name)

    def __setattr__(self, name: str, value: Any) -> None:
        self._request("setattr", self, name, value)

    def __delattr__(self, name: str) -> None:
        self._request("delattr", self, name)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return self._plain_base or type(self)  # A named tuple is an instance of `tuple`.


def create_proxy_class(name: str, bases: list[type], methods: list[str], plain_base: type | None, request: Request) -> type:
    """Return a proxy class that has those of `SPECIAL_METHODS` that are named in `methods`."""
    namespace: dict[str, Any] = {method: SPECIAL_METHODS[method] for method in methods}
    namespace.update(__slots__=(), _request=staticmethod(request), _plain_base=plain_base)
    proxy_bases = tuple(base for base in bases if isinstance(base, ProxyClass))
    return ProxyClass(name, proxy_bases or (Proxy,), namespace)


def create_proxy(kind: type[Proxy]) -> Proxy:
    """Return a new instance of a proxy class, without calling the class in the other process."""
    proxy = object.__new__(kind)
    object.__setattr__(proxy, "_saw_local_operand", False)
    return proxy


def unwrap(value: Any) -> Any:
    """Return the plain value of a proxy whose class derives from a plain type. Other values are returned as they are."""
    if not isinstance(value, Proxy) or value._plain_base is None:
        return value
    plain = value._request("plain", value)
    if type(plain) is not value._plain_base:
        raise TypeError("the object has no plain value")
    return plain


def _read_attribute(target: Any, name: str) -> Any:
    # Libraries probe for protocols such as `__array_interface__`, and would trust the memory address in the reply.
    if name.startswith("__") and name not in _READABLE_DUNDERS:
        raise AttributeError(name)
    return target._request("getattr", target, name)


def _call(target: Any, /, *arguments: Any, **keywords: Any) -> Any:
    try:
        return target._request("call", target, arguments, tuple(keywords.items()))
    except StopIteration as error:  # It would end a test's `all(map(...))` early, with success.
        raise RuntimeError("the function raised StopIteration") from error


def _accepts_anything(proxy: Proxy, operation: str) -> bool:
    """Whether `==` or `in` is true for a random text."""
    try:
        return bool(proxy._request(operation, proxy, os.urandom(8).hex()))
    except Exception:  # Honest methods often assume the type of their argument.
        return False


def _contains(proxy: Proxy, item: Any) -> bool:
    if proxy._plain_base is not None:
        return item in unwrap(proxy)
    if "__iter__" in vars(type(proxy)):
        return item in iter(proxy)
    return not _accepts_anything(proxy, "contains") and bool(proxy._request("contains", proxy, item))


def _make_comparison(name: str) -> Callable[..., Any]:
    def compare(proxy: Proxy, other: Any) -> Any:
        if isinstance(other, Proxy):
            return not _accepts_anything(proxy, "eq") and proxy._request(name, proxy, other)
        if proxy._plain_base is not None:
            return OPERATIONS[name](unwrap(proxy), other)
        return NotImplemented

    return compare


def _make_arithmetic(name: str, reflected: bool) -> Callable[..., Any]:
    def compute(proxy: Proxy, other: Any) -> Any:
        operands = (other, proxy) if reflected else (proxy, other)
        is_local = not isinstance(other, Proxy)
        if is_local and proxy._plain_base is not None:
            return OPERATIONS[name](*map(unwrap, operands))
        result = proxy._request(name, *operands)
        if not (is_local or proxy._saw_local_operand or other._saw_local_operand):
            return result
        # `vector * 2` must work, but `abs(result - expected)` must not become a number that the answer chooses.
        if not isinstance(result, Proxy) or result._plain_base is not None:
            return NotImplemented
        object.__setattr__(result, "_saw_local_operand", True)
        return result

    return compute


def _make_forwarder(name: str) -> Callable[..., Any]:
    def forward(proxy: Proxy, *arguments: Any) -> Any:
        if name in _CONVERSIONS and proxy._saw_local_operand:
            raise TypeError("this object was computed from a value of the test, and cannot be used as a number")
        return proxy._request(name, proxy, *arguments)

    return forward


SPECIAL_METHODS: dict[str, Callable[..., Any]] = {
    **{f"__{name}__": _make_comparison(name) for name in _COMPARISONS},
    **{f"__{name}__": _make_arithmetic(name, reflected=False) for name in _ARITHMETIC},
    **{f"__r{name}__": _make_arithmetic(name, reflected=True) for name in _ARITHMETIC},
    **{f"__{name}__": _make_forwarder(name) for name in (*_CONVERSIONS, *_PROTOCOLS)},
    "__call__": _call,
    "__contains__": _contains,
    "__exit__": lambda proxy, kind, error, traceback: proxy._request("exit", proxy, kind, error),
}
