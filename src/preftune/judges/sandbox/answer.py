"""Runs an answer, either as a script or as a module that the tests call from another process."""

import atexit
import builtins
import contextlib
import io
import sys
import threading
from collections.abc import Callable
from types import ModuleType
from typing import Any

from preftune.judges.sandbox.connection import Connection


def run_script(program: str, show_error: bool = False) -> None:
    """Run `program` as `python program.py` would. With `show_error`, an exception is printed instead of raised."""
    stdout = open(1, "w", encoding="utf-8", errors="replace", closefd=False)  # noqa: SIM115
    stdin = open(0, encoding="utf-8", closefd=False)  # noqa: SIM115
    vars(sys).update(stdin=stdin, __stdin__=stdin, stdout=stdout, __stdout__=stdout)
    namespace = _create_module("__main__")
    try:
        with contextlib.suppress(SystemExit):
            exec(compile(program, "program", "exec"), namespace)
    except BaseException as error:
        if not show_error:
            raise
        stdout.write(f"{type(error).__name__}: {error}\n")
    # What the interpreter does at exit. Programs print from threads, from exit handlers and to their own buffers.
    vars(threading)["_shutdown"]()
    atexit._run_exitfuncs()
    for stream in (sys.stdout, stdout):
        with contextlib.suppress(ValueError, AttributeError):  # The program closed or replaced it.
            stream.flush()
    namespace.clear()


def serve_program(program: str, preamble: list[str]) -> None:
    """Run `program` as a module, then answer the requests of the tests until they end."""
    namespace = _create_module("program")
    sys.stdin = io.TextIOWrapper(io.BytesIO())
    sys.stdout = output = io.StringIO()
    for statement in preamble:
        with contextlib.suppress(Exception):  # It may need a name that only the program defines.
            exec(statement, namespace)
    exec(compile(program, "program", "exec"), namespace)

    def take_output() -> str:
        text = output.getvalue()
        output.seek(0)
        output.truncate()
        return text

    def connect(read_input: Callable[..., str]) -> tuple[list[str], Callable[[str], Any]]:
        vars(builtins)["input"] = read_input  # Tests may patch it in their process.
        return list(namespace), namespace.__getitem__

    take_output()
    Connection(take_output=take_output).serve(connect)


def _create_module(name: str) -> dict[str, Any]:
    sys.modules[name] = ModuleType(name)  # dataclasses looks it up there.
    return vars(sys.modules[name])
