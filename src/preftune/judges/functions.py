"""Reward functions as TRL calls them: `f(prompts, completions, **columns)` gets lists and returns one number per completion.

`prompts` and `completions` are texts, or lists of messages where the prompt is a chat. Every further column of the data is a list too;
`images` has the Pillow images of each prompt.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any

from preftune.data.formats.turns import images_in
from preftune.data.images import open_image
from preftune.data.records import Example, Response
from preftune.errors import UserError
from preftune.language import t

TOKEN_IDS = "completion_ids"
"""Key in a response's `meta`: its token ids. Only reinforcement learning knows them."""
DIALOGUE = "dialogue"
"""Key in a response's `meta`: the `Dialogue` of a response of several turns, as plain data."""
_LISTS = {"prompts", "completions", "environments", TOKEN_IDS}
_ANSWERS = ("answer", "solution", "ground_truth")
_PLACES = ("reference_answer", "source", "annotator")
"""Columns that have a place of their own in a record."""
_FILLED = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)


@dataclass(frozen=True)
class TrainerState:
    """Where the training is, by the names that functions for TRL read: those of `transformers`."""

    global_step: int = 0
    max_steps: int = 1
    epoch: float = 0.0


def takes_lists(function: Callable[..., Any]) -> bool:
    """Whether the function is written as for TRL: it has a parameter `prompts`, `completions` or `completion_ids`, or takes only `**`."""
    parameters = inspect.signature(function).parameters.values()
    only_keywords = [one.kind for one in parameters] == [inspect.Parameter.VAR_KEYWORD]
    return only_keywords or any(one.name in _LISTS for one in parameters)


class ListFunction:
    """A judge that calls such a function once for all responses of the given records."""

    def __init__(self, function: Callable[..., Any], name: str, options: Mapping[str, Any]) -> None:
        self.function, self.name, self.options = function, name, options
        self.state = TrainerState()
        self.logged: list[tuple[str, float]] = []
        """Metrics that the function gave to `log_metric`."""
        self.columns: set[str] = set()
        """What the data has: a column may be empty in all records of a call."""
        parameters = inspect.signature(function).parameters.values()
        self.takes = {one.name for one in parameters if one.kind in _FILLED}
        self.needs = [
            one.name
            for one in parameters
            if one.kind in _FILLED and one.default is one.empty and one.name not in options
        ]
        self.takes_all = any(one.kind is one.VAR_KEYWORD for one in parameters)
        unknown = [] if self.takes_all else [option for option in options if option not in self.takes]
        if unknown:
            what = t("the reward function has no parameter {name!r}", unknown[0])
            raise UserError(what, where=name, fix="Correct the judge's `options`.")

    def __call__(self, examples: Sequence[Example]) -> list[list[float | None]]:
        """The scores of each record's responses; None where the function gives none."""
        arguments = {**self._arguments(examples), **self.options}
        try:
            returned = self.function(**arguments)
            returned = _result(returned) if inspect.iscoroutine(returned) else returned
            if returned is None:
                raise UserError(
                    "the reward function returned nothing",
                    where=self.name,
                    fix="End it with `return` and a list of numbers.",
                )
            rewards = list(returned)
            numbers = iter([None if reward is None else float(reward) for reward in rewards])
        except UserError:
            raise
        except Exception as error:  # a user's function may raise anything
            what = t("the reward function {name} fails: {kind}: {error}", self.name, type(error).__name__, error)
            talks = any(isinstance(one, list) for one in arguments.get("completions", ()))
            fix = (
                'In a conversation a completion is a list of messages, as in TRL: its text is completion[0]["content"].'
                if talks
                else ""
            )
            raise UserError(what, where=examples[0].where if examples else "", fix=fix) from error
        count = sum(len(example.responses) for example in examples)
        if len(rewards) != count:
            fix = "It must return a list with one number (or None) per completion."
            what = t("the reward function returned {n} rewards for {all} completions", len(rewards), count)
            raise UserError(what, where=self.name, fix=fix)
        return [[next(numbers) for _ in example.responses] for example in examples]

    def _arguments(self, examples: Sequence[Example]) -> dict[str, Any]:
        """The lists that the function takes. Raises UserError if it needs one that the data lacks."""
        log_metric = lambda name, value: self.logged.append((str(name), float(value)))
        self.columns |= columns_of(examples)
        known = columns(examples)
        known |= {name: [None] * len(known["prompts"]) for name in sorted(self.columns - known.keys())}
        known |= {"trainer_state": self.state, "log_metric": log_metric, "log_extra": lambda column, values: None}
        if "images" in self.columns and (self.takes_all or "images" in self.takes):
            known["images"] = [
                list(map(open_image, images_in(example.prompt))) for example in examples for _ in example.responses
            ]
        if "reference_answer" in known:
            known = {**{name: known["reference_answer"] for name in _ANSWERS if name in self.takes}, **known}
        missing = [name for name in self.needs if name not in known]
        if TOKEN_IDS in missing:
            what = t("the reward function asks for {name}, which are known only in reinforcement learning", TOKEN_IDS)
            raise UserError(what, where=self.name, fix="Let it use the text in `completions`.")
        if missing:
            what = t("the reward function asks for {name!r}, and the data has no such column", missing[0])
            raise UserError(what, where=self.name, fix=t("There are {names}.", ", ".join(known)))
        return {
            name: values
            for name, values in known.items()
            if (self.takes_all or name in self.takes) and name not in self.options
        }


