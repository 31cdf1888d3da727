"""RL environments and tool calling: loaded once per run, with an `EnvironmentSession` for each conversation.

An environment is a class. It can have

- `reset(**columns)`: starts a conversation; a returned text is appended to the last message of the prompt,
- `step(messages)`: returns the next messages (a text is a user turn), a reward or None, and whether it is done,
- `get_reward()`: returns the final reward.

Without a `step` that takes `messages`, its public methods are tools, as in TRL. Several environments form a dictionary,
also as in TRL: the column `environment` of each record selects one.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import math
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field, replace
from threading import Thread
from typing import Any

from transformers.utils import get_json_schema

from preftune.data.packing.calls import ParsedToolCall, parse_tool_calls, require_parsable_tool_calls
from preftune.data.packing.template import ChatTemplate
from preftune.data.records import Example, Message
from preftune.errors import UserError
from preftune.judges.functions import to_environment_row
from preftune.language import t
from preftune.runs.custom_code import hash_custom_code, load_custom_object
from preftune.training.environments.tools import TOOLS

_RESERVED_METHODS = ("reset", "get_reward")
"""Public methods of an environment that the model cannot call."""


@dataclass(frozen=True)
class ConversationLimits:
    """Limits that end a conversation if neither the model nor the environment does."""

    turns: int = 8
    """Turns of the model."""
    call: float = 30.0
    """Seconds for one call of a tool or of the environment."""
    seconds: float = math.inf
    """Seconds for the whole conversation."""


def call_with_timeout(call: Callable[[], Any], seconds: float) -> Any:
    """Return the result of `call`, which may be `async`, or raise TimeoutError after `seconds`.

    A call that hangs keeps its thread until the process exits.
    """
    result: Future[Any] = Future()

    def run() -> None:
        try:
            returned = call()
            if inspect.iscoroutine(returned):
                returned = asyncio.run(returned)
            result.set_result(returned)
        except BaseException as error:  # re-raised in the caller
            result.set_exception(error)

    Thread(target=run, name="environment", daemon=True).start()
    return result.result(seconds)


@dataclass
class Environment:
    """The tools by name, and the factory that creates an environment instance for each conversation."""

    factory: Callable[[], Any] | None
    functions: Mapping[str, Callable[..., Any]]
    limits: ConversationLimits = field(default_factory=ConversationLimits)
    code: dict[str, str] = field(default_factory=dict)
    """Hashes of the user's code by name."""
    free: list[Any] = field(default_factory=list)
    """Idle instances, which `reset` prepares for the next conversation."""
    several: Mapping[str, Environment] = field(default_factory=dict)
    """Per-record environments, by the value of the column `environment`."""
    schemas: tuple[dict[str, Any], ...] = field(init=False, default=())
    """The JSON schemas of the tools, for the chat template."""
    rewards: bool = field(init=False, default=False)
    """Whether it gives rewards."""

    def __post_init__(self) -> None:
        instance = self.instance()
        children_reward = any(environment.rewards for environment in self.several.values())
        self.rewards = hasattr(instance, "get_reward") or has_step_method(instance) or children_reward
        self.schemas = tuple(_build_tool_schema(function) for function in self.tools_of(instance).values())
        self.release(instance)

    @classmethod
    def open(cls, word: str | None, tools: Sequence[str], limits: ConversationLimits) -> Environment | None:
        """Load a config's environment and tools, or return None if it has neither. Raises UserError if unusable."""
        if word is None and not tools:
            return None
        functions = {name: _load_tool(name) for name in tools}
        by_name = {function.__name__: function for function in functions.values()}
        code = {name: hash_custom_code(function, name) for name, function in functions.items() if name not in TOOLS}
        if word is None:
            return cls(None, by_name, limits, code)
        loaded: Any = load_custom_object(word, "environment")
        factories: Mapping[str, Callable[[], Any]] = loaded if isinstance(loaded, Mapping) else {}
        code[word] = " ".join(hash_custom_code(factory, word) for factory in factories.values() or [loaded])
        several = {str(name): cls(factory, by_name, limits) for name, factory in factories.items()}
        return cls(None if several else loaded, by_name, limits, code, several=several)

    @property
    def reads_rows(self) -> bool:
        """Whether rows with the same prompt stay separate, because an environment reads their other columns."""
        return self.factory is not None or bool(self.several)

    def of(self, example: Example) -> Environment:
        """Return the environment of this record. Raises UserError if there are several and it names none of them."""
        if not self.several:
            return self
        name = str(example.meta.get("environment"))
        if name not in self.several:
            what = t("the column `environment` is {name}, and there are {names}", name, ", ".join(self.several))
            raise UserError(what, where=example.where, fix="Name one of them in each row.")
        return self.several[name]

    def with_tools(self, examples: Sequence[Example]) -> list[Example]:
        """Return the records with their tools' schemas, for the chat template."""
        return [replace(example, tools=(*example.tools, *self.of(example).schemas)) for example in examples]

    def require_readable_calls(self, template: ChatTemplate) -> None:
        """Raise UserError if this chat template writes tool calls in a format that cannot be parsed."""
        if self.schemas and template.shows_calls:
            require_parsable_tool_calls(template, self.schemas)

    def instance(self) -> Any:
        """Return an instance for one conversation, reusing an idle one if possible."""
        if self.factory is None:
            return None
        with suppress(IndexError):  # none is free, or another thread was faster
            return self.free.pop()
        try:
            return call_with_timeout(self.factory, self.limits.call)
        except Exception as error:  # a user's class may raise anything
            raise _environment_error(self.factory, "cannot be made", error) from error

    def release(self, instance: Any) -> None:
        """Keep the instance for another conversation, if it has `reset`."""
        if hasattr(instance, "reset"):
            self.free.append(instance)

    def tools_of(self, instance: Any) -> dict[str, Callable[..., Any]]:
        """Return the tools of a conversation with this instance."""
        if instance is None or has_step_method(instance):
            return dict(self.functions)
        tools = dict(self.functions)
        for name, _ in inspect.getmembers(type(instance), inspect.isfunction):
            if name not in _RESERVED_METHODS and not name.startswith("_"):
                tools[name] = getattr(instance, name)
        return tools


