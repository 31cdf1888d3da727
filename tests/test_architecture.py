"""Architecture rules, checked on the source: layers, import cycles, lazy imports, pure losses and generated docs."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
SOURCE = ROOT / "src" / "preftune"
FILES = sorted(SOURCE.rglob("*.py"))
HEAVY = {"torch", "diffusers", "transformers", "datasets", "peft", "tokenizers", "trl", "numba"}

# Lowest layer first; a package imports only itself and the layers below it.
LAYERS = [
    {"_compat", "errors", "home", "language", "text", "statistics", "version"},
    {"config"},
    {"utils"},
    {"distributed"},
    {"hub"},
    {"runs"},
    {"data"},
    {"losses"},
    {"models"},
    {"sampling"},
    {"judges"},
    {"methods"},
    {"training"},
    {"extend"},
    {"evaluation"},
    {"cli.common"},
    {"api"},
    {"cli"},
    {"convert"},
    {"feedback"},
    {"launch"},
    {"exporting"},
    {"abstention"},
    {"serving"},
    {"app"},
    {"diffusion"},
    {"quickstart"},
    {"experiments"},
]
OUTER = {
    "convert",
    "feedback",
    "launch",
    "exporting",
    "abstention",
    "serving",
    "app",
    "diffusion",
    "quickstart",
    "experiments",
}
"""What few people need. The others, the core, import none of it."""
TABLES_OF_PLACES = {"cli/main.py", "data/formats/files.py", "methods/__init__.py"}
"""Commands, sources of records, methods and moved modules by places that may be in an outer package. Each is imported when used, as are the
functions of `preftune/__init__.py`."""
LAYER_OF = {package: layer for layer, packages in enumerate(LAYERS) for package in packages}


@cache
def tree(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"), filename=str(path))


def package(path: Path) -> str:
    return package_of(path.relative_to(SOURCE).with_suffix("").parts)


def package_of(parts: Sequence[str]) -> str:
    return "cli.common" if tuple(parts[:2]) == ("cli", "common") else parts[0]


def short(path: Path, node: ast.AST | None = None) -> str:
    return f"{path.relative_to(ROOT)}" + (f":{getattr(node, 'lineno', 0)}" if node else "")


def imported(module: ast.Module) -> Iterator[tuple[ast.AST, str]]:
    """Every imported name, wherever in the file: `from a import b` gives a.b."""
    for node in ast.walk(module):
        if isinstance(node, ast.Import):
            yield from ((node, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"a relative import in line {node.lineno}"
            yield from ((node, f"{node.module}.{alias.name}") for alias in node.names)


def layer_violations(package_name: str, module: ast.Module) -> list[str]:
    """The imports of a file that reach up."""
    wrong = []
    for node, name in imported(module):
        parts = name.split(".")
        if parts[0] != "preftune" or len(parts) == 1 or parts[1].startswith("__"):
            continue
        if LAYER_OF[package_of(parts[1:])] > LAYER_OF[package_name]:
            wrong.append(f"line {getattr(node, 'lineno', 0)}: {name}")
    return wrong


def test_every_package_has_a_layer() -> None:
    packages = {package(path) for path in FILES} - {"__init__", "__main__"}
    assert packages - set(LAYER_OF) == set()


@pytest.mark.parametrize("path", [p for p in FILES if not package(p).startswith("__")], ids=short)
def test_layers(path: Path) -> None:
    assert layer_violations(package(path), tree(path)) == []


def reaches_out(module: ast.Module) -> list[str]:
    """Where a file names a module of an outer package: in an import or a text."""
    names = [*imported(module)]
    names += [
        (node, node.value)
        for node in ast.walk(module)
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    ]
    return [
        f"line {getattr(node, 'lineno', 0)}: {name}"
        for node, name in names
        if re.match(rf"preftune\.({'|'.join(OUTER)})\b", name)
    ]


def test_the_core_does_not_know_the_outer_packages() -> None:
    core = [
        path
        for path in FILES
        if package(path) not in {*OUTER, "__init__"} and str(path.relative_to(SOURCE)) not in TABLES_OF_PLACES
    ]
    assert {short(path): lines for path in core if (lines := reaches_out(tree(path)))} == {}
    for path in TABLES_OF_PLACES:
        assert not [
            name for _, name in imported(tree(SOURCE / path)) if name.split(".")[1:2] and name.split(".")[1] in OUTER
        ]


@pytest.mark.parametrize(
    "line", ["import preftune.convert", "def f():\n    from preftune import feedback", "x = 'preftune.experiments.x:y'"]
)
def test_a_way_out_of_the_core_is_seen(line: str) -> None:
    assert reaches_out(ast.parse(line)) and not reaches_out(ast.parse("from preftune.cli import feedback_files"))


@pytest.mark.parametrize(
    "line",
    [
        "from preftune.training import run",
        "import preftune.cli.main",
        "def f():\n    from preftune import methods",
        "from preftune.evaluation.reports.page import write",
    ],
)
def test_a_reach_up_is_seen(line: str) -> None:
    assert layer_violations("models", ast.parse(line))
    assert not layer_violations(
        "models",
        ast.parse("from preftune.errors import UserError\nfrom preftune.models.load import x\nimport preftune"),
    )


# --- modules do not import each other in a cycle, not even for type hints ---------------------------------------------------


def import_cycles(modules: dict[str, ast.Module]) -> list[set[str]]:
    """Groups of modules that import each other, directly or through one another."""
    reached: dict[str, set[str]] = {name: set() for name in modules}
    for name, module in modules.items():
        for _, target in imported(module):
            while target and target not in modules:
                target = target.rpartition(".")[0]
            reached[name] |= {target} - {"", "preftune"}
    for middle in modules:
        for targets in reached.values():
            if middle in targets:
                targets |= reached[middle]
    cycles = [{other for other in reached[name] if name in reached[other]} for name in modules if name in reached[name]]
    return [cycle for number, cycle in enumerate(cycles) if cycle not in cycles[:number]]


def test_no_import_cycles() -> None:
    dotted = lambda path: ".".join(("preftune", *path.relative_to(SOURCE).with_suffix("").parts)).removesuffix(
        ".__init__"
    )
    assert import_cycles({dotted(path): tree(path) for path in FILES}) == []


def test_an_import_cycle_is_seen() -> None:
    hint = "from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    from preftune.a import b"
    code = {"a": "from preftune.b import x", "b": "import preftune.c", "c": hint, "d": "import preftune.a"}
    cycles = import_cycles({f"preftune.{name}": ast.parse(text) for name, text in code.items()})
    assert cycles == [{"preftune.a", "preftune.b", "preftune.c"}]


# --- the import budget ------------------------------------------------------------------------------------------------------


def light_modules() -> list[str]:
    names = ["preftune", "preftune.errors", "preftune.data.records", "preftune.config.schema", "preftune.config.file"]
    names += ["preftune.config.run", "preftune.cli.common.console", "preftune.cli.common.preload", "preftune.cli.main"]
    names += ["preftune.launch.background", "preftune.launch.listing", "preftune.launch.command"]
    for folder in ("data/formats", "feedback", "evaluation/reports"):
        for path in sorted((SOURCE / folder).rglob("*.py")):
            if {"migrations", "app"} & set(path.parts):
                continue
            names.append(
                ".".join(("preftune", *path.relative_to(SOURCE).with_suffix("").parts)).removesuffix(".__init__")
            )
    return names


def heavy_after(code: str) -> str:
    """What a fresh Python prints that runs `code`, which may call `heavy()`."""
    head = f"import sys\ndef heavy(): return sorted({HEAVY!r} & set(sys.modules))\n"
    done = subprocess.run([sys.executable, "-c", head + code], capture_output=True, text=True, cwd=ROOT)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()[-1]


def test_import_budget() -> None:
    each = "    importlib.import_module(name)\n    assert not heavy(), (name, heavy())\n"
    code = f"import importlib\nfor name in {light_modules()!r}:\n{each}print('light')"
    assert heavy_after(code) == "light"


@pytest.mark.parametrize(
    "words",
    [
        ["--help"],
        ["train"],
        ["check", "gone.yaml"],
        ["data", "--help"],
        ["methods"],
        ["config", "dpo"],
        ["train", "dpo", "epsilon=1"],
    ],
)
def test_help_and_early_mistakes_do_not_wait_for_torch(words: list[str]) -> None:
    assert heavy_after(f"from preftune.cli.main import run\nrun({words!r})\nprint(heavy())") == "[]"


def test_the_budget_would_see_torch() -> None:
    assert heavy_after("import types\nsys.modules['torch'] = types.ModuleType('torch')\nprint(heavy())") == "['torch']"


# --- losses are pure ----------------------------------------------------------------------------------------------------

LOSSES = [path for path in FILES if package(path) == "losses" and path.name != "__init__.py"]
PURE = {"__future__", "torch", "math", "typing", "dataclasses", "collections", "functools", "enum", "itertools"}
WAITING = {
    "item",
    "tolist",
    "cpu",
    "cuda",
    "numpy",
    "backward",
    "step",
}  # these move data, wait for a device, or change something
SPEAKING = {"print", "open", "input", "eval", "exec"}


def impurities(module: ast.Module) -> list[str]:
    wrong = [
        name
        for _, name in imported(module)
        if name.split(".")[0] not in PURE and not name.startswith("preftune.losses")
    ]
    for node in ast.walk(module):
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in WAITING:
            wrong.append(f"line {node.lineno}: .{node.func.attr}()")
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in SPEAKING:
            wrong.append(f"line {node.lineno}: {node.func.id}()")
        elif isinstance(node, ast.Global):
            wrong.append(f"line {node.lineno}: global")
    return wrong


def test_there_are_losses() -> None:
    assert len(LOSSES) > 1


@pytest.mark.parametrize("path", LOSSES, ids=short)
def test_losses_are_pure(path: Path) -> None:
    assert impurities(tree(path)) == []


@pytest.mark.parametrize(
    "line",
    ["import os", "from preftune.models import load", "x.item()", "print(1)", "import transformers", "loss.backward()"],
)
def test_an_impurity_is_seen(line: str) -> None:
    assert impurities(ast.parse(line))


@pytest.mark.parametrize("path", LOSSES, ids=short)
def test_public_functions_of_losses_have_docstrings(path: Path) -> None:
    public = [
        node
        for node in ast.walk(tree(path))
        if isinstance(node, ast.FunctionDef | ast.ClassDef) and not node.name.startswith("_")
    ]
    assert [node.name for node in public if not ast.get_docstring(node)] == []


# --- only models/cpu/ holds compiled code and rewritten classes ------------------------------------------------------------------------

SANDBOX = SOURCE / "judges" / "sandbox"
SECCOMP = SANDBOX / "limits.py"
RUN_PROGRAMS = (SANDBOX / "answer.py", SANDBOX / "testing.py")
"""They run programs and their tests, in processes that have given up files, network and other processes before."""
COMPILERS = {"numba", "llvmlite", "ctypes"}


def machinery(module: ast.Module) -> list[str]:
    """Imports of compilers, and classes changed after the fact."""
    wrong = [name for _, name in imported(module) if name.split(".")[0] in COMPILERS]
    for node in ast.walk(module):
        targets = node.targets if isinstance(node, ast.Assign) else []
        wrong += [
            f"line {node.lineno}: {ast.unparse(x)}"
            for x in targets
            if isinstance(x, ast.Attribute) and x.attr == "__class__"
        ]
    return wrong


def test_only_cpu_compiles_and_rewrites_classes() -> None:
    assert {
        short(path): lines
        for path in FILES
        if "cpu" not in path.parts and path != SECCOMP and (lines := machinery(tree(path)))
    } == {}


@pytest.mark.parametrize(
    "line", ["import ctypes", "from numba import njit", "def f():\n    import llvmlite.ir", "x.__class__ = Faster"]
)
def test_machinery_is_seen(line: str) -> None:
    assert machinery(ast.parse(line)) and not machinery(ast.parse("name = x.__class__.__name__"))


# --- only losses/, methods/ and experiments/ know a method's name -----------------------------------------------------------


def named(module: ast.Module, names: set[str], also_words: set[str] = frozenset()) -> list[str]:  # type: ignore[assignment]
    """Where a method's name stands as a literal; one that is also a word of another vocabulary only where a name is compared with it."""
    found = []
    for node in ast.walk(module):
        literals = [
            n for n in ast.walk(node) if isinstance(n, ast.Constant) and isinstance(n.value, str) and n.value in names
        ]
        sides = (
            [node.left, *node.comparators]
            if isinstance(node, ast.Compare)
            else [node.subject]
            if isinstance(node, ast.Match)
            else []
        )
        if isinstance(node, ast.Constant):
            found += [f"line {n.lineno}: {n.value!r}" for n in literals if n.value not in also_words]
        elif any(re.fullmatch(r"(.*\.)?(use|\w*name|method)", ast.unparse(side)) for side in sides):
            found += [f"line {n.lineno}: {n.value!r}" for n in literals if n.value in also_words]
    return found


