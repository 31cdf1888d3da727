"""Commands that take their options and arguments as settings too: `key=value` and `--key value`, as `preftune train` does."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from copy import copy
from itertools import islice
from pkgutil import resolve_name
from typing import Any

import typer
from typer import rich_utils
from typer.core import TyperCommand, TyperGroup

from preftune.errors import UserError
from preftune.language import of_environment, spoken, t

_SETTING = re.compile(r"[A-Za-z_][\w-]*=", re.ASCII)
_HELP = ["-h", "--help"]
_FILES = (".json", ".jsonl", ".gz")


class Commands(typer.Typer):
    """A typer app whose commands take settings, and whose help speaks the language of the terminal.

    Commands are added with `command`, or named in a table of their `places`: {"train": "module:function"}.
    """

    def __init__(self, places: Mapping[str, str] | None = None, **options: Any) -> None:
        names = {"help_option_names": _HELP}
        if places:

            class Group(TyperGroup):
                def __init__(self, **made: Any) -> None:
                    super().__init__(**made | {"commands": Table(places or {})})

            options["cls"] = Group
        super().__init__(
            add_completion=False,
            rich_markup_mode="rich",
            pretty_exceptions_enable=False,
            context_settings=names,
            **options,
        )
        if places:
            self.callback()(
                lambda: None
            )  # without one, typer takes an app that has no commands of its own for a mistake

    def command(self, name: str | None = None, **options: Any) -> Any:
        return super().command(name, **{"cls": WithSettings, **options})

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        command = typer.main.get_command(self)
        if of_environment() != "en":
            _translate(command)
        return command(*arguments, **options)


def command(*lines: str, **options: Any) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Give a function, as a command, examples on its help page, and options of typer."""

    def mark(function: Callable[..., None]) -> Callable[..., None]:
        vars(function)["command"] = {"epilog": examples(*lines), **options}
        return function

    return mark


def examples(*lines: str) -> str:
    """The end of a help page."""
    return "[bold]Examples[/bold]\n\n" + "\n\n".join(f"  [cyan]{line}[/cyan]" for line in lines)


class Table(Mapping[str, Any]):
    """Commands by name from a table of their places, as `module:name`. A module is imported when its command runs or its help is shown."""

    def __init__(self, places: Mapping[str, str]) -> None:
        self.places = places
        self.made: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self.made:
            found = resolve_name(self.places[name])
            if not isinstance(found, Commands):
                alone = Commands()
                alone.command(name, **vars(found).get("command", {}))(found)
                found = alone
            self.made[name] = typer.main.get_command(found)
            self.made[name].name = name
            if of_environment() != "en":
                _translate(self.made[name])
                _break_chinese()
        return self.made[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self.places)

    def __len__(self) -> int:
        return len(self.places)


def _break_chinese() -> None:
    """Let `rich` break lines after any Chinese character, where punctuation allows it. By itself it does so at spaces only."""
    from rich import _wrap
    from rich.text import Text

    character, closing = "[\u2e80-\u2fff\u3040-\u9fff\uf900-\ufaff]", "，。；：、？！）」》”"
    _wrap.re_word = re.compile(
        rf"\s*[（「《“]*(?:{character}|(?:(?!{character})[^\s{closing}])+)[{closing}]*\s*|\s*\S+\s*"
    )

    def rstrip_end(self: Text, size: int) -> None:  # its own counts a Chinese character as one column
        self.rstrip()

    Text.rstrip_end = rstrip_end  # type: ignore[method-assign]


PANELS = ("ARGUMENTS_PANEL_TITLE", "OPTIONS_PANEL_TITLE", "COMMANDS_PANEL_TITLE", "REQUIRED_LONG_STRING")


def help_option(command: Any) -> Any:
    """The option --help of a command."""
    return command.get_help_option(typer.Context(command, help_option_names=_HELP))


def _translate(command: Any) -> None:
    """Give a command, its parameters and its own commands help in the language of the terminal."""
    for name in PANELS:
        setattr(rich_utils, name, spoken(getattr(rich_utils, name)))
    command.help = spoken(command.help or "")
    command.epilog = command.epilog and command.epilog.replace("Examples", spoken("Examples"))
    for parameter in (*command.params, help_option(command)):
        if getattr(parameter, "help", None):
            parameter.help = spoken(parameter.help)
    inner = getattr(command, "commands", {})
    for one in () if isinstance(inner, Table) else inner.values():
        _translate(one)


class WithSettings(TyperCommand):
    """A command whose options and arguments may be written `key=value`. Names may have `_` or `-` between their words."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if not ctx.ignore_unknown_options:  # such a command reads its words itself
            args, ctx.default_map = _settings(self.params, args)
        return super().parse_args(ctx, args)

    def make_parser(self, ctx: Any) -> Any:
        unnamed = copy(self)  # the other words are the arguments that are not given by name
        unnamed.params = [
            one for one in self.params if one.param_type_name == "option" or one.name not in (ctx.default_map or ())
        ]
        return TyperCommand.make_parser(unnamed, ctx)


def _settings(parameters: Iterable[Any], args: list[str]) -> tuple[list[str], dict[str, Any]]:
    """The words that typer reads itself, and the settings by the names of their parameters."""
    known = {name: parameter for parameter in parameters for name in _names(parameter)}
    rest: list[str] = []
    settings: dict[str, Any] = {}
    words = iter(args)
    for word in words:
        name, equals, value = word.partition("=")
        parameter = known.get(name.lstrip("-").replace("-", "_"))
        if word == "--":
            rest += [word, *words]
        elif word.startswith("-"):
            flag = getattr(parameter, "is_flag", False)
            if parameter is not None and (parameter.param_type_name == "argument" or (flag and equals)):
                settings[parameter.name] = _value(parameter, value if equals else next(words, None))
                continue
            rest.append((name.replace("_", "-") if name.startswith("--") else name) + equals + value)
            if parameter is not None and not flag and not equals:
                rest += islice(words, 1)
        elif not _SETTING.match(word) or os.path.exists(word) or (parameter is None and word.endswith(_FILES)):
            rest.append(word)
        elif parameter is None:
            rest.append(f"--{name.replace('_', '-')}={value}")  # typer refuses it, and names the nearest option
        elif parameter.name in settings:
            raise UserError(t("`{name}` is given twice", name), where=word)
        else:
            settings[parameter.name] = _value(parameter, value)
    return rest, settings


def _names(parameter: Any) -> set[str]:
    """What a setting may be called: as the option; or as the argument in the help, where FILE is also `data`, as for training."""
    names = {option.lstrip("-").replace("-", "_") for option in parameter.opts}
    if parameter.param_type_name == "argument" and (shown := re.match("[A-Z]+", parameter.metavar or "")):
        names |= {"file", "data"} if shown[0] == "FILE" else {shown[0].lower()}
    return names


def _value(parameter: Any, text: str | None) -> Any:
    """The value as typer takes it: None for the default, a list for what can be repeated, else text."""
    if text is None or (text == "null" and parameter.default is None and not parameter.required):
        return None
    if not (getattr(parameter, "multiple", False) or parameter.nargs == -1):
        return text
    if not text.startswith("["):
        return [text]
    from ruamel.yaml import YAML, YAMLError

    try:
        return [str(item) for item in YAML(typ="safe").load(text)]
    except YAMLError:
        raise UserError("this is no list", where=text, fix="Write it as [a, b].") from None
