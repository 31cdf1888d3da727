"""What `preftune serve` is asked for. Of OpenAI's API each setting is honoured, changes nothing in an answer, or is refused."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from typing import Annotated, Any

import numpy as np
from pydantic import BaseModel, ConfigDict, Field

from preftune.data.formats.own import own
from preftune.data.formats.tools import tools_of
from preftune.data.formats.turns import images_in, messages
from preftune.data.images import with_images
from preftune.data.reasons import RowError, meaning
from preftune.data.records import Example, Response
from preftune.errors import UserError
from preftune.judges.classifier import Classifier
from preftune.judges.judge import Judge, ask

DEFAULT_CONTINUATION = 16
"""Tokens that continue a text where a request does not say how many, as in OpenAI's API."""
_NO_EFFECT = {
    "user",
    "metadata",
    "service_tier",
    "safety_identifier",
    "prompt_cache_key",
    "prompt_cache_retention",
    "prediction",
}
"""Settings that change no answer: they are about accounts, costs and speed."""
_OFF: dict[str, Any] = {
    "frequency_penalty": 0,
    "presence_penalty": 0,
    "logit_bias": {},
    "logprobs": False,
    "top_logprobs": 0,
    "store": False,
    "echo": False,
    "suffix": "",
    "best_of": 1,
    "functions": [],
    "function_call": "none",
    "modalities": ["text"],
    "response_format": {"type": "text"},
    "verbosity": "medium",
}
"""Settings that are not supported, with the value that asks for nothing."""
_ELSEWHERE = "Leave it out, or serve the model with vLLM, whose command `preftune serve` prints."


class StreamOptions(BaseModel):
    """What a stream has beside the answer."""

    include_usage: bool = False


class AnswerRequest(BaseModel):
    """What both kinds of requests have."""

    model_config = ConfigDict(extra="allow")

    model: str
    temperature: float | None = Field(default=None, ge=0, le=2)
    top_p: float | None = Field(default=None, gt=0, le=1)
    top_k: int | None = Field(default=None, ge=-1)
    min_p: float | None = Field(default=None, ge=0, le=1)
    repetition_penalty: float | None = Field(default=None, gt=0)
    max_tokens: int | None = Field(default=None, ge=1)
    stop: str | list[str] | None = None
    seed: int | None = None
    n: int | None = Field(default=None, ge=1, le=128)
    stream: bool | None = None
    stream_options: StreamOptions | None = None

    def require_supported(self) -> None:
        """Raise UserError for a setting that would change the answer and is not supported."""
        for name, value in (self.model_extra or {}).items():
            off = name in _OFF and value == _OFF[name] and isinstance(value, bool) == isinstance(_OFF[name], bool)
            if not (value is None or off or name in _NO_EFFECT):
                raise UserError("this setting is not supported", where=name, fix=_ELSEWHERE)

    def sampling(self, longest: int | None) -> dict[str, Any]:
        """The settings as the model's process takes them. Without `longest` an answer may fill the model's context."""
        chosen = {
            "top_p": self.top_p,
            "min_p": self.min_p,
            "repetition_penalty": self.repetition_penalty,
            "max_new_tokens": longest,
        }
        return {name: value for name, value in chosen.items() if value is not None} | {
            "temperature": 1.0 if self.temperature is None else self.temperature,
            "top_k": max(0, self.top_k or 0),  # vLLM's -1 is off
            "stop": [self.stop] if isinstance(self.stop, str) else self.stop or [],
            "seed": secrets.randbelow(2**31) if self.seed is None else self.seed % 2**63,
        }


class TextRequest(AnswerRequest):
    """A request to continue a text, or each of several, as it stands, without the chat template."""

    prompt: str | Annotated[list[str], Field(min_length=1)]


class ChatRequest(AnswerRequest):
    """A request for an answer to a conversation."""

    messages: Annotated[list[dict[str, Any]], Field(min_length=1)]
    max_completion_tokens: int | None = Field(default=None, ge=1)
    tools: list[dict[str, Any]] | None = None
    tool_choice: str | dict[str, Any] | None = None
    parallel_tool_calls: bool | None = None

    def turns(self) -> list[dict[str, Any]]:
        """The conversation as the models get it. Raises UserError for what is neither text nor an image in the request itself."""
        try:
            turns = with_images(Example(messages(self.messages), ()), {}).prompt
        except RowError as error:
            raise UserError(": ".join(filter(None, (meaning(error.reason), error.detail))), where="messages") from None
        if any(not image.startswith("data:") for image in images_in(turns)):
            raise UserError(
                "an image is no `data:` address",
                where="messages",
                fix="Send the image itself: data:image/png;base64,...",
            )
        assert not isinstance(turns, str)
        names = {
            call.get("id"): call["function"]["name"] for turn in turns for call in turn.extra.get("tool_calls", ())
        }
        named = lambda extra: {"name": names[extra["tool_call_id"]]} if extra.get("tool_call_id") in names else {}
        return [{"role": turn.role, "content": turn.content, **named(turn.extra), **turn.extra} for turn in turns]

    def shown_tools(self) -> tuple[Mapping[str, Any], ...]:
        """The tools that the model may call. Raises UserError for what cannot be promised of its calls."""
        if not self.tools or self.tool_choice == "none":
            return ()
        if self.tool_choice not in (None, "auto"):
            raise UserError("the model cannot be made to call a tool", where="tool_choice", fix="It is auto or none.")
        functions = [tool.get("function") for tool in self.tools]
        if any(not isinstance(function, Mapping) or not function.get("name") for function in functions):
            raise UserError("only tools of the type function are supported, each with a name", where="tools")
        if any(function.pop("strict", None) for function in functions if isinstance(function, dict)):
            raise UserError(
                "arguments are not held to the schema, as `strict` wants", where="tools", fix="Leave `strict` out."
            )
        return tools_of({"tools": self.tools})


class RewardRequest(BaseModel):
    """A question as OpenRLHF asks it: whole conversations as texts, written by a chat template. Preftune's own also has the records."""

    query: list[str]
    records: list[dict[str, Any]] | None = None

    def rewards(self, judge: Judge) -> list[float | None]:
        """The scores of all responses in their order; None where there is none. Raises UserError for what is no record."""
        if self.records is None and isinstance(judge, Classifier):
            scores = judge.of_texts(self.query)
        elif self.records is None:
            scores = ask(judge, [Example("", (Response(text),)) for text in self.query])
        else:
            scores = ask(judge, self._records())
        return [None if np.isnan(score) else score for each in scores for score in each.tolist()]

    def _records(self) -> list[Example]:
        try:
            return [own(record) for record in self.records or ()]
        except RowError as error:
            raise UserError(": ".join(filter(None, (meaning(error.reason), error.detail))), where="records") from None
