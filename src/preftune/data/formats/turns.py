"""Lists of messages in any dialect as `Message`s, prompts and responses, with unchanged text."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import zip_longest
from typing import Any

from preftune.data.formats.tools import CALLS, TEXTS, TURN_FIELDS, calls_in, said, turn_extra
from preftune.data.formats.transcripts import ROLES, conversation_in, is_transcript, transcript
from preftune.data.reasons import RowError
from preftune.data.records import Message, Response
from preftune.data.tables.values import number

# --- marks of what SFT learns: all become `weight: 0` in the `extra` of a turn -----------------------------------------------------------

_LEARNED = ("loss", "train", "training", "trainable", "loss_mask", "weight", "loss_weight", "output_with_loss")
_RANGES = ("train_detail", "training_detail")
MARKS = (*_LEARNED, *_RANGES, "masked")
"""Fields of a turn in ms-swift, axolotl, verl, OpenAI, LLaMA-Factory, XTuner and torchtune."""


def weight(turn: Mapping[str, Any], role: str, text: str) -> dict[str, int]:
    """`{"weight": 0}` for an assistant turn that is marked as not to be learned, else nothing. Unmarked assistant turns are learned."""
    shares = [_share(turn[name], name) for name in _LEARNED if turn.get(name) is not None]
    shares += [1 - _share(turn["masked"], "masked")] if turn.get("masked") is not None else []
    shares += [_part(turn[name], text, name) for name in _RANGES if turn.get(name)]
    if role != "assistant":
        if any(shares):
            raise RowError("loss_mark", f"a {role} turn is marked to be learned")
        return {}
    return {"weight": 0} if 0 in shares else {}


def _share(value: Any, name: str) -> int:
    """1 for a turn to learn, 0 for another."""
    try:
        share = number({"true": 1, "false": 0}.get(str(value).lower(), value))
    except ValueError:
        share = None
    if share not in (0, 1):
        raise RowError("loss_mark", f"{name} is {value!r}")
    return int(share)


def _part(ranges: Any, text: str, name: str) -> int:
    """axolotl's ranges of characters: 1 if they cover the whole text, 0 if they leave out all of it."""
    marked = [(part["begin_offset"], part["end_offset"], _share(part["train"], name)) for part in ranges]
    if not any(learned for *_, learned in marked):
        return 0
    covered = 0
    for begin, end, learned in sorted(marked):
        covered = max(covered, end + 1) if begin <= covered and learned else -1
    if covered < len(text):
        raise RowError("loss_mark", f"{name} marks a part of a turn")
    return 1


def with_marks(turns: Any, marks: Any) -> Any:
    """The turns of a row with the marks that its list `loss_mask` has for them."""
    if not isinstance(marks, Sequence) or isinstance(marks, str) or not isinstance(turns, list):
        return turns
    first = turns[0] if turns and isinstance(turns[0], Mapping) else {}
    skipped = len(turns) - len(marks)
    if skipped not in (0, 1) or (skipped and first.get("role", first.get("from")) != "system"):
        raise RowError("loss_mark", f"loss_mask has {len(marks)} entries for {len(turns)} turns")
    return [*turns[:skipped], *({**turn, "loss_mask": mark} for turn, mark in zip(turns[skipped:], marks, strict=True))]


# --- messages, prompts and responses -----------------------------------------------------------------------------------------------------

Prompt = str | tuple[Message, ...]
LATER = "later_turns"
"""In the `meta` of a response: the turns of its conversation that came after it."""

_EXCHANGES = (("human", "assistant"), ("user", "assistant"), ("input", "output"), ("prompt", "response"))
"""Fields of data sets that write a question and its answer as one turn."""


def messages(turns: Any) -> tuple[Message, ...]:
    """The messages of a list. Calls of tools that follow each other, or an assistant's text, are one turn, as templates write them."""
    if isinstance(turns, str) and (spoken := conversation_in(turns)):
        return spoken
    if not isinstance(turns, list):
        said = f"the text {turns[:40]!r}" if isinstance(turns, str) else f"a {type(turns).__name__}"
        raise RowError("wrong_type", f"a conversation is {said}, not a list of turns")
    whole: list[Message] = []
    for turn in single_turns(turns):
        read = _read(turn)
        before = whole[-1] if whole else None
        if before and before.role == "assistant" and _role(turn) in CALLS and before.extra.get("weight") == read[0].extra.get("weight"):
            calls = [*before.extra.get("tool_calls", ()), *read[0].extra.get("tool_calls", ())]
            text = before.content + read[0].content
            whole[-1] = replace(before, content=text, extra={**before.extra, "tool_calls": calls} if calls else before.extra)
        else:
            whole += read
    return tuple(whole)


