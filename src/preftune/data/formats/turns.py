"""Parse chat messages in any dialect into `Message`s, prompts and responses, with their loss masks.

Text is unchanged.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import chain, zip_longest
from typing import Any

from preftune.data.formats.tools import (
    TEXT_FIELDS,
    TOOL_CALL_ROLES,
    TURN_FIELDS,
    build_turn_extra,
    parse_tool_calls,
    parse_turn_content,
)
from preftune.data.formats.transcripts import ROLES, is_transcript, parse_text_conversation, split_transcript
from preftune.data.reasons import RowError
from preftune.data.records import Message, Response
from preftune.data.tables.values import parse_number

# --- SFT loss masks: all become `weight: 0` in the `extra` of a turn --------------------------------------------------

_LOSS_FLAG_FIELDS = ("loss", "train", "training", "trainable", "loss_mask", "weight", "loss_weight", "output_with_loss")
_RANGES = ("train_detail", "training_detail")
LOSS_MARK_FIELDS = (*_LOSS_FLAG_FIELDS, *_RANGES, "masked")
"""Fields of a turn in ms-swift, axolotl, verl, OpenAI, LLaMA-Factory, XTuner and torchtune."""


def read_loss_weight(turn: Mapping[str, Any], role: str, text: str) -> dict[str, int]:
    """Return `{"weight": 0}` for an assistant turn masked from the loss, else {}. Unmarked ones are trained on."""
    shares = [_parse_loss_mark(turn[name], name) for name in _LOSS_FLAG_FIELDS if turn.get(name) is not None]
    if turn.get("masked") is not None:
        shares.append(1 - _parse_loss_mark(turn["masked"], "masked"))
    shares += [_parse_loss_ranges(turn[name], text, name) for name in _RANGES if turn.get(name)]
    if role != "assistant":
        if any(shares):
            raise RowError("loss_mark", f"a {role} turn is marked to be learned")
        return {}
    return {"weight": 0} if 0 in shares else {}


def _parse_loss_mark(value: Any, name: str) -> int:
    """Return 1 for a turn to train on, 0 for a masked one."""
    try:
        share = parse_number({"true": 1, "false": 0}.get(str(value).lower(), value))
    except ValueError:
        share = None
    if share not in (0, 1):
        raise RowError("loss_mark", f"{name} is {value!r}")
    return int(share)


def _parse_loss_ranges(ranges: Any, text: str, name: str) -> int:
    """Parse axolotl's character ranges: return 1 if they train on the whole text, 0 if on none of it."""
    marked = [(part["begin_offset"], part["end_offset"], _parse_loss_mark(part["train"], name)) for part in ranges]
    if not any(learned for *_, learned in marked):
        return 0
    covered = 0
    for begin, end, learned in sorted(marked):
        if begin <= covered and learned:
            covered = max(covered, end + 1)
        else:
            covered = -1
    if covered < len(text):
        raise RowError("loss_mark", f"{name} marks a part of a turn")
    return 1


def apply_loss_mask(turns: Any, marks: Any) -> Any:
    """Return the turns, each with its entry of the row's `loss_mask` list."""
    if not isinstance(marks, Sequence) or isinstance(marks, str) or not isinstance(turns, list):
        return turns
    first = turns[0] if turns and isinstance(turns[0], Mapping) else {}
    skipped = len(turns) - len(marks)
    if skipped not in (0, 1) or (skipped and first.get("role", first.get("from")) != "system"):
        raise RowError("loss_mark", f"loss_mask has {len(marks)} entries for {len(turns)} turns")
    return [*turns[:skipped], *({**turn, "loss_mask": mark} for turn, mark in zip(turns[skipped:], marks, strict=True))]


# --- messages, prompts and responses ----------------------------------------------------------------------------------

Prompt = str | tuple[Message, ...]
LATER_TURNS_KEY = "later_turns"
"""The key in a response's `meta` for the turns of its conversation that came after it."""

_EXCHANGES = (("human", "assistant"), ("user", "assistant"), ("input", "output"), ("prompt", "response"))
"""Fields of datasets that write a question and its answer as one turn."""


def parse_messages(turns: Any) -> tuple[Message, ...]:
    """Parse a list of turns. Tool calls are merged into the preceding assistant turn, as chat templates expect."""
    if isinstance(turns, str):
        from_text = parse_text_conversation(turns)
        if from_text:
            return from_text
    if not isinstance(turns, list):
        actual = f"the text {turns[:40]!r}" if isinstance(turns, str) else f"a {type(turns).__name__}"
        raise RowError("wrong_type", f"a conversation is {actual}, not a list of turns")
    result: list[Message] = []
    for turn in expand_exchanges(turns):
        parsed = _parse_turn(turn)
        if (
            result
            and result[-1].role == "assistant"
            and _raw_role(turn) in TOOL_CALL_ROLES
            and result[-1].extra.get("weight") == parsed[0].extra.get("weight")
        ):
            result[-1] = _merge_tool_calls(result[-1], parsed[0])
        else:
            result += parsed
    return tuple(result)


