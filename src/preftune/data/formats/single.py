"""Formats with one response per row, for SFT and KTO, and formats with prompts only."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from preftune.data.formats.fields import ALPACA_PROMPT, Row, alpaca_prompt, example, label, need, prompt_in, single
from preftune.data.formats.transcripts import conversation_in
from preftune.data.formats.turns import (
    as_turns,
    conversation,
    exchanges,
    messages,
    prompt_of,
    response_of,
    text_of,
    turn_fields,
    with_marks,
)
from preftune.data.reasons import RowError
from preftune.data.records import Example, Message, Response
from preftune.data.tables.values import is_missing, is_truth


def trl_completion(row: Row, labels: Sequence[str] = ()) -> Example:
    """TRL prompt-completion, for KTO with a column of `labels`. A completion of several turns ends with the response."""
    prompt, completion = need(row, "prompt", "completion")
    used = ("prompt", "completion")
    if isinstance(completion, list) and len(completion) > 1:
        return _conversation(row, (*as_turns(prompt_of(prompt)), *messages(completion)), used)
    return single(row, prompt_of(prompt), response_of(_number_as_text(completion), prompt, field="completion"), used, labels)


def _number_as_text(value: Any) -> Any:
    """An answer such as 42, which JSON and Parquet store as a number, as text. Other values are unchanged."""
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    return str(value) if is_number and not is_missing(value) else value


def chat(row: Row) -> Example:
    """`messages`, ShareGPT's `conversations` or Gemini's `contents`: the last assistant turn is the response."""
    field = _chat_field(row)
    for name in ("train_on_input", "train_on_inputs", "train_on_prompt"):
        if is_truth(row.get(name)) and label(row[name]):
            raise RowError("loss_mark", f"{name} asks to learn the prompt")
    marked = with_marks(_in_turn(row[field]), row.get("loss_mask"))
    return _conversation(row, messages(marked), (field, "loss_mask"), turn_fields(marked))


def _in_turn(turns: Any) -> Any:
    """Texts of the user and the assistant in turn, as UltraChat has them, as messages; other turns unchanged."""
    if not isinstance(turns, list) or len(turns) < 2 or not all(isinstance(text, str) for text in turns):
        return turns
    return [{"role": "assistant" if number % 2 else "user", "content": text} for number, text in enumerate(turns)]


def _chat_field(row: Row) -> str:
    name = next((name for name in ("messages", "conversations", "contents") if name in row), "messages")
    need(row, name)
    return name


def gemini(row: Row) -> Example:
    """Gemini: `contents`, whose turns have `parts`, and `systemInstruction`."""
    return chat({"system" if name in ("systemInstruction", "system_instruction") else name: value for name, value in row.items()})


def _conversation(row: Row, turns: tuple[Message, ...], used: Sequence[str], meta: Mapping[str, Any] | None = None) -> Example:
    """A record of a whole conversation."""
    return single(row, *conversation(turns), used, ("label", "kto_tag"), meta=meta or {})


def is_answered(row: Row) -> bool:
    """Whether the response is beside `messages` that end with the user."""
    return ends_with_user(row) and any(isinstance(row.get(name), str) for name in _BESIDE)


def answered(row: Row) -> Example:
    """distilabel and others: `messages` end with the user, and the response is in a column of its own."""
    (turns,) = need(row, "messages")
    name = next((name for name in _BESIDE if isinstance(row.get(name), str)), _BESIDE[0])
    return single(row, messages(turns), response_of(*need(row, name)), ("messages", name), ("label",))


_BESIDE = ("generation", "response", "completion", "output", "answer")


def whole_text(row: Row) -> Example:
    """Alpaca, Guanaco and others: a whole conversation in `text`. The last assistant turn is the response."""
    turns = conversation_in(text_of(row["text"], field="text"))
    if not turns:
        raise RowError("no_response", "no assistant turn after a user turn")
    return _conversation(row, turns, ("text",))


def plain_text(row: Row) -> Example:
    """`text` that is learned as it is: the response to an empty prompt."""
    return example(row, "", [Response(text_of(row["text"], field="text"))], ("text",))


def alpaca(row: Row) -> Example:
    """Alpaca: `instruction`, `input` and `output`, and LLaMA-Factory's `kto_tag`."""
    (output,) = need(row, "output")
    response = response_of(_number_as_text(output), field="output")
    return single(row, alpaca_prompt(row), response, (*ALPACA_PROMPT, "output"), ("label", "kto_tag"))


def src_tgt(row: Row) -> Example:
    """PaddleNLP: `src` and `tgt` are strings, or equally long lists of turns. `label` may say which of `tgt` are learned."""
    turns = exchanges(*need(row, "src", "tgt"), asks=False)
    if not isinstance(row.get("label"), list):
        return _conversation(row, turns, ("src", "tgt"))
    marks = [mark for learned in row["label"] for mark in (0, learned)]
    marked = with_marks([{"role": turn.role, "content": turn.content} for turn in turns], marks)
    return _conversation({**row, "label": None}, messages(marked), ("src", "tgt"))


def advertise_gen(row: Row) -> Example:
    """AdvertiseGen: `content` (attributes) is the prompt, `summary` the response."""
    content, summary = (text_of(value) for value in need(row, "content", "summary"))
    return single(row, (Message("user", content),), Response(summary), ("content", "summary"))