def test_no_method_is_named_outside_methods() -> None:
    from preftune.data.formats import FORMATS
    from preftune.methods import METHODS

    on_records = {name: method for name, method in METHODS.items() if method.loss}
    assert on_records
    also_words = (
        {method.loss.model for method in on_records.values()} | set(FORMATS) | METHODS.keys() - on_records.keys()
    )
    may_name = (
        "losses",
        "methods",
        "experiments",
        "quickstart",
        "diffusion",
        "convert",
    )  # the last one says which method another tool's word is
    paths = [path for path in FILES if package(path) not in may_name and path.name != "methods.py"]
    found = {short(path): lines for path in paths if (lines := named(tree(path), set(METHODS), also_words))}
    assert found == {}


def test_a_method_s_name_is_seen() -> None:
    code = "if config.use == 'dpo': pass\nmatch x:\n    case 'sft': pass\n"
    code += "row['reward']\nmethod.name in ('reward', 'x')\nmethod.model == 'reward'"
    assert sorted(named(ast.parse(code), {"dpo", "sft", "reward"}, {"reward", "policy"})) == [
        "line 1: 'dpo'",
        "line 3: 'sft'",
        "line 5: 'reward'",
    ]


# --- nothing that runs code from a file -------------------------------------------------------------------------------------

