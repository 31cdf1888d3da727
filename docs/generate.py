"""Generate documentation (`make docs`): the settings reference, the API reference, and marked parts of other pages.

`<!-- methods -->` ... `<!-- /methods -->` holds the list of methods, `<!-- method NAME -->` ... `<!-- /method NAME -->`
the summary of one method, and `<!-- ways -->` ... `<!-- /ways -->` the commands that use a trained model.
"""

from __future__ import annotations

import ast
import re
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from functools import cache
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
from typer.main import get_command

from preftune.cli.methods import escape_table_cell, format_paper_link
from preftune.config.online import OnlineConfig
from preftune.config.run import RunConfig
from preftune.config.schema import SettingRow, iter_settings
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.methods import METHODS, Method
from preftune.methods.rounds import RoundsConfig
from preftune.runs.usage_examples import build_usage_examples, usage_examples_to_markdown

CONFIGURATION = Path("docs/reference/settings.md")
API_PAGE = Path("docs/reference/api.md")
METHODS_PAGE = Path("docs/reference/methods.md")
ONLINE_PAGE = Path("docs/reference/online-methods.md")
MARKED = (METHODS_PAGE, ONLINE_PAGE, Path("docs/use-a-model.md"))
"""Pages with generated parts between markers."""

_MARKER = re.compile(r"(<!-- (methods|ways|method ([\w+-]+)) -->\n).*?(<!-- /\2 -->)", re.DOTALL)

_INTRODUCTION = """\
# Settings

<!-- Written by `python -m docs.generate`: change the descriptions in the code, not this page. -->

Settings are in a YAML file, on the command line as `key=value` or `--key value`, or both.
The command line overrides the file.

```
preftune train dpo model=smollm2 data=pairs.jsonl output=runs/dpo
preftune train recipes/dpo.yaml lr=1e-6 method.beta=0.05
```

- `preftune train METHOD --help` lists the settings that matter most for a method.
- `preftune config METHOD` prints a file with every setting, its default and a description; `--json-schema` a schema
  for editors.
- `preftune config CONFIG.yaml key=value` prints the complete config of that run.
- In a file, `use: METHOD` names the method.
- Settings in a section are written `section.key=value` on the command line. Values are YAML: `lr=1e-5`,
  `data=[a.jsonl,b.jsonl]`, `eval_every=null`, `lora={rank: 8}`.
- Names of TRL, LLaMA-Factory, OpenRLHF and PaddleNLP work too where the value means the same: `learning_rate=1e-5`.
- All unknown settings, wrong values and missing files are listed at once, each with its place and the right setting.

Each setting is listed once: first those of all runs, then those that the methods add. Some methods have other defaults,
such as a lower `lr`: see [offline methods](methods.md) and [online methods](online-methods.md).
"""

_SAMPLING = "Methods in rounds and reinforcement learning have these.\n\n"

_API_INTRODUCTION = """\
# Python API

<!-- Written by `python -m docs.generate`: change the docstrings in the code, not this page. -->

The names on this page are stable across releases. For examples, see [From Python](../python.md) and the
[guide to extensions](../extend.md).
"""
_API_MODULES = ("preftune", "preftune.extend")
_PARAMETER = re.compile(r"^(\w+): ", re.MULTILINE)
_SIGNATURE_WIDTH = 100


def configuration_page() -> str:
    """Render docs/reference/settings.md: every setting once, and all commands."""
    shown = _ShownSettings()
    parts = [_INTRODUCTION, "## All runs\n\n" + _render_table(shown.new(iter_settings(RunConfig)))]
    sampling_rows = {*map(_strip_row, iter_settings(RoundsConfig))} & {*map(_strip_row, iter_settings(OnlineConfig))}
    rows = shown.new(row for row in iter_settings(OnlineConfig) if _strip_row(row) in sampling_rows)
    parts.append("## Methods that sample\n\n" + _SAMPLING + _render_table(rows))
    for config in dict.fromkeys(method.config_base for method in METHODS.values()):
        methods = {name: method for name, method in METHODS.items() if _get_section_class(method) is config}
        rows = shown.new(
            row for row in iter_settings(config) if row.key.partition(".")[0] not in RunConfig.model_fields
        )
        tables = []
        if rows:
            tables.append(_render_table(rows))
        if methods:
            tables.append(_render_method_settings(methods))
        parts.append(f"## {config.title}\n\n" + "\n".join(tables))
    parts.append("## Commands\n\n" + "\n".join(f"- `preftune {name}`: {help}" for name, help in commands()) + "\n")
    return "\n".join(parts)


