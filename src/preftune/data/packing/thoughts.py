"""Reasoning blocks (`<think>...</think>`) in responses, for chat templates that open one themselves.

DeepSeek-R1, QwQ and Qwen3-Thinking end the prompt with `<think>`. Others, such as Qwen3.5, end it with an empty
reasoning block unless thinking is enabled.
"""

from __future__ import annotations

import re

_NAME = r"[\w:]*(?:think|thought|reason)\w*"
_OPENED = re.compile(rf"(<({_NAME})>|\[({_NAME})\])(\s*)\Z", re.IGNORECASE)
_CLOSED = re.compile(rf"(?:</{_NAME}>|\[/{_NAME}\])\s*\Z", re.IGNORECASE)
_TAG = re.compile(rf"</?{_NAME}>|\[/?{_NAME}\]", re.IGNORECASE)
_BEGINS = re.compile(rf"\s*(?:<{_NAME}>|\[{_NAME}\])", re.IGNORECASE)


def is_tag(token: str) -> bool:
    """Return whether the token opens or closes a reasoning block."""
    return bool(_TAG.fullmatch(token))


def first_tag(text: str) -> str:
    """Return the reasoning tag at the start of a text, or an empty string."""
    tag = _TAG.match(text.lstrip())
    return tag[0] if tag else ""


def _lacks_start(text: str) -> bool:
    """Return whether a response closes a reasoning block whose opening tag was in the prompt."""
    return "\n</think>\n" in text and "<think>" not in text


def thinks(text: str) -> bool:
    """Return whether the response begins with reasoning."""
    return bool(_BEGINS.match(text) or _lacks_start(text))


def ends_with_thought(prompt: str) -> bool:
    """Return whether the prompt ends with a closed reasoning block."""
    return bool(_CLOSED.search(prompt))


def opened_by(prompt: str) -> str:
    """Return the opening reasoning tag and white space at the end of a prompt, or an empty string."""
    opened = _OPENED.search(prompt)
    return opened[0] if opened else ""


def as_text(thought: str, answer: str) -> str:
    """Join reasoning and answer in the format that most models use."""
    return f"<think>\n{thought.strip()}\n</think>\n\n{answer}"


def behind(prompt: str, text: str, *, finished: bool) -> str:
    """Adapt the response `text` to continue the prompt, so that a reasoning block is opened exactly once.

    If the prompt opens a block, a finished response without reasoning closes it first, or its answer would count as
    reasoning. If the prompt opens none, reasoning that lacks its opening tag gets one.
    """
    opened = _OPENED.search(prompt)
    if opened is None:
        return f"<think>\n{text}" if _lacks_start(text) else text
    tag, space = opened[1], opened[4]
    rest = text.lstrip()
    if rest.startswith(tag):
        return rest.removeprefix(tag).removeprefix(space)
    close = f"{tag[0]}/{tag[1:]}"
    if close in text or not finished:
        return text
    return f"\n{close}\n\n{text}"
