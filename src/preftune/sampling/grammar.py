"""Grammars for constrained decoding, in llguidance's Lark syntax: JSON answers and tool calls in a model's own format.

A grammar covers the whole assistant turn: optional reasoning, then the answer or the calls.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from preftune.data.packing.calls import ParsedToolCall
from preftune.data.packing.reasoning import ends_with_closed_reasoning, trailing_opening_tag
from preftune.data.packing.template import ChatTemplate
from preftune.data.packing.turn_format import PROBE_FUNCTION, TurnFormat

Schema = Mapping[str, Any]

_NAME = str(PROBE_FUNCTION["name"])
_ARGUMENTS = re.compile(r'\{\s*"preftune0name"\s*:\s*"preftune0value"\s*\}')
_LEADING_TAG = re.compile(r"<[^<>]+>|\[\w+\]")
_COMPACT_JSON = {"whitespace_flexible": False, "item_separator": ", ", "key_separator": ": "}
"""With free white space, a model can write line breaks until it runs out of tokens."""


@dataclass(frozen=True)
class OutputConstraint:
    """What a turn may contain. Schemas that are not strict may have keywords that are not enforced."""

    answer: Schema | None = None
    """The schema of the answer; None for free text."""
    is_strict: bool = False
    functions: Sequence[Mapping[str, Any]] = ()
    """The functions that may be called, each with `name`, `parameters` and `strict`."""
    must_call: bool = False
    parallel_calls: bool = True


@dataclass(frozen=True)
class CallFormat:
    """A tool call is `opening`, the name, `separator`, the arguments as JSON, and `closing`."""

    opening: str
    separator: str
    closing: str
    repeats: bool = True

    @classmethod
    def of(cls, template: ChatTemplate) -> CallFormat:
        """Derive the format from the call that a chat template renders."""
        turn = template.call_turn.strip().removesuffix(template.turn_end).rstrip()
        opening, _, rest = turn.partition(_NAME)
        arguments = _ARGUMENTS.search(rest)
        if arguments is None:
            # The model's own syntax for arguments has no schema support, so it writes JSON after its own opening.
            return cls(opening, "\n", "", repeats=False)
        return cls(opening, rest[: arguments.start()], rest[arguments.end() :])

    def format_head(self, name: str) -> str:
        """Return the text between the opening and the arguments. Some formats repeat the name."""
        return name + self.separator.replace(_NAME, name)

    def find_calls(self, turn: str, names: Sequence[str]) -> tuple[int, list[ParsedToolCall]]:
        """Return where the first call of a turn begins, and its complete calls. `turn` has its special tokens."""
        heads = {self.opening + self.format_head(name): name for name in names}
        pattern = re.compile("|".join(map(re.escape, heads)))
        match = pattern.search(turn)
        start = match.start() if match else len(turn)
        calls = []
        while match:
            try:
                arguments, end = json.JSONDecoder().raw_decode(turn, match.end())
            except ValueError:  # cut off by the token limit
                break
            calls.append(ParsedToolCall(heads[match[0]], arguments))
            match = pattern.search(turn, end)
        return start, calls


HERMES_CALLS = CallFormat('<tool_call>\n{"name": "', '", "arguments": ', "}\n</tool_call>")
"""The format for models whose chat template has no tools."""


def find_reasoning_delimiters(turn_format: TurnFormat, prompt_end: str) -> tuple[str, str]:
    """Return the delimiters of reasoning after a prompt. The first is empty if it is open, both if there is none."""
    opening = turn_format.reasoning_open.strip()
    closing = turn_format.reasoning_close.strip()
    if turn_format.has_channels:
        if turn_format.opens_reasoning(prompt_end):
            return "", closing
        return ("", "") if turn_format.strip_prefilled_block(prompt_end) != prompt_end else (opening, closing)
    if tag := trailing_opening_tag(prompt_end).strip():
        return "", f"{tag[0]}/{tag[1:]}"
    if ends_with_closed_reasoning(prompt_end):
        return "", ""
    return opening, closing


class GrammarBuilder:
    """Writes the grammar of a turn. `special_tokens` are those that llguidance never matches as text, by their text."""

    def __init__(self, special_tokens: Mapping[str, int]) -> None:
        self._special_tokens = special_tokens
        longest_first = sorted(special_tokens, key=len, reverse=True)
        self._special = re.compile(f"({'|'.join(map(re.escape, longest_first)) or '(?!)'})")
        self._rules: list[str] = []

    def build(
        self, constraint: OutputConstraint, turn_format: TurnFormat, calls: CallFormat, reasoning: tuple[str, str]
    ) -> str:
        """Return the grammar. `reasoning` is the result of `find_reasoning_delimiters`."""
        self._rules = [r"TEXT: /(.|\n)*/", r"SPACE: /[ \n]{1,4}/"]
        alternatives = []
        if not constraint.must_call:
            body = "TEXT" if constraint.answer is None else self._add_json(constraint.answer, constraint.is_strict)
            answer_open = self._literal(turn_format.answer_open.strip())
            alternatives.append(f"{answer_open} {body} {self._literal(turn_format.answer_close.strip())}")
        if constraint.functions:
            alternatives.append(self._add_calls(constraint, calls))
        start = f"start: {self._add_reasoning(*reasoning)} ({' | '.join(alternatives)})"
        return "\n".join([start, *self._rules])

    def _add_reasoning(self, opening: str, closing: str) -> str:
        if not closing:
            return ""
        block = f"({self._literal(opening)} {self._add_text_until(closing)} SPACE?)"
        return f"{block}?" if opening else block

    def _add_calls(self, constraint: OutputConstraint, calls: CallFormat) -> str:
        choices = []
        for function in constraint.functions:
            parameters = function.get("parameters") or {"properties": {}, "additionalProperties": False}
            arguments = self._add_json({**parameters, "type": "object"}, bool(function.get("strict")))
            choices.append(f"{self._literal(calls.format_head(function['name']))} {arguments}")
        call = self._add_rule(f"({' | '.join(choices)}) {self._literal(calls.closing)}")
        opening = self._literal(calls.opening)
        may_follow_text = constraint.answer is None and not constraint.must_call
        first = self._add_text_until(calls.opening) if may_follow_text else f"SPACE? {opening}"
        if constraint.parallel_calls and calls.repeats:
            return f"{first} {call} (SPACE? {opening} {call})*"
        return f"{first} {call}"

    def _add_json(self, schema: Schema, is_strict: bool) -> str:
        options = {**_COMPACT_JSON, "lenient": not is_strict, "coerce_one_of": not is_strict}
        return self._add_rule(f"%json {json.dumps({**schema, 'x-guidance': options})}")

    def _add_text_until(self, delimiter: str) -> str:
        """Match any text, then `delimiter`. Once its first tag has been written, the rest must follow."""
        before, *others = self._special.split(delimiter)
        if not before.strip() and others:
            return f"TEXT {self._literal(delimiter.lstrip())}"
        tag = _LEADING_TAG.match(before)
        trigger = tag[0] if tag else before
        rule = self._add_rule(f"TEXT {json.dumps(trigger, ensure_ascii=False)}", "[lazy]")
        return f"{rule} {self._literal(delimiter.removeprefix(trigger))}"

    def _add_rule(self, body: str, attributes: str = "") -> str:
        name = f"rule_{len(self._rules)}"
        self._rules.append(f"{name}{attributes}: {body}")
        return name

    def _literal(self, text: str) -> str:
        symbols = []
        for piece in filter(None, self._special.split(text)):
            if piece in self._special_tokens:
                symbols.append(f"<[{self._special_tokens[piece]}]>")
            else:
                symbols.append(json.dumps(piece, ensure_ascii=False))
        return " ".join(symbols)
