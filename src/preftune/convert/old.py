"""A training as another tool describes it: what is known of these tools (`tools.toml`), and which commands of a script train."""

from __future__ import annotations

import os
import re
import tomllib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML, YAMLError

from preftune.convert.shell import Command, code_in
from preftune.errors import UserError
from preftune.language import t

OWN_FILE = "rewards.py"
"""Where the user puts functions that the old script has beside its training."""
OFF: tuple[object, ...] = (None, False, "", "none", "no", "null", 0, -1, [], {})


@dataclass(frozen=True, slots=True)
class Computed:
    """A value that only the old script knows: code, or a shell variable without a value."""

    text: str

    @property
    def reason(self) -> str:
        """Why it is not in the new config."""
        return t("its value is computed: {text}", self.text)


@dataclass(frozen=True, slots=True)
class Tool:
    """Another tool."""

    names: Mapping[str, str]
    """Its own name of a setting: the one in `config/foreign.py`. The most exact names come first."""
    sections: tuple[str, ...]
    """What stands before names that are in that table as they are, the longest first."""
    defaults: Mapping[str, Any]
    jobs: Mapping[str, Mapping[str, Any]]
    marks: frozenset[str]

    def name(self, own: str) -> str:
        """What the table calls one of its settings."""
        inner = next((own.removeprefix(section) for section in self.sections if own.startswith(section)), own)
        return self.names.get(own) or inner


@cache
def tools() -> Mapping[str, Tool]:
    """All tools by name."""
    read = tomllib.loads(Path(__file__).with_name("tools.toml").read_text(encoding="utf-8"))
    made: dict[str, Tool] = {}
    for name, table in read.items():
        like = made.get(table.get("like", ""), Tool({}, (), {}, {}, frozenset()))
        names = {own: ours for ours, owns in table.get("names", {}).items() for own in owns.split()}
        names |= {own: ours for own, ours in like.names.items() if own not in names}
        sections = (*sorted(table.get("sections", "").split(), key=len, reverse=True), *like.sections)
        made[name] = Tool(
            names, sections, table.get("defaults", {}), table.get("jobs", {}), frozenset(table.get("marks", "").split())
        )
    return made


def whose(settings: Collection[str]) -> str | None:
    """The tool that has these settings, by those that only it has. None if there are none."""
    counts = {name: len(tool.marks.intersection(settings)) for name, tool in tools().items()}
    best = max(counts, key=lambda name: counts[name])
    return best if counts[best] else None


def converted(tool: str) -> bool:
    """Whether configs of a tool can be converted. Of the others only the marks are known."""
    return bool(tools()[tool].defaults)


@dataclass
class Old:
    """The settings of another tool, by its own names."""

    tool: str
    """Its name in `tools.toml`."""
    job: str = ""
    """The tool's word for the kind of training, such as dpo or rm. Empty if the settings do not say."""
    file: str = ""
    """Name of the script or config, which often says the kind too."""
    settings: dict[str, Any] = field(default_factory=dict)
    gpus: int | None = None
    """GPUs that the old command used, if it says so."""
    data_changes: list[str] = field(default_factory=list)
    """Methods by which the old script changed the rows of its data."""
    others: list[str] = field(default_factory=list)
    """More trainings in the same file, in a few words each."""

    @property
    def name(self) -> str:
        """The tool's name for people."""
        return self.tool.partition(" ")[0]


def plain(text: Any) -> Any:
    """The value that a word of a command line stands for: 1e-5 is a number, `true` is true, `[a, b]` a list."""
    if not isinstance(text, str) or text in ("None", ""):
        return None if text == "None" else text
    if text in ("True", "False"):
        return text == "True"
    try:
        value = YAML(typ="safe", pure=True).load(text)
    except YAMLError:
        return text
    return value if isinstance(value, bool | int | float | list | dict) or value is None else text


# --- the commands of a script ------------------------------------------------------------------------------------------------------------

ReadConfig = Callable[[str], dict[str, Any]]
_PROCESSES = ("num_processes", "nproc_per_node", "num_gpus", "gpus")
_MACHINES = ("nnodes", "num_nodes")
_KINDS = "sft|pt|rm|dpo|kto|ppo"
_TRAININGS = {
    r"(?:swift|megatron) (sft|pt|rlhf)|\S*swift/cli/(?:_megatron/)?(sft|pt|rlhf)\.py": "ms-swift",
    rf"(?:llamafactory-cli|lmf|\S*llamafactory\S*) (train|{_KINDS})": "LLaMA-Factory",
    r"axolotl (train)|axolotl\.cli\.(train)|\S*axolotl/cli/(train)\.py": "axolotl",
    r"\S*openrlhf[./]cli[./]train_(\w+?)(?:_ray)?(?:\.py)?": "OpenRLHF",
    r"\S*\b(?:verl|recipe)[./]\S*?(sft_trainer|main_(?!gen|eval)\w+?)(?:_ray)?(?:\.py)?": "verl",
    r"trl (?!env|vllm-serve|skills|chat)([a-z_]+)": "TRL",
}
"""What one or two words of a command are: the tool. The group is the tool's word for the training."""
_OF_TRL = re.compile(
    r"sft|dpo|kto|grpo|rloo|reward_modeling|reward|ppo|orpo|cpo|prm|online_dpo|nash_md|gkd|sdpo|xpo|bco|gold"
)
"""The example scripts of TRL."""


