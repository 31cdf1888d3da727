"""Whole conversations in one text: with role markers, or as chat templates and well-known notebooks write them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from itertools import pairwise
from typing import Any, NamedTuple

from preftune.data.reasons import RowError
from preftune.data.records import Message
from preftune.data.tables.names import cell_words, column_names, plain_name
from preftune.data.tables.values import is_missing

ROLES = {word: role for role in ("system", "user", "assistant", "tool") for word in cell_words(role)}
"""What other tools call the roles."""

# What begins a turn. One space after an HH marker belongs to the marker; more spaces are text.
_MARKERS = {
    "\n\nHuman:": re.compile(r"(?:\A\s*|\n\n)(Human|Assistant):[ ]?"),
    "## Human:": re.compile(r"(?:\A\s*|\n\n)## (Human|Assistant):\n?"),
    "<|prompter|>": re.compile(r"<\|(prompter|assistant)\|>"),
}

_NAMES = "|".join(ROLES)
_TEMPLATES = tuple(
    re.compile(begins)
    for begins in (
        rf"<\|im_start\|>({_NAMES})\n",  # ChatML
        rf"<start_of_turn>({_NAMES})\n",  # Gemma
        rf"<\|start_header_id\|>({_NAMES})<\|end_header_id\|>\n\n",  # Llama 3
        r"<\|(system|user|assistant)\|>\n?",  # Zephyr, Phi-3, Tulu
        r"<｜(User|Assistant)｜>",  # DeepSeek
    )
)
"""What begins a turn in texts that a chat template wrote, with the role's name."""
_HEADINGS = tuple(
    re.compile(begins)
    for begins in (
        r"<extra_id_[01]>(System|User|Assistant)\n",  # NeMo
        r"### (Instruction|Response):[ ]?\n?",  # Alpaca
        r"### (Human|Assistant):[ ]?\n?",  # Guanaco
        r"### (System|User|Assistant):[ ]?\n?",
        r"### (Question|Answer):[ ]?\n?",
        r"(?:\A|(?<=\s))(USER|ASSISTANT):[ ]?",  # Vicuna
    )
)
"""The same for headings. White space before them is no text."""
_LABELS = tuple(
    re.compile(rf"(?:\A|(?<=\n))<?({names})>?:[ ]?")
    for names in (
        "Human|Assistant",
        "System|User|Assistant",
        "Question|Answer",
        "Q|A",
        "Instruct|Output",
        "human|bot",
        "Customer|Agent",
    )
)
"""Plainer headings, which other texts may have too: a conversation begins with one."""
_USER, _ASSISTANT = ("instruction", "question", "q", "instruct"), ("response", "answer", "a", "output")
_ROLES_IN_TEXTS = ROLES | dict.fromkeys(_USER, "user") | dict.fromkeys(_ASSISTANT, "assistant")
_LLAMA_2 = re.compile(
    r"\[INST\](?:\s*<<SYS>>\n(.*?)\n<</SYS>>)?(.*?)\[/INST\](.*?)(?:</s>|(?=<s>|\[INST\])|\Z)", re.DOTALL
)
_ENDS = (
    *("</s>", "<eos>", "<end_of_turn>", "<｜end▁of▁sentence｜>"),
    *("<|im_end|>", "<|eot_id|>", "<|end|>", "<|endoftext|>", "<|end_of_text|>"),
)
_BOS = re.compile(r"\A\s*(?:<s>|<bos>|<\|begin_of_text\|>|<｜begin▁of▁sentence｜>)+")
_ALPACA_OPENING = re.compile(
    r"Below is an instruction that describes a task(?:, paired with an input that provides further context)?\.\s*"
    r"Write a response that appropriately completes the request\."
)


class TranscriptTurn(NamedTuple):
    """A message of a transcript, and the position of its text."""

    message: Message
    start: int


def is_transcript(text: str) -> bool:
    """Whether the text begins with a role marker of Anthropic's, DSP's or Open Assistant's transcripts."""
    return text.startswith(tuple(_MARKERS))


