"""Mutation testing: plants one bug at a time in a copy of the code, and runs the tests that cover its line.

    python -m pytest -n 2 --cov=preftune --cov-context=test --cov-report=   # coverage: once, and after large changes
    python -m tools.planted 300                                        # 300 bugs, over all modules
    python -m tools.planted 40 losses evaluation/verdict               # only in these

Each bug is tried in a process that has already done the imports. It is written to a file, so that subprocesses started
by a test see it too.
"""

from __future__ import annotations

import argparse
import ast
import importlib
import json
import multiprocessing
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import redirect_stderr, redirect_stdout, suppress
from dataclasses import asdict, dataclass
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import pytest
from coverage import CoverageData

ROOT = Path(__file__).resolve().parents[1]
SOURCE = ROOT / "src" / "preftune"
COPIED = (
    "src",
    "tests",
    "docs",
    "recipes",
    "examples",
    "benchmarks",
    "studies",
    "tools",
    "CONTRIBUTING.md",
    "SECURITY.md",
    "README.md",
    "CHANGELOG.md",
    "Makefile",
    "mkdocs.yml",
    "pyproject.toml",
)
OURS = ("preftune", "tests", "benchmarks", "studies", "tools", "recipes", "docs", "examples")
TYPES, HANGING = "the type checker", "it hangs"
CHANGED = 10
"""Number of tests to try from files that changed since coverage was measured."""
HANGS = 60
"""Extra seconds that the tests may wait or overrun. Any longer, and the bug counts as having caused a hang."""
KEPT = ("isinstance", "getattr", "hasattr", "t", "plural", "min", "max", "suppress", "select", "where")
"""Calls whose arguments are not swapped: the order is irrelevant for some, and a test reads all source messages."""
STYLE = ("strict", "soft_wrap", "markup", "highlight", "unsafe_hash", "exist_ok", "daemon")
"""Arguments that change no result."""
OTHER: Mapping[type[ast.AST], type[ast.AST]] = {
    **{ast.Lt: ast.LtE, ast.LtE: ast.Lt, ast.Gt: ast.GtE, ast.GtE: ast.Gt, ast.Eq: ast.NotEq, ast.NotEq: ast.Eq},
    **{ast.In: ast.NotIn, ast.NotIn: ast.In, ast.Is: ast.IsNot, ast.IsNot: ast.Is, ast.And: ast.Or, ast.Or: ast.And},
    **{
        ast.Add: ast.Sub,
        ast.Sub: ast.Add,
        ast.Mult: ast.Div,
        ast.Div: ast.Mult,
        ast.FloorDiv: ast.Mult,
        ast.Pow: ast.Mult,
    },
}


@dataclass(frozen=True)
class Bug:
    """One change of one place in a module."""

    module: str
    line: int
    """The first line of the statement."""
    last: int
    start: int
    """Start and end offsets of the changed bytes in the file."""
    end: int
    after: str
    before: str


def bugs(module: Path) -> Iterator[Bug]:
    """Yield every possible mutation of a module's functions."""
    source = module.read_bytes()
    begins = [0]
    for text in source.splitlines(keepends=True):
        begins.append(begins[-1] + len(text))
    for function in ast.walk(ast.parse(source)):
        if not isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        for statement in _statements(function.body):
            for node in _expressions(statement):
                for after in _changed(node):
                    start = begins[node.lineno - 1] + node.col_offset
                    end = begins[node.end_lineno - 1] + node.end_col_offset
                    before = source[start:end].decode()
                    yield Bug(
                        str(module.relative_to(SOURCE)), statement.lineno, node.end_lineno, start, end, after, before
                    )


def _statements(body: Sequence[ast.stmt]) -> Iterator[ast.stmt]:
    """Yield statements recursively, skipping those of inner functions."""
    for statement in body:
        if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            continue
        yield statement
        for field in ("body", "orelse", "finalbody"):
            yield from _statements(getattr(statement, field, []))
        for part in [*getattr(statement, "handlers", []), *getattr(statement, "cases", [])]:
            yield from _statements(part.body)


def _expressions(statement: ast.stmt) -> Iterator[Any]:
    """Yield the statement and its direct expressions.

    Skips type annotations, and f-strings, for which Python does not report positions.
    """
    yield statement
    waiting = [child for child in ast.iter_child_nodes(statement) if isinstance(child, ast.expr | ast.withitem)]
    if isinstance(statement, ast.AnnAssign):
        waiting.remove(statement.annotation)
    while waiting:
        node = waiting.pop()
        if isinstance(node, ast.expr):
            yield node
        if not isinstance(node, ast.JoinedStr) and getattr(node, "arg", None) not in STYLE:
            waiting += ast.iter_child_nodes(node)