def _read(turn: Any) -> list[Message]:
    """The messages of one turn: Anthropic's and Gemini's user turns also hold results of tools."""
    if not isinstance(turn, Mapping):
        raise RowError("wrong_type", f"a turn is a {type(turn).__name__}, not an object with role and content")
    name = _role(turn)
    if name not in ROLES and not turn.get(_speaker(turn)):
        raise RowError("missing_field", f"a turn has no role; it has {', '.join(map(str, turn))}")
    if name not in ROLES:
        raise RowError("unknown_role", repr(turn.get(_speaker(turn))))
    role = ROLES[name]
    if not any(field in turn for field in (*TEXTS, *TURN_FIELDS)):
        raise RowError("missing_field", f"a turn has no content; it has {', '.join(map(str, turn))}")
    whole = said(turn, role)
    if name in CALLS and (calls := calls_in(whole.text)):
        whole.calls, whole.text = calls, ""  # the text was the call
    results = [Message("tool", text, extra) for text, extra in whole.results]
    extra = turn_extra(turn, role, whole) | weight(turn, role, whole.text)
    return results if results and not whole.text and not extra else [*results, Message(role, whole.text, extra)]


def _role(turn: Mapping[str, Any]) -> str:
    role = turn.get(_speaker(turn))
    return role.strip().lower() if isinstance(role, str) else ""


def turn_role(turn: Mapping[str, Any]) -> str | None:
    """Return the role of a turn in any dialect; None if it has no known role."""
    return ROLES.get(_role(turn))


def is_learned(turn: Mapping[str, Any]) -> bool:
    """Whether an assistant turn has no mark that excludes it from the loss."""
    return not weight(turn, "assistant", said(turn, "assistant").text)


def _speaker(turn: Mapping[str, Any]) -> str:
    """The field of a turn that says who speaks."""
    named = next((field for field in ("role", "from", "speaker", "sender", "sender_name") if turn.get(field)), None)
    return named or ("type" if turn.get("type") in ("human", "ai", "system", "tool") else "role")  # LangChain


def turn_fields(turns: Any) -> dict[str, list[dict[str, Any]]]:
    """Other fields of the turns (a name, an id) with the index of the turn, for `meta`; nothing if there are none."""
    known = {"role", "from", *TEXTS, *TURN_FIELDS, *MARKS}
    extras = []
    for index, turn in enumerate(single_turns(turns) if isinstance(turns, list) else ()):
        read = known | {"tool_call_id", "name"} if ROLES[_role(turn)] == "tool" else known
        more = {key: value for key, value in turn.items() if key not in {*read, _speaker(turn)} and value not in (None, [])}
        if more:
            extras.append({"turn": index, **more})
    return {"turn_fields": extras} if extras else {}


def single_turns(turns: list[Any]) -> list[Any]:
    """The turns, where some data sets write a question and its answer as one: {"human": ..., "assistant": ...}."""
    if turns and all(isinstance(turn, Mapping) and "Role" in turn for turn in turns):  # as .NET writes them
        return [{str(name).lower(): value for name, value in turn.items()} for turn in turns]
    for asked, answered in _EXCHANGES:
        if turns and all(isinstance(turn, Mapping) and asked in turn and answered in turn for turn in turns):
            return [single for turn in turns for single in _exchange(turn, asked, answered)]
    return turns


def _exchange(turn: Mapping[str, Any], asked: str, answered: str) -> list[dict[str, Any]]:
    """System, question and answer; other fields belong to the answer."""
    more = {name: value for name, value in turn.items() if name not in (asked, answered, "system")}
    system = [{"role": "system", "content": turn["system"]}] if turn.get("system") else []
    question = [{"role": "user", "content": turn[asked]}] if turn[asked] or not system else []
    return [*system, *question, {**more, "role": "assistant", "content": turn[answered]}]