def training_of(command: Command, read: ReadConfig, folder: Path) -> Old | None:
    """The training that a command starts, or None. `read` gives the settings of a config file that the command names."""
    words, variables = command.words, command.variables
    if "install" in words[:4]:
        return None
    for place, word in enumerate(words):
        both = f"{Path(word).name} {(*words[place + 1 : place + 2], '')[0]}"
        for pattern, tool in _TRAININGS.items():
            if match := re.fullmatch(pattern, both) or re.fullmatch(pattern, word):
                job = next(filter(None, match.groups()))
                job = {"train": "", "rlhf": "", "sft_trainer": "sft"}.get(job, job if tool != "verl" else "")
                return _read(Old(tool, job), words, place, place + 1 + (match[0] == both), variables, read)
        if word.endswith(".py"):
            old = _read(Old("", file=Path(word).stem), words, place, place + 1, variables, read)
            trl = _OF_TRL.fullmatch(old.file) or any(_imports_trl(base / word) for base in (Path(), folder))
            old.tool = whose([*words[:place], *old.settings]) or ("TRL" if trl else "")
            if old.tool == "TRL" and _OF_TRL.fullmatch(old.file):
                old.job = old.file
            if old.tool and not converted(old.tool):
                raise UserError(t("this is a command of {tool}, which is not converted", old.tool))
            return old if old.tool else None
    return None


def _imports_trl(script: Path) -> bool:
    return script.is_file() and bool(
        re.search(r"^\s*(from|import) trl\b", script.read_text(errors="replace"), re.MULTILINE)
    )


def _read(
    old: Old, words: Sequence[str], place: int, start: int, variables: Mapping[str, str], read: ReadConfig
) -> Old:
    """Fill in the settings of a training: those of its config files, then those of its command."""
    launcher, _ = _arguments(words[:place])
    settings, rest = _arguments(words[start:])
    counts = [_count(settings.pop(name, launcher.get(name))) for name in _PROCESSES] + [
        _count(variables.get("NPROC_PER_NODE"))
    ]
    gpus = next(filter(None, counts), None)
    nodes = [_count(settings.pop(name, launcher.get(name))) for name in _MACHINES] + [_count(variables.get("NNODES"))]
    if gpus is not None and not counts[0]:  # accelerate's num_processes counts those of all machines
        gpus *= next(filter(None, nodes), 1)
    if gpus is None and old.tool == "LLaMA-Factory" and (visible := variables.get("CUDA_VISIBLE_DEVICES")):
        gpus = len(visible.split(","))  # it starts a process for each
    for name in ("config", "config_file", "", *rest):
        file = settings.get(name) if name in ("config", "config_file") else name
        if isinstance(file, str) and file.endswith((".yaml", ".yml", ".json")):
            settings.pop(name, None)
            settings, old.file = read(file) | settings, Path(file).stem if old.tool or not old.file else old.file
    hub = {"ms-swift": ("USE_HF", "use_hf"), "LLaMA-Factory": ("USE_MODELSCOPE_HUB", "use_modelscope")}.get(old.tool)
    if hub and variables.get(hub[0], "0") not in ("0", "false", "False"):
        settings[hub[1]] = True
    old.settings, old.gpus = settings, gpus
    if old.tool == "OpenRLHF" and old.job.startswith("ppo"):
        old.tool, old.job = "OpenRLHF online", ""
    if old.tool == "verl" and old.job:
        old.tool = "verl sft"
    return old


def _count(value: Any) -> int | None:
    """A number of GPUs, also where they are listed: 0,1,2."""
    if isinstance(value, str) and re.fullmatch(r"\d+(,\d+)+", value):
        return len(value.split(","))
    value = plain(value)
    return value if isinstance(value, int) else None


def _arguments(words: Sequence[str]) -> tuple[dict[str, Any], list[str]]:
    """Settings written `--key value`, `--key=value` or `key=value`, and the other words. Several values are a list."""
    settings: dict[str, Any] = {}
    rest: list[str] = []
    name = ""
    for word in words:
        key, equals, value = word.partition("=")
        if word.startswith("--") and len(word) > 2 and not re.search(r"\s", key):
            name = "" if equals else key[2:].replace("-", "_")
            settings[key[2:].replace("-", "_")] = _value(value) if equals else True
        elif name:
            before = settings[name]
            settings[name] = (
                _value(word) if before is True else [*(before if isinstance(before, list) else [before]), _value(word)]
            )
        elif equals and re.fullmatch(r"\+{0,2}[\w.]+", key) and not os.path.exists(word):
            settings[key.lstrip("+")] = _value(value)
        else:
            rest.append(word)
    return settings, rest


def _value(word: str) -> Any:
    code = code_in(word)
    return plain(word) if code is None else Computed(code)