def transcript(text: str) -> list[TranscriptTurn]:
    """Split a transcript at its role markers. Raises RowError if it does not begin with one."""
    for opening, marker in _MARKERS.items():
        if text.lstrip().startswith(opening.lstrip()):
            markers = list(marker.finditer(text))
            ends = [m.start() for m in markers[1:]] + [len(text)]
            return [
                TranscriptTurn(Message(ROLES[m[1].lower()], text[m.end() : end]), m.end())
                for m, end in zip(markers, ends)
            ]
    raise RowError("not_a_transcript", f"text begins {text[:40]!r}")


def conversation_in(text: str) -> tuple[Message, ...]:
    """The turns of a text that is a whole conversation; none if it is other text.

    Text before the first turn is a system turn, except for Alpaca's own sentence.
    """
    if text.lstrip().startswith(tuple(opening.lstrip() for opening in _MARKERS)):
        turns = tuple(turn.message for turn in transcript(text))
        if _has_answer(turns):
            return turns
    if "[INST]" in text and "[/INST]" in text:
        spoken = [
            turn
            for match in _LLAMA_2.finditer(text)
            for turn in zip(("system", "user", "assistant"), match.groups(), strict=True)
        ]
        return tuple(Message(role, said.strip()) for role, said in spoken if said and said.strip())
    styles = (_split(text, begins) for begins in (*_TEMPLATES, *_HEADINGS, *_LABELS))
    return next(filter(_has_answer, styles), ())


def _has_answer(turns: tuple[Message, ...]) -> bool:
    return ("user", "assistant") in [(first.role, second.role) for first, second in pairwise(turns)]


def _split(text: str, begins: re.Pattern[str]) -> tuple[Message, ...]:
    """The turns that begin where the pattern says; none if there are less than two."""
    openings = list(begins.finditer(text))
    if len(openings) < 2:
        return ()
    opening = _ALPACA_OPENING.sub("", _BOS.sub("", text[: openings[0].start()])).strip()
    if opening and begins in _LABELS:
        return ()
    turns = [Message("system", opening)] if opening else []
    for match, later in zip(openings, [*openings[1:], None], strict=True):
        said = text[match.end() : later.start() if later else len(text)]
        said = _without_ends(said.rstrip() if later and begins not in _TEMPLATES else said)
        if match[1] == "Instruction":
            instruction, _, more = said.partition("### Input:")
            said = f"{instruction.rstrip()}\n{more.strip()}" if more.strip() else instruction.rstrip()
        turns.append(Message(_ROLES_IN_TEXTS[match[1].lower()], said))
    return tuple(turns)


def _without_ends(text: str) -> str:
    """The text without the tokens that end a turn, and what follows them."""
    while (whole := text.rstrip()).endswith(_ENDS):
        text = next(whole.removesuffix(end) for end in _ENDS if whole.endswith(end))
    return text


# --- tables with a message in each row ---------------------------------------------------------------------------------------------------

_OF_TURN = re.compile("(?:comment|message|turn)_")


def is_speaker(column: str) -> bool:
    """Whether a column is called like one with the person who wrote a turn."""
    return _OF_TURN.sub("", plain_name(column), count=1) in column_names("speaker")


def is_text(column: str) -> bool:
    """Whether a column is called like one with what somebody wrote in a turn."""
    return plain_name(column) in column_names("said")


def role_in(cell: Any) -> str:
    """The role that a cell names, as a key of ROLES; the cell itself where it names a person."""
    said = str(cell).strip()
    return next((role for role in (said.lower(), plain_name(said)) if role in ROLES), said)


def columns_of_message(row: Mapping[str, Any]) -> tuple[str, str] | None:
    """The columns with a person and what this one wrote, as in chats and forms. A text with an `author` may be an article."""
    names = {plain_name(name): name for name in reversed(list(row)) if not is_missing(row[name])}
    speaker = next((column for name, column in names.items() if name != "author" and is_speaker(name)), None)
    text = next((column for name, column in names.items() if is_text(name) and isinstance(row[column], str)), None)
    return (speaker, text) if speaker and text and isinstance(row[speaker], str | int) else None