def in_turn(texts: Iterable[str]) -> tuple[Message, ...]:
    """What the user and the assistant said in turn."""
    return tuple(Message("assistant" if number % 2 else "user", text) for number, text in enumerate(texts))


def exchanges(src: Any, tgt: Any, *, asks: bool) -> tuple[Message, ...]:
    """PaddleNLP's turns: `src` has those of the user, `tgt` those of the assistant, each a text or a list. With `asks` the user is last."""
    several = lambda value: value if isinstance(value, list) else [value] if value else []
    users, replies = ([text_of(text, field="a turn") for text in several(value)] for value in (src, tgt))
    if not users or not (replies or asks):
        raise RowError("empty_response" if users else "empty_prompt")
    if len(users) != len(replies) + asks:
        raise RowError("turns_mismatch", f"{len(users)} src turns and {len(replies)} tgt turns")
    return in_turn(text for exchange in zip_longest(users, replies) for text in exchange if text is not None)


def as_turns(prompt: Prompt) -> tuple[Message, ...]:
    """The turns of a prompt; plain text is one user turn."""
    return (Message("user", prompt),) if isinstance(prompt, str) else prompt


def images_in(prompt: str | Sequence[Message]) -> tuple[str, ...]:
    """All images of a prompt, in order: files or `data:` addresses. In the text of its turn each has an `<image>`."""
    return () if isinstance(prompt, str) else tuple(image for turn in prompt for image in turn.extra.get("images", ()))


def conversation(turns: tuple[Message, ...]) -> tuple[tuple[Message, ...], Response]:
    """(prompt, response) of a conversation. The response is its last assistant turn that is learned."""
    answers = [index for index, turn in enumerate(turns) if turn.role == "assistant"]
    learned = [index for index in answers if turns[index].extra.get("weight") != 0]
    if not learned:
        raise RowError("no_response", "all assistant turns are marked as not to be learned" if answers else "it has no assistant turn")
    return turns[: learned[-1]], response_from(turns[learned[-1]], turns[learned[-1] + 1 :])


def without_response(turns: tuple[Message, ...], responses: Iterable[Response]) -> tuple[Message, ...]:
    """The turns up to the last question: some data sets write one of the responses behind it."""
    if not turns or turns[-1].role != "assistant":
        return turns
    if turns[-1].content not in [response.text for response in responses]:
        raise RowError("turns_mismatch", "the messages end with an assistant turn that is none of the responses")
    return turns[:-1]


def prompt_of(value: Any) -> Prompt:
    """A prompt from messages, from a transcript with role markers, or from plain text, which stays a string.

    An empty assistant turn at the end of a transcript ("\\n\\nAssistant:") is removed: the chat template adds its own.
    """
    if value is None:
        raise RowError("empty_prompt", "it is null")
    if isinstance(value, list):
        return messages(value)
    if not isinstance(value, str):
        raise RowError("wrong_type", f"the prompt is a {type(value).__name__}, not text")
    if _NEMO_TURN in value:
        turns = _nemo(value)
    elif is_transcript(value):
        turns = tuple(turn.message for turn in transcript(value))
    else:
        return value
    cue = turns[-1].role == "assistant" and not turns[-1].content.strip()
    return turns[:-1] if cue else turns


_NEMO_TURN = "<extra_id_1>"


def _nemo(prompt: str) -> tuple[Message, ...]:
    """The turns of a prompt in NeMo's template. HelpSteer's first turn has no marker."""
    if "<extra_id_2>" in prompt:
        raise RowError("not_text", "the prompt has attributes for SteerLM (<extra_id_2>)")
    first, *rest = re.split(r"<extra_id_[01]>(System|User|Assistant)(?:\n|\Z)", prompt)
    turns = [Message(ROLES[role.lower()], text.rstrip()) for role, text in zip(rest[::2], rest[1::2], strict=True)]
    opening = [Message("user", first.rstrip())] if first.strip() else []
    return (*opening, *(turn for turn in turns if turn.role != "system" or turn.content.strip()))


def text_of(value: Any, *, field: str = "response") -> str:
    """The value, if it is text. Null becomes "", which `checked` refuses later."""
    if value is None:
        return ""
    if not isinstance(value, str):
        raise RowError("wrong_type", f"{field} is a {type(value).__name__}, not text")
    return value


