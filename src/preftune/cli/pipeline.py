"""`preftune run`: the stages of a pipeline, each an ordinary command. Finished ones are skipped, an interrupted one continues.

`stage:NAME` in a setting or command is the final model of an earlier training; `stage:NAME/FILE` is a file in a stage's folder.
"""

from __future__ import annotations

import gc
import hashlib
import json
import re
import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import typer
from pydantic import Field, model_validator
from rich.console import Console

from preftune.cli.commands import command
from preftune.config import file as configfile
from preftune.config.file import Section, refuse
from preftune.config.run import Text
from preftune.errors import UserError
from preftune.language import t
from preftune.runs.directory import FINAL, free_name
from preftune.runs.durable import replace_file, sha256_of

STATE = "pipeline.json"
"""What every finished stage was made from."""
_STAGE = re.compile(r"\bstage:([A-Za-z0-9][\w.-]*)(/[^\s,\]\"']*)?")


Name = Annotated[str, Field(pattern=r"^[A-Za-z0-9][\w.-]*$")]


class PipelineConfig(Section):
    """Stages by name, in the order in which they run."""

    output: Text = Field(description="Folder of the pipeline; each stage has a folder in it.")
    shared: dict[str, Any] = Field({}, description="Settings of all trainings.")
    stages: dict[Name, dict[str, Any] | str] = Field(
        description="A training, as its settings (`use` is the method; default: the stage's name), or any other command of Preftune."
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


def load(path: Path) -> PipelineConfig:
    """Read a pipeline's file. Raises UserError for mistakes, with file and key."""
    if not path.is_file():
        raise UserError(
            "no such file", where=str(path), fix="Start from recipes/pipeline.yml; `preftune recipes` writes it."
        )
    if configfile.peek(path, "stages") is None and any(configfile.peek(path, key) for key in ("use", "model", "data")):
        method = "" if configfile.peek(path, "use") else "METHOD "
        raise UserError(
            "this is the config of one training, and no pipeline",
            where=str(path),
            fix=t("Run preftune train {method}{path}", method, path),
        )
    return configfile.load(PipelineConfig, path)


@dataclass(frozen=True)
class PipelineStage:
    """One command: its words after `preftune`, and the earlier stages whose results it reads."""

    name: str
    words: tuple[str, ...]
    reads: tuple[str, ...]


def stages(config: PipelineConfig) -> list[PipelineStage]:
    """The commands of a pipeline. Raises UserError for a stage that is used before it runs."""
    trainings = {name for name, stage in config.stages.items() if isinstance(stage, dict)}
    made: list[PipelineStage] = []
    for name, stage in config.stages.items():
        reads: list[str] = []

        def place(match: re.Match[str], name: str = name, reads: list[str] = reads) -> str:
            other, file = match[1], match[2]
            if other != name:
                if other not in {one.name for one in made}:
                    known = ", ".join(one.name for one in made) or t("none")
                    raise UserError(
                        t("`stage:{other}` is no earlier stage", other),
                        where=f"stages.{name}",
                        fix=t("Earlier stages: {known}.", known),
                    )
                reads.append(other)
            folder = Path(config.output, other)
            return f"{folder}{file}" if file is not None else str(folder / FINAL if other in trainings else folder)

        if isinstance(stage, str):
            words = [_STAGE.sub(place, word) for word in shlex.split(stage)[1:]]
        else:
            settings = {**config.shared, **stage, "output": str(Path(config.output, name))}
            method = str(settings.pop("use", name))
            words = [
                "train",
                method,
                *(_STAGE.sub(place, f"{key}={json.dumps(value)}") for key, value in settings.items()),
            ]
        made.append(PipelineStage(name, tuple(words), tuple(dict.fromkeys(reads))))
    return made


def run(config: PipelineConfig, run_command: Callable[[Sequence[str]], int], console: Console) -> int:
    """Run the stages that are not finished; `run_command` runs one. Returns the exit code of the first that fails, else 0.

    A stage runs again if its settings, the files that it reads or an earlier stage that it reads changed. Its old folder is kept aside.
    """
    output, every = Path(config.output), stages(config)
    state, keys = _state(output), dict[str, str]()
    for number, stage in enumerate(every, start=1):
        title = t("{number} of {all}: {name}", number, len(every), stage.name)
        keys[stage.name] = key = _key(stage, keys)
        known = state.get(stage.name, {})
        if known == {"key": key, "finished": True} and (output / stage.name).exists():
            console.print(t("{title} is finished", title), soft_wrap=True)
            continue
        if known.get("key") != key and (output / stage.name).exists():
            aside = (output / stage.name).rename(free_name(output / stage.name))
            console.print(t("{title} has changed; its old results are now in {output}", title, aside), soft_wrap=True)
        (output / stage.name).mkdir(parents=True, exist_ok=True)
        _write(output, state, stage.name, {"key": key, "finished": False})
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
        _write(output, state, stage.name, {"key": key, "finished": True})
        gc.collect()  # reference cycles would keep the stage's models in memory
    console.print(t("\nAll {n} stages are finished: {output}", len(every), output), soft_wrap=True)
    return 0


def _key(stage: PipelineStage, earlier: dict[str, str]) -> str:
    """A hash of all that decides a stage's result: its words, the files that they name, and the earlier stages that it reads."""
    digest = hashlib.sha256(json.dumps([stage.words, [earlier[name] for name in stage.reads]]).encode())
    for word in re.findall(r"[^\s\"'\[\],{}=]+", " ".join(stage.words)):
        path = Path(word.partition("#")[0])
        if not any(name in path.parts for name in earlier) and path.is_file():
            digest.update(bytes.fromhex(sha256_of(path)))
    return digest.hexdigest()


def _state(output: Path) -> dict[str, Any]:
    path = output / STATE
    try:
        state = json.loads(path.read_bytes()) if path.exists() else {}
    except ValueError:
        state = None
    if not isinstance(state, dict):
        raise UserError(
            "this file is damaged", where=str(path), fix="Remove it: stages whose runs are finished end at once."
        )
    return state


def _write(output: Path, state: dict[str, Any], name: str, value: dict[str, Any]) -> None:
    state[name] = value
    replace_file(output / STATE, json.dumps(state, indent=1).encode())


@command("preftune run recipes/pipeline.yml")
def run_pipeline(
    file: Annotated[Path, typer.Argument(metavar="FILE", help="File with the stages.", show_default=False)],
) -> None:
    """Run a pipeline: trainings and other commands, one after the other. Repeat it to continue; finished stages are skipped."""
    from preftune.cli.console import progress_console
    from preftune.cli.main import run as run_command

    raise typer.Exit(run(load(file), run_command, progress_console()))
