"""The command `preftune run`: a multi-stage pipeline, such as SFT, reward model and PPO.

Each stage is an ordinary command. Finished stages are skipped, and an interrupted one resumes. In a setting or a
command, `stage:NAME` is the final model of an earlier training stage, and `stage:NAME/FILE` a file in a stage's folder.
`input:NAME` is an entry of the pipeline's `inputs`, which the command line can override.
"""

from __future__ import annotations

import gc
import hashlib
import json
import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer
from pydantic import Field, model_validator
from rich.console import Console

from preftune.cli.common.commands import command
from preftune.config import file as configfile
from preftune.config.file import Section, refuse
from preftune.config.run import Text
from preftune.errors import UserError
from preftune.language import t
from preftune.runs.directory import FINAL, find_backup_path
from preftune.utils.durable import file_sha256, write_atomically

STATE_FILE = "pipeline.json"
"""The file that records, for each stage, the hash of its inputs and whether it has finished."""
_STAGE_REFERENCE = re.compile(r"\bstage:([A-Za-z0-9][\w.-]*)(/[^\s,\]\"']*)?")
_INPUT_REFERENCE = re.compile(r"\binput:([A-Za-z]\w*)")


StageName = Annotated[str, Field(pattern=r"^[A-Za-z0-9][\w.-]*$")]


class PipelineConfig(Section):
    """Stages by name, in the order in which they run."""

    output: Text = Field(description="Folder of the pipeline; each stage has a folder in it.")
    inputs: dict[str, Text] = Field({}, description="Named datasets or models, which stages use as `input:NAME`.")
    shared: dict[str, Any] = Field({}, description="Settings of all trainings.")
    stages: dict[StageName, dict[str, Any] | str] = Field(
        description="A training, as its settings (`use` is the method; default: the stage's name), "
        "or any other command of Preftune."
    )

    @model_validator(mode="after")
    def _check_stages(self) -> PipelineConfig:
        refuse(not self.stages, "stages", "there are no stages")
        for name, stage in self.stages.items():
            why = t("stage `{name}` must be the settings of a training, or a command that begins with `preftune`", name)
            refuse(isinstance(stage, str) and not stage.startswith("preftune "), f"stages.{name}", why)
            why = t("stage `{name}` cannot choose its `output`: it is {output}/{name}", name, self.output)
            refuse(isinstance(stage, dict) and "output" in stage, f"stages.{name}.output", why)
        return self


def load_pipeline(path: Path, overrides: Sequence[str] = ()) -> PipelineConfig:
    """Read a pipeline file and apply `key=value` overrides. Raises UserError with the key if it is invalid."""
    if not path.is_file():
        raise UserError(
            "no such file", where=str(path), fix="Start from recipes/pipeline.yml; `preftune recipes` writes it."
        )
    if configfile.read_top_level_key(path, "stages") is None and any(
        configfile.read_top_level_key(path, key) for key in ("use", "model", "data")
    ):
        method = "" if configfile.read_top_level_key(path, "use") else "METHOD "
        raise UserError(
            "this is the config of one training, and no pipeline",
            where=str(path),
            fix=t("Run preftune train {method}{path}", method, path),
        )
    return configfile.load_config(PipelineConfig, path, overrides)


@dataclass(frozen=True)
class PipelineStage:
    """One command: its arguments after `preftune`, and the earlier stages whose outputs it reads."""

    name: str
    words: tuple[str, ...]
    reads: tuple[str, ...]


def plan_stages(config: PipelineConfig) -> list[PipelineStage]:
    """Return the commands of a pipeline. Raises UserError if a stage refers to one that has not run yet."""
    planned: list[PipelineStage] = []
    for name, stage in config.stages.items():
        if isinstance(stage, str):
            command_words = []
            arguments = [_insert_inputs(word, config.inputs) for word in shlex.split(stage)[1:]]
        else:
            settings = {**config.shared, **stage, "output": str(Path(config.output, name))}
            command_words = ["train", str(settings.pop("use", name))]
            escaped = {key: json.dumps(value)[1:-1] for key, value in config.inputs.items()}
            arguments = [_insert_inputs(f"{key}={json.dumps(value)}", escaped) for key, value in settings.items()]
        reads = _find_dependencies(name, arguments, [earlier.name for earlier in planned])
        words = [
            *command_words,
            *(_STAGE_REFERENCE.sub(partial(_expand_reference, config), word) for word in arguments),
        ]
        planned.append(PipelineStage(name, tuple(words), reads))
    return planned


def _insert_inputs(argument: str, inputs: Mapping[str, str]) -> str:
    """Replace each `input:NAME` that names one of the inputs with its value."""
    return _INPUT_REFERENCE.sub(lambda reference: inputs.get(reference[1], reference[0]), argument)


