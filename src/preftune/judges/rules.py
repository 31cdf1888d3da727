"""Rules: Python functions that score a response, built in or written by the user."""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from preftune import text
from preftune.config.choices import is_code
from preftune.data.records import Example, Response
from preftune.errors import UserError
from preftune.judges.answers import final_answer
from preftune.judges.completion import without_thoughts
from preftune.judges.functions import DIALOGUE, ListFunction, takes_lists
from preftune.judges.invented import KnownTexts, known_documents, texts_of
from preftune.judges.programs import passes_tests
from preftune.language import t
from preftune.runs.own_code import code_hash, load

Rule = Callable[..., Any]
"""rule(example, response, **options) -> score, or None if the response cannot be scored; or a function as for TRL."""


def length(example: Example, response: Response, *, least: int = 0, most: int | None = None) -> float:
    """Number of words of the answer, without thoughts. With `least` or `most`: 1 within these bounds, else 0."""
    words = text.length(without_thoughts(response.text))
    return float(words) if not least and most is None else float(least <= words and (most is None or words <= most))


def matches(example: Example, response: Response, *, pattern: str) -> float:
    """1 if the regular expression matches somewhere in the response, else 0."""
    return float(re.search(pattern, response.text) is not None)


def finished(example: Example, response: Response) -> float:
    """1 if the response is complete, 0 if a length limit cut it."""
    return float(response.finished)


def json_object(example: Example, response: Response) -> float:
    """1 if the answer, without thoughts, is one JSON object, alone or in a code fence, else 0."""
    answer = without_thoughts(response.text)
    fenced = re.fullmatch(r"```(?:json)?\s*\n(.*)\n```", answer, re.DOTALL)
    try:
        return float(isinstance(json.loads(fenced[1] if fenced else answer), dict))
    except ValueError:
        return 0.0


def invents(example: Example, response: Response, *, documents: str | None = None) -> float:
    """Minus the number of numbers, names and promises that stand neither in the record nor in the `documents`, a folder."""
    known = known_documents(Path(documents)) if documents else KnownTexts(())
    record = "\n".join(texts_of(replace(example, responses=())))
    return -float(len(known.invented(record, response.text)))


def environment(example: Example, response: Response) -> float | None:
    """The reward of the environment, in reinforcement learning with one; the rewards of several turns are added up."""
    reward: float | None = response.meta.get(DIALOGUE, {}).get("reward")
    return reward


def none(example: Example, response: Response) -> float:
    """0 for every response: where a teacher is all that a method learns from."""
    return 0.0


_BUILT_IN = (final_answer, length, matches, finished, json_object, invents, passes_tests, environment, none)
RULES: Mapping[str, Rule] = {rule.__name__: rule for rule in _BUILT_IN}
"""The built-in rules by name."""


def is_rule(word: str) -> bool:
    """Whether the word names a rule. An existing folder or a Hub id names a model."""
    return (word in RULES and not Path(word).exists()) or is_code(word)


def only_scores(word: str) -> bool:
    """Whether the word names a judge that is no model: a rule, a .yaml file with a judge, or a reward server."""
    return word.endswith((".yaml", ".yml")) or is_rule(word) or ("://" in word and "#" not in word)


@dataclass(frozen=True)
class BoundRule:
    """A rule with its options as a judge, and a hash of its code."""

    judge: Callable[[Sequence[Example]], list[list[float | None]]]
    code: str


def find(word: str, options: Mapping[str, Any]) -> BoundRule:
    """The rule with this name. Raises UserError if there is none, or if it does not take these options."""
    rule = RULES[word] if word in RULES else own(word)
    if takes_lists(rule):
        return BoundRule(ListFunction(rule, word, options), code_hash(rule, word))
    try:
        inspect.signature(rule).bind(None, None, **options)
    except TypeError as error:
        raise UserError(
            t(
                "the rule cannot be called with (example, response{options}): {error}",
                "".join(f", {name}" for name in options),
                error,
            ),
            where=word,
            fix="Write it as f(example, response) or as f(prompts, completions, **columns); it gets the judge's `options` by name.",
        ) from None
    return BoundRule(partial(_one_by_one, partial(rule, **options), word), code_hash(rule, word))


def _one_by_one(rule: Rule, name: str, examples: Sequence[Example]) -> list[list[float | None]]:
    def score(example: Example, number: int, response: Response) -> float | None:
        try:
            value = rule(
                replace(example, meta=deepcopy(example.meta)), response
            )  # it may change a list, which the run reads again
            return None if value is None else float(value)
        except Exception as error:  # a user's function may raise anything
            what = t(
                "the rule {name} fails on response {number}: {kind}: {error}", name, number, type(error).__name__, error
            )
            raise UserError(what, where=example.where) from error

    return [
        [score(example, number, response) for number, response in enumerate(example.responses, start=1)]
        for example in examples
    ]


def own(word: str) -> Rule:
    """The user's function: module:function, or file.py:function."""
    rule: Rule = load(word, "function")
    if not callable(rule):
        raise UserError("this is no function", where=word, fix="Write the judge as module:function.")
    return rule