def _changed(node: ast.AST) -> Iterator[str]:
    """Yield the possible replacements for a node."""

    def write(kind: type[ast.AST], **fields: Any) -> str:
        return f"({ast.unparse(kind(**{**dict(ast.iter_fields(node)), **fields}))})"

    match node:
        case ast.Expr(value=ast.Call()) | ast.AugAssign():
            yield "pass"
        case ast.Compare(ops=[operator]):
            yield write(ast.Compare, ops=[OTHER[type(operator)]()])
        case ast.BoolOp(op=operator):
            yield write(ast.BoolOp, op=OTHER[type(operator)]())
        case ast.BinOp(op=operator, left=left, right=right) if type(operator) in OTHER and not (
            _is_text(left) or _is_text(right)
        ):
            yield write(ast.BinOp, op=OTHER[type(operator)]())
        case ast.UnaryOp(op=ast.Not(), operand=operand):
            yield f"({ast.unparse(operand)})"
        case ast.Constant(value=bool(value)):
            yield str(not value)
        case ast.Constant(value=int(value) | float(value)):
            yield repr(value + 1 if isinstance(value, int) else 2 * value or 1.0)
        case ast.Call(args=[first, second, *others], func=function) if ast.unparse(function) not in KEPT:
            if not any(isinstance(one, ast.Starred) for one in (first, second)):
                yield write(ast.Call, args=[second, first, *others])


def _is_text(node: ast.AST) -> bool:
    return isinstance(node, ast.JoinedStr) or (isinstance(node, ast.Constant) and isinstance(node.value, str))


def choose(count: int, parts: Sequence[str], seed: int) -> list[Bug]:
    """Sample `count` lines, and one bug in each."""
    by_line: dict[tuple[str, int], list[Bug]] = defaultdict(list)
    for module in sorted(set(SOURCE.rglob("*.py")) - set(SOURCE.rglob("migrations/**/*.py"))):
        if not parts or any(str(module.relative_to(SOURCE)).startswith(part) for part in parts):
            for bug in bugs(module):
                by_line[bug.module, bug.line].append(bug)
    chance = random.Random(seed)
    return [chance.choice(by_line[line]) for line in chance.sample(sorted(by_line), min(count, len(by_line)))]


# --- the tests --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Result:
    """The outcome of one mutation."""

    bug: Bug
    tests: int
    """Number of tests that cover its line."""
    noticed: tuple[str, ...]
    """The tests that caught it."""
    seconds: float


class Chosen:
    """A pytest plugin that runs only the given tests, in order and within a time limit, and reports failures."""

    def __init__(self, tests: Sequence[str], seconds: float, results: Connection) -> None:
        self.order, self.until, self.results = (
            {test: n for n, test in enumerate(tests)},
            time.process_time() + seconds,
            results,
        )

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        def place(item: Any) -> int:
            return self.order.get(item.nodeid, self.order.get(item.nodeid.partition("[")[0], -1))

        items[:] = sorted((item for item in items if place(item) >= 0), key=place)

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if report.failed:
            self.results.send(report.nodeid)

    pytest_collectreport = pytest_runtest_logreport

    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        if time.process_time() > self.until:
            item.session.shouldstop = "no time is left"


def failing(tests: Sequence[str], copy: Path, seconds: float, *, first: bool) -> list[str]:
    """Return the tests that fail in this copy of the code. With `first`, stop at the first failure."""
    ours, theirs = multiprocessing.Pipe(duplex=False)
    process = multiprocessing.get_context("fork").Process(target=_run, args=(tests, copy, seconds, theirs, first))
    process.start()
    theirs.close()
    process.join(seconds + HANGS)
    hangs = process.is_alive()
    if hangs:
        process.kill()
    found = []
    while ours.poll():
        try:
            found.append(ours.recv())
        except EOFError:
            break
    return found or ([HANGING] if hangs else [])


def _run(tests: Sequence[str], copy: Path, seconds: float, results: Connection, first: bool) -> None:
    os.setsid()
    os.chdir(copy)
    os.environ["PYTHONPATH"] = str(copy / "src")
    sys.path[:0] = [str(copy), str(copy / "src")]
    for name in [name for name in sys.modules if name.partition(".")[0] in OURS]:
        del sys.modules[name]
    files = dict.fromkeys(test.partition("::")[0] for test in tests)
    with open(os.devnull, "w") as nowhere, redirect_stdout(nowhere), redirect_stderr(nowhere):
        os.dup2(nowhere.fileno(), 1), os.dup2(nowhere.fileno(), 2)
        pytest.main(
            [*files, "-p", "no:cacheprovider", "-p", "no:cov", "-m", "not slow", *(["-x"] if first else [])],
            [Chosen(tests, seconds, results)],
        )
    results.close()
    os._exit(0)


