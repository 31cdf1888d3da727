"""Which records and prompts are the same, and records of one prompt as one."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from preftune.data.records import FACTS, Example, Message
from preftune.errors import UserError
from preftune.language import plural, t


def record_id(example: Example) -> str:
    """16 hexadecimal digits that depend only on the prompt, the tools and the responses, in order."""
    responses = [_with_extra([response.text], response.extra) if response.extra else response.text for response in example.responses]
    return digest([canonical(example), responses])


def records_hash(examples: Iterable[Example]) -> str:
    """A hash of records in their order, with what is said of the responses."""
    hashed = hashlib.sha256()
    for example in examples:
        responses = [(response.rank, response.label, response.score) for response in example.responses]
        comparisons = [(one.first, one.second, one.outcome, one.strength) for one in example.comparisons]
        hashed.update(repr((example.id, responses, comparisons)).encode())
    return hashed.hexdigest()


def canonical(example: Example) -> Any:
    """The prompt of a record and its tools as JSON data."""
    prompt = example.prompt
    whole = prompt if isinstance(prompt, str) else [_with_extra([turn.role, turn.content], turn.extra) for turn in prompt]
    return [whole, list(example.tools)] if example.tools else whole


def _with_extra(texts: list[str], extra: Mapping[str, Any]) -> list[Any]:
    return [*texts, dict(extra)] if extra else [*texts]


def digest(value: Any) -> str:
    """The first 16 hexadecimal digits of the SHA-256 of the value's canonical JSON."""
    text = json.dumps(value, ensure_ascii=True, sort_keys=True, separators=(",", ":"))
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def prompt_key(example: Example) -> str:
    """16 hexadecimal digits for the prompt. Whitespace around a turn is ignored, and a plain string equals one user turn.

    Facts in the system turn are none of it. A text without a prompt has a key of its own.
    """
    prompt = example.prompt
    if not prompt:
        return record_id(example)
    turns = [Message("user", prompt)] if isinstance(prompt, str) else without_facts(prompt)
    return digest([_with_extra([turn.role, turn.content.strip()], turn.extra) for turn in turns])


def has_facts(prompt: str | Sequence[Message]) -> bool:
    """Whether facts stand in the system turn."""
    return not isinstance(prompt, str) and bool(prompt) and FACTS in prompt[0].extra


def without_facts(turns: Sequence[Message]) -> tuple[Message, ...]:
    """The turns as they were before facts came into the system turn."""
    if not has_facts(turns):
        return tuple(turns)
    before = turns[0].extra[FACTS]["before"]
    return (*([Message("system", before)] if before else []), *turns[1:])


def lasting_id(example: Example) -> str:
    """`record_id` of the same record without facts: it stays when the documents change and the responses do not."""
    if isinstance(example.prompt, str) or not has_facts(example.prompt):
        return record_id(example)
    turns = without_facts(example.prompt)
    is_plain = len(turns) == 1 and turns[0].role == "user" and not turns[0].extra
    return record_id(replace(example, prompt=turns[0].content if is_plain else turns))


def split_by_prompt(
    examples: Iterable[Example], fraction: float, seed: int, key_of: Callable[[Example], str] = prompt_key
) -> tuple[list[Example], list[Example]]:
    """(training, held-out) records: `fraction` of the prompts is held out with all records that share them, since these are dependent.

    At least one prompt goes to each side. The choice depends on the seed and the prompts, not on the order or number of rows.
    Records with the same `key_of` count as one prompt.
    """
    if not 0 < fraction < 1:
        raise UserError(t("the held-out fraction is {fraction}", fraction), fix="Give a number between 0 and 1")
    keyed = [(key_of(example), example) for example in examples]
    prompts = {key for key, _ in keyed}
    if len(prompts) < 2:
        raise UserError(t("{n} different prompts are too few to hold some out", len(prompts)), fix="Set eval_data, or add prompts")
    count = min(max(round(fraction * len(prompts)), 1), len(prompts) - 1)
    held = set(sorted(prompts, key=lambda key: hashlib.sha256(f"{seed}:{key}".encode()).digest())[:count])
    return [example for key, example in keyed if key not in held], [example for key, example in keyed if key in held]


def ranked_together(examples: Sequence[Example]) -> list[Example] | None:
    """Tables with one ranked response in a row, as one record for each prompt and annotator; None for other records."""
    if not examples or any(len(example.responses) != 1 or example.responses[0].rank is None for example in examples):
        return None
    return together(examples)


def about_rankings(rows: int, rankings: int) -> str:
    """A line for the user about `ranked_together`."""
    return plural("{rows:,} rows with ranks are {n} ranking.", "{rows:,} rows with ranks are {n:,} rankings.", rows, rankings)


def together(examples: Sequence[Example]) -> list[Example] | None:
    """The records of each prompt and annotator as one; None if no prompt comes twice.

    Each has one response, or is in another file than the others of its prompt, as the samples of several models.
    """
    same_prompt: dict[tuple[str, str | None], list[Example]] = {}
    for example in examples:
        same_prompt.setdefault((prompt_key(example), example.annotator), []).append(example)
    if len(same_prompt) == len(examples) or not all(map(_joinable, same_prompt.values())):
        return None
    joined = (replace(rows[0], responses=tuple(one for row in rows for one in row.responses)) for rows in same_prompt.values())
    return [replace(example, id=record_id(example)) for example in joined]


def _joinable(rows: Sequence[Example]) -> bool:
    """Whether nothing said of the responses is lost in one record: places and comparisons among some say nothing of the others."""
    if all(len(row.responses) == 1 for row in rows):
        return True
    compared = any(row.comparisons or any(one.rank is not None for one in row.responses) for row in rows)
    return not compared and len({row.where.rpartition(":")[0] for row in rows}) == len(rows)


def about_joined(before: Sequence[Example], joined: Sequence[Example]) -> str:
    """A line for the user about `together`."""
    text = "{n:,} rows with one response each are {prompts:,} prompts whose responses are compared."
    if any(len(example.responses) != 1 for example in before):
        text = "{n:,} records of several files are {prompts:,} prompts whose responses are compared."
    return t(text, len(before), len(joined))
