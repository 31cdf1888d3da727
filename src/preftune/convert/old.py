"""The source side of a conversion: the known tools (`tools.toml`), their configs, and their training commands."""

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

from preftune.convert.shell import ShellCommand, get_unresolved_code
from preftune.errors import UserError
from preftune.language import t

CUSTOM_CODE_FILE = "rewards.py"
"""File into which the user moves the functions that the source script defines next to its training code."""
DISABLED_VALUES: tuple[object, ...] = (None, False, "", "none", "no", "null", 0, -1, [], {})


@dataclass(frozen=True, slots=True)
class RuntimeValue:
    """A value that is only known at run time: code, or an unset shell variable."""

    text: str

    @property
    def reason(self) -> str:
        """The reason why it is left out of the new config."""
        return t("its value is computed: {text}", self.text)


@dataclass(frozen=True, slots=True)
class SourceTool:
    """Another training framework, as described in `tools.toml`."""

    names: Mapping[str, str]
    """Maps its setting names to the canonical names in `config/foreign.py`, the most specific first."""
    sections: tuple[str, ...]
    """Prefixes to strip from a setting to get its canonical name, the longest first."""
    defaults: Mapping[str, Any]
    jobs: Mapping[str, Mapping[str, Any]]
    marks: frozenset[str]

    def name(self, own: str) -> str:
        """Return the canonical name of one of the tool's settings."""
        stripped = next((own.removeprefix(section) for section in self.sections if own.startswith(section)), own)
        return self.names.get(own) or stripped


@cache
def load_tools() -> Mapping[str, SourceTool]:
    """Load all known tools, by name."""
    tables = tomllib.loads(Path(__file__).with_name("tools.toml").read_text(encoding="utf-8"))
    loaded: dict[str, SourceTool] = {}
    for name, table in tables.items():
        parent = loaded.get(table.get("like", ""), SourceTool({}, (), {}, {}, frozenset()))
        names = {}
        for canonical, aliases in table.get("names", {}).items():
            names.update(dict.fromkeys(aliases.split(), canonical))
        for alias, canonical in parent.names.items():
            names.setdefault(alias, canonical)
        sections = (*sorted(table.get("sections", "").split(), key=len, reverse=True), *parent.sections)
        marks = frozenset(table.get("marks", "").split())
        loaded[name] = SourceTool(names, sections, table.get("defaults", {}), table.get("jobs", {}), marks)
    return loaded


def detect_tool(settings: Collection[str]) -> str | None:
    """Identify the tool from the setting names that are unique to it. Returns None if there are none."""
    counts = {name: len(tool.marks.intersection(settings)) for name, tool in load_tools().items()}
    best = max(counts, key=lambda name: counts[name])
    return best if counts[best] else None


def is_convertible(tool: str) -> bool:
    """Return whether a tool's configs can be converted. The other tools are only recognised."""
    return bool(load_tools()[tool].defaults)


@dataclass
class SourceConfig:
    """Another tool's config, with that tool's setting names."""

    tool: str
    """Its name in `tools.toml`."""
    job: str = ""
    """The tool's name for the kind of training, such as dpo or rm. Empty if unknown."""
    file: str = ""
    """Name of the script or config, which often identifies the kind of training too."""
    settings: dict[str, Any] = field(default_factory=dict)
    gpus: int | None = None
    """Number of GPUs in the source command, if it gives one."""
    data_changes: list[str] = field(default_factory=list)
    """Dataset methods with which the source script transforms its rows."""
    others: list[str] = field(default_factory=list)
    """Short descriptions of the other training jobs in the same file."""

    @property
    def name(self) -> str:
        """The tool's display name."""
        return self.tool.partition(" ")[0]


def parse_value(text: Any) -> Any:
    """Parse a command-line word: 1e-5 is a number, `true` a boolean, `[a, b]` a list. Non-strings pass through."""
    if not isinstance(text, str) or text == "":
        return text
    if text == "None":
        return None
    if text in ("True", "False"):
        return text == "True"
    try:
        value = YAML(typ="safe", pure=True).load(text)
    except YAMLError:
        return text
    if value is None or isinstance(value, bool | int | float | list | dict):
        return value
    return text