def _get_section_class(method: Method) -> type[RunConfig]:
    """Return the config class whose section lists the method's settings. All online methods share one."""
    if issubclass(method.config_base, OnlineConfig):
        return OnlineConfig
    return method.config_base


def methods_index() -> str:
    """Render the table of all methods, with links from docs/reference/methods.md to their sections."""
    lines = ["| method | name | what it does |", "| --- | --- | --- |"]
    anchor_uses: Counter[str] = Counter()
    for name, method in METHODS.items():
        anchor = name.replace("+", "")
        link = f"#{anchor}"
        if anchor_uses[anchor]:  # GitHub numbers headings with the same anchor
            link += f"-{anchor_uses[anchor]}"
        anchor_uses[anchor] += 1
        if method.policy_gradient is not None or method.config_base is RoundsConfig:
            link = ONLINE_PAGE.name + link
        lines.append(
            f"| [`{name}`]({link}) | {escape_table_cell(method.title)} | {escape_table_cell(method.summary)} |"
        )
    return "\n".join(lines) + "\n"


def method_facts(name: str) -> str:
    """Render a method's summary and a list of its properties as Markdown."""
    method = METHODS[name]
    items = [f"Data: each record needs {method.needs}."]
    if method.policy_gradient is not None:
        if method.policy_gradient.group:
            items.append("The responses to a prompt are compared with each other: `rollout.n` must be 2 or more.")
        if method.policy_gradient.critic:
            items.append("Trains a critic (value model) beside the policy.")
    elif method.reference(method.options()):
        items.append("Uses a reference model.")
    if method.loss is not None:
        pair = method.loss.select_responses(_make_example_pair(), method.options())
        first_loss = None
        if isinstance(pair, TokenizedRecord):
            first_loss = method.loss.first_loss([pair], method.options())
        if first_loss is not None:
            items.append(f"First loss with pairs: {first_loss:.6f}, if the starting model is the reference.")
        metric, direction = method.loss.best_metric
        best = "lowest" if direction == "min" else "highest"
        items.append(f"The best checkpoint is the one with the {best} held-out `{metric}`.")
    if defaults := _format_overridden_defaults(method):
        items.append(f"Defaults: {defaults}.")
    if method.paper:
        items.append(f"Paper: {format_paper_link(method.paper)}.")
    if method.aliases:
        aliases = ", ".join(f"`{alias}`" for alias in method.aliases)
        items.append(f"Other names: {aliases}.")
    return "\n".join([f"{_as_sentence(method.summary)} {method.when}\n", *(f"- {item}" for item in items)]) + "\n"


def _make_example_pair() -> TokenizedRecord:
    """Return a record with two responses, of which the first is preferred."""
    token = np.zeros(1, dtype=np.int64)
    return TokenizedRecord(
        "", "", token, (token, token), (True, True), np.array([1.0, 0.0]), np.array([[0.0, 1.0], [0.0, 0.0]])
    )


def filled(page: str) -> str:
    """Return `page` with the parts between its markers regenerated."""
    return _MARKER.sub(_render_marked_part, page)


def _render_marked_part(match: re.Match[str]) -> str:
    opening, marker, method_name, closing = match.groups()
    if method_name:
        content = method_facts(method_name)
    elif marker == "methods":
        content = methods_index()
    else:
        content = usage_examples_to_markdown(build_usage_examples("runs/mine/final", "mine"), "##") + "\n"
    return opening + content + closing


def commands() -> Iterator[tuple[str, str]]:
    """Yield the name and the first line of help of every command, including subcommands."""
    from preftune.cli.main import app

    groups: list[tuple[str, Any]] = [("", get_command(app))]
    for prefix, group in groups:
        for name, command in group.commands.items():
            yield prefix + name, (command.help or "").partition("\n")[0]
            if hasattr(command, "commands"):
                groups.append((f"{name} ", command))


def _strip_row(row: SettingRow) -> SettingRow:
    """Return the row with only the fields that the page shows, so that equal settings compare equal."""
    return replace(row, section=None)


class _ShownSettings:
    """Tracks the settings that are already on the page."""

    def __init__(self) -> None:
        self.rows: set[SettingRow] = set()
        self.sections: dict[tuple[SettingRow, ...], str] = {}
        """Name of the first section with these settings."""

    def new(self, rows: Iterable[SettingRow]) -> list[SettingRow]:
        """Return the rows not shown yet. A section that repeats an earlier one becomes one row that refers to it."""
        rows = [row for row in map(_strip_row, rows) if not row.key.startswith("method") and row not in self.rows]
        self.rows |= {*rows}
        kept: list[SettingRow] = []
        repeated: tuple[str, ...] = ()
        for row in rows:
            children = tuple(
                replace(child, key=child.key[len(row.key) :]) for child in rows if child.key.startswith(f"{row.key}.")
            )
            if row.key.startswith(repeated):
                continue
            if children and self.sections.setdefault(children, row.key) != row.key:
                repeated = (f"{row.key}.",)
                row = replace(row, doc=f"{row.doc.rstrip('.')}. Same settings as `{self.sections[children]}`")
            kept.append(row)
        return kept


