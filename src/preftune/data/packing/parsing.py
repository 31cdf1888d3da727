"""Conversion of a generated turn from the model's own format to the one text format that the rest of Preftune reads.

That format is `<think>reasoning</think>`, the answer, then `<tool_call>{"name": ..., "arguments": ...}</tool_call>`
for each call: `reasoning.split_reasoning` and `calls.parse_tool_calls` split it. Text that is already in this format
stays as it was generated. Other formats are read by transformers' `ResponseParser`, with the tokenizer's
`response_template` if it has one that fits its chat template, and otherwise with one derived from the chat template.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from preftune.data.packing import reasoning
from preftune.data.packing.call_syntax import CALL_SYNTAXES, CallSyntax
from preftune.data.packing.turn_format import (
    ANSWER,
    PROBE_FUNCTION,
    PROBE_TOOL,
    REASONING_KEYS,
    THOUGHT,
    TurnFormat,
)

_PARSE_ERRORS = (ValueError, KeyError, TypeError, RecursionError)
"""What malformed output raises in transformers' parser."""


@dataclass
class _Turn:
    reasoning: str = ""
    is_reasoning: bool = False
    """Whether the text ends before the reasoning is closed."""
    answer: str = ""
    calls: list[dict[str, Any]] = field(default_factory=list)

    def to_text(self) -> str:
        text = self.answer.strip()
        for call in self.calls:
            text += f"\n<tool_call>\n{json.dumps(call, ensure_ascii=False)}\n</tool_call>"
        text = text.lstrip()
        if not self.reasoning.strip():
            return text
        if self.is_reasoning and not text:
            return f"<think>\n{self.reasoning.strip()}"
        return reasoning.join_reasoning_and_answer(self.reasoning, text)


class TurnParser:
    """Parses the turns of one chat template.

    `call_turn` is the template's rendering of `PROBE_CALL`, and `has_control_token` tells markup from ordinary text.
    """

    def __init__(
        self,
        turn_format: TurnFormat,
        *,
        response_template: Mapping[str, Any] | None,
        call_turn: str,
        turn_end: str,
        has_control_token: Callable[[str], bool],
    ) -> None:
        self.format = turn_format
        self._turn_end = turn_end
        affixes = (turn_format.answer_open, turn_format.answer_close)
        self._markup = [affix for affix in affixes if has_control_token(affix)]
        # A delimiter of ordinary text may also occur inside an answer, so it is removed only at the edges.
        self._prefix, self._suffix = ("" if affix in self._markup else affix for affix in affixes)
        self._without_calls = self._derive_template(None)
        self._derived = self._find_template_with_calls(call_turn)
        self._own = self._load_own_template(response_template)
        self.converts_calls = self._derived is not None
        """Whether the model's tool calls are rewritten as JSON."""
        self.reads_markup = bool(self._own or self._derived or self._markup or turn_format.has_channels)
        """Whether `to_text` needs the special tokens of the turn."""

    def to_text(
        self,
        prompt: str,
        turn: str,
        tools: Sequence[Mapping[str, Any]] = (),
        *,
        end: str = "",
        partial: bool = False,
    ) -> str:
        """Convert the `turn` generated after `prompt`, of which the end suffices. `end` is the token that ended it.

        With `partial`, more text will follow, and what may be the start of a delimiter is held back.
        """
        block = ""
        if self.format.has_channels:
            if self.format.opens_reasoning(prompt):
                turn = self.format.reasoning_open + turn
        else:
            opening = reasoning.trailing_opening_tag(prompt)
            if opening and not turn.lstrip().startswith(opening.strip()):
                turn = opening + turn.lstrip()
            answer = turn[reasoning.find_answer_start(turn) :].lstrip()
            block, turn = turn[: len(turn) - len(answer)], answer
        if self.reads_markup:
            turn = self._parse(turn, tools, end, partial).to_text()
        return block + self._strip_affixes(turn, partial)

    def _parse(self, turn: str, tools: Sequence[Mapping[str, Any]], end: str, partial: bool) -> _Turn:
        if self._own is not None:
            with suppress(*_PARSE_ERRORS):
                return _run_parser(self._own, self.format.cue, turn + end, tools, bool(end), partial)
        if self._derived is not None:
            with suppress(*_PARSE_ERRORS):
                return _run_parser(self._derived, "", turn, tools, bool(end), partial)
        return _run_parser(self._without_calls, "", turn, tools, bool(end), partial)  # a malformed call stays text

    def _strip_affixes(self, text: str, partial: bool) -> str:
        if partial and self._prefix.startswith(text):
            return ""
        text = text.removeprefix(self._prefix).lstrip()
        sizes = range(len(self._suffix), 0, -1) if partial else [len(self._suffix)]
        for size in sizes:
            if size and text.rstrip().endswith(self._suffix[:size]):
                return text.rstrip()[:-size]
        return text

    def _derive_template(self, syntax: CallSyntax | None) -> Any:
        """Build a response template in which all text outside reasoning, calls and markup is the answer."""
        fields: dict[str, Any] = {}
        markup = list(self._markup)
        if self.format.has_channels:
            closing = self.format.reasoning_close.strip()
            fields["reasoning_content"] = {"open": self.format.reasoning_open.strip(), "close": closing}
            markup.append(closing)  # it also separates the other messages of a turn
        patterns = [re.escape(text) for text in sorted(markup, key=len, reverse=True)]
        if syntax is not None:
            fields["tool_calls"] = syntax.field
            patterns += syntax.wrappers
        fields["content"] = {"close_pattern": "|".join(patterns)} if patterns else {}
        return _load_template({"start_anchor_pattern": r"\A", "fields": fields})

    def _find_template_with_calls(self, call_turn: str) -> Any:
        """Return the derived template whose call syntax reads back the probe call; None if none does."""
        turn = call_turn.rstrip().removesuffix(self._turn_end)
        for syntax in CALL_SYNTAXES if turn else ():
            with suppress(*_PARSE_ERRORS):
                template = self._derive_template(syntax)
                if _run_parser(template, "", turn, [PROBE_TOOL], True, False).calls == [PROBE_FUNCTION]:
                    return template
        return None

    def _load_own_template(self, response_template: Mapping[str, Any] | None) -> Any:
        """Load the tokenizer's response template, unless it misreads the chat template, which may be a replacement."""
        if not response_template:
            return None
        form = self.format
        thought = THOUGHT if form.has_channels else ""
        block = form.reasoning_open + thought + form.reasoning_close if thought else ""
        turn = block + form.answer_open + ANSWER + form.answer_close + self._turn_end
        with suppress(*_PARSE_ERRORS):
            template = _load_template(dict(response_template))
            parsed = _run_parser(template, form.cue, turn, (), True, False)
            if (parsed.reasoning.strip(), parsed.answer.strip().removesuffix(self._turn_end)) == (thought, ANSWER):
                return template
        return None


