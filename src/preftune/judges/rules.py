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
from preftune.config.choices import is_code_reference
from preftune.data.formats.trajectories import list_assistant_texts
from preftune.data.records import Example, Response
from preftune.errors import UserError
from preftune.judges.answers import final_answer
from preftune.judges.completion import strip_reasoning
from preftune.judges.functions import DIALOGUE, TrlRewardFunction, is_trl_reward_function
from preftune.judges.groundedness.reward import GroundedAnswerReward, GroundednessReward, HallucinationPenalty
from preftune.judges.instructions.reward import InstructionReward
from preftune.judges.invented_details import find_invented_details
from preftune.judges.programs import passes_tests
from preftune.language import t
from preftune.runs.custom_code import hash_custom_code, load_custom_object

Rule = Callable[..., Any]
"""rule(example, response, **options) -> score, or None if it cannot be scored; or a TRL-style reward function."""


def length(example: Example, response: Response, *, least: int = 0, most: int | None = None) -> float:
    """Count the words of the answer, without reasoning. With `least` or `most`: 1 within these bounds, else 0.

    The answer is the last turn, with its tool calls.
    """
    words = text.count_words(strip_reasoning(list_assistant_texts(response)[-1]))
    if not least and most is None:
        return float(words)
    return float(least <= words and (most is None or words <= most))


def matches(example: Example, response: Response, *, pattern: str) -> float:
    """Return 1 if the regular expression matches somewhere in the response, else 0. Tool results are not searched."""
    return float(any(re.search(pattern, turn) for turn in list_assistant_texts(response)))


def finished(example: Example, response: Response) -> float:
    """Return 1 if the response is complete, 0 if a length limit truncated it."""
    return float(response.finished)


def json_object(example: Example, response: Response) -> float:
    """Return 1 if the answer, without reasoning, is one JSON object, alone or in a code fence, else 0."""
    answer = strip_reasoning(response.text)
    fenced = re.fullmatch(r"```(?:json)?\s*\n(.*)\n```", answer, re.DOTALL)
    try:
        return float(isinstance(json.loads(fenced[1] if fenced else answer), dict))
    except ValueError:
        return 0.0


def follows_instructions(
    example: Example, response: Response, *, partial_credit: bool = True, content_checks: bool = True
) -> float | None:
    """Return the share of the record's verifiable instructions that the answer follows; 0 if it is no real answer."""
    return InstructionReward(partial_credit, content_checks)([replace(example, responses=(response,))])[0][0]


def groundedness(
    example: Example, response: Response, *, documents: str | None = None, model: str | None = None
) -> float | None:
    """Return how well the retrieved passages support the response, from 0 to 1. An abstention gets 1."""
    return GroundednessReward(documents, model)([replace(example, responses=(response,))])[0][0]


def grounded_answer(
    example: Example, response: Response, *, documents: str | None = None, model: str | None = None
) -> float | None:
    """Return up to 1 for a grounded answer to the question, 0 for an abstention, and down to -1 for a hallucination."""
    return GroundedAnswerReward(documents, model)([replace(example, responses=(response,))])[0][0]


def unsupported_sentences(
    example: Example, response: Response, *, documents: str | None = None, model: str | None = None
) -> float | None:
    """Return -1 per sentence that neither the record nor the `documents` folder entails."""
    return HallucinationPenalty(documents, model)([replace(example, responses=(response,))])[0][0]


def invents(
    example: Example, response: Response, *, documents: str | None = None, model: str | None = None
) -> float | None:
    """Return -1 per number, name or promise that neither the record nor the `documents` folder contains.

    With an entailment `model`, this is `unsupported_sentences`.
    """
    if model is not None:
        return unsupported_sentences(example, response, documents=documents, model=model)
    return float(-len(find_invented_details(example, response.text, documents)))


def environment(example: Example, response: Response) -> float | None:
    """Return the environment's reward in reinforcement learning, summed over the turns."""
    reward: float | None = response.meta.get(DIALOGUE, {}).get("reward")
    return reward


def none(example: Example, response: Response) -> float:
    """Return 0 for every response, for methods that learn from a teacher alone."""
    return 0.0


_BUILT_IN = (
    final_answer,
    length,
    matches,
    finished,
    json_object,
    follows_instructions,
    groundedness,
    grounded_answer,
    invents,
    unsupported_sentences,
    passes_tests,
    environment,
    none,
)
RULES: Mapping[str, Rule] = {rule.__name__: rule for rule in _BUILT_IN}
"""The built-in rules by name."""
_BATCHED_RULES: Mapping[str, Callable[..., Any]] = {
    "follows_instructions": InstructionReward,
    "groundedness": GroundednessReward,
    "grounded_answer": GroundedAnswerReward,
    "unsupported_sentences": HallucinationPenalty,
}
"""Rules that run a model, as judges that score many responses at once."""


def is_rule(word: str) -> bool:
    """Return whether the name refers to a rule. An existing folder or a Hub id refers to a model."""
    return (word in RULES and not Path(word).exists()) or is_code_reference(word)


def is_non_model_judge(word: str) -> bool:
    """Return whether the name refers to a judge that is not a model: a rule, a judge's .yaml, or a reward server."""
    return word.endswith((".yaml", ".yml")) or is_rule(word) or ("://" in word and "#" not in word)


@dataclass(frozen=True)
class BoundRule:
    """A rule with its options as a judge, and a hash of its code."""

    judge: Callable[[Sequence[Example]], list[list[float | None]]]
    code: str


def bind_rule(word: str, options: Mapping[str, Any]) -> BoundRule:
    """Look up a rule and bind its options. Raises `UserError` if it does not exist or does not take them."""
    rule = RULES[word] if word in RULES else load_custom_rule(word)
    if is_trl_reward_function(rule):
        return BoundRule(TrlRewardFunction(rule, word, options), hash_custom_code(rule, word))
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
    if word in _BATCHED_RULES:
        return BoundRule(_BATCHED_RULES[word](**options), hash_custom_code(rule, word))
    return BoundRule(partial(_score_each_response, partial(rule, **options), word), hash_custom_code(rule, word))


def _score_each_response(rule: Rule, name: str, examples: Sequence[Example]) -> list[list[float | None]]:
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


def load_custom_rule(word: str) -> Rule:
    """Load a custom rule from `module:function` or `file.py:function`."""
    rule: Rule = load_custom_object(word, "function")
    if not callable(rule):
        raise UserError("this is no function", where=word, fix="Write the judge as module:function.")
    return rule