def has_step_method(instance: Any) -> bool:
    """Return whether the instance has a `step(messages)` method. A tool named `step` does not take `messages`."""
    return hasattr(instance, "step") and "messages" in inspect.signature(instance.step).parameters


def _load_tool(name: str) -> Callable[..., Any]:
    if name not in TOOLS and ":" not in name:
        raise UserError(
            t("there is no tool {name!r}", name),
            where="tools",
            fix=t("Use {tools}, or a custom tool as file.py:function.", " or ".join(TOOLS)),
        )
    tool: Callable[..., Any] = TOOLS[name] if name in TOOLS else load_custom_object(name, "tool")
    return tool


def _build_tool_schema(function: Callable[..., Any]) -> dict[str, Any]:
    try:
        schema: dict[str, Any] = get_json_schema(function)
    except Exception as error:  # transformers raises several error types for missing hints and docs
        fix = "Give each argument a type hint and a line in the docstring, below `Args:`."
        raise UserError(
            t("this function cannot be a tool: {error}", " ".join(str(error).split())), where=function.__name__, fix=fix
        ) from None
    return schema


def _environment_error(what: Any, how: str, error: BaseException) -> UserError:
    name = getattr(what, "__name__", type(what).__name__)
    return UserError(
        t("the environment {name} {how}: {kind}: {error}", name, how, type(error).__name__, error), where="environment"
    )


@dataclass(frozen=True)
class EnvironmentReply:
    """The environment's reply to a turn of the model."""

    messages: tuple[Message, ...] = ()
    reward: float | None = None
    over: bool = False