def _load_template(template: dict[str, Any]) -> Any:
    from transformers.utils.chat_parsing.response_templates import load_response_template

    return load_response_template(template)


def _run_parser(
    template: Any, prefix: str, text: str, tools: Sequence[Mapping[str, Any]], finished: bool, partial: bool
) -> _Turn:
    from transformers.utils.chat_parsing import ResponseParser

    parser = ResponseParser(template, prefix=prefix, tools=[dict(tool) for tool in tools])
    events = [*parser.initial_events, *parser.feed(text)]
    if not partial:
        last_events = parser.finalize()[1]
        # The end of a truncated text closes nothing: half a call must not be executed.
        events += [event for event in last_events if finished or event["type"] != "region_close"]
    turn = _Turn()
    for event in events:
        if event["field"] in REASONING_KEYS:
            if event["type"] == "region_open" and turn.reasoning:
                turn.reasoning += "\n\n"
            turn.reasoning += event.get("text", "")
            turn.is_reasoning = event["type"] != "region_close"
        elif event["field"] == "content":
            turn.answer += event.get("text", "")
        elif event["field"] == "tool_calls" and event["type"] == "region_close" and not partial:
            turn.calls += _list_calls(event["value"])
    return turn


def _list_calls(value: Any) -> list[dict[str, Any]]:
    """Return the name and arguments of each call in a parsed `tool_calls` region."""
    if isinstance(value, str):
        from transformers.utils.chat_parsing.content_parsers import parse_content

        value = parse_content("[" + ", ".join(filter(None, value.split("\n"))) + "]", "python-call-list", {})
    calls = value if isinstance(value, list) else [value]
    functions = [call["function"] if "function" in call else call for call in calls]  # noqa: SIM401 - may be no dict
    return [{"name": function["name"], "arguments": function["arguments"]} for function in functions]