def attempt(bug: Bug, tests: Sequence[str], *, seconds: float, first: bool, types: bool) -> Result:
    """Plant a bug, run the tests and revert it. A test that also fails without the bug does not count.

    With `types`, run the type checker on a bug that no test catches.
    """
    copy = _copy()
    module, began = copy / "src" / "preftune" / bug.module, time.monotonic()
    source = module.read_bytes()
    _write(module, source[: bug.start] + bug.after.encode() + source[bug.end :])
    found = failing(tests, copy, seconds, first=first) if tests else []
    hangs = found == [HANGING]
    typed = types and not found and is_mistyped(copy)
    _write(module, source)
    without = []
    if found:
        without = failing(tests if hangs else found, copy, seconds, first=hangs)
    if typed:
        noticed = (TYPES,)
    else:
        noticed = tuple(test for test in found if test not in without)
    return Result(bug, len(tests), noticed, time.monotonic() - began)


def is_mistyped(copy: Path) -> bool:
    """Return whether the type checker finds something in this copy of the code."""
    return subprocess.run([sys.executable, "-m", "mypy"], cwd=copy, capture_output=True, check=False).returncode == 1


def load_libraries() -> None:
    """Import what code and tests import of others, once for all bugs."""
    files = [*SOURCE.rglob("*.py"), *(ROOT / "tests").rglob("*.py")]
    found = {
        name
        for file in files
        for name in re.findall(r"^ *(?:from|import) ([\w.]+)", file.read_text(encoding="utf-8"), re.MULTILINE)
    }
    for name in sorted(
        name for name in found if name.partition(".")[0] not in (*OURS, "ray", "vllm", "wandb", "mlflow")
    ):
        with suppress(Exception):
            importlib.import_module(name)


def _copy() -> Path:
    """Return this process's private copy of the code."""
    copy = Path(tempfile.gettempdir(), f"planted-{os.getppid()}", str(os.getpid()), "code")
    if not copy.exists():
        for name in COPIED:
            take = shutil.copytree if (ROOT / name).is_dir() else shutil.copy2
            copy.mkdir(parents=True, exist_ok=True)
            take(ROOT / name, copy / name)
        (copy.parent / "shared").symlink_to(ROOT / ".." / "shared")
    return copy


def _write(module: Path, source: bytes) -> None:
    """Write the module with a distinct mtime, so that Python invalidates its cached bytecode."""
    module.write_bytes(source)
    os.utime(module, (time.time(), random.randrange(10**9)))


class Lines:
    """An index of the tests that cover each line."""

    def __init__(self, measured: Sequence[Path], changed: Sequence[str] = ()) -> None:
        self.data = []
        self.size: Counter[str] = Counter()
        for file in measured:
            self.data.append(data := CoverageData(str(file)))
            data.read()
        self.of = {module.relative_to(SOURCE).as_posix(): self._tests(module) for module in SOURCE.rglob("*.py")}
        for lines in self.of.values():
            self.size.update(test for tests in lines.values() for test in tests)
        self.words = {
            name: _words(name + text) for file in (ROOT / "tests").rglob("test_*.py") for name, text in _functions(file)
        }
        self.uses = Counter(word for words in self.words.values() for word in words)
        self.changed = {test for test in self.words if test.partition("::")[0] in changed}

    def _tests(self, module: Path) -> dict[int, set[str]]:
        found: dict[int, set[str]] = defaultdict(set)
        place = f"src/preftune/{module.relative_to(SOURCE).as_posix()}"
        for measured in self.data:
            files = [file for file in measured.measured_files() if file.endswith(f"/{place}")]
            for file in files:
                for line, tests in measured.contexts_by_lineno(file).items():
                    found[line].update(re.split(r"\[|\|(?:setup|run|teardown)$", test)[0] for test in tests if test)
        return found

    def tests(self, bug: Bug, most: int) -> list[str]:
        """Select tests, alternating between those that use the bug's rarest words and those that cover few other lines.

        Lines that run in a subprocess have no coverage data, so only the words decide there.
        """
        lines = self.of[bug.module]
        measured = {test for line in range(bug.line, bug.last + 1) for test in lines.get(line, ())}
        measured &= self.words.keys()  # tests that no longer exist would abort the run
        near = _words(
            "\n".join(
                (SOURCE / bug.module).read_text(encoding="utf-8").splitlines()[max(0, bug.line - 4) : bug.last + 3]
            )
        )
        near |= _words(bug.module)

        def common(test: str) -> float:
            return -sum(1 / self.uses[word] for word in near & self.words[test])

        by_words = sorted(measured or self.words, key=common)
        by_size = sorted(measured, key=lambda test: self.size[test]) or by_words
        chosen = [test for both in zip(by_words, by_size, strict=True) for test in both]
        chosen = list(dict.fromkeys((*sorted(self.changed, key=common)[:CHANGED], *chosen)))[:most]
        files = list(dict.fromkeys(test.partition("::")[0] for test in chosen))
        # Group the tests by file, so that shared fixtures are built once.
        return sorted(chosen, key=lambda test: files.index(test.partition("::")[0]))