PICKLES = {"pickle", "cPickle", "cloudpickle", "dill", "joblib", "shelve", "marshal"}


def unsafe(module: ast.Module) -> list[str]:
    wrong = [
        name for _, name in imported(module) if name.split(".")[0] in PICKLES or name in ("torch.load", "torch.save")
    ]
    for node in ast.walk(module):
        if isinstance(node, ast.Attribute) and ast.unparse(node) in ("torch.load", "torch.save"):
            wrong.append(f"line {node.lineno}: {ast.unparse(node)}")
        if (
            isinstance(node, ast.keyword)
            and node.arg in ("trust_remote_code", "allow_pickle")
            and ast.unparse(node.value) != "False"
        ):
            wrong.append(f"line {node.value.lineno}: {ast.unparse(node)}")
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in ("eval", "exec"):
            wrong.append(f"line {node.lineno}: {node.func.id}")
    return wrong


def test_no_pickle_and_no_remote_code() -> None:
    assert {short(path): lines for path in FILES if path not in RUN_PROGRAMS and (lines := unsafe(tree(path)))} == {}
    assert {line.rpartition(" ")[2] for path in RUN_PROGRAMS for line in unsafe(tree(path))} == {"exec"}


def test_no_model_is_loaded_with_kernels_from_the_hub() -> None:
    """transformers downloads and runs them unless `use_kernels=False` is passed."""
    calls = []
    for path in FILES:
        for node in ast.walk(tree(path)):
            if isinstance(node, ast.Call) and re.fullmatch(
                r"(model_class|AutoModel\w*)\.from_pretrained", ast.unparse(node.func)
            ):
                calls.append(ast.unparse(node))
    assert calls and [call for call in calls if "use_kernels=False" not in call] == []


