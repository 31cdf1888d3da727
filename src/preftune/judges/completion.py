"""Parsing of chat completions, and classification of API errors into wait, retry, skip and stop."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any

from preftune.data.packing.reasoning import find_answer_start as find_answer_start
from preftune.language import listed, t
from preftune.utils.http import extract_error_message

# Reasons why a request has no complete answer.
EMPTY = "empty"
FILTERED = "filtered by the provider"
CUT = "cut at the token limit"
CUT_EARLY = "cut at the token limit, before an answer"
REFUSED = "refused by the model"
TOO_LONG = "too long for the model"
FAILED = "without an answer, since the server failed"


@dataclass(frozen=True)
class Reply:
    """A model's answer without its reasoning. `why` is empty if it is complete, and otherwise gives the reason."""

    text: str
    why: str = ""

    @property
    def from_model(self) -> bool:
        """Whether the model produced this reply, even if empty, rather than being blocked by provider or server."""
        return self.why in ("", EMPTY, REFUSED) or self.is_cut

    @property
    def is_cut(self) -> bool:
        """Whether the token limit truncated the reply."""
        return self.why in (CUT, CUT_EARLY)


def summarize_incomplete_replies(whys: Iterable[str]) -> str:
    """Count incomplete replies by reason, as in `2 cut at the token limit, 1 empty`."""
    return listed(t("{n} {reason}", n, t(why)) for why, n in Counter(filter(None, whys)).most_common())


class ErrorAction(Enum):
    """What to do after an API error."""

    wait = "the server is busy or limits the rate"
    again = "the same question may be answered now"
    skip = "this question will not be answered"
    stop = "no question will be answered"


_NORMAL_FINISH_REASONS = (
    None,
    "",
    "stop",
    "eos",
    "eos_token",
    "stop_sequence",
    "end_turn",
    "tool_calls",
    "function_call",
)
_LENGTH_FINISH_REASONS = ("length", "max_tokens")


def strip_reasoning(text: str) -> str:
    """Return the answer without the reasoning before it. Some chat templates open the reasoning in the prompt.

    >>> [strip_reasoning(text) for text in ("<think>2?</think> 7", "2? </think>7", "<think>2 or", "7")]
    ['7', '7', '', '7']
    """
    return text[find_answer_start(text) :].strip()


def lift_choice_error(answer: Any) -> Any:
    """Lift an error that a gateway put into the first choice, when its model failed midway, to the top level."""
    choices = answer.get("choices") if isinstance(answer, Mapping) else None
    if not isinstance(choices, list) or not choices:
        return answer
    if isinstance(choices[0], Mapping) and choices[0].get("error"):
        return {"error": choices[0]["error"]}
    return answer


def parse_chat_completion(answer: Any) -> Reply | None:
    """Parse a chat completion. Returns None for any other response."""
    if not isinstance(answer, Mapping) or "choices" not in answer:
        return None
    choices = answer["choices"]
    if not choices:
        return Reply("", FILTERED if answer.get("prompt_filter_results") else EMPTY)
    try:
        content = choices[0]["message"].get("content")
        refusal = choices[0]["message"].get("refusal")
        finish = choices[0].get("finish_reason")
    except (AttributeError, IndexError, KeyError, TypeError):
        return None
    if isinstance(content, list):  # content parts, some of which may be reasoning
        content = "".join(
            str(part.get("text") or "")
            for part in content
            if isinstance(part, Mapping) and part.get("type") != "thinking"
        )
    text = strip_reasoning(content) if isinstance(content, str) else ""
    if refusal:
        return Reply(text or str(refusal), REFUSED)
    if finish in _LENGTH_FINISH_REASONS:
        return Reply(text, CUT if text else CUT_EARLY)
    if finish in ("content_filter", "sensitive", "safety", "SAFETY"):
        return Reply(text, FILTERED)
    if finish not in _NORMAL_FINISH_REASONS:
        return Reply(text, t("ended by {finish!s:.40}", finish))
    return Reply(text, "" if text else EMPTY)