# --- training commands in a script ---

ReadConfig = Callable[[str], dict[str, Any]]
_PROCESS_COUNT_OPTIONS = ("num_processes", "nproc_per_node", "num_gpus", "gpus")
_NODE_COUNT_OPTIONS = ("nnodes", "num_nodes")
_LLAMAFACTORY_STAGES = "sft|pt|rm|dpo|kto|ppo"
_ENTRY_POINTS = {
    r"(?:swift|megatron) (sft|pt|rlhf)|\S*swift/cli/(?:_megatron/)?(sft|pt|rlhf)\.py": "ms-swift",
    rf"(?:llamafactory-cli|lmf|\S*llamafactory\S*) (train|{_LLAMAFACTORY_STAGES})": "LLaMA-Factory",
    r"axolotl (train)|axolotl\.cli\.(train)|\S*axolotl/cli/(train)\.py": "axolotl",
    r"\S*openrlhf[./]cli[./]train_(\w+?)(?:_ray)?(?:\.py)?": "OpenRLHF",
    r"\S*\b(?:verl|recipe)[./]\S*?(sft_trainer|main_(?!gen|eval)\w+?)(?:_ray)?(?:\.py)?": "verl",
    r"trl (?!env|vllm-serve|skills|chat)([a-z_]+)": "TRL",
}
"""Maps a pattern for one or two words of a command to the tool. The group captures the kind of training."""
_TRL_SCRIPT_NAMES = re.compile(
    r"sft|dpo|kto|grpo|rloo|reward_modeling|reward|ppo|orpo|cpo|prm|online_dpo|nash_md|gkd|sdpo|xpo|bco|gold"
)
"""Names of TRL's example scripts."""


def parse_training_command(command: ShellCommand, read: ReadConfig, folder: Path) -> SourceConfig | None:
    """Parse a training command, or return None for any other command. `read` loads a config file that it names."""
    words = command.words
    if "install" in words[:4]:
        return None
    for index, word in enumerate(words):
        next_word = words[index + 1] if index + 1 < len(words) else ""
        two_words = f"{Path(word).name} {next_word}"
        for pattern, tool in _ENTRY_POINTS.items():
            match = re.fullmatch(pattern, two_words) or re.fullmatch(pattern, word)
            if match:
                length = 2 if match[0] == two_words else 1
                old = SourceConfig(tool, _extract_job(match, tool))
                return _read_command_settings(old, words, index, index + length, command.variables, read)
        if word.endswith(".py"):
            return _parse_script_command(command, index, read, folder)
    return None


def _extract_job(match: re.Match[str], tool: str) -> str:
    """Return the kind of training that a matched entry point names, or "" for a generic entry point."""
    job = next(filter(None, match.groups()))
    if job == "sft_trainer":
        return "sft"
    if job in ("train", "rlhf") or tool == "verl":
        return ""
    return job


def _parse_script_command(command: ShellCommand, index: int, read: ReadConfig, folder: Path) -> SourceConfig | None:
    """Parse a command whose word at `index` is a Python script, identifying the tool by its settings or imports."""
    words = command.words
    script = words[index]
    old = _read_command_settings(
        SourceConfig("", file=Path(script).stem), words, index, index + 1, command.variables, read
    )
    uses_trl = _TRL_SCRIPT_NAMES.fullmatch(old.file) or any(_imports_trl(base / script) for base in (Path(), folder))
    old.tool = detect_tool([*words[:index], *old.settings]) or ""
    if not old.tool and uses_trl:
        old.tool = "TRL"
    if not old.tool:
        return None
    if old.tool == "TRL" and _TRL_SCRIPT_NAMES.fullmatch(old.file):
        old.job = old.file
    if not is_convertible(old.tool):
        raise UserError(t("this is a command of {tool}, which is not converted", old.tool))
    return old


def _imports_trl(script: Path) -> bool:
    if not script.is_file():
        return False
    return bool(re.search(r"^\s*(from|import) trl\b", script.read_text(errors="replace"), re.MULTILINE))