@pytest.mark.parametrize(
    "line",
    [
        "import pickle",
        "from torch import load",
        "torch.load(p)",
        "f(trust_remote_code=True)",
        "np.load(p, allow_pickle=x)",
        "eval(s)",
    ],
)
def test_an_unsafe_line_is_seen(line: str) -> None:
    assert unsafe(ast.parse(line))


# --- pages, recipes and help equal the code -----------------------------------------------------------------------------------


def test_the_configuration_page_is_current() -> None:
    from docs import generate as docs

    page = (ROOT / docs.CONFIGURATION).read_text(encoding="utf-8")
    assert page == docs.configuration_page(), "run: python -m docs.generate"


def test_the_generated_parts_of_a_page_are_written_between_markers(tmp_path: Path) -> None:
    from docs import generate as docs

    (tmp_path / docs.METHODS_PAGE).parent.mkdir(parents=True)
    (tmp_path / docs.METHODS_PAGE).write_text("# Title\n\n<!-- methods -->\nold\n<!-- /methods -->\n\nEnd\n")
    docs.main(tmp_path)
    written = (tmp_path / docs.METHODS_PAGE).read_text()
    assert written == f"# Title\n\n<!-- methods -->\n{docs.methods_index()}<!-- /methods -->\n\nEnd\n"
    assert (tmp_path / docs.CONFIGURATION).read_text() == docs.configuration_page()


def test_every_key_of_every_method_is_described() -> None:
    from preftune.config.schema import iter_settings
    from preftune.methods import METHODS

    for method in METHODS.values():
        assert [row.key for row in iter_settings(method.config) if not row.doc] == []


def test_every_recipe_loads() -> None:
    from preftune.cli.main import resolve_arguments

    recipes = sorted((ROOT / "recipes").rglob("*.yaml"))
    assert recipes
    for recipe in recipes:
        name, config = resolve_arguments([str(recipe)])
        assert config.use == name, recipe


def test_every_command_has_help_and_stands_in_the_docs() -> None:
    from docs import generate as docs

    pages = "\n".join(path.read_text(encoding="utf-8") for path in (ROOT / "README.md", *(ROOT / "docs").rglob("*.md")))
    commands = list(docs.commands())
    assert len(commands) > 8
    for name, help_line in commands:
        assert help_line.endswith("."), name
        assert f"preftune {name}" in pages, name


def test_the_documented_line_installs_the_versions_that_are_tested() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert {*extras["tested"]} <= {*(ROOT / "constraints.txt").read_text().split()}
    assert "preftune[app,tested]" in (ROOT / "docs" / "getting-started.md").read_text()
