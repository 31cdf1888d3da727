"""Typer extensions: lazily imported commands, translated help, and `key=value` as well as `--key value` options."""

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
from preftune.language import detect_terminal_language, t, translate_for_terminal

_SETTING = re.compile(r"[A-Za-z_][\w-]*=", re.ASCII)
_HELP_FLAGS = ["-h", "--help"]
_DATA_SUFFIXES = (".json", ".jsonl", ".gz")


class CommandGroup(typer.Typer):
    """A typer app whose commands accept `key=value` settings and whose help is in the terminal's language.

    Add commands with `command`, or list them in `places` to import them lazily: {"train": "module:function"}.
    """

    def __init__(self, places: Mapping[str, str] | None = None, **options: Any) -> None:
        names = {"help_option_names": _HELP_FLAGS}
        if places:

            class Group(TyperGroup):
                def __init__(self, **arguments: Any) -> None:
                    super().__init__(**arguments | {"commands": LazyCommandTable(places or {})})

            options["cls"] = Group
        super().__init__(
            add_completion=False,
            rich_markup_mode="rich",
            pretty_exceptions_enable=False,
            context_settings=names,
            **options,
        )
        if places:
            # Without a callback, typer rejects an app that has no registered commands.
            self.callback()(lambda: None)

    def command(self, name: str | None = None, **options: Any) -> Any:
        return super().command(name, **{"cls": KeyValueCommand, **options})

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        command = typer.main.get_command(self)
        if detect_terminal_language() != "en":
            _translate_help(command)
        return command(*arguments, **options)


def command(*lines: str, **options: Any) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return a decorator that attaches help examples and typer options to a command's function."""

    def decorate(function: Callable[..., None]) -> Callable[..., None]:
        vars(function)["command"] = {"epilog": format_examples(*lines), **options}
        return function

    return decorate


def format_examples(*lines: str) -> str:
    """Format example command lines as the epilog of a help page."""
    return "[bold]Examples[/bold]\n\n" + "\n\n".join(f"  [cyan]{line}[/cyan]" for line in lines)


class LazyCommandTable(Mapping[str, Any]):
    """Commands by name, given as `module:name`. A module is imported when its command runs or its help is shown."""

    def __init__(self, places: Mapping[str, str]) -> None:
        self.places = places
        self._loaded: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._loaded:
            target = resolve_name(self.places[name])
            if isinstance(target, CommandGroup):
                app = target
            else:
                app = CommandGroup()
                app.command(name, **vars(target).get("command", {}))(target)
            self._loaded[name] = typer.main.get_command(app)
            self._loaded[name].name = name
            if detect_terminal_language() != "en":
                _translate_help(self._loaded[name])
                _enable_chinese_line_breaks()
        return self._loaded[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self.places)

    def __len__(self) -> int:
        return len(self.places)


def _enable_chinese_line_breaks() -> None:
    """Patch `rich`, which wraps only at spaces, to wrap after any Chinese character where punctuation allows it."""
    from rich import _wrap
    from rich.text import Text

    character = "[\u2e80-\u2fff\u3040-\u9fff\uf900-\ufaff]"
    closing = "，。；：、？！）」》”"
    _wrap.re_word = re.compile(
        rf"\s*[（「《“]*(?:{character}|(?:(?!{character})[^\s{closing}])+)[{closing}]*\s*|\s*\S+\s*"
    )

    def rstrip_end(self: Text, size: int) -> None:  # rich's version counts a Chinese character as one column
        self.rstrip()

    Text.rstrip_end = rstrip_end  # type: ignore[method-assign]


HELP_PANEL_TITLES = ("ARGUMENTS_PANEL_TITLE", "OPTIONS_PANEL_TITLE", "COMMANDS_PANEL_TITLE", "REQUIRED_LONG_STRING")


def find_help_option(command: Any) -> Any:
    """Return a command's --help option."""
    return command.get_help_option(typer.Context(command, help_option_names=_HELP_FLAGS))


def _translate_help(command: Any) -> None:
    """Translate the help of a command, its parameters and its subcommands into the terminal's language."""
    for name in HELP_PANEL_TITLES:
        setattr(rich_utils, name, translate_for_terminal(getattr(rich_utils, name)))
    command.help = translate_for_terminal(command.help or "")
    command.epilog = command.epilog and command.epilog.replace("Examples", translate_for_terminal("Examples"))
    for parameter in (*command.params, find_help_option(command)):
        if getattr(parameter, "help", None):
            parameter.help = translate_for_terminal(parameter.help)
    subcommands = getattr(command, "commands", {})
    if not isinstance(subcommands, LazyCommandTable):  # lazy commands are translated when they are loaded
        for subcommand in subcommands.values():
            _translate_help(subcommand)


class KeyValueCommand(TyperCommand):
    """A command whose options and arguments can also be written `key=value`. `_` and `-` in names are equivalent."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if not ctx.ignore_unknown_options:  # such commands parse their arguments themselves
            args, ctx.default_map = _extract_settings(self.params, args)
        return super().parse_args(ctx, args)

    def make_parser(self, ctx: Any) -> Any:
        # Positional values fill only the arguments that were not given by name.
        named = ctx.default_map or ()
        command = copy(self)
        command.params = [
            parameter
            for parameter in self.params
            if parameter.param_type_name == "option" or parameter.name not in named
        ]
        return TyperCommand.make_parser(command, ctx)


def _extract_settings(parameters: Iterable[Any], args: list[str]) -> tuple[list[str], dict[str, Any]]:
    """Split `args` into those that typer parses itself, and the values of settings by parameter name."""
    by_name = {name: parameter for parameter in parameters for name in _get_setting_names(parameter)}
    rest: list[str] = []
    settings: dict[str, Any] = {}
    words = iter(args)
    for word in words:
        name, equals, value = word.partition("=")
        parameter = by_name.get(name.lstrip("-").replace("-", "_"))
        if word == "--":
            rest += [word, *words]
        elif word.startswith("-"):
            is_flag = getattr(parameter, "is_flag", False)
            if parameter is not None and (parameter.param_type_name == "argument" or (is_flag and equals)):
                settings[parameter.name] = _parse_setting_value(parameter, value if equals else next(words, None))
                continue
            if name.startswith("--"):
                name = name.replace("_", "-")
            rest.append(name + equals + value)
            if parameter is not None and not is_flag and not equals:
                rest += islice(words, 1)
        elif not _SETTING.match(word) or os.path.exists(word) or (parameter is None and word.endswith(_DATA_SUFFIXES)):
            rest.append(word)
        elif parameter is None:
            rest.append(f"--{name.replace('_', '-')}={value}")  # typer rejects it and suggests the closest option
        elif parameter.name in settings:
            raise UserError(t("`{name}` is given twice", name), where=word)
        else:
            settings[parameter.name] = _parse_setting_value(parameter, value)
    return rest, settings


def _get_setting_names(parameter: Any) -> set[str]:
    """Return a parameter's names as a setting: its flags, or its metavar. FILE is also `data`, as in training."""
    names = {option.lstrip("-").replace("-", "_") for option in parameter.opts}
    if parameter.param_type_name != "argument":
        return names
    if metavar := re.match("[A-Z]+", parameter.metavar or ""):
        names.add(metavar[0].lower())
        if metavar[0] == "FILE":
            names.add("data")
    return names


def _parse_setting_value(parameter: Any, text: str | None) -> Any:
    """Convert a value for typer: None for the default, a list for a repeatable parameter, otherwise the text."""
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
