"""What a server's answer means: a model's reply, a refusal that concerns one question, or a reason to wait or to stop."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any

from preftune.language import listed, t
from preftune.runs.http import message

EMPTY, FILTERED = "empty", "filtered by the provider"
CUT, CUT_EARLY = "cut at the token limit", "cut at the token limit, before an answer"
REFUSED, TOO_LONG, FAILED = (
    "refused by the model",
    "too long for the model",
    "without an answer, since the server failed",
)
"""Reasons why a question has no whole answer."""


@dataclass(frozen=True)
class Reply:
    """What a model answered, without its thoughts. `why` is empty for a whole answer, else the reason why it is none."""

    text: str
    why: str = ""

    @property
    def from_model(self) -> bool:
        """Whether this is what the model answered, even if that is nothing; else its provider or server did not let it answer."""
        return self.why in ("", EMPTY, REFUSED) or self.is_cut

    @property
    def is_cut(self) -> bool:
        """Whether the model had more to say than its token limit allows."""
        return self.why in (CUT, CUT_EARLY)


def reasons_of(whys: Iterable[str]) -> str:
    """How many replies are not whole, by reason: `2 cut at the token limit, 1 empty`."""
    return listed(t("{n} {reason}", n, t(why)) for why, n in Counter(filter(None, whys)).most_common())


class Next(Enum):
    """What to do after an answer that is no reply."""

    wait = "the server is busy or limits the rate"
    again = "the same question may be answered now"
    skip = "this question will not be answered"
    stop = "no question will be answered"


_THOUGHTS = re.compile(
    r"\s*(?:<(think|thinking|thought|reasoning)>.*?(?:</\1>|\Z)|\[THINK\].*?(?:\[/THINK\]|\Z))", re.DOTALL
)
_END_OF_THOUGHTS = re.compile(r"</think(?:ing)?>|\[/THINK\]")
_WHOLE = (None, "", "stop", "eos", "eos_token", "stop_sequence", "end_turn", "tool_calls", "function_call")
_LENGTH = ("length", "max_tokens")


def without_thoughts(text: str) -> str:
    """The answer of a reasoning model. Its thoughts stand before it, and some chat templates open them in the prompt.

    >>> [without_thoughts(text) for text in ("<think>2?</think> 7", "2? </think>7", "<think>2 or", "7")]
    ['7', '7', '', '7']
    """
    return text[end_of_thoughts(text) :].strip()


def end_of_thoughts(text: str) -> int:
    """Where the answer begins; 0 without thoughts."""
    end = 0
    while match := _THOUGHTS.match(text, end):
        end = match.end()
    if not end and (closed := _END_OF_THOUGHTS.search(text)):
        end = closed.end()
    return end


def error_inside(answer: Any) -> Any:
    """The answer with an error in its place that a gateway put into the choice, as its model failed while it wrote; else as it is."""
    choices = answer.get("choices") if isinstance(answer, Mapping) else None
    choice = choices[0] if isinstance(choices, list) and choices else None
    return {"error": choice["error"]} if isinstance(choice, Mapping) and choice.get("error") else answer


def read_completion(answer: Any) -> Reply | None:
    """The reply in a chat completion; None if this is something else."""
    if not isinstance(answer, Mapping) or "choices" not in answer:
        return None
    choices = answer["choices"]
    if not choices:
        return Reply("", FILTERED if answer.get("prompt_filter_results") else EMPTY)
    try:
        choice, spoken = choices[0], choices[0]["message"]
        content, refusal, finish = spoken.get("content"), spoken.get("refusal"), choice.get("finish_reason")
    except (AttributeError, IndexError, KeyError, TypeError):
        return None
    if isinstance(content, list):  # parts, some of which may be thoughts
        content = "".join(
            str(part.get("text") or "")
            for part in content
            if isinstance(part, Mapping) and part.get("type") != "thinking"
        )
    text = without_thoughts(content) if isinstance(content, str) else ""
    if refusal:
        return Reply(text or str(refusal), REFUSED)
    if finish in _LENGTH:
        return Reply(text, CUT if text else CUT_EARLY)
    if finish not in _WHOLE:
        return Reply(
            text,
            FILTERED
            if finish in ("content_filter", "sensitive", "safety", "SAFETY")
            else t("ended by {finish!s:.40}", finish),
        )
    return Reply(text, "" if text else EMPTY)


_BUSY = (429, 503, 529)
_TRY_AGAIN = (408, 409, 425)
_NO_CREDIT = re.compile(
    r"insufficient_quota|billing_hard_limit|exceeded_current_quota|arrearage|余额不足"
    r"|insufficient.{0,10}balance|balance.{0,10}insufficient|credit balance is too low",
    re.I,
)
_FILTER = re.compile(
    r"content.?(filter|policy|management|exists risk)|moderation|flagged|inspection|invalid_prompt|unsafe|high risk|敏感|违规",
    re.I,
)
_LONG = re.compile(r"context.?(length|window|size)|too (long|large)|too many (input )?tokens|maximum.*tokens", re.I)
_WRONG_KEY = re.compile(
    r"(invalid|incorrect|wrong|missing).{0,20}api.?key|api.?key.{0,20}(not valid|invalid|incorrect|missing|expired)",
    re.I,
)
_NO_MODEL = re.compile(
    r"model_not_found|(invalid|unknown|no such) model|model\b.{0,80}\b(not exist|not found|not a valid|is not available)",
    re.I,
)
"""Words of the errors of OpenAI, Azure, Anthropic, Google, DeepSeek, Moonshot, Alibaba, Zhipu, OpenRouter and vLLM."""


def _all_text(answer: Any) -> str:
    """An error's message, with its code and the setting that it is about."""
    error = answer.get("error", answer) if isinstance(answer, Mapping) else None
    names = (
        [str(error[name]) for name in ("code", "type", "param") if error.get(name)]
        if isinstance(error, Mapping)
        else []
    )
    return " ".join([*names, message(answer)])


