"""Parse conversations in a single text: role markers (HH), chat templates (ChatML, Llama) and headings (Alpaca)."""

from __future__ import annotations

import re
from collections.abc import Mapping
from itertools import pairwise
from typing import Any, NamedTuple

from preftune.data.reasons import RowError
from preftune.data.records import Message
from preftune.data.tables.names import cell_words, column_names, normalise_name
from preftune.data.tables.values import is_missing

ROLES = {word: role for role in ("system", "user", "assistant", "tool") for word in cell_words(role)}
"""Maps the role names of other tools to ours."""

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
"""The start of a turn in texts rendered by a chat template, with the role's name as group 1."""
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
"""The same for headings. Whitespace before them is not text."""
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
"""Plain headings that other texts may contain too, so they count only if the text begins with one."""
_USER = ("instruction", "question", "q", "instruct")
_ASSISTANT = ("response", "answer", "a", "output")
_ROLES_IN_TEXTS = ROLES | dict.fromkeys(_USER, "user") | dict.fromkeys(_ASSISTANT, "assistant")
_LLAMA_2 = re.compile(
    r"\[INST\](?:\s*<<SYS>>\n(.*?)\n<</SYS>>)?(.*?)\[/INST\](.*?)(?:</s>|(?=<s>|\[INST\])|\Z)", re.DOTALL
)
_END_TOKENS = (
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
    """Return whether the text begins with a role marker of Anthropic's, DSP's or Open Assistant's transcripts."""
    return text.startswith(tuple(_MARKERS))


def split_transcript(text: str) -> list[TranscriptTurn]:
    """Split a transcript at its role markers. Raises RowError if it does not begin with one."""
    for opening, marker in _MARKERS.items():
        if text.lstrip().startswith(opening.lstrip()):
            markers = list(marker.finditer(text))
            ends = [match.start() for match in markers[1:]] + [len(text)]
            return [
                TranscriptTurn(Message(ROLES[match[1].lower()], text[match.end() : end]), match.end())
                for match, end in zip(markers, ends)
            ]
    raise RowError("not_a_transcript", f"text begins {text[:40]!r}")


def parse_text_conversation(text: str) -> tuple[Message, ...]:
    """Return the turns of a text that is a whole conversation; none if it is other text.

    Text before the first turn is a system turn, except for Alpaca's standard preamble.
    """
    if text.lstrip().startswith(tuple(opening.lstrip() for opening in _MARKERS)):
        turns = tuple(turn.message for turn in split_transcript(text))
        if _has_answer(turns):
            return turns
    if "[INST]" in text and "[/INST]" in text:
        spoken = [
            turn
            for match in _LLAMA_2.finditer(text)
            for turn in zip(("system", "user", "assistant"), match.groups(), strict=True)
        ]
        return tuple(Message(role, content.strip()) for role, content in spoken if content and content.strip())
    styles = (_split_at_markers(text, begins) for begins in (*_TEMPLATES, *_HEADINGS, *_LABELS))
    return next(filter(_has_answer, styles), ())


def _has_answer(turns: tuple[Message, ...]) -> bool:
    return ("user", "assistant") in [(first.role, second.role) for first, second in pairwise(turns)]


def _split_at_markers(text: str, begins: re.Pattern[str]) -> tuple[Message, ...]:
    """Split a text into turns at each match of `begins`; return no turns if there are fewer than two."""
    openings = list(begins.finditer(text))
    if len(openings) < 2:
        return ()
    opening = _ALPACA_OPENING.sub("", _BOS.sub("", text[: openings[0].start()])).strip()
    if opening and begins in _LABELS:
        return ()
    turns = []
    if opening:
        turns.append(Message("system", opening))
    for match, following in zip(openings, [*openings[1:], None], strict=True):
        end = following.start() if following else len(text)
        content = text[match.end() : end]
        if following and begins not in _TEMPLATES:
            content = content.rstrip()
        content = _strip_end_tokens(content)
        if match[1] == "Instruction":
            instruction, _, alpaca_input = content.partition("### Input:")
            content = instruction.rstrip()
            if alpaca_input.strip():
                content += f"\n{alpaca_input.strip()}"
        turns.append(Message(_ROLES_IN_TEXTS[match[1].lower()], content))
    return tuple(turns)


def _strip_end_tokens(text: str) -> str:
    """Remove trailing end-of-turn tokens, and the whitespace after them."""
    stripped = text.rstrip()
    while stripped.endswith(_END_TOKENS):
        text = next(stripped.removesuffix(end) for end in _END_TOKENS if stripped.endswith(end))
        stripped = text.rstrip()
    return text


# --- tables with a message in each row --------------------------------------------------------------------------------

_TURN_PREFIX = re.compile("(?:comment|message|turn)_")


def is_speaker_column(column: str) -> bool:
    """Return whether a column's name suggests the author of a turn."""
    return _TURN_PREFIX.sub("", normalise_name(column), count=1) in column_names("speaker")


def is_message_column(column: str) -> bool:
    """Return whether a column's name suggests the text of a turn."""
    return normalise_name(column) in column_names("said")


def parse_role_cell(cell: Any) -> str:
    """Return the role that a cell names, as a key of ROLES; the cell itself where it names a person."""
    name = str(cell).strip()
    return next((role for role in (name.lower(), normalise_name(name)) if role in ROLES), name)


def find_message_columns(row: Mapping[str, Any]) -> tuple[str, str] | None:
    """Return the speaker and text columns of a chat or form. `author` does not count: the text may be an article."""
    names = {normalise_name(name): name for name in reversed(list(row)) if not is_missing(row[name])}
    speaker = next((column for name, column in names.items() if name != "author" and is_speaker_column(name)), None)
    text = next(
        (column for name, column in names.items() if is_message_column(name) and isinstance(row[column], str)), None
    )
    if speaker and text and isinstance(row[speaker], str | int):
        return speaker, text
    return None
