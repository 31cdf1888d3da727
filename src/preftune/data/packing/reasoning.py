"""Reasoning blocks (`<think>...</think>`) in text: splitting them from the answer, and tags at the end of a prompt.

DeepSeek-R1, QwQ and Qwen3-Thinking end the prompt with `<think>`. Others, such as Qwen3.5, end it with an empty
reasoning block unless thinking is enabled. `parsing` converts other reasoning formats to this one.
"""

from __future__ import annotations

import re

_TAG_NAME = r"[\w:]*(?:think|thought|reason)\w*"
_OPENING_TAG_AT_END = re.compile(rf"(<({_TAG_NAME})>|\[({_TAG_NAME})\])(\s*)\Z", re.IGNORECASE)
_CLOSING_TAG_AT_END = re.compile(rf"(?:</{_TAG_NAME}>|\[/{_TAG_NAME}\])\s*\Z", re.IGNORECASE)
_TAG = re.compile(rf"</?{_TAG_NAME}>|\[/?{_TAG_NAME}\]", re.IGNORECASE)
_OPENING_TAG = re.compile(rf"\s*(?:<{_TAG_NAME}>|\[{_TAG_NAME}\])", re.IGNORECASE)
_REASONING_BLOCK = re.compile(
    r"\s*(?:<(think|thinking|thought|reasoning)>.*?(?:</\1>|\Z)|\[THINK\].*?(?:\[/THINK\]|\Z))", re.DOTALL
)
_CLOSING_REASONING_TAG = re.compile(r"</think(?:ing)?>|\[/THINK\]")
_THINK_BLOCK = re.compile(r"\s*(?:<think>.*?</think>|\[THINK\].*?\[/THINK\])\s*", re.DOTALL)
_BLOCK_TAG = re.compile(r"</?(?:think|thinking|thought|reasoning)>|\[/?THINK\]")

_OPEN, _CLOSE = rf"(?i:<{_TAG_NAME}>|\[{_TAG_NAME}\])\s*", rf"(?i:</{_TAG_NAME}>|\[/{_TAG_NAME}\])\s*"
EMPTY_BLOCK = rf"{_OPEN}(?:{_CLOSE})?|{_CLOSE}"
"""A pattern for an empty reasoning block, either tag of which may be missing."""


def find_answer_start(text: str) -> int:
    """Return the index at which the answer begins; 0 if there is no reasoning."""
    end = 0
    while match := _REASONING_BLOCK.match(text, end):
        end = match.end()
    if not end:
        closing_tag = _CLOSING_REASONING_TAG.search(text)
        if closing_tag:
            return closing_tag.end()
    return end


def split_reasoning(text: str) -> tuple[str, str]:
    """Return the reasoning without its tags, and the answer. The text may be unfinished.

    >>> [split_reasoning(text) for text in ("<think>2?</think> 7", "<think>2 or", "7")]
    [('2?', '7'), ('2 or', ''), ('', '7')]
    """
    start = find_answer_start(text)
    return _BLOCK_TAG.sub("", text[:start]).strip(), text[start:].strip()


def split_think_block(text: str) -> tuple[str, str]:
    """Return a leading, closed `<think>` block with the white space after it, and the rest.

    Other tags, such as `<reasoning>`, are a format that the user teaches, and so belong to the answer.
    """
    if _lacks_opening_tag(text):
        text = f"<think>\n{text}"
    block = _THINK_BLOCK.match(text)
    return (block[0], text[block.end() :]) if block else ("", text)


def is_reasoning_tag(token: str) -> bool:
    """Return whether the token opens or closes a reasoning block."""
    return bool(_TAG.fullmatch(token))


def leading_reasoning_tag(text: str) -> str:
    """Return the reasoning tag at the start of a text, or an empty string."""
    tag = _TAG.match(text.lstrip())
    return tag[0] if tag else ""


def _lacks_opening_tag(text: str) -> bool:
    """Return whether a response closes a reasoning block whose opening tag was in the prompt."""
    return "\n</think>\n" in text and "<think>" not in text


def starts_with_reasoning(text: str) -> bool:
    """Return whether the response begins with reasoning."""
    return bool(_OPENING_TAG.match(text) or _lacks_opening_tag(text))


def ends_with_closed_reasoning(prompt: str) -> bool:
    """Return whether the prompt ends with a closed reasoning block."""
    return bool(_CLOSING_TAG_AT_END.search(prompt))


def trailing_opening_tag(prompt: str) -> str:
    """Return the opening reasoning tag and white space at the end of a prompt, or an empty string."""
    opened = _OPENING_TAG_AT_END.search(prompt)
    return opened[0] if opened else ""


def join_reasoning_and_answer(thought: str, answer: str) -> str:
    """Join reasoning and answer in the format that most models use."""
    return f"<think>\n{thought.strip()}\n</think>\n\n{answer}"


def align_reasoning_tags(prompt: str, text: str, *, finished: bool) -> str:
    """Adapt the response `text` to continue the prompt, so that a reasoning block is opened exactly once.

    If the prompt opens a block, a finished response without reasoning closes it first, or its answer would count as
    reasoning. If the prompt opens none, reasoning that lacks its opening tag gets one.
    """
    opened = _OPENING_TAG_AT_END.search(prompt)
    if opened is None:
        return f"<think>\n{text}" if _lacks_opening_tag(text) else text
    tag, space = opened[1], opened[4]
    rest = text.lstrip()
    if rest.startswith(tag):
        return rest.removeprefix(tag).removeprefix(space)
    close = f"{tag[0]}/{tag[1:]}"
    if close in text or not finished:
        return text
    return f"\n{close}\n\n{text}"