def _render_method_settings(methods: Mapping[str, Method]) -> str:
    """Render the settings in the `method` section: first the shared ones, then those of a single method."""
    users: dict[SettingRow, list[str]] = {}
    for name, method in methods.items():
        for row in iter_settings(method.config):
            if row.key.startswith("method."):
                users.setdefault(_strip_row(row), []).append(f"`{name}`")
    lines = ["| method | key | type | default | what it does |", "| --- | --- | --- | --- | --- |"]
    for row, names in sorted(users.items(), key=lambda item: len(item[1]) == 1):
        used_by = "all" if len(names) == len(methods) > 1 else ", ".join(names)
        lines.append(f"| {used_by} {_render_cells(row)}")
    return "\n".join(lines) + "\n"


def _format_overridden_defaults(method: Method) -> str:
    """List the general settings whose default the method overrides."""
    changed = _flatten_keys(method.defaults)
    return ", ".join(f"`{row.key}: {row.default}`" for row in iter_settings(method.config) if row.key in changed)


def _flatten_keys(defaults: dict[str, Any]) -> set[str]:
    """Return the keys of `defaults`, those in a section as `section.key`."""
    names: set[str] = set()
    for name, value in defaults.items():
        if isinstance(value, dict):
            names.update(f"{name}.{key}" for key in value)
        else:
            names.add(name)
    return names


def _render_table(rows: Iterable[SettingRow]) -> str:
    lines = ["| key | type | default | what it does |", "| --- | --- | --- | --- |", *map(_render_cells, rows)]
    return "\n".join(lines) + "\n"


def _render_cells(row: SettingRow) -> str:
    default = ""
    if row.required:
        default = "required"
    elif row.default:
        default = f"`{row.default}`"
    return f"| `{row.key}` | {escape_table_cell(row.holds)} | {default} | {escape_table_cell(_as_sentence(row.doc))} |"


def _as_sentence(text: str) -> str:
    """Capitalize the text and end it with a full stop. A leading literal value, such as adamw_8bit, keeps its case."""
    if not re.match(r"\S*[_\d]|\S+ =", text):
        text = text[:1].upper() + text[1:]
    return text.rstrip(".") + "."


# ---- API reference. It is read from the source, which has the attributes' docstrings and the annotations as written.


def render_api_page() -> str:
    """Render docs/reference/api.md from the docstrings of the names in each public module's `__all__`."""
    blocks = [_API_INTRODUCTION.rstrip()]
    for module in _API_MODULES:
        blocks.append(f"## `{module}`")
        exported, _ = _find_definition(module, "__all__")
        assert isinstance(exported, ast.Assign)
        for name in ast.literal_eval(exported.value):
            blocks.append(f"### `{module}.{name}`")
            blocks += _render_definition(f"{module}.{name}", *_find_definition(module, name))
    return "\n\n".join(filter(None, blocks)) + "\n"


@cache
def _parse_module(module: str) -> list[ast.stmt]:
    """Return a module's top-level statements, including those under `if TYPE_CHECKING:`."""
    spec = find_spec(module)
    assert spec is not None and spec.origin is not None, module
    statements = []
    for statement in ast.parse(Path(spec.origin).read_text(encoding="utf-8")).body:
        if isinstance(statement, ast.If):
            statements += statement.body
        else:
            statements.append(statement)
    return statements


def _iter_definitions(body: list[ast.stmt]) -> Iterator[tuple[str, ast.stmt, str]]:
    """Yield the name, statement and docstring of each function, class and variable. Overloads are skipped."""
    for statement, following in pairwise([*body, ast.Pass()]):
        match statement:
            case ast.FunctionDef() | ast.ClassDef():
                if "overload" not in map(ast.unparse, statement.decorator_list):
                    yield statement.name, statement, ast.get_docstring(statement) or ""
            case ast.AnnAssign(target=ast.Name(id=name)) | ast.Assign(targets=[ast.Name(id=name)]):
                match following:
                    case ast.Expr(value=ast.Constant(value=str(docstring))):
                        yield name, statement, " ".join(docstring.split())
                    case _:
                        yield name, statement, ""


