"""Conversations with environments and tools: TRL's kind of class, failures and hangs, and what a reward function sees."""

from __future__ import annotations

import json
import time
from dataclasses import replace
from typing import Any

import pytest

from preftune.data.records import Example, Message, Response
from preftune.errors import UserError
from preftune.judges.functions import DIALOGUE, TrlRewardFunction
from preftune.runs.custom_code import register_object
from preftune.training.environments.environment import ConversationLimits, Environment, EnvironmentSession
from tests.waiting import NEVER

ASKED = Example((Message("user", "Play."),), (), meta={"start": 3})


class Catch:
    """As for TRL's `environment_factory`: public methods are tools."""

    def reset(self, start: int, **row: Any) -> str:
        """Begin a game."""
        self.place, self.reward, self._hidden = start, 0.0, object()
        return f" You are at {start}."

    def move(self, direction: str) -> str:
        """
        Move one step.

        Args:
            direction: left or right.
        """
        if direction not in ("left", "right"):
            raise ValueError(f"no such direction: {direction}")
        self.place += 1 if direction == "right" else -1
        self.reward = float(self.place == 4)
        return f"You are at {self.place}."

    def wait(self, seconds: float) -> str:
        """
        Wait.

        Args:
            seconds: How long.
        """
        time.sleep(seconds)
        return "Done."


def call(name: str, **arguments: Any) -> str:
    return json.dumps({"name": name, "arguments": arguments})


def test_a_class_for_trl_is_played_and_scored_as_it_is() -> None:
    environment = Environment(Catch, {})
    assert [schema["function"]["name"] for schema in environment.schemas] == ["move", "wait"]
    session = EnvironmentSession(environment, ASKED, 0)
    assert session.begin() == " You are at 3."
    reply = session.answer(call("move", direction="right"))
    assert [turn.content for turn in reply.messages] == ["You are at 4."] and not reply.over
    assert session.answer("I win.").over
    assert session.end() == (None, {"place": 4, "reward": 1.0})


class Echo:
    """As in TRL's own example: the tool is called `step`, and the reward function asks the environment."""

    def __init__(self) -> None:
        self._longest = 0

    def reset(self) -> None:
        self._longest = 0

    def step(self, message: str) -> str:
        """
        Say something that comes back.

        Args:
            message: What to say.
        """
        self._longest = max(self._longest, len(message))
        return message

    def get_reward(self) -> float:
        """The longest message so far."""
        return self._longest / 2

    @property
    def even(self) -> bool:
        """Not stored anywhere."""
        return self._longest % 2 == 0


def test_a_reward_function_for_trl_asks_the_environment_after_the_conversation() -> None:
    environment = Environment(Echo, {})
    assert [schema["function"]["name"] for schema in environment.schemas] == ["step"] and environment.rewards
    responses = []
    for message in ("Hello", "Hi"):
        session = EnvironmentSession(environment, ASKED, 0)
        session.begin()
        assert session.answer(call("step", message=message)).messages[0].content == message
        assert session.answer("Done.").over
        reward, state = session.end()
        dialogue = {"reward": reward, "state": state, "messages": session.messages}
        responses.append(Response("Done.", meta={DIALOGUE: dialogue}))

    def reward_func(completions: list[Any], environments: list[Any], **kwargs: Any) -> list[float]:
        return [one.get_reward() + 10 * one.even for one in environments]

    assert TrlRewardFunction(reward_func, "f", {})([replace(ASKED, responses=tuple(responses))]) == [[2.5, 11.0]]


def test_a_reward_function_for_trl_reads_the_list_that_a_tool_returned() -> None:
    def rows(count: int) -> list[tuple[int, str]]:
        """
        Look up rows.

        Args:
            count: How many.
        """
        return [(n, "x") for n in range(count)]

    session = EnvironmentSession(Environment(None, {"rows": rows}), ASKED, 0)
    assert session.answer(call("rows", count=1)).messages[0].content == "[(0, 'x')]", "the model reads text"
    session.answer("Done.")
    response = Response(
        "Done.", meta={DIALOGUE: {"reward": None, "state": {}, "messages": session.messages, "lists": session.lists}}
    )
    read = TrlRewardFunction(lambda completions, **kwargs: [len(completions[0][1]["content"])], "f", {})
    assert read([replace(ASKED, responses=(response,))]) == [[1.0]]


