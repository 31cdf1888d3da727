"""Rule-based rewards: built-in or custom Python functions that score a response."""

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
"""rule(example, response, **options) -> score, or None if it cannot be scored; or a TRL-style reward function."""


def length(example: Example, response: Response, *, least: int = 0, most: int | None = None) -> float:
    """Count the words of the answer, without reasoning. With `least` or `most`: 1 within these bounds, else 0."""
    words = text.length(without_thoughts(response.text))
    if not least and most is None:
        return float(words)
    return float(least <= words and (most is None or words <= most))


def matches(example: Example, response: Response, *, pattern: str) -> float:
    """Return 1 if the regular expression matches somewhere in the response, else 0."""
    return float(re.search(pattern, response.text) is not None)


def finished(example: Example, response: Response) -> float:
    """Return 1 if the response is complete, 0 if a length limit truncated it."""
    return float(response.finished)


def json_object(example: Example, response: Response) -> float:
    """Return 1 if the answer, without reasoning, is one JSON object, alone or in a code fence, else 0."""
    answer = without_thoughts(response.text)
    fenced = re.fullmatch(r"```(?:json)?\s*\n(.*)\n```", answer, re.DOTALL)
    try:
        return float(isinstance(json.loads(fenced[1] if fenced else answer), dict))
    except ValueError:
        return 0.0


def invents(example: Example, response: Response, *, documents: str | None = None) -> float:
    """Penalise hallucination: -1 per number, name or promise in neither the record nor the `documents` folder."""
    known = known_documents(Path(documents)) if documents else KnownTexts(())
    record = "\n".join(texts_of(replace(example, responses=())))
    return -float(len(known.invented(record, response.text)))


def environment(example: Example, response: Response) -> float | None:
    """Return the environment's reward in reinforcement learning, summed over the turns."""
    reward: float | None = response.meta.get(DIALOGUE, {}).get("reward")
    return reward


def none(example: Example, response: Response) -> float:
    """Return 0 for every response, for methods that learn from a teacher alone."""
    return 0.0


_BUILT_IN = (final_answer, length, matches, finished, json_object, invents, passes_tests, environment, none)
RULES: Mapping[str, Rule] = {rule.__name__: rule for rule in _BUILT_IN}
"""The built-in rules by name."""


def is_rule(word: str) -> bool:
    """Return whether the name refers to a rule. An existing folder or a Hub id refers to a model."""
    return (word in RULES and not Path(word).exists()) or is_code(word)


def only_scores(word: str) -> bool:
    """Return whether the name refers to a judge that is not a model: a rule, a judge's .yaml, or a reward server."""
    return word.endswith((".yaml", ".yml")) or is_rule(word) or ("://" in word and "#" not in word)


@dataclass(frozen=True)
class BoundRule:
    """A rule with its options as a judge, and a hash of its code."""

    judge: Callable[[Sequence[Example]], list[list[float | None]]]
    code: str


def find(word: str, options: Mapping[str, Any]) -> BoundRule:
    """Look up a rule and bind its options. Raises `UserError` if it does not exist or does not take them."""
    rule = RULES[word] if word in RULES else own(word)
    if takes_lists(rule):
        return BoundRule(ListFunction(rule, word, options), code_hash(rule, word))
    try:
        inspect.signature(rule).bind(None, None, **options)
    except TypeError as error:
        names = "".join(f", {name}" for name in options)
        what = t("the rule cannot be called with (example, response{options}): {error}", names, error)
        fix = (
            "Write it as f(example, response) or as f(prompts, completions, **columns); "
            "it gets the judge's `options` by name."
        )
        raise UserError(what, where=word, fix=fix) from None
    return BoundRule(partial(_one_by_one, partial(rule, **options), word), code_hash(rule, word))


def _one_by_one(rule: Rule, name: str, examples: Sequence[Example]) -> list[list[float | None]]:
    def score(example: Example, number: int, response: Response) -> float | None:
        try:
            # The rule gets a copy: it may mutate a column, and the run reads the record again.
            value = rule(replace(example, meta=deepcopy(example.meta)), response)
            return None if value is None else float(value)
        except Exception as error:  # a user's function may raise anything
            what = t(
                "the rule {name} fails on response {number}: {kind}: {error}", name, number, type(error).__name__, error
            )
            raise UserError(what, where=example.where) from error

    scores = []
    for example in examples:
        scores.append([score(example, number, response) for number, response in enumerate(example.responses, start=1)])
    return scores


def own(word: str) -> Rule:
    """Load a custom rule from `module:function` or `file.py:function`."""
    rule: Rule = load(word, "function")
    if not callable(rule):
        raise UserError("this is no function", where=word, fix="Write the judge as module:function.")
    return rule