def _find_dependencies(name: str, arguments: Sequence[str], earlier: Sequence[str]) -> tuple[str, ...]:
    """Return the other stages that the arguments refer to. Raises UserError for one that is not in `earlier`."""
    dependencies = []
    for argument in arguments:
        for other, _file in _STAGE_REFERENCE.findall(argument):
            if other == name:
                continue
            if other not in earlier:
                raise UserError(
                    t("`stage:{other}` is no earlier stage", other),
                    where=f"stages.{name}",
                    fix=t("Earlier stages: {known}.", ", ".join(earlier) or t("none")),
                )
            dependencies.append(other)
    return tuple(dict.fromkeys(dependencies))


def _expand_reference(config: PipelineConfig, reference: re.Match[str]) -> str:
    """Return the path that `stage:NAME` or `stage:NAME/FILE` refers to."""
    name, file = reference.groups()
    folder = Path(config.output, name)
    if file is not None:
        return f"{folder}{file}"
    is_training = isinstance(config.stages[name], dict)
    return str(folder / FINAL if is_training else folder)


def run_stages(config: PipelineConfig, run_command: Callable[[Sequence[str]], int], console: Console) -> int:
    """Run the unfinished stages with `run_command`. Return the exit code of the first one that fails, or 0.

    A stage runs again if its settings, its input files or a stage that it depends on have changed. Its old folder is
    moved aside.
    """
    output = Path(config.output)
    planned = plan_stages(config)
    state = _read_state(output)
    keys: dict[str, str] = {}
    for number, stage in enumerate(planned, start=1):
        title = t("{number} of {all}: {name}", number, len(planned), stage.name)
        folder = output / stage.name
        key = _hash_stage_inputs(stage, keys)
        keys[stage.name] = key
        recorded = state.get(stage.name, {})
        if recorded == {"key": key, "finished": True} and folder.exists():
            console.print(t("{title} is finished", title), soft_wrap=True)
            continue
        if recorded.get("key") != key and folder.exists():
            aside = folder.rename(find_backup_path(folder))
            console.print(t("{title} has changed; its old results are now in {output}", title, aside), soft_wrap=True)
        folder.mkdir(parents=True, exist_ok=True)
        _update_state(output, state, stage.name, {"key": key, "finished": False})
        console.print(
            t("\n[bold]{title}[/bold]\npreftune {words}", title, shlex.join(stage.words)),
            soft_wrap=True,
            highlight=False,
        )
        code = run_command(stage.words)
        if code:
            console.print(
                t("Stage {name} did not end. Repeat the same command to go on from there.", stage.name), soft_wrap=True
            )
            return code
        _update_state(output, state, stage.name, {"key": key, "finished": True})
        gc.collect()  # reference cycles would keep the stage's models in memory
    console.print(t("\nAll {n} stages are finished: {output}", len(planned), output), soft_wrap=True)
    return 0


def _hash_stage_inputs(stage: PipelineStage, earlier: dict[str, str]) -> str:
    """Hash a stage's inputs: its arguments, the files that they name, and the keys of the stages that it reads."""
    digest = hashlib.sha256(json.dumps([stage.words, [earlier[name] for name in stage.reads]]).encode())
    for word in re.findall(r"[^\s\"'\[\],{}=]+", " ".join(stage.words)):
        path = Path(word.partition("#")[0])
        is_stage_output = any(name in path.parts for name in (*earlier, stage.name))
        if not is_stage_output and path.is_file():
            digest.update(bytes.fromhex(file_sha256(path)))
    return digest.hexdigest()


def _read_state(output: Path) -> dict[str, Any]:
    path = output / STATE_FILE
    try:
        state = json.loads(path.read_bytes()) if path.exists() else {}
    except ValueError:
        state = None
    if not isinstance(state, dict):
        raise UserError(
            "this file is damaged", where=str(path), fix="Remove it: stages whose runs are finished end at once."
        )
    return state


def _update_state(output: Path, state: dict[str, Any], name: str, value: dict[str, Any]) -> None:
    state[name] = value
    write_atomically(output / STATE_FILE, json.dumps(state, indent=1).encode())


@command(
    "preftune run recipes/pipeline.yml",
    "preftune run recipes/hh.yml --set output=runs/hh-360m --set inputs.model=HuggingFaceTB/SmolLM2-360M-Instruct",
)
def run_pipeline(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="File with the stages.", show_default=False)],
    settings: Annotated[
        list[str] | None,
        typer.Option(
            "--set", metavar="KEY=VALUE", help="Override a key of the file. Can be repeated.", show_default=False
        ),
    ] = None,
) -> None:
    """Run a pipeline of training runs and other commands in order. Repeat it to resume; finished stages are skipped."""
    from preftune.cli.common.console import progress_console
    from preftune.cli.main import run as run_command

    raise typer.Exit(run_stages(load_pipeline(file, settings or ()), run_command, progress_console()))