def response_of(value: Any, prompt_field: Any = None, *, field: str = "response") -> Response:
    """A response that is a string, a message, or a list of one of them.

    After an HH prompt ("...\\n\\nAssistant:") one space at the beginning belongs to the marker. After one in NeMo's template, the marker of
    the next turn is removed.
    """
    if isinstance(value, list) and len(value) == 1:
        value = value[0]
    if isinstance(value, list) and any(isinstance(part, str) for part in value):
        raise RowError("wrong_response_count", f"{field} has {len(value)} texts, not one")
    if isinstance(value, list | Mapping):
        turns = messages(value if isinstance(value, list) else [value])
        if len(turns) != 1:
            raise RowError("wrong_response_count" if turns else "empty_response", f"{field} has {len(turns)} turns, not one")
        if turns[0].role != "assistant":
            raise RowError("no_response", f"{field} is a {turns[0].role} turn")
        return response_from(turns[0])
    text = text_of(value, field=field)
    if isinstance(prompt_field, str) and prompt_field.startswith("\n\nHuman:"):
        text = text.removeprefix(" ")
    elif isinstance(prompt_field, str) and _NEMO_TURN in prompt_field:
        text = re.sub(rf"\n?{_NEMO_TURN}\s*\Z", "", text)
    return Response(text)


def response_from(turn: Message, later: Sequence[Message] = ()) -> Response:
    """An assistant turn as a response. The turns after it are left out; its `meta` has them."""
    if turn.extra.get("images"):
        raise RowError("bad_image", "a response has an image")
    if turn.extra.get("weight") == 0:
        raise RowError("no_response", "the response is marked as not to be learned")
    meta = {LATER: [{"role": after.role, "content": after.content} for after in later]} if later else {}
    return Response(turn.content, extra=turn.extra, meta=meta)


# --- several conversations with one prompt -------------------------------------------------------------------------------------


def transcripts(texts: Sequence[str]) -> tuple[tuple[Message, ...], list[Response]]:
    """Split transcripts into their shared prompt and the response of each.

    The prompt is all first *turns* that are equal; responses may begin with equal characters. All text after it is the response, also
    a role marker that the model wrote itself, up to a last user turn.
    """
    turns = [transcript(text) for text in texts]
    ends = [_end([turn.message for turn in conversation]) for conversation in turns]
    shared = shared_turns([[turn.message for turn in conversation[:end]] for conversation, end in zip(turns, ends, strict=True)])
    responses = []
    for text, conversation, end in zip(texts, turns, ends, strict=True):
        if any(turn.message.role == "user" for turn in conversation[shared:end]):
            raise RowError("diverges_before_response", f"only the first {shared} turns are shared")
        last = conversation[end - 1]
        whole = Message("assistant", text[conversation[shared].start : last.start + len(last.message.content)])
        responses.append(response_from(whole, [turn.message for turn in conversation[end:]]))
    return tuple(turn.message for turn in turns[0][:shared]), responses


def _end(turns: Sequence[Message]) -> int:
    """Where a conversation ends without the turns after its last response."""
    return max((n for n, turn in enumerate(turns, 1) if turn.role == "assistant"), default=len(turns))


def shared_turns(conversations: Sequence[Sequence[Message]]) -> int:
    """Number of equal first turns. The last turn of a conversation is never counted."""
    limit = min(len(turns) for turns in conversations) - 1
    shared = 0
    while shared < limit and all(turns[shared] == conversations[0][shared] for turns in conversations):
        shared += 1
    if shared == 0:
        raise RowError("prompts_differ" if len(conversations) > 1 else "empty_prompt")
    return shared


def last_turns(conversations: Sequence[tuple[Message, ...]]) -> tuple[tuple[Message, ...], list[Response]]:
    """(prompt, responses) of conversations that differ in their last response alone.

    User turns after the last response are left out.
    """
    ends = [_end(turns) for turns in conversations]
    answered = [turns[:end] for turns, end in zip(conversations, ends, strict=True)]
    if any(turns[-1].role != "assistant" for turns in answered if turns):
        raise RowError("no_response")
    shared = shared_turns(answered)
    if any(len(turns) != shared + 1 for turns in answered):
        raise RowError("diverges_before_response", f"only the first {shared} turns are shared")
    return answered[0][:shared], [response_from(turns[end - 1], turns[end:]) for turns, end in zip(conversations, ends, strict=True)]