def test_each_record_has_the_environment_that_it_names() -> None:
    environment = Environment.open(register_object({"catch": Catch, "echo": Echo}), [], ConversationLimits())
    assert environment is not None and environment.rewards
    catch, echo = (replace(ASKED, meta={"start": 3, "environment": name}) for name in ("catch", "echo"))
    assert [[tool["function"]["name"] for tool in one.tools] for one in environment.with_tools([catch, echo])] == [
        ["move", "wait"],
        ["step"],
    ]
    session = EnvironmentSession(environment, echo, 0)
    session.begin()
    assert session.answer(call("step", message="Hello")).messages[0].content == "Hello" and session.end()[0] == 2.5
    with pytest.raises(UserError, match="`environment` is None, and there are catch, echo"):
        EnvironmentSession(environment, ASKED, 0)


def test_a_tool_that_fails_or_hangs_is_an_answer_to_the_model() -> None:
    environment = Environment(Catch, {})
    session = EnvironmentSession(environment, ASKED, 0)
    session.begin()
    texts = [session.answer(text).messages[0].content for text in (call("move", direction="up"), call("fly"))]
    environment.limits = ConversationLimits(call=0.2)
    texts.append(session.answer(call("wait", seconds=NEVER)).messages[0].content)
    assert (
        "no such direction: up" in texts[0]
        and "there is no tool 'fly'" in texts[1]
        and "no answer within 0.2 seconds" in texts[2]
    )
    assert session.calls == session.failures == 3
    session.end()
    assert not environment.free, "what still runs may change this object, so no other conversation gets it"


def test_a_function_without_types_is_refused_before_the_run() -> None:
    with pytest.raises(UserError, match="cannot be a tool"):
        Environment(None, {"f": lambda x: x})


def test_a_class_that_returns_something_else_is_named() -> None:
    class Wrong:
        def step(self, messages: list[dict[str, Any]]) -> str:
            return "on"

    with pytest.raises(UserError, match=r"`step` of the environment returned 'on'"):
        EnvironmentSession(Environment(Wrong, {}), ASKED, 0).answer("Hi")


class Cards:
    """Changes the list that it gets, and uses its own list again."""

    def __init__(self) -> None:
        self.drawn: list[int] = []

    def reset(self, cards: list[int]) -> None:
        self.cards = cards
        self.drawn.clear()

    def draw(self) -> int:
        """
        Draw a card.
        """
        self.drawn.append(self.cards.pop())
        return self.drawn[-1]

    def get_reward(self) -> float:
        self.total = sum(self.drawn)
        return float(self.total)


def test_conversations_about_a_record_do_not_change_each_other() -> None:
    environment, asked = Environment(Cards, {}), replace(ASKED, meta={"cards": [1, 2, 3]})
    ended = []
    for seed in range(2):
        session = EnvironmentSession(environment, asked, seed)
        session.begin()
        session.answer(call("draw"))
        ended.append(session.end())
        assert session.instance in environment.free, "the next conversation uses it again"
    assert ended == [(3.0, {"drawn": [3], "cards": [1, 2], "total": 3})] * 2


def test_a_class_with_other_code_has_another_hash() -> None:
    """So a run that goes on finds the environment that it began with, also where it was given in Python."""

    def made(reward: float, words: str = "left right") -> type:
        class Base:
            allowed = frozenset(words.split())

        class Game(Base):
            @property
            def reward(self) -> float:
                return reward

            def step(self, messages: list[Any]) -> tuple[None, float, bool]:
                return None, self.reward, True

        return Game

    def code(game: Any) -> dict[str, str]:
        environment = Environment.open(register_object(game), (), ConversationLimits())
        return environment.code

    assert code(made(1)) == code(made(1)) != code(made(2))
    assert code(made(1)) == code(made(1, "right left")) != code(made(1, "left"))
    assert code({"one": made(1)}) == code({"one": made(1)}) != code({"one": made(2)})