def judge_error(status: int, answer: Any, key: str) -> tuple[Next, str]:
    """What to do after an error, and why; for `Next.stop`, how to mend it. `key` is the variable with the API key."""
    text = _all_text(answer)
    if _NO_CREDIT.search(text) or status == 402:
        return Next.stop, "Add credit to the account. Everything so far is saved; repeat the command then."
    if status in _BUSY:
        return Next.wait, t("status {status}", status)
    if status >= 500 or status in _TRY_AGAIN:
        return Next.again, FAILED
    if status in (400, 403, 422, 451) and _FILTER.search(text):
        return Next.skip, FILTERED
    if status == 404 or _NO_MODEL.search(text):
        return Next.stop, "Check the address and the name of the model."
    if status in (401, 403) or (status == 400 and _WRONG_KEY.search(text)):
        return Next.stop, t("Set {key} to its API key.", key)
    if status in (400, 413, 422):
        return Next.skip, TOO_LONG if status == 413 or _LONG.search(text) else t("refused with status {status}", status)
    return Next.stop, "Check the address."


_REFUSED_SETTING = re.compile(
    r"unsupported|not support|n't support|deprecated|only the default|instead|unknown|unrecognized|unexpected"
    r"|not (?:permitted|allowed|accepted)|only \S+ is (?:allowed|accepted)",
    re.I,
)


def accepted_settings(settings: Mapping[str, Any], answer: Any) -> dict[str, Any] | None:
    """The settings without the one that this error refuses; None if it is about something else.

    Reasoning models of OpenAI take no temperature, and `max_completion_tokens` for `max_tokens`.
    """
    text = _all_text(answer)
    if not _REFUSED_SETTING.search(text):
        return None
    if "max_tokens" in settings and "max_tokens" in text:
        return {("max_completion_tokens" if name == "max_tokens" else name): value for name, value in settings.items()}
    if "temperature" in settings and "temperature" in text:
        return {name: value for name, value in settings.items() if name != "temperature"}
    return None
