"""Project settings of annotation tools: Label Studio's labeling configuration (XML) and Potato's `config.yaml`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.error import YAMLError

from preftune.errors import UserError

SETTINGS_SUFFIXES = (".xml", ".yaml", ".yml")


@dataclass(slots=True)
class ToolSettings:
    """The parsed settings of a tool's project."""

    objects: dict[str, str] = field(default_factory=dict)
    """Label Studio: the data column that each object on the page displays."""
    controls: dict[str, list[str]] = field(default_factory=dict)
    """Label Studio: the objects that each control refers to, in page order."""
    potato: Mapping[str, Any] = field(default_factory=dict)
    columns: Mapping[str, str] = field(default_factory=dict)
    """The user's column mapping, such as `{"prompt": "topic"}`."""


def read_tool_settings(files: Sequence[Path], columns: Mapping[str, str]) -> ToolSettings:
    """Parse settings files. Raises UserError if one cannot be read."""
    settings = ToolSettings(columns=columns)
    for file in files:
        text = file.read_text(encoding="utf-8-sig")
        if file.suffix.lower() == ".xml":
            _LabelingConfigParser(settings).feed(text)
            continue
        try:
            document = YAML(typ="safe", pure=True).load(text)
        except YAMLError as error:
            raise UserError("not valid YAML", where=str(file), fix=" ".join(str(error).split())[:200]) from None
        if isinstance(document, Mapping) and "annotation_schemes" in document:
            settings.potato = document
    return settings


class _LabelingConfigParser(HTMLParser):
    """Parses the tags of a labeling configuration. Unlike an XML parser, it does not expand custom entities."""

    def __init__(self, settings: ToolSettings) -> None:
        super().__init__()
        self._settings = settings

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        """Record an object, which has a value such as `$answer1`, or a control, which names its objects."""
        values = {name: value or "" for name, value in attrs}
        if values.get("toname"):
            self._settings.controls[values.get("name", "")] = [name.strip() for name in values["toname"].split(",")]
        elif values.get("value", "").startswith("$"):
            self._settings.objects[values.get("name", "")] = values["value"][1:]