def columns_of(examples: Sequence[Example]) -> set[str]:
    """The columns of which these records have something, and `images`."""
    found = {name for example in examples for name in example.meta if name not in ("prompt", "completion")}
    found |= {name for name in _PLACES if any(getattr(example, name) is not None for example in examples)}
    return found | ({"images"} if any(images_in(example.prompt) for example in examples) else set())


def columns(examples: Sequence[Example]) -> dict[str, Any]:
    """What a function gets by name: one value for each response, so that the values of a record are repeated.

    Each is a copy: a function or an environment may change a list that it gets, and the run reads the record again.
    """
    pairs = [(example, response) for example in examples for response in example.responses]
    names = dict.fromkeys(name for example in examples for name in example.meta)
    found = {
        name: [deepcopy(example.meta.get(name)) for example, _ in pairs]
        for name in names
        if name not in ("prompt", "completion")
    }
    for name in _PLACES:
        if any(getattr(example, name) is not None for example in examples):
            found[name] = [getattr(example, name) for example, _ in pairs]
    if pairs and all(TOKEN_IDS in response.meta for _, response in pairs):
        found[TOKEN_IDS] = [list(response.meta[TOKEN_IDS]) for _, response in pairs]
    if pairs and all(DIALOGUE in response.meta for _, response in pairs):
        found["environments"] = [_environment(response.meta[DIALOGUE]) for _, response in pairs]
    return {
        "prompts": [example.plain_prompt for example, _ in pairs],
        "completions": [_completion(example, response) for example, response in pairs],
        **found,
    }


def _environment(dialogue: Mapping[str, Any]) -> SimpleNamespace:
    """An environment as it was at the end of its conversation: what a reward function for TRL reads of it."""
    return SimpleNamespace(**{"get_reward": lambda: dialogue["reward"], **dialogue["state"]})


def row_of(example: Example) -> dict[str, Any]:
    """The columns of one record, as an environment gets them: `prompt`, and what else the data has."""
    known = columns([replace(example, responses=(Response(""),))])
    answers = {} if example.reference_answer is None else dict.fromkeys(_ANSWERS, example.reference_answer)
    left_out = ("prompts", "completions")
    return {
        **answers,
        "prompt": known["prompts"][0],
        **{name: values[0] for name, values in known.items() if name not in left_out},
    }


def _completion(example: Example, response: Response) -> str | list[dict[str, Any]]:
    if DIALOGUE in response.meta:
        dialogue = response.meta[DIALOGUE]
        content = lambda turn: dialogue.get("lists", {}).get(
            turn.get("tool_call_id"), turn["content"]
        )  # as TRL gives them
        return [{**turn, "content": content(turn)} for turn in dialogue["messages"]]
    if isinstance(example.prompt, str):
        return (
            response.text.strip() if TOKEN_IDS in response.meta else response.text
        )  # the space before a sampled text is no part of it
    return [{"role": "assistant", "content": response.text}]


def _result(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Wait for an `async` function. It gets a thread of its own, because a notebook's thread has a running event loop."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, coroutine).result()