def _find_definition(module: str, name: str) -> tuple[ast.stmt, str]:
    """Return the statement that defines `module.name` and its docstring, following imports."""
    statements = _parse_module(module)
    for defined, statement, docstring in _iter_definitions(statements):
        if defined == name:
            return statement, docstring
    for statement in statements:
        if isinstance(statement, ast.ImportFrom) and statement.module:
            for alias in statement.names:
                if (alias.asname or alias.name) == name:
                    return _find_definition(statement.module, alias.name)
    raise LookupError(f"{module} does not define {name}")


def _render_definition(name: str, definition: ast.stmt, docstring: str) -> list[str]:
    """Render a function, a class or a variable as Markdown blocks."""
    if isinstance(definition, ast.FunctionDef):
        return [f"```python\n{_render_signature(name, definition)}\n```", _render_docstring(docstring)]
    if isinstance(definition, ast.ClassDef):
        return [_render_docstring(docstring), *_render_members(definition)]
    return [f"```python\n{ast.unparse(definition)}\n```", docstring]


def _render_members(cls: ast.ClassDef) -> list[str]:
    """Render a class's public attributes and properties as a list, followed by its methods."""
    attributes = []
    methods = []
    for name, member, docstring in _iter_definitions(cls.body):
        if name == "__init__" and docstring:
            methods += _render_definition(cls.name, member, docstring)
        if name.startswith("_"):
            continue
        if not isinstance(member, ast.FunctionDef):
            attributes.append(_render_attribute(ast.unparse(member), docstring))
        elif any(ast.unparse(decorator).endswith("property") for decorator in member.decorator_list):
            assert member.returns is not None, name
            attributes.append(_render_attribute(f"{name}: {ast.unparse(member.returns)}", docstring))
        else:
            methods += _render_definition(f"{cls.name}.{name}", member, docstring)
    return ["\n".join(attributes), *methods]


def _render_attribute(declaration: str, docstring: str) -> str:
    return " ".join([f"- `{declaration}`", *docstring.split()])


def _render_signature(name: str, function: ast.FunctionDef) -> str:
    """Render a signature without `self`: on one line if it fits, otherwise with one parameter per line."""
    arguments = function.args
    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [None] * (len(positional) - len(arguments.defaults)) + [*arguments.defaults]
    parameters = list(map(_render_parameter, positional, defaults))
    if arguments.posonlyargs:
        parameters.insert(len(arguments.posonlyargs), "/")
    if arguments.vararg:
        parameters.append(f"*{ast.unparse(arguments.vararg)}")
    elif arguments.kwonlyargs:
        parameters.append("*")
    parameters += map(_render_parameter, arguments.kwonlyargs, arguments.kw_defaults)
    if arguments.kwarg:
        parameters.append(f"**{ast.unparse(arguments.kwarg)}")
    parameters = [parameter for parameter in parameters if parameter not in ("self", "cls")]
    result = ""
    if function.returns and function.name != "__init__":
        result = f" -> {ast.unparse(function.returns)}"
    one_line = f"{name}({', '.join(parameters)}){result}"
    if len(one_line) <= _SIGNATURE_WIDTH:
        return one_line
    return "\n".join([f"{name}(", *(f"    {parameter}," for parameter in parameters), f"){result}"])


def _render_parameter(parameter: ast.arg, default: ast.expr | None) -> str:
    if default is None:
        return ast.unparse(parameter)
    return f"{ast.unparse(parameter)} = {ast.unparse(default)}"


def _render_docstring(docstring: str) -> str:
    """Render a docstring as Markdown. Paragraphs of `name: text` lines and `Args:` sections become lists."""
    paragraphs = []
    for paragraph in docstring.split("\n\n"):
        if paragraph.startswith("Args:\n"):
            paragraph = re.sub(r"^    ", "", paragraph.removeprefix("Args:\n"), flags=re.MULTILINE)
        if _PARAMETER.match(paragraph):
            paragraph = _PARAMETER.sub(r"- `\1`: ", paragraph)
        paragraphs.append(paragraph)
    return "\n\n".join(paragraphs)


def main(root: Path) -> None:
    """Rewrite the generated pages under `root`."""
    (root / CONFIGURATION).parent.mkdir(parents=True, exist_ok=True)
    (root / CONFIGURATION).write_text(configuration_page(), encoding="utf-8")
    (root / API_PAGE).write_text(render_api_page(), encoding="utf-8")
    for page in filter(Path.exists, (root / name for name in MARKED)):
        page.write_text(filled(page.read_text(encoding="utf-8")), encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1] if len(sys.argv) > 1 else "."))