_BUSY = (429, 503, 529)
_TRY_AGAIN = (408, 409, 425)
_NO_CREDIT = re.compile(
    r"insufficient_quota|billing_hard_limit|exceeded_current_quota|arrearage|余额不足"
    r"|insufficient.{0,10}balance|balance.{0,10}insufficient|credit balance is too low",
    re.I,
)
_FILTER = re.compile(
    r"content.?(filter|policy|management|exists risk)|moderation|flagged|inspection|invalid_prompt|unsafe|high risk"
    r"|敏感|违规",
    re.I,
)
_LONG = re.compile(r"context.?(length|window|size)|too (long|large)|too many (input )?tokens|maximum.*tokens", re.I)
_WRONG_KEY = re.compile(
    r"(invalid|incorrect|wrong|missing).{0,20}api.?key|api.?key.{0,20}(not valid|invalid|incorrect|missing|expired)",
    re.I,
)
_NO_MODEL = re.compile(
    r"model_not_found|(invalid|unknown|no such) model"
    r"|model\b.{0,80}\b(not exist|not found|not a valid|is not available)",
    re.I,
)
"""Error wordings of OpenAI, Azure, Anthropic, Google, DeepSeek, Moonshot, Alibaba, Zhipu, OpenRouter and vLLM."""


def _format_error(answer: Any) -> str:
    """Return an error's code, type, parameter and message as one text."""
    error = answer.get("error", answer) if isinstance(answer, Mapping) else None
    names = []
    if isinstance(error, Mapping):
        names = [str(error[name]) for name in ("code", "type", "param") if error.get(name)]
    return " ".join([*names, extract_error_message(answer)])


def classify_api_error(status: int, answer: Any, key: str) -> tuple[ErrorAction, str]:
    """Return what to do after an API error, and why (for `stop`: the fix). `key` names the API key's variable."""
    text = _format_error(answer)
    if _NO_CREDIT.search(text) or status == 402:
        return ErrorAction.stop, "Add credit to the account. Everything so far is saved; repeat the command then."
    if status in _BUSY:
        return ErrorAction.wait, t("status {status}", status)
    if status >= 500 or status in _TRY_AGAIN:
        return ErrorAction.again, FAILED
    if status in (400, 403, 422, 451) and _FILTER.search(text):
        return ErrorAction.skip, FILTERED
    if status == 404 or _NO_MODEL.search(text):
        return ErrorAction.stop, "Check the address and the name of the model."
    if status in (401, 403) or (status == 400 and _WRONG_KEY.search(text)):
        return ErrorAction.stop, t("Set {key} to its API key.", key)
    if status == 413 or (status in (400, 422) and _LONG.search(text)):
        return ErrorAction.skip, TOO_LONG
    if status in (400, 422):
        return ErrorAction.skip, t("refused with status {status}", status)
    return ErrorAction.stop, "Check the address."


_REFUSED_SETTING = re.compile(
    r"unsupported|not support|n't support|deprecated|only the default|instead|unknown|unrecognized|unexpected"
    r"|not (?:permitted|allowed|accepted)|only \S+ is (?:allowed|accepted)",
    re.I,
)


def drop_rejected_setting(settings: Mapping[str, Any], answer: Any) -> dict[str, Any] | None:
    """Return the settings without the one that this error rejects, or None if the error is about something else.

    OpenAI's reasoning models take no temperature, and `max_completion_tokens` instead of `max_tokens`.
    """
    text = _format_error(answer)
    if not _REFUSED_SETTING.search(text):
        return None
    if "max_tokens" in settings and "max_tokens" in text:
        return {("max_completion_tokens" if name == "max_tokens" else name): value for name, value in settings.items()}
    if "temperature" in settings and "temperature" in text:
        return {name: value for name, value in settings.items() if name != "temperature"}
    return None