def question_answer(row: Row) -> Example:
    """GSM8K: `question` and `answer`. What the answer marks as its result is the reference answer."""
    question, answer = need(row, "question", "answer")
    prompt = messages(question) if isinstance(question, list) else as_turns(text_of(question))
    answer = text_of(str(answer) if isinstance(answer, int | float) else answer)
    reference = known_answer(row) or _result(answer)
    return single(row, prompt, Response(answer), ("question", "answer", "reference_answer"), reference_answer=reference or None)


def is_worked(row: Row) -> bool:
    """Whether `solution` is the worked answer, and `answer` only its result."""
    return isinstance(row.get("solution"), str) and len(row["solution"]) > len(str(row["answer"]))


def _result(answer: str) -> str | None:
    r"""What a worked answer marks as its result, in the last \boxed{} or in a last line after `####`; None without a mark."""
    last = answer.rpartition("####")[2].strip() if "####" in answer else ""
    return boxed(answer) or (last if "\n" not in last else "") or None


def boxed(text: str) -> str | None:
    r"""The content of the last \boxed{}, with balanced braces; "" if it is not closed, None if there is none."""
    start = text.rfind("\\boxed{")
    if start < 0:
        return None
    depth = 0
    for end in range(start + 6, len(text)):
        depth += {"{": 1, "}": -1}.get(text[end], 0)
        if not depth:
            return text[start + 7 : end].strip()
    return ""


def only_prompt(row: Row) -> Example:
    """`prompt`, Alpaca's `instruction` and `input`, or a `question`, with an optional `reference_answer` or `answer`."""
    column = next((name for name in ("prompt", "instruction") if name in row), None)
    if column is None:
        return _prompt_only(row, as_turns(text_of(*need(row, "question"), field="question")), ("question",))
    return _prompt_only(row, *prompt_in(row, column))


def chat_only(row: Row) -> Example:
    """`messages` or `conversations` that end with a user turn. Others are whole conversations."""
    field = _chat_field(row)
    turns = messages(row[field])
    return _prompt_only(row, turns, (field,)) if turns and turns[-1].role != "assistant" else chat(row)


def ends_with_user(row: Row) -> bool:
    """Whether the last of `messages` is not an assistant turn."""
    turns = row.get("messages")
    last = turns[-1] if isinstance(turns, list) and turns else None
    return isinstance(last, Mapping) and last.get("role", last.get("from")) not in ("assistant", "gpt")


def _prompt_only(row: Row, prompt: str | tuple[Message, ...], used: Sequence[str]) -> Example:
    reference, answer = known_answer(row), row.get("answer")
    if reference is None and isinstance(answer, str | int | float):
        reference = _result(str(answer)) or str(answer).strip() or None
    return example(row, prompt, (), (*used, "reference_answer"), reference_answer=reference)


def known_answer(row: Row) -> str | None:
    """The answer that a rule compares with responses. The other names are those of TRL's and verl's examples."""
    judge = row.get("reward_model")
    nested = judge.get("ground_truth") if isinstance(judge, Mapping) else None
    answers = (*(row.get(name) for name in ("reference_answer", "ground_truth", "expected_answer", "solution")), nested)
    known = next((str(answer) for answer in answers if isinstance(answer, str | int | float)), None)
    return known and (_result(known) or known)


# --- conversations as ChatGPT exports them, with the messages of each one as a tree ------------------------------------------------------

_NOT_SAID = ("user_editable_context", "model_editable_context", "thoughts", "reasoning_recap")
"""What stands between the messages, by its `content_type`: the user's settings, and summaries of thoughts."""


def is_chatgpt(row: Row) -> bool:
    """Whether `mapping` holds messages with their `parent`."""
    nodes = row["mapping"]
    return isinstance(nodes, Mapping) and any(isinstance(node, Mapping) and {"message", "parent"} <= node.keys() for node in nodes.values())


def chatgpt(row: Row) -> Example:
    """The conversation that the user saw last, up to the first picture, file or call of a tool: the export does not have these whole."""
    (nodes,) = need(row, "mapping")
    turns = []
    for message in _branch(nodes, row.get("current_node")):
        text = _text(message)
        turns.append(Message("tool" if text is None else message["author"]["role"], text or ""))
        if text is None:
            break
    return single(row, *conversation(tuple(turns)), ("mapping", "current_node"))


def _branch(nodes: Mapping[str, Any], last: Any) -> Iterator[Mapping[str, Any]]:
    """The messages from the first one to the last: each question may have been asked and answered several times."""
    place: Any = last if last in nodes else next(reversed(list(nodes)), None)
    path: list[Any] = []
    while place in nodes and len(path) < len(nodes):
        path.append(nodes[place].get("message"))
        place = nodes[place].get("parent")
    return (message for message in reversed(path) if message and _is_said(message))


def _is_said(message: Mapping[str, Any]) -> bool:
    """Whether a message is one of the conversation. Empty ones and those of the system are not shown."""
    content, about = message["content"], message.get("metadata") or {}
    hidden = message["author"]["role"] == "system" or about.get("is_visually_hidden_from_conversation")
    return not hidden and content.get("content_type") not in _NOT_SAID and content.get("parts") != [""]


def _text(message: Mapping[str, Any]) -> str | None:
    """The text of a message; None if it has something else, or if it is for a tool or from one."""
    parts = message["content"].get("parts")
    is_plain = message["author"]["role"] != "tool" and message.get("recipient", "all") == "all" and isinstance(parts, list)
    return "\n".join(parts) if is_plain and all(isinstance(part, str) for part in parts) else None
