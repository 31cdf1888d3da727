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
    """Parse TRL's prompt-completion format, for KTO with `labels`. A multi-turn completion ends with the response."""
    prompt, completion = need(row, "prompt", "completion")
    used = ("prompt", "completion")
    if isinstance(completion, list) and len(completion) > 1:
        return _conversation(row, (*as_turns(prompt_of(prompt)), *messages(completion)), used)
    return single(
        row, prompt_of(prompt), response_of(_number_as_text(completion), prompt, field="completion"), used, labels
    )


def _number_as_text(value: Any) -> Any:
    """Return a numeric answer such as 42 as text. Other values are unchanged."""
    if isinstance(value, int | float) and not isinstance(value, bool) and not is_missing(value):
        return str(value)
    return value


def chat(row: Row) -> Example:
    """Parse `messages`, ShareGPT's `conversations` or Gemini's `contents`. The last assistant turn is the response."""
    field = _chat_field(row)
    for name in ("train_on_input", "train_on_inputs", "train_on_prompt"):
        if is_truth(row.get(name)) and label(row[name]):
            raise RowError("loss_mark", f"{name} asks to learn the prompt")
    marked = with_marks(_in_turn(row[field]), row.get("loss_mask"))
    return _conversation(row, messages(marked), (field, "loss_mask"), turn_fields(marked))


def _in_turn(turns: Any) -> Any:
    """Convert alternating user and assistant texts, as in UltraChat, to messages. Other values are unchanged."""
    if not isinstance(turns, list) or len(turns) < 2 or not all(isinstance(text, str) for text in turns):
        return turns
    return [{"role": "assistant" if number % 2 else "user", "content": text} for number, text in enumerate(turns)]


def _chat_field(row: Row) -> str:
    name = next((name for name in ("messages", "conversations", "contents") if name in row), "messages")
    need(row, name)
    return name


def gemini(row: Row) -> Example:
    """Parse Gemini's `contents`, whose turns have `parts`, and `systemInstruction`."""
    renames = dict.fromkeys(("systemInstruction", "system_instruction"), "system")
    return chat({renames.get(name, name): value for name, value in row.items()})


def _conversation(
    row: Row, turns: tuple[Message, ...], used: Sequence[str], meta: Mapping[str, Any] | None = None
) -> Example:
    """Build a record from a whole conversation."""
    return single(row, *conversation(turns), used, ("label", "kto_tag"), meta=meta or {})


def is_answered(row: Row) -> bool:
    """Return whether `messages` end with the user and the response is in another column."""
    return ends_with_user(row) and any(isinstance(row.get(name), str) for name in _BESIDE)


def answered(row: Row) -> Example:
    """Parse `messages` that end with the user, and a response in a separate column (distilabel and others)."""
    (turns,) = need(row, "messages")
    name = next((name for name in _BESIDE if isinstance(row.get(name), str)), _BESIDE[0])
    return single(row, messages(turns), response_of(*need(row, name)), ("messages", name), ("label",))


_BESIDE = ("generation", "response", "completion", "output", "answer")


def whole_text(row: Row) -> Example:
    """Parse a whole conversation in `text` (Alpaca, Guanaco and others). The last assistant turn is the response."""
    turns = conversation_in(text_of(row["text"], field="text"))
    if not turns:
        raise RowError("no_response", "no assistant turn after a user turn")
    return _conversation(row, turns, ("text",))


def plain_text(row: Row) -> Example:
    """Parse `text` for continued pretraining, as the response to an empty prompt."""
    return example(row, "", [Response(text_of(row["text"], field="text"))], ("text",))


def alpaca(row: Row) -> Example:
    """Parse Alpaca's `instruction`, `input` and `output`, and LLaMA-Factory's `kto_tag`."""
    (output,) = need(row, "output")
    response = response_of(_number_as_text(output), field="output")
    return single(row, alpaca_prompt(row), response, (*ALPACA_PROMPT, "output"), ("label", "kto_tag"))


def src_tgt(row: Row) -> Example:
    """Parse PaddleNLP's `src` and `tgt`: strings, or equally long lists of turns.

    `label` may be a loss mask for `tgt`.
    """
    turns = exchanges(*need(row, "src", "tgt"), asks=False)
    if not isinstance(row.get("label"), list):
        return _conversation(row, turns, ("src", "tgt"))
    marks = [mark for learned in row["label"] for mark in (0, learned)]
    marked = with_marks([{"role": turn.role, "content": turn.content} for turn in turns], marks)
    return _conversation({**row, "label": None}, messages(marked), ("src", "tgt"))


def advertise_gen(row: Row) -> Example:
    """Parse AdvertiseGen: `content` (attributes) is the prompt, `summary` the response."""
    content, summary = (text_of(value) for value in need(row, "content", "summary"))
    return single(row, (Message("user", content),), Response(summary), ("content", "summary"))


def question_answer(row: Row) -> Example:
    """Parse GSM8K's `question` and `answer`. The final result marked in the answer is the reference answer."""
    question, answer = need(row, "question", "answer")
    if isinstance(question, list):
        prompt = messages(question)
    else:
        prompt = as_turns(text_of(question))
    if isinstance(answer, int | float):
        answer = str(answer)
    answer = text_of(answer)
    reference = known_answer(row) or _result(answer)
    return single(
        row, prompt, Response(answer), ("question", "answer", "reference_answer"), reference_answer=reference or None
    )


