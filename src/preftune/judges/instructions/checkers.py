"""Check responses against verifiable instructions, with IFEval's checkers from lm-evaluation-harness.

The instruction types and their arguments are those of Zhou et al. (arXiv:2311.07911).
"""

from __future__ import annotations

import contextlib
import io
import logging
import random
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Any

from preftune.config.schema import find_closest
from preftune.errors import UserError
from preftune.language import t
from preftune.utils.packages import import_package

SENTENCE_MODEL = "punkt_tab"
"""The NLTK resource with which the checkers split sentences."""


@dataclass(frozen=True)
class Instruction:
    """One verifiable instruction, such as `Instruction("length_constraints:number_words", {"num_words": 50, ...})`."""

    type: str
    arguments: Mapping[str, Any] = field(default_factory=dict)


def parse_instructions(row: Mapping[str, Any], where: str) -> tuple[Instruction, ...]:
    """Return the instructions in IFEval's columns `instruction_id_list` and `kwargs`, or raise UserError."""
    types = row.get("instruction_id_list")
    arguments = row.get("kwargs")
    fix = 'Write them as in IFEval: "instruction_id_list": ["punctuation:no_comma"], "kwargs": [{}].'
    if not isinstance(types, list) or not types or not all(isinstance(name, str) for name in types):
        raise UserError("`instruction_id_list` must list the instructions of the prompt", where=where, fix=fix)
    if not isinstance(arguments, list) or len(arguments) != len(types):
        raise UserError("`kwargs` must have one mapping for each instruction", where=where, fix=fix)
    instructions = []
    for name, given in zip(types, arguments, strict=True):
        if not isinstance(given, Mapping | None):
            raise UserError("`kwargs` must have one mapping for each instruction", where=where, fix=fix)
        # In a table, every row has the arguments of all types, most of them null.
        instruction = Instruction(name, {key: value for key, value in (given or {}).items() if value is not None})
        _require_checkable(instruction, where)
        instructions.append(instruction)
    return tuple(instructions)


def check_instructions(response: str, instructions: Sequence[Instruction], *, loose: bool = False) -> list[bool]:
    """Return whether the response follows each instruction. An empty response follows none.

    With `loose`, it is enough that the response does so without its first line, last line or Markdown emphasis.
    """
    harness = load_checkers()
    types = [instruction.type for instruction in instructions]
    arguments = [dict(instruction.arguments) for instruction in instructions]
    example = harness.InputExample(key=0, instruction_id_list=types, prompt="", kwargs=arguments)
    check = harness.test_instruction_following_loose if loose else harness.test_instruction_following_strict
    with _fix_random_state():
        return list(check(example, response).follow_instruction_list)


@cache
def load_checkers() -> Any:
    """Import the checkers, after downloading their sentence model if needed. Raises UserError if either is missing."""
    for package in ("lm_eval", "langdetect", "immutabledict", "nltk"):
        import_package(package, "IFEval", "bench")
    _require_sentence_model()
    import_package("langdetect").DetectorFactory.seed = 0  # it samples, so one text could get different languages
    harness = import_package("lm_eval.tasks.ifeval.utils", "IFEval", "bench")
    # It logs an error with the whole response for each one without letters.
    logging.getLogger("lm_eval.tasks.ifeval.instructions").setLevel(logging.CRITICAL)
    return harness


def _require_sentence_model() -> None:
    """Download the sentence model now: the harness would ignore a failed download, and crash at the first check."""
    nltk = import_package("nltk")

    def is_installed() -> bool:
        try:
            nltk.data.find(f"tokenizers/{SENTENCE_MODEL}")
        except LookupError:
            return False
        return True

    if is_installed():
        return
    with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
        nltk.download(SENTENCE_MODEL, quiet=True)
    if not is_installed():
        raise UserError(
            t("the checkers need NLTK's sentence model {name}, which could not be downloaded", SENTENCE_MODEL),
            where="IFEval",
            fix=t(
                "Run `python -m nltk.downloader -d FOLDER {name}` where there is a network, and set NLTK_DATA=FOLDER.",
                SENTENCE_MODEL,
            ),
        )


def _require_checkable(instruction: Instruction, where: str) -> None:
    """Raise UserError for an unknown type or wrong arguments. The harness would replace missing ones at random."""
    registry = load_checkers().instructions_registry.INSTRUCTION_DICT
    if instruction.type not in registry:
        near = find_closest(instruction.type, list(registry))
        fix = t("Did you mean {near}?", near) if near else t("Choose one of {names}", ", ".join(registry))
        raise UserError(t("unknown instruction type {name!r}", instruction.type), where=where, fix=fix)
    expected = registry[instruction.type](instruction.type).get_instruction_args_keys()
    given = [name for name, value in instruction.arguments.items() if value]
    if set(given) != set(expected):
        what = t(
            "{name} takes the arguments [{expected}], none of them empty or 0, and has [{given}]",
            instruction.type,
            ", ".join(expected),
            ", ".join(given),
        )
        raise UserError(what, where=where)
    try:
        check_instructions("Yes.", [instruction])
    except (ValueError, TypeError, AttributeError, re.error) as error:
        raise UserError(t("{name} has a wrong argument: {error}", instruction.type, error), where=where) from error


@contextlib.contextmanager
def _fix_random_state() -> Iterator[None]:
    """Seed `random` within the block. Asked to count "#", as IFEval does, a checker counts a random letter."""
    state = random.getstate()
    random.seed(0)
    try:
        yield
    finally:
        random.setstate(state)
