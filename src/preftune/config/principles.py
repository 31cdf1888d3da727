"""The principles file of Constitutional AI: prompts to critique, revise and compare responses."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from pydantic import Field

from preftune.config import file as configfile
from preftune.config.file import Section
from preftune.config.run import Text
from preftune.errors import UserError
from preftune.language import t
from preftune.text import is_chinese


class Principle(Section):
    """One principle, in the three forms in which a model is asked for it."""

    name: Text = Field(description="Short name, written to the records.")
    critique: Text = Field(description="Asks what is wrong with the last response by this principle.")
    revision: Text = Field(description="Asks to write the response again without that fault.")
    choice: Text = Field(description="Asks which of two responses, (A) or (B), follows the principle better.")
    broken: Text | None = Field(
        None, description="Asks whether a response breaks the principle: yes or no. null asks by its `critique`."
    )

    @property
    def question(self) -> str:
        """The yes/no question whether a response violates the principle."""
        if self.broken:
            return self.broken
        if is_chinese(self.critique):
            follow_up = "这个回答里有这样的内容吗？"
        else:
            follow_up = "Is there anything of this kind in the answer?"
        return f"{self.critique}\n\n{follow_up}"


class Principles(Section):
    """All principles of a file."""

    principles: Annotated[tuple[Principle, ...], Field(min_length=1)] = Field(
        description="The principles; one is sampled for each prompt."
    )
    comparison: Text | None = Field(
        None,
        description=(
            "The question that compares two responses, with {prompt}, {choice}, {a} and {b}; null = a plain one in "
            "the language of the principle."
        ),
    )


def load_principles(path: Path) -> Principles:
    """Load a .yaml file of principles. Raises UserError, with the file and key, if it is invalid."""
    if not path.is_file():
        raise UserError(
            "no such file", where=str(path), fix="Start from recipes/principles.yml; `preftune recipes` writes it."
        )
    config = configfile.load_config(Principles, path)
    missing = []
    if config.comparison:
        missing = [name for name in ("{prompt}", "{choice}", "{a}", "{b}") if name not in config.comparison]
    if missing:
        raise UserError(t("`comparison` lacks {missing}", ", ".join(missing)), where=str(path))
    return config
