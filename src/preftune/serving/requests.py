"""Request bodies of `preftune serve`. Each OpenAI parameter is honoured, has no effect on the output, or is refused."""

from __future__ import annotations

import secrets
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Annotated, Any, Literal, Self

import numpy as np
from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from preftune.data.formats.native import parse_native_row
from preftune.data.formats.tools import read_tool_schemas
from preftune.data.formats.turns import list_prompt_images, parse_messages
from preftune.data.images import attach_images
from preftune.data.reasons import RowError, get_reason_meaning
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.serving.reward_queries import split_queries

if TYPE_CHECKING:
    from preftune.judges.judge import Judge

DEFAULT_MAX_TOKENS = 16
"""The default `max_tokens` of a text completion, as in OpenAI's API."""
_IGNORED_PARAMETERS = {
    "user",
    "metadata",
    "service_tier",
    "safety_identifier",
    "prompt_cache_key",
    "prompt_cache_retention",
    "prediction",
}
"""Parameters that do not affect the output. They concern accounts, cost and speed."""
_UNSUPPORTED_DEFAULTS: dict[str, Any] = {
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
"""Unsupported parameters, each with the value that turns it off and is therefore accepted."""
_UNSUPPORTED_HINT = "Leave it out, or serve the model with vLLM, whose command `preftune serve` prints."


class StreamOptions(BaseModel):
    """What a stream includes besides the completion."""

    include_usage: bool = False


class JsonSchemaFormat(BaseModel):
    """The schema of a structured output."""

    json_schema: dict[str, Any] = Field(default={}, alias="schema")
    description: str | None = None
    strict: bool | None = None


class ResponseFormat(BaseModel):
    """The form of an answer."""

    type: Literal["text", "json_object", "json_schema"]
    json_schema: JsonSchemaFormat | None = None

    @model_validator(mode="after")
    def _require_schema(self) -> Self:
        if self.type == "json_schema" and self.json_schema is None:
            raise ValueError("the type json_schema needs the field json_schema")
        return self

    def to_constraint(self) -> dict[str, Any]:
        """Return the fields of `OutputConstraint` for the answer; none for text."""
        if self.type == "text":
            return {}
        if self.type == "json_object" or self.json_schema is None:
            return {"answer": {"type": "object"}}
        schema = self.json_schema.json_schema
        if self.json_schema.description:
            schema = {"description": self.json_schema.description, **schema}
        return {"answer": schema, "is_strict": bool(self.json_schema.strict)}


class SamplingRequest(BaseModel):
    """The parameters that chat and text completion requests share."""

    model_config = ConfigDict(extra="allow")

    model: str
    temperature: float | None = Field(default=None, ge=0, le=2)
    top_p: float | None = Field(default=None, gt=0, le=1)
    top_k: int | None = Field(default=None, ge=-1)
    min_p: float | None = Field(default=None, ge=0, le=1)
    repetition_penalty: float | None = Field(default=None, gt=0)
    frequency_penalty: float | None = Field(default=None, ge=-2, le=2)
    presence_penalty: float | None = Field(default=None, ge=-2, le=2)
    max_tokens: int | None = Field(default=None, ge=1)
    stop: str | list[str] | None = None
    seed: int | None = None
    n: int | None = Field(default=None, ge=1, le=128)
    stream: bool | None = None
    stream_options: StreamOptions | None = None

    @classmethod
    def parse_valid_fields(cls, body: Mapping[str, Any]) -> Self:
        """Parse a body without the optional fields that a local model would refuse. An endpoint has its own rules."""
        try:
            return cls.model_validate(body)
        except ValidationError as error:
            invalid = {str(problem["loc"][0]) for problem in error.errors()}
        optional = {name for name in invalid if not cls.model_fields[name].is_required()}
        return cls.model_validate({name: value for name, value in body.items() if name not in optional})

    def decoding(self) -> dict[str, Any]:
        """Return the settings for the inference process that only `serve` has, unlike those of `sampling`."""
        penalties = {"frequency_penalty": self.frequency_penalty, "presence_penalty": self.presence_penalty}
        return {name: value for name, value in penalties.items() if value}

    def require_supported(self, ignored: Collection[str] = ()) -> None:
        """Raise UserError for an unsupported parameter that would change the output."""
        for name, value in (self.model_extra or {}).items():
            is_off = (
                name in _UNSUPPORTED_DEFAULTS
                and value == _UNSUPPORTED_DEFAULTS[name]
                and isinstance(value, bool) == isinstance(_UNSUPPORTED_DEFAULTS[name], bool)
            )
            if not (value is None or is_off or name in _IGNORED_PARAMETERS or name in ignored):
                raise UserError("this setting is not supported", where=name, fix=_UNSUPPORTED_HINT)

    def sampling(self, longest: int | None) -> dict[str, Any]:
        """Return the sampling settings for the inference process. Without `longest`, output may fill the context."""
        chosen = {
            "top_p": self.top_p,
            "min_p": self.min_p,
            "repetition_penalty": self.repetition_penalty,
            "max_new_tokens": longest,
        }
        stop = self.stop or []
        if isinstance(self.stop, str):
            stop = [self.stop]
        return {name: value for name, value in chosen.items() if value is not None} | {
            "temperature": 1.0 if self.temperature is None else self.temperature,
            "top_k": max(0, self.top_k or 0),  # vLLM's -1 is off
            "stop": stop,
            "seed": secrets.randbelow(2**31) if self.seed is None else self.seed % 2**63,
        }


class TextCompletionRequest(SamplingRequest):
    """A request to continue one or more texts, without a chat template."""

    prompt: str | Annotated[list[str], Field(min_length=1)]


class ChatCompletionRequest(SamplingRequest):
    """A request for the next turn of a conversation."""

    messages: Annotated[list[dict[str, Any]], Field(min_length=1)]
    max_completion_tokens: int | None = Field(default=None, ge=1)
    tools: list[dict[str, Any]] | None = None
    tool_choice: str | dict[str, Any] | None = None
    parallel_tool_calls: bool | None = None
    chat_template_kwargs: dict[str, Any] | None = None
    response_format: ResponseFormat | None = None

    @property
    def wants_json(self) -> bool:
        """Whether the answer must be JSON."""
        return self.response_format is not None and self.response_format.type != "text"

    def decoding(self) -> dict[str, Any]:
        """Return the penalties, and the `constraint` if the answer or its tool calls must follow a schema."""
        settings = super().decoding()
        constraint = self.response_format.to_constraint() if self.response_format else {}
        functions, must_call = self._choose_functions()
        if constraint or must_call or any(function.get("strict") for function in functions):
            parallel_calls = self.parallel_tool_calls is not False and not isinstance(self.tool_choice, Mapping)
            calls = {"functions": functions, "must_call": must_call, "parallel_calls": parallel_calls}
            settings["constraint"] = constraint | calls
        return settings

    def sampling(self, longest: int | None) -> dict[str, Any]:
        """Return the sampling settings, with the chat template's variables if the request has any."""
        settings = super().sampling(longest)
        if self.chat_template_kwargs:
            settings["chat_template_kwargs"] = self.chat_template_kwargs
        return settings

    def turns(self) -> list[dict[str, Any]]:
        """Return the conversation as model input. Raises UserError for content other than text and inline images."""
        try:
            turns = attach_images(Example(parse_messages(self.messages), ()), {}).prompt
        except RowError as error:
            raise UserError(
                ": ".join(filter(None, (get_reason_meaning(error.reason), error.detail))), where="messages"
            ) from None
        if any(not image.startswith("data:") for image in list_prompt_images(turns)):
            raise UserError(
                "an image is no `data:` address",
                where="messages",
                fix="Send the image itself: data:image/png;base64,...",
            )
        assert not isinstance(turns, str)
        function_names = {}
        for turn in turns:
            for call in turn.extra.get("tool_calls", ()):
                if "id" in call:
                    function_names[call["id"]] = call["function"]["name"]
        conversation = []
        for turn in turns:
            message: dict[str, Any] = {"role": turn.role, "content": turn.content}
            if turn.extra.get("tool_call_id") in function_names:
                message["name"] = function_names[turn.extra["tool_call_id"]]
            conversation.append({**message, **turn.extra})
        return conversation

    def allowed_tools(self) -> tuple[Mapping[str, Any], ...]:
        """Return the tools that the model may call. Raises UserError for an invalid tool or `tool_choice`."""
        functions, _ = self._choose_functions()
        # `strict` is meant for the server, and chat templates would show it to the model.
        shown = [{name: value for name, value in function.items() if name != "strict"} for function in functions]
        return read_tool_schemas({"tools": [{"type": "function", "function": function} for function in shown]})

    def _choose_functions(self) -> tuple[list[dict[str, Any]], bool]:
        """Return the functions that `tool_choice` allows, and whether one of them must be called."""
        if self.tool_choice == "none":
            return [], False
        functions: list[Any] = [tool.get("function") for tool in self.tools or ()]
        if not all(map(_is_function, functions)):
            raise UserError("only tools of the type function are supported, each with a name", where="tools")
        if self.tool_choice in (None, "auto"):
            return functions, False
        if self.tool_choice != "required":
            chosen = self.tool_choice.get("function") if isinstance(self.tool_choice, dict) else None
            name = chosen.get("name") if isinstance(chosen, dict) else None
            functions = [function for function in functions if function["name"] == name]
        if not functions:
            fix = "It is auto, none, required, or a function that is in `tools`."
            raise UserError("there is no such tool to call", where="tool_choice", fix=fix)
        return functions, True


def _is_function(function: Any) -> bool:
    if not isinstance(function, dict) or not isinstance(function.get("parameters") or {}, dict):
        return False
    return isinstance(function.get("name"), str) and bool(function["name"])


class RewardRequest(BaseModel):
    """A reward request as in OpenRLHF: conversations rendered by a chat template. Preftune also sends the records."""

    query: list[str]
    prompts: Any = None
    """The prompt of each query, which only an encoder needs."""
    records: list[dict[str, Any]] | None = None

    def rewards(self, judge: Judge) -> list[float | None]:
        """Return the scores of all responses in order, None where missing. Raises UserError for an invalid record."""
        from preftune.judges.classifier import DecoderRewardJudge  # imports PyTorch, which a proxy does not need
        from preftune.judges.judge import call_judge

        if self.records is None and isinstance(judge, DecoderRewardJudge):
            scores = judge.score_texts(self.query)
        elif self.records is None:
            scores = call_judge(judge, split_queries(self.query, self.prompts))
        else:
            scores = call_judge(judge, self._records())
        flat_scores = [score for record_scores in scores for score in record_scores.tolist()]
        return [None if np.isnan(score) else score for score in flat_scores]

    def _records(self) -> list[Example]:
        try:
            return [parse_native_row(record) for record in self.records or ()]
        except RowError as error:
            raise UserError(
                ": ".join(filter(None, (get_reason_meaning(error.reason), error.detail))), where="records"
            ) from None