def is_worked(row: Row) -> bool:
    """Return whether `solution` is the worked answer, and `answer` only its result."""
    return isinstance(row.get("solution"), str) and len(row["solution"]) > len(str(row["answer"]))


def _result(answer: str) -> str | None:
    r"""Return the result of a worked answer: its last \boxed{}, or a last line after `####`; None if it has neither."""
    if result := boxed(answer):
        return result
    _, marker, last = answer.rpartition("####")
    last = last.strip()
    if marker and last and "\n" not in last:
        return last
    return None


def boxed(text: str) -> str | None:
    r"""Return the content of the last \boxed{}, with balanced braces; "" if it is not closed, None if there is none."""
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
    """Parse `prompt`, Alpaca's `instruction` and `input`, or `question`, with any `reference_answer` or `answer`."""
    column = next((name for name in ("prompt", "instruction") if name in row), None)
    if column is None:
        return _prompt_only(row, as_turns(text_of(*need(row, "question"), field="question")), ("question",))
    return _prompt_only(row, *prompt_in(row, column))


def chat_only(row: Row) -> Example:
    """Parse `messages` or `conversations` as a prompt if they end with a user turn, else as a whole conversation."""
    field = _chat_field(row)
    turns = messages(row[field])
    if turns and turns[-1].role != "assistant":
        return _prompt_only(row, turns, (field,))
    return chat(row)


def ends_with_user(row: Row) -> bool:
    """Return whether the last of `messages` is not an assistant turn."""
    turns = row.get("messages")
    if not isinstance(turns, list) or not turns:
        return False
    last = turns[-1]
    return isinstance(last, Mapping) and last.get("role", last.get("from")) not in ("assistant", "gpt")


def _prompt_only(row: Row, prompt: str | tuple[Message, ...], used: Sequence[str]) -> Example:
    reference = known_answer(row)
    answer = row.get("answer")
    if reference is None and isinstance(answer, str | int | float):
        reference = _result(str(answer)) or str(answer).strip() or None
    return example(row, prompt, (), (*used, "reference_answer"), reference_answer=reference)


def known_answer(row: Row) -> str | None:
    """Return the ground truth for verifiable rewards, also under the column names of TRL's and verl's examples."""
    answers = [row.get(name) for name in ("reference_answer", "ground_truth", "expected_answer", "solution")]
    reward_model = row.get("reward_model")
    if isinstance(reward_model, Mapping):
        answers.append(reward_model.get("ground_truth"))
    for answer in answers:
        if isinstance(answer, str | int | float):
            return _result(str(answer)) or str(answer)
    return None


# --- ChatGPT exports, in which the messages of a conversation form a tree ---------------------------------------------

_NOT_SAID = ("user_editable_context", "model_editable_context", "thoughts", "reasoning_recap")
"""The `content_type` of nodes that are not messages: the user's settings, and reasoning summaries."""


def is_chatgpt(row: Row) -> bool:
    """Return whether `mapping` holds messages with their `parent`."""
    nodes = row["mapping"]
    return isinstance(nodes, Mapping) and any(
        isinstance(node, Mapping) and {"message", "parent"} <= node.keys() for node in nodes.values()
    )


def chatgpt(row: Row) -> Example:
    """Parse the branch that the user saw last, up to the first image, file or tool call, which are not exported."""
    (nodes,) = need(row, "mapping")
    turns = []
    for message in _branch(nodes, row.get("current_node")):
        text = _text(message)
        if text is None:
            turns.append(Message("tool", ""))
            break
        turns.append(Message(message["author"]["role"], text))
    return single(row, *conversation(tuple(turns)), ("mapping", "current_node"))


def _branch(nodes: Mapping[str, Any], last: Any) -> Iterator[Mapping[str, Any]]:
    """Yield the messages from the root to `last`. The tree branches where a turn was edited or regenerated."""
    place = last
    if place not in nodes:
        place = next(reversed(list(nodes)), None)
    path: list[Any] = []
    while place in nodes and len(path) < len(nodes):
        path.append(nodes[place].get("message"))
        place = nodes[place].get("parent")
    return (message for message in reversed(path) if message and _is_said(message))


def _is_said(message: Mapping[str, Any]) -> bool:
    """Return whether a message is shown in the conversation. Empty ones and system messages are not."""
    content = message["content"]
    metadata = message.get("metadata") or {}
    hidden = message["author"]["role"] == "system" or metadata.get("is_visually_hidden_from_conversation")
    return not hidden and content.get("content_type") not in _NOT_SAID and content.get("parts") != [""]


def _text(message: Mapping[str, Any]) -> str | None:
    """Return the text of a message; None if it has something else, or if it is for a tool or from one."""
    parts = message["content"].get("parts")
    if message["author"]["role"] == "tool" or message.get("recipient", "all") != "all":
        return None
    if not isinstance(parts, list) or not all(isinstance(part, str) for part in parts):
        return None
    return "\n".join(parts)