def _read_command_settings(
    old: SourceConfig,
    words: Sequence[str],
    entry_point: int,
    first_argument: int,
    variables: Mapping[str, str],
    read: ReadConfig,
) -> SourceConfig:
    """Fill in `old` from a command's config files and arguments. Arguments override files."""
    launcher, _ = _parse_arguments(words[:entry_point])
    settings, positional = _parse_arguments(words[first_argument:])
    old.gpus = _pop_gpu_count(old.tool, settings, launcher, variables)
    for name in ("config", "config_file", "", *positional):
        file = settings.get(name) if name in ("config", "config_file") else name
        if isinstance(file, str) and file.endswith((".yaml", ".yml", ".json")):
            settings.pop(name, None)
            settings = read(file) | settings
            if old.tool or not old.file:
                old.file = Path(file).stem
    hub_switches = {"ms-swift": ("USE_HF", "use_hf"), "LLaMA-Factory": ("USE_MODELSCOPE_HUB", "use_modelscope")}
    if old.tool in hub_switches:
        variable, setting = hub_switches[old.tool]
        if variables.get(variable, "0") not in ("0", "false", "False"):
            settings[setting] = True
    old.settings = settings
    if old.tool == "OpenRLHF" and old.job.startswith("ppo"):
        old.tool = "OpenRLHF online"
        old.job = ""
    if old.tool == "verl" and old.job:
        old.tool = "verl sft"
    return old


def _pop_gpu_count(
    tool: str, settings: dict[str, Any], launcher: Mapping[str, Any], variables: Mapping[str, str]
) -> int | None:
    """Return the total number of GPUs, if known, and remove the settings that give it from `settings`."""
    processes = [_parse_count(settings.pop(name, launcher.get(name))) for name in _PROCESS_COUNT_OPTIONS]
    processes.append(_parse_count(variables.get("NPROC_PER_NODE")))
    nodes = [_parse_count(settings.pop(name, launcher.get(name))) for name in _NODE_COUNT_OPTIONS]
    nodes.append(_parse_count(variables.get("NNODES")))
    gpus = next(filter(None, processes), None)
    if gpus is not None and not processes[0]:  # accelerate's num_processes already covers all machines
        gpus *= next(filter(None, nodes), 1)
    visible = variables.get("CUDA_VISIBLE_DEVICES")
    if gpus is None and tool == "LLaMA-Factory" and visible:
        gpus = len(visible.split(","))  # it starts one process per visible GPU
    return gpus


def _parse_count(value: Any) -> int | None:
    """Parse a number of GPUs or nodes, which may also be given as a list of ids: 0,1,2."""
    if isinstance(value, str) and re.fullmatch(r"\d+(,\d+)+", value):
        return len(value.split(","))
    value = parse_value(value)
    return value if isinstance(value, int) else None


def _parse_arguments(words: Sequence[str]) -> tuple[dict[str, Any], list[str]]:
    """Split words into settings (`--key value`, `--key=value`, `key=value`) and positional arguments.

    An option followed by several values becomes a list.
    """
    settings: dict[str, Any] = {}
    positional: list[str] = []
    open_option = ""
    for word in words:
        key, equals, value = word.partition("=")
        if word.startswith("--") and len(word) > 2 and not re.search(r"\s", key):
            name = key[2:].replace("-", "_")
            if equals:
                settings[name] = _parse_shell_word(value)
                open_option = ""
            else:
                settings[name] = True
                open_option = name
        elif open_option:
            settings[open_option] = _append_value(settings[open_option], _parse_shell_word(word))
        elif equals and re.fullmatch(r"\+{0,2}[\w.]+", key) and not os.path.exists(word):
            settings[key.lstrip("+")] = _parse_shell_word(value)
        else:
            positional.append(word)
    return settings, positional


def _append_value(previous: Any, value: Any) -> Any:
    """Add a value to an option. `previous` is True while the option is still a bare flag."""
    if previous is True:
        return value
    if isinstance(previous, list):
        return [*previous, value]
    return [previous, value]


def _parse_shell_word(word: str) -> Any:
    code = get_unresolved_code(word)
    return parse_value(word) if code is None else RuntimeValue(code)