def _merge_tool_calls(first: Message, second: Message) -> Message:
    """Return `first` with the text and the tool calls of `second` appended."""
    calls = [*first.extra.get("tool_calls", ()), *second.extra.get("tool_calls", ())]
    extra = {**first.extra, "tool_calls": calls} if calls else first.extra
    return replace(first, content=first.content + second.content, extra=extra)


def _parse_turn(turn: Any) -> list[Message]:
    """Parse one turn into messages: Anthropic's and Gemini's user turns may also hold tool results."""
    if not isinstance(turn, Mapping):
        raise RowError("wrong_type", f"a turn is a {type(turn).__name__}, not an object with role and content")
    name = _raw_role(turn)
    if name not in ROLES and not turn.get(_find_role_field(turn)):
        raise RowError("missing_field", f"a turn has no role; it has {', '.join(map(str, turn))}")
    if name not in ROLES:
        raise RowError("unknown_role", repr(turn.get(_find_role_field(turn))))
    role = ROLES[name]
    if not any(field in turn for field in (*TEXT_FIELDS, *TURN_FIELDS)):
        raise RowError("missing_field", f"a turn has no content; it has {', '.join(map(str, turn))}")
    content = parse_turn_content(turn, role)
    if name in TOOL_CALL_ROLES:
        calls = parse_tool_calls(content.text)
        if calls:  # the text was the call
            content.calls = calls
            content.text = ""
    results = [Message("tool", text, extra) for text, extra in content.results]
    extra = build_turn_extra(turn, role, content) | read_loss_weight(turn, role, content.text)
    if results and not content.text and not extra:
        return results
    return [*results, Message(role, content.text, extra)]


def _raw_role(turn: Mapping[str, Any]) -> str:
    role = turn.get(_find_role_field(turn))
    return role.strip().lower() if isinstance(role, str) else ""


def turn_role(turn: Mapping[str, Any]) -> str | None:
    """Return the role of a turn in any dialect; None if it has no known role."""
    return ROLES.get(_raw_role(turn))


def is_learned(turn: Mapping[str, Any]) -> bool:
    """Return whether an assistant turn has no mark that excludes it from the loss."""
    return not read_loss_weight(turn, "assistant", parse_turn_content(turn, "assistant").text)


def _find_role_field(turn: Mapping[str, Any]) -> str:
    """Return the field of a turn that holds its role."""
    for field in ("role", "from", "speaker", "sender", "sender_name"):
        if turn.get(field):
            return field
    if turn.get("type") in ("human", "ai", "system", "tool"):  # LangChain
        return "type"
    return "role"


def collect_turn_metadata(turns: Any) -> dict[str, list[dict[str, Any]]]:
    """Return the turns' other fields (a name, an id) with their turn index, for `meta`; {} if there are none."""
    if not isinstance(turns, list):
        return {}
    common_fields = {"role", "from", *TEXT_FIELDS, *TURN_FIELDS, *LOSS_MARK_FIELDS}
    extras = []
    for index, turn in enumerate(expand_exchanges(turns)):
        used = {*common_fields, _find_role_field(turn)}
        if ROLES[_raw_role(turn)] == "tool":
            used |= {"tool_call_id", "name"}
        others = {key: value for key, value in turn.items() if key not in used and value not in (None, [])}
        if others:
            extras.append({"turn": index, **others})
    return {"turn_fields": extras} if extras else {}


def expand_exchanges(turns: list[Any]) -> list[Any]:
    """Split items that hold both a question and its answer, {"human": ..., "assistant": ...}, into single turns."""
    if turns and all(isinstance(turn, Mapping) and "Role" in turn for turn in turns):  # as .NET writes them
        return [{str(name).lower(): value for name, value in turn.items()} for turn in turns]
    for asked, answered in _EXCHANGES:
        if turns and all(isinstance(turn, Mapping) and asked in turn and answered in turn for turn in turns):
            return [single for turn in turns for single in _split_exchange(turn, asked, answered)]
    return turns


def _split_exchange(turn: Mapping[str, Any], question_key: str, answer_key: str) -> list[dict[str, Any]]:
    """Return the system, user and assistant turns of one item. Its other fields belong to the answer."""
    others = {name: value for name, value in turn.items() if name not in (question_key, answer_key, "system")}
    before = []
    if turn.get("system"):
        before.append({"role": "system", "content": turn["system"]})
    if turn[question_key] or not before:
        before.append({"role": "user", "content": turn[question_key]})
    return [*before, {**others, "role": "assistant", "content": turn[answer_key]}]


