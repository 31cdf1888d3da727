"""Generated documentation: `make docs` writes docs/reference/settings.md and the marked parts of others.

`<!-- methods -->` ... `<!-- /methods -->` holds the list of methods, `<!-- method NAME -->` ... `<!-- /method NAME -->` facts about one,
`<!-- ways -->` ... `<!-- /ways -->` the commands that use a trained model.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from typer.main import get_command

from preftune.cli.methods import cell, paper_link
from preftune.config.online import OnlineConfig
from preftune.config.run import RunConfig
from preftune.config.schema import SettingRow, keys
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.methods import METHODS, Method
from preftune.methods.rounds import RoundsConfig
from preftune.runs.other_programs import as_markdown, ways

CONFIGURATION = Path("docs/reference/settings.md")
METHODS_PAGE = Path("docs/reference/methods.md")
ONLINE_PAGE = Path("docs/reference/online-methods.md")
MARKED = (METHODS_PAGE, ONLINE_PAGE, Path("docs/use-a-model.md"))
"""Pages with generated parts between markers."""

_MARKER = re.compile(r"(<!-- (methods|ways|method ([\w+-]+)) -->\n).*?(<!-- /\2 -->)", re.DOTALL)

_INTRODUCTION = """\
# Settings

<!-- Written by `python -m docs.generate`: change the descriptions in the code, not this page. -->

Settings are in a YAML file, on the command line as `key=value` or `--key value`, or both. The command line overrides the file.

```
preftune train dpo model=smollm2 data=pairs.jsonl output=runs/dpo
preftune train recipes/dpo.yaml lr=1e-6 method.beta=0.05
```

- `preftune train METHOD --help` lists the settings that matter most for a method.
- `preftune config METHOD` prints a file with every setting, its default and a description; `--json-schema` a schema for editors.
- `preftune config CONFIG.yaml key=value` prints the complete config of that run.
- In a file, `use: METHOD` names the method.
- Settings in a section are written `section.key=value` on the command line. Values are YAML: `lr=1e-5`, `data=[a.jsonl,b.jsonl]`,
  `eval_every=null`, `lora={rank: 8}`.
- Names of TRL, LLaMA-Factory, OpenRLHF and PaddleNLP work too where the value means the same: `learning_rate=1e-5`.
- All unknown settings, wrong values and missing files are listed at once, each with its place and the right setting.

Each setting stands here once: those of all runs first, then what the methods add. Some methods have other defaults, such as a lower `lr`:
[methods](methods.md) and [those that learn from their own answers](online-methods.md) name them.
"""

_SAMPLING = "Methods in rounds and reinforcement learning have these.\n\n"


def configuration_page() -> str:
    """docs/reference/settings.md: every setting once, and all commands."""
    shown = _Shown()
    parts = [_INTRODUCTION, "## All runs\n\n" + _table(shown.new(keys(RunConfig)))]
    sampling = {*map(_bare, keys(RoundsConfig))} & {*map(_bare, keys(OnlineConfig))}
    parts.append(
        "## Methods that sample\n\n"
        + _SAMPLING
        + _table(shown.new(row for row in keys(OnlineConfig) if _bare(row) in sampling))
    )
    for config in dict.fromkeys(method.config_base for method in METHODS.values()):
        methods = {name: method for name, method in METHODS.items() if _listed_under(method) is config}
        rows = shown.new(row for row in keys(config) if row.key.partition(".")[0] not in RunConfig.model_fields)
        parts.append(
            f"## {config.title}\n\n"
            + "\n".join([*([_table(rows)] if rows else []), *([_table_of_methods(methods)] if methods else [])])
        )
    parts.append("## Commands\n\n" + "\n".join(f"- `preftune {name}`: {help}" for name, help in commands()) + "\n")
    return "\n".join(parts)


def _listed_under(method: Method) -> type[RunConfig]:
    """The class of config whose table has the method's settings: all that sample in a loop share one."""
    return OnlineConfig if issubclass(method.config_base, OnlineConfig) else method.config_base


def methods_index() -> str:
    """Every method with a link from docs/reference/methods.md to its section."""
    lines = ["| method | name | what it does |", "| --- | --- | --- |"]
    anchors: dict[str, int] = {}
    for name, method in METHODS.items():
        samples = method.policy_gradient is not None or method.config_base is RoundsConfig
        anchor = name.replace("+", "")
        anchors[anchor] = count = anchors.get(anchor, -1) + 1  # GitHub numbers headings that look the same to it
        place = f"{ONLINE_PAGE.name if samples else ''}#{anchor}{f'-{count}' if count else ''}"
        lines.append(f"| [`{name}`]({place}) | {cell(method.title)} | {cell(method.summary)} |")
    return "\n".join(lines) + "\n"