def unnoticed(results: Path) -> list[Bug]:
    """Return the bugs that survived an earlier run, where the code has not changed since."""
    rows = [json.loads(line) for line in results.read_text().splitlines()]
    found = [Bug(**row["bug"]) for row in rows if not row["noticed"]]
    return [
        bug
        for bug in found
        if (SOURCE / bug.module).read_bytes()[bug.start : bug.end].decode(errors="replace") == bug.before
    ]


def _words(text: str) -> frozenset[str]:
    """Return the names and words in a text, and the parts of names."""
    names = re.findall(r"\w{3,}", text)
    parts = [part for name in names for part in name.split("_")]
    long_parts = [part for part in parts if len(part) > 2]
    return frozenset((*names, *long_parts))


def _functions(file: Path) -> Iterator[tuple[str, str]]:
    """Yield the pytest id and source of each test in a file."""
    source = file.read_text(encoding="utf-8")
    for node in ast.parse(source).body:
        if isinstance(node, ast.FunctionDef) and node.name.startswith("test_"):
            yield f"{file.relative_to(ROOT).as_posix()}::{node.name}", ast.get_source_segment(source, node) or ""


def main() -> None:
    """Plant bugs, and print which tests caught them."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("count", type=int)
    parser.add_argument("parts", nargs="*", help="packages or modules, such as losses")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--seconds", type=float, default=30, help="of processor time for the tests of one bug")
    parser.add_argument("--most", type=int, default=60, help="tests for one bug")
    parser.add_argument("--workers", type=int, default=2, help="processes at a time")
    parser.add_argument(
        "--all", action="store_true", help="run all tests of a bug, and name those that notice bugs, but none alone"
    )
    parser.add_argument("--types", action="store_true", help="let the type checker look at what no test notices")
    parser.add_argument(
        "--lines",
        type=Path,
        nargs="+",
        default=[ROOT / ".coverage"],
        help="which test runs which line, from pytest --cov",
    )
    parser.add_argument("--changed", nargs="+", default=[], help="files with tests that changed since then")
    parser.add_argument(
        "--again", type=Path, help="the --output of an earlier call: plant those bugs again that nobody noticed"
    )
    parser.add_argument("--output", type=Path, help="a file for the results, a line of JSON each")
    options = parser.parse_args()
    lines = Lines(options.lines, options.changed)
    if options.again is None:
        planted = choose(options.count, options.parts, options.seed)
    else:
        planted = unnoticed(options.again)
    load_libraries()
    results = []
    with ProcessPoolExecutor(options.workers, multiprocessing.get_context("fork")) as workers:
        try_ = partial(attempt, seconds=options.seconds, first=not options.all, types=options.types)
        for result in workers.map(try_, planted, [lines.tests(bug, options.most) for bug in planted]):
            results.append(result)
            if options.output:
                with options.output.open("a") as file:
                    file.write(json.dumps(asdict(result)) + "\n")
            if not result.noticed:
                where = f"src/preftune/{result.bug.module}:{result.bug.line}"
                print(
                    f"nobody noticed  {where}  {result.bug.before}  ->  {result.bug.after}  ({result.tests} tests)",
                    flush=True,
                )
    summary(results, alone=options.all)


def summary(results: Sequence[Result], *, alone: bool) -> None:
    """Print the share of caught bugs by package. If all tests ran, also list those that were never the only catcher."""
    packages: dict[str, list[bool]] = defaultdict(list)
    for result in results:
        packages[result.bug.module.partition("/")[0]].append(bool(result.noticed))
    for package, noticed in sorted(packages.items()):
        print(f"{package:14}{sum(noticed):5} of {len(noticed)}")
    every = [one for noticed in packages.values() for one in noticed]
    print(f"{'noticed':14}{sum(every):5} of {len(every)}: {sum(every) / len(every):.0%}")
    if typed := sum(result.noticed == (TYPES,) for result in results):
        print(f"{typed} of them by {TYPES} alone")
    if alone:
        of_use = {result.noticed[0] for result in results if len(result.noticed) == 1}
        for test in sorted({test for result in results for test in result.noticed} - of_use):
            print(f"never alone  {test}")


if __name__ == "__main__":
    main()