def alternate_roles(texts: Iterable[str]) -> tuple[Message, ...]:
    """Return the texts as alternating user and assistant messages."""
    return tuple(Message("assistant" if number % 2 else "user", text) for number, text in enumerate(texts))


def parse_paddlenlp_turns(src: Any, tgt: Any, *, asks: bool) -> tuple[Message, ...]:
    """Interleave PaddleNLP's user turns (`src`) and assistant turns (`tgt`). With `asks` the user speaks last."""
    users = _list_turn_texts(src)
    replies = _list_turn_texts(tgt)
    if not users:
        raise RowError("empty_prompt")
    if not replies and not asks:
        raise RowError("empty_response")
    expected_replies = len(users) - 1 if asks else len(users)
    if len(replies) != expected_replies:
        raise RowError("turns_mismatch", f"{len(users)} src turns and {len(replies)} tgt turns")
    alternating = chain.from_iterable(zip_longest(users, replies))
    return alternate_roles(text for text in alternating if text is not None)


def _list_turn_texts(value: Any) -> list[str]:
    """Return the texts of a value that is a list of texts, one text, or empty."""
    if isinstance(value, list):
        return [require_text(text, field="a turn") for text in value]
    if not value:
        return []
    return [require_text(value, field="a turn")]


def as_turns(prompt: Prompt) -> tuple[Message, ...]:
    """Return the turns of a prompt; plain text is one user turn."""
    if isinstance(prompt, str):
        return (Message("user", prompt),)
    return prompt


def list_prompt_images(prompt: str | Sequence[Message]) -> tuple[str, ...]:
    """Return all images of a prompt in order, as files or `data:` URLs. Each has an `<image>` in its turn's text."""
    if isinstance(prompt, str):
        return ()
    return tuple(image for turn in prompt for image in turn.extra.get("images", ()))


def split_prompt_and_response(turns: tuple[Message, ...]) -> tuple[tuple[Message, ...], Response]:
    """Split a conversation into (prompt, response). The response is the last assistant turn that is not masked."""
    answers = [index for index, turn in enumerate(turns) if turn.role == "assistant"]
    learned = [index for index in answers if turns[index].extra.get("weight") != 0]
    if not answers:
        raise RowError("no_response", "it has no assistant turn")
    if not learned:
        raise RowError("no_response", "all assistant turns are marked as not to be learned")
    return turns[: learned[-1]], message_to_response(turns[learned[-1]], turns[learned[-1] + 1 :])


def without_response(turns: tuple[Message, ...], responses: Iterable[Response]) -> tuple[Message, ...]:
    """Return the turns up to the last question: some datasets append one of the responses to it."""
    if not turns or turns[-1].role != "assistant":
        return turns
    if turns[-1].content not in [response.text for response in responses]:
        raise RowError("turns_mismatch", "the messages end with an assistant turn that is none of the responses")
    return turns[:-1]


def parse_prompt_value(value: Any) -> Prompt:
    """Parse a prompt from messages, from a transcript with role markers, or from plain text, which stays a string.

    An empty assistant turn at the end of a transcript ("\\n\\nAssistant:") is removed: the chat template adds one.
    """
    if value is None:
        raise RowError("empty_prompt", "it is null")
    if isinstance(value, list):
        return parse_messages(value)
    if not isinstance(value, str):
        raise RowError("wrong_type", f"the prompt is a {type(value).__name__}, not text")
    if _NEMO_TURN in value:
        turns = _parse_nemo_prompt(value)
    elif is_transcript(value):
        turns = tuple(turn.message for turn in split_transcript(value))
    else:
        return value
    if turns[-1].role == "assistant" and not turns[-1].content.strip():
        return turns[:-1]
    return turns


_NEMO_TURN = "<extra_id_1>"


def _parse_nemo_prompt(prompt: str) -> tuple[Message, ...]:
    """Return the turns of a prompt in NeMo's template. HelpSteer's first turn has no marker."""
    if "<extra_id_2>" in prompt:
        raise RowError("not_text", "the prompt has attributes for SteerLM (<extra_id_2>)")
    first, *rest = re.split(r"<extra_id_[01]>(System|User|Assistant)(?:\n|\Z)", prompt)
    turns = [Message(ROLES[role.lower()], text.rstrip()) for role, text in zip(rest[::2], rest[1::2], strict=True)]
    turns = [turn for turn in turns if turn.role != "system" or turn.content.strip()]
    if first.strip():
        return (Message("user", first.rstrip()), *turns)
    return tuple(turns)


def require_text(value: Any, *, field: str = "response") -> str:
    """Return the value; raise RowError if it is not text. Null becomes "", which `validate_example` rejects later."""
    if value is None:
        return ""
    if not isinstance(value, str):
        raise RowError("wrong_type", f"{field} is a {type(value).__name__}, not text")
    return value