class EnvironmentSession:
    """One conversation with tools and an environment."""

    def __init__(self, environment: Environment, example: Example, seed: int) -> None:
        self.environment, self.example, self.seed = environment.of(example), example, seed
        self.instance = self.environment.instance()
        self.tools = self.environment.tools_of(self.instance)
        self.messages: list[dict[str, Any]] = []
        """The messages after the prompt."""
        self.lists: dict[str, list[Any]] = {}
        """Tool results that are lists, by call id."""
        self.calls = self.failures = 0
        self.lost = ""
        """Why the environment cannot continue. The conversation then ends without a score."""
        self._began = time.monotonic()
        self._busy = False
        """Whether a tool that timed out may still modify the environment."""

    @property
    def seconds_left(self) -> float:
        """Seconds until the conversation times out."""
        return self._began + self.environment.limits.seconds - time.monotonic()

    def begin(self) -> str | None:
        """Reset the environment, and return the text to append to the prompt."""
        if not hasattr(self.instance, "reset"):
            return None
        columns = {"seed": self.seed, **to_environment_row(self.example)}
        parameters = inspect.signature(self.instance.reset).parameters
        takes_all = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
        arguments = {name: value for name, value in columns.items() if takes_all or name in parameters}
        text = self._call_environment(self.instance.reset, **arguments)
        return None if text is None else str(text)

    def answer(self, text: str) -> EnvironmentReply:
        """Return the reply of the tools or the environment to a turn of the model."""
        if self.tools:
            content, calls = parse_tool_calls(text, self.environment.schemas)
            if calls:
                return self._call_all(content, calls)
        self.messages.append({"role": "assistant", "content": text})
        if self.lost or self.instance is None or not has_step_method(self.instance):
            return EnvironmentReply(over=True)
        prompt = self.example.prompt
        if isinstance(prompt, str):
            history = [{"role": "user", "content": prompt}]
        else:
            history = [_message_to_dict(turn) for turn in prompt]
        returned = self._call_environment(self.instance.step, [*history, *map(dict, self.messages)])
        if self.lost:
            return EnvironmentReply(over=True)
        reply = self._parse_step_result(returned)
        self.messages += map(_message_to_dict, reply.messages)
        return reply

    def end(self) -> tuple[float | None, dict[str, Any]]:
        """End the conversation. Return the final reward, if any, and copies of the instance's plain-data attributes."""
        reward = None
        if hasattr(self.instance, "get_reward") and not self.lost:
            reward = self._call_environment(self.instance.get_reward)
        attributes = dict(getattr(self.instance, "__dict__", {}))
        for name, member in inspect.getmembers(type(self.instance), lambda member: isinstance(member, property)):
            if self.lost or name.startswith("_"):
                attributes[name] = None
            else:
                attributes[name] = self._call_environment(member.fget, self.instance)
        state = _copy_plain_data({name: value for name, value in attributes.items() if name[0] != "_"})
        if not (self.lost or self._busy):  # from here on another conversation may modify the instance
            self.environment.release(self.instance)
        return None if reward is None else float(reward), state

    def _call_environment(self, method: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        """Call a method of the environment. A timeout ends the conversation, and an exception ends the run."""
        try:
            return call_with_timeout(lambda: method(*arguments, **named), self.environment.limits.call)
        except TimeoutError:
            seconds = self.environment.limits.call
            self.lost = t(
                "`{method}` of the environment gave no answer within {seconds:g} seconds", method.__name__, seconds
            )
            return None
        except Exception as error:  # a user's class may raise anything
            raise _environment_error(self.instance, t("fails in `{method}`", method.__name__), error) from error

    def _parse_step_result(self, returned: Any) -> EnvironmentReply:
        try:
            next_turns, reward, over = returned
            if isinstance(next_turns, str | Mapping):
                next_turns = [next_turns]
            turns = [_as_message_dict(turn) for turn in next_turns or []]
            messages = tuple(Message(turn.pop("role"), str(turn.pop("content")), turn) for turn in turns)
            reply = EnvironmentReply(messages, None if reward is None else float(reward), bool(over))
        except (TypeError, ValueError, KeyError):
            fix = (
                "It must return the next messages (a text, or a list of messages), a reward or None, "
                "and whether it is over."
            )
            raise UserError(
                t("`step` of the environment returned {returned!r:.80}", returned),
                where=type(self.instance).__name__,
                fix=fix,
            ) from None
        if not (reply.over or reply.messages):
            fix = "Return a text or messages, or that it is over."
            raise UserError(
                "`step` of the environment returned no next message",
                where=type(self.instance).__name__,
                fix=fix,
            )
        return reply

    def _call_all(self, content: str, calls: Sequence[ParsedToolCall]) -> EnvironmentReply:
        """Call the tools in order, and return their results as messages."""
        # Mistral's chat template requires call ids of nine characters.
        by_id = {f"call{self.calls + n:05}": call for n, call in enumerate(calls)}
        tool_calls = [
            {"id": id, "type": "function", "function": {"name": call.name, "arguments": call.arguments}}
            for id, call in by_id.items()
        ]
        self.messages.append({"role": "assistant", "content": content, "tool_calls": tool_calls})
        results = {id: self._call(call) for id, call in by_id.items()}
        self.lists |= {id: result for id, result in results.items() if isinstance(result, list)}
        turns = [
            Message("tool", str(results[id]), {"name": call.name, "tool_call_id": id}) for id, call in by_id.items()
        ]
        self.messages += map(_message_to_dict, turns)
        return EnvironmentReply(tuple(turns))

    def _call(self, call: ParsedToolCall) -> str | list[Any]:
        """Call a tool and return its result as a list or as text. A failure or timeout becomes an error text."""
        self.calls += 1
        seconds = max(0.0, min(self.environment.limits.call, self.seconds_left))
        try:
            if call.name not in self.tools:
                raise LookupError(f"there is no tool {call.name!r}, but {', '.join(self.tools)}")
            result = call_with_timeout(lambda: self.tools[call.name](**call.arguments), seconds)
            return result if isinstance(result, list) else str(result)
        except TimeoutError:
            self._busy = True
            problem = f"no answer within {seconds:.3g} seconds"
        except Exception as error:  # a tool may raise anything
            problem = f"{type(error).__name__}: {error}"
        self.failures += 1
        return str({"error": problem})


def _as_message_dict(turn: Any) -> dict[str, Any]:
    if isinstance(turn, str):
        return {"role": "user", "content": turn}
    return dict(turn)


def _message_to_dict(turn: Message) -> dict[str, Any]:
    return {"role": turn.role, "content": turn.content, **turn.extra}


def _copy_plain_data(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return copies of the values that survive a JSON round trip unchanged."""
    copies = {}
    for name, value in values.items():
        with suppress(TypeError, ValueError, RuntimeError):  # RuntimeError: a timed-out call still modifies it
            copy = json.loads(json.dumps(value))
            if copy == value:
                copies[name] = copy
    return copies