def method_facts(name: str) -> str:
    """A short description of one method and a list of facts, as Markdown."""
    method = METHODS[name]
    facts = [f"Data: each record needs {method.needs}."]
    if method.policy_gradient is not None:
        group, critic = method.policy_gradient.group, method.policy_gradient.critic
        facts += ["The responses to a prompt are compared with each other: `rollout.n` must be 2 or more."] * group
        facts += ["Trains a critic (value model) beside the policy."] * critic
    elif method.reference(method.options()):
        facts += ["Uses a reference model."]
    if method.loss is not None:
        metric, way = method.loss.best_metric
        pair = method.loss.select_responses(_pair(), method.options())
        first = method.loss.first_loss([pair], method.options()) if isinstance(pair, TokenizedRecord) else None
        facts += (
            [] if first is None else [f"First loss with pairs: {first:.6f}, if the starting model is the reference."]
        )
        facts += [
            f"The best checkpoint is the one with the {'lowest' if way == 'min' else 'highest'} held-out `{metric}`."
        ]
    facts += [f"Defaults: {defaults}."] if (defaults := _defaults(method)) else []
    facts += [f"Paper: {paper_link(method.paper)}."] if method.paper else []
    facts += [f"Other names: {', '.join(f'`{other}`' for other in method.aliases)}."] if method.aliases else []
    return "\n".join([f"{_sentence(method.summary)} {method.when}\n", *(f"- {fact}" for fact in facts)]) + "\n"


def _pair() -> TokenizedRecord:
    """A record with two responses, the first one preferred."""
    token = np.zeros(1, dtype=np.int64)
    return TokenizedRecord(
        "", "", token, (token, token), (True, True), np.array([1.0, 0.0]), np.array([[0.0, 1.0], [0.0, 0.0]])
    )


def filled(page: str) -> str:
    """`page` with its generated parts updated."""
    tables = {"methods": methods_index, "ways": lambda: as_markdown(ways("runs/mine/final", "mine"), "##") + "\n"}
    return _MARKER.sub(lambda m: m[1] + (method_facts(m[3]) if m[3] else tables[m[2]]()) + m[4], page)


def commands() -> Iterator[tuple[str, str]]:
    """Every command, also those of groups, with the first line of its help."""
    from preftune.cli.main import app

    waiting: list[tuple[str, Any]] = [("", get_command(app))]
    for prefix, group in waiting:
        for name, command in group.commands.items():
            yield prefix + name, (command.help or "").partition("\n")[0]
            waiting += [(f"{name} ", command)] * hasattr(command, "commands")


def _bare(row: SettingRow) -> SettingRow:
    """What the page says of a setting."""
    return replace(row, section=None)


class _Shown:
    """The settings that stand on the page already."""

    def __init__(self) -> None:
        self.rows: set[SettingRow] = set()
        self.sections: dict[tuple[SettingRow, ...], str] = {}
        """Name of the first section with these settings."""

    def new(self, rows: Iterable[SettingRow]) -> list[SettingRow]:
        """The rows that are new. A section with the settings of an earlier one is a single row that names it."""
        rows = [row for row in map(_bare, rows) if not row.key.startswith("method") and row not in self.rows]
        self.rows |= {*rows}
        kept: list[SettingRow] = []
        repeated: tuple[str, ...] = ()
        for row in rows:
            inside = tuple(
                replace(one, key=one.key[len(row.key) :]) for one in rows if one.key.startswith(f"{row.key}.")
            )
            if row.key.startswith(repeated):
                continue
            if inside and self.sections.setdefault(inside, row.key) != row.key:
                repeated = (f"{row.key}.",)
                row = replace(row, doc=f"{row.doc.rstrip('.')}. Same settings as `{self.sections[inside]}`")
            kept.append(row)
        return kept


def _table_of_methods(methods: Mapping[str, Method]) -> str:
    """The settings in `method`: those that several methods share, then those of one alone."""
    users: dict[SettingRow, list[str]] = {}
    for name, method in methods.items():
        for row in keys(method.config):
            if row.key.startswith("method."):
                users.setdefault(_bare(row), []).append(f"`{name}`")
    lines = ["| method | key | type | default | what it does |", "| --- | --- | --- | --- | --- |"]
    for row, names in sorted(users.items(), key=lambda one: len(one[1]) == 1):
        who = "all" if len(names) == len(methods) > 1 else ", ".join(names)
        lines.append(f"| {who} {_cells(row)}")
    return "\n".join(lines) + "\n"


def _defaults(method: Method) -> str:
    """The settings of all runs that the method gives another default."""
    changed = _dotted(method.defaults)
    return ", ".join(f"`{row.key}: {row.default}`" for row in keys(method.config) if row.key in changed)


def _dotted(defaults: dict[str, Any]) -> set[str]:
    """The settings that `defaults` change, as `section.key`."""
    found: set[str] = set()
    for name, value in defaults.items():
        found |= {f"{name}.{key}" for key in value} if isinstance(value, dict) else {name}
    return found


def _table(rows: Iterable[SettingRow]) -> str:
    return (
        "\n".join(["| key | type | default | what it does |", "| --- | --- | --- | --- |", *map(_cells, rows)]) + "\n"
    )


def _cells(row: SettingRow) -> str:
    default = "required" if row.required else f"`{row.default}`" if row.default else ""
    return f"| `{row.key}` | {cell(row.holds)} | {default} | {cell(_sentence(row.doc))} |"


def _sentence(text: str) -> str:
    """The text with a capital letter and a full stop. Values that one types, such as adamw_8bit, stay as they are."""
    return (text if re.match(r"\S*[_\d]|\S+ =", text) else text[:1].upper() + text[1:]).rstrip(".") + "."


def main(root: Path) -> None:
    """Rewrite the pages under `root`."""
    (root / CONFIGURATION).parent.mkdir(parents=True, exist_ok=True)
    (root / CONFIGURATION).write_text(configuration_page(), encoding="utf-8")
    for page in filter(Path.exists, (root / name for name in MARKED)):
        page.write_text(filled(page.read_text(encoding="utf-8")), encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1] if len(sys.argv) > 1 else "."))