def parse_response(value: Any, prompt_field: Any = None, *, field: str = "response") -> Response:
    """Parse a response that is a string, a message, or a list of one of them.

    After an HH prompt ("...\\n\\nAssistant:"), one leading space belongs to the marker. After a prompt in NeMo's
    template, the marker of the next turn is removed.
    """
    if isinstance(value, list) and len(value) == 1:
        value = value[0]
    if isinstance(value, list) and any(isinstance(part, str) for part in value):
        raise RowError("wrong_response_count", f"{field} has {len(value)} texts, not one")
    if isinstance(value, list | Mapping):
        turns = parse_messages(value if isinstance(value, list) else [value])
        if len(turns) != 1:
            reason = "wrong_response_count" if turns else "empty_response"
            raise RowError(reason, f"{field} has {len(turns)} turns, not one")
        if turns[0].role != "assistant":
            raise RowError("no_response", f"{field} is a {turns[0].role} turn")
        return message_to_response(turns[0])
    text = require_text(value, field=field)
    if isinstance(prompt_field, str) and prompt_field.startswith("\n\nHuman:"):
        text = text.removeprefix(" ")
    elif isinstance(prompt_field, str) and _NEMO_TURN in prompt_field:
        text = re.sub(rf"\n?{_NEMO_TURN}\s*\Z", "", text)
    return Response(text)


def message_to_response(turn: Message, later: Sequence[Message] = ()) -> Response:
    """Convert an assistant turn to a response. The `later` turns are kept only in its `meta`."""
    if turn.extra.get("images"):
        raise RowError("bad_image", "a response has an image")
    if turn.extra.get("weight") == 0:
        raise RowError("no_response", "the response is marked as not to be learned")
    meta = {}
    if later:
        meta[LATER_TURNS_KEY] = [{"role": after.role, "content": after.content} for after in later]
    return Response(turn.content, extra=turn.extra, meta=meta)


# --- several conversations with one prompt ----------------------------------------------------------------------------


def split_shared_transcripts(texts: Sequence[str]) -> tuple[tuple[Message, ...], list[Response]]:
    """Split transcripts into their shared prompt and the response of each.

    The prompt is the common prefix of whole *turns*; responses may begin with equal characters. All text after it, up
    to a final user turn, is the response, including any role marker that the model wrote itself.
    """
    parsed = [split_transcript(text) for text in texts]
    dialogues = []
    for turns in parsed:
        dialogues.append([turn.message for turn in turns])
    ends = [_end_of_last_response(dialogue) for dialogue in dialogues]
    shared = count_shared_turns([dialogue[:end] for dialogue, end in zip(dialogues, ends, strict=True)])
    responses = []
    for text, turns, dialogue, end in zip(texts, parsed, dialogues, ends, strict=True):
        if any(message.role == "user" for message in dialogue[shared:end]):
            raise RowError("diverges_before_response", f"only the first {shared} turns are shared")
        last = turns[end - 1]
        answer = Message("assistant", text[turns[shared].start : last.start + len(last.message.content)])
        responses.append(message_to_response(answer, dialogue[end:]))
    return tuple(dialogues[0][:shared]), responses


def _end_of_last_response(turns: Sequence[Message]) -> int:
    """Return the index after the last assistant turn, or the length if there is none."""
    return max((end for end, turn in enumerate(turns, 1) if turn.role == "assistant"), default=len(turns))


def count_shared_turns(conversations: Sequence[Sequence[Message]]) -> int:
    """Count the leading turns that all conversations share. The last turn of a conversation is never counted."""
    limit = min(len(turns) for turns in conversations) - 1
    shared = 0
    while shared < limit and all(turns[shared] == conversations[0][shared] for turns in conversations):
        shared += 1
    if shared == 0:
        reason = "prompts_differ" if len(conversations) > 1 else "empty_prompt"
        raise RowError(reason)
    return shared


def split_shared_conversations(
    conversations: Sequence[tuple[Message, ...]],
) -> tuple[tuple[Message, ...], list[Response]]:
    """Split conversations that differ only in their last response into (prompt, responses).

    User turns after the last response are left out.
    """
    ends = [_end_of_last_response(turns) for turns in conversations]
    answered = [turns[:end] for turns, end in zip(conversations, ends, strict=True)]
    if any(turns[-1].role != "assistant" for turns in answered if turns):
        raise RowError("no_response")
    shared = count_shared_turns(answered)
    if any(len(turns) != shared + 1 for turns in answered):
        raise RowError("diverges_before_response", f"only the first {shared} turns are shared")
    responses = [
        message_to_response(turns[end - 1], turns[end:]) for turns, end in zip(conversations, ends, strict=True)
    ]
    return answered[0][:shared], responses
