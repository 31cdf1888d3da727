"""How a chat template writes an assistant turn, derived by rendering probe conversations. No model is named here."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from preftune.data.packing import reasoning
from preftune.data.records import Message

QUESTION, ANSWER, THOUGHT = "preftune0question", "preftune0answer", "preftune0thought"
PROBE_TOOL = {
    "type": "function",
    "function": {
        "name": "preftune0call",
        "description": "A probe.",
        "parameters": {
            "type": "object",
            "properties": {"preftune0name": {"type": "string", "description": "A probe."}},
            "required": ["preftune0name"],
        },
    },
}
PROBE_FUNCTION = {"name": "preftune0call", "arguments": {"preftune0name": "preftune0value"}}
PROBE_CALL = {"id": "preftune0", "type": "function", "function": PROBE_FUNCTION}

REASONING_KEYS = ("reasoning_content", "thinking", "reasoning")
"""The fields of a message from which chat templates read reasoning."""
THINKING_ON = {"enable_thinking": True, "thinking": True}
THINKING_OFF = {"enable_thinking": False, "thinking": False}
_UNRENDERED_DELIMITERS = (("<|channel>thought\n", "\n<channel|>"),)
"""Reasoning delimiters that some templates only strip and never write, so that no probe can reveal them."""

ProbeRenderer = Callable[[Message | None, Mapping[str, Any]], str]
"""Renders `QUESTION` with an assistant turn, or with the generation prompt for None. Returns "" if it is rejected."""


@dataclass(frozen=True)
class TurnFormat:
    """An assistant turn: `cue`, reasoning between its delimiters, the answer between its delimiters, end of turn."""

    cue: str
    """What the generation prompt writes after a question, without a reasoning block."""
    thinking: Mapping[str, Any]
    """The template options that ask the model to reason."""
    answer_open: str
    answer_close: str
    writes_turn_end: bool
    """False if only the next turn's header ends a turn."""
    reasoning_open: str
    """Empty if the template has no reasoning format of its own."""
    reasoning_close: str
    reasoning_key: str | None
    """The message field from which the template renders the reasoning before an answer."""
    call_reasoning_key: str | None
    """The same before a tool call."""
    keeps_inline_reasoning: bool
    """Whether a `<think>` block in the content is rendered, and only once."""

    @property
    def has_channels(self) -> bool:
        """Whether reasoning is delimited by something other than a tag such as `<think>`."""
        return bool(self.reasoning_open) and not reasoning.is_reasoning_tag(self.reasoning_open.strip())

    @cached_property
    def _empty_block(self) -> str:
        """A pattern for an empty reasoning block, either delimiter of which may be missing."""
        if not self.has_channels:
            return reasoning.EMPTY_BLOCK
        opening, closing = re.escape(self.reasoning_open.strip()), re.escape(self.reasoning_close.strip())
        return rf"{opening}\s*(?:{closing}\s*)?"

    def strip_prefilled_block(self, prompt: str) -> str:
        """Remove the opened or empty reasoning block at the end of a generation prompt."""
        return re.sub(rf"(?:{self._empty_block})\Z", "", prompt)

    def strip_empty_block(self, turn: str) -> str:
        """Remove an empty, closed reasoning block at the start of a turn."""
        empty = re.match(rf"\s*(?:{self._empty_block})", turn)
        if empty is None or self.opens_reasoning(empty[0]):
            return turn
        return turn[empty.end() :]

    def opens_reasoning(self, prompt: str) -> bool:
        """Return whether the prompt ends inside a reasoning block that it has just opened."""
        if self.has_channels:
            return prompt.rstrip().endswith(self.reasoning_open.strip())
        return bool(reasoning.trailing_opening_tag(prompt))


def probe_turn_format(render: ProbeRenderer, source: str, turn_end: str) -> TurnFormat:
    """Derive the turn format of the template with this Jinja `source`, whose turns end with the token `turn_end`."""
    thinking: dict[str, Any] = dict(THINKING_ON)
    if '"reasoning_effort": "none"' in render(None, {}):
        thinking["reasoning_effort"] = "high"
    cue = re.sub(rf"(?:{reasoning.EMPTY_BLOCK})\Z", "", render(None, thinking).partition(QUESTION)[2])

    def render_turn(content: str, **fields: Any) -> str:
        turn = render(Message("assistant", content, fields), thinking).partition(QUESTION)[2]
        return turn.removeprefix(cue) if turn.startswith(cue) else ""

    def find_key(content: str, **fields: Any) -> str | None:
        return next(
            (key for key in REASONING_KEYS if THOUGHT in render_turn(content, **fields, **{key: THOUGHT})), None
        )

    before, _, after = render_turn(ANSWER).partition(ANSWER)
    answer_open = re.sub(rf"\A\s*(?:{reasoning.EMPTY_BLOCK})", "", before).strip()
    key = find_key(ANSWER)
    if key is None:
        known = (pair for pair in _UNRENDERED_DELIMITERS if pair[1].strip() in source)
        opening, closing = next(known, ("", ""))
    else:
        opening, _, rest = render_turn(ANSWER, **{key: THOUGHT}).partition(THOUGHT)
        closing = rest.partition(ANSWER)[0]
        if answer_open and answer_open in closing:
            closing = closing.rpartition(answer_open)[0]
        if not opening.strip() or not closing.strip():  # without both delimiters nothing can be split
            opening = closing = ""
    inline = render_turn(reasoning.join_reasoning_and_answer(THOUGHT, ANSWER))
    return TurnFormat(
        cue=cue,
        thinking=thinking,
        answer_open=answer_open,
        answer_close=(after.partition(turn_end)[0] if turn_end else after).strip(),
        writes_turn_end=bool(turn_end) and turn_end in after,
        reasoning_open=opening,
        reasoning_close=closing,
        reasoning_key=key,
        call_reasoning_key=find_key("", tool_calls=[PROBE_CALL]),
        keeps_inline_reasoning=THOUGHT in inline and inline.count("</think>") == 1,
    )
