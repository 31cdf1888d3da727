"""Group rows that hold one ranked or scored response each by their prompt, also if some rows are not rated yet."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from preftune.data.formats.identity import merge_records_by_prompt, prompt_key
from preftune.data.records import Example


def group_ranked_rows(examples: Sequence[Example]) -> list[Example] | None:
    """Return one record per prompt with ranked rows, then the other records; None if there is nothing to group."""
    ranked_prompts = {
        prompt_key(example) for example in examples if _is_single(example) and example.responses[0].rank is not None
    }
    if not ranked_prompts:
        return None
    return _group(examples, [_is_single(example) and prompt_key(example) in ranked_prompts for example in examples])


def group_scored_rows(examples: Sequence[Example]) -> list[Example] | None:
    """Return one record for each prompt that has scored rows, then the other records.

    Return None unless at least half of the scored rows share a prompt: SFT data repeats a few prompts by chance.
    """
    is_scored = [_is_single(example) and example.responses[0].score is not None for example in examples]
    sizes = Counter(
        (prompt_key(example), example.annotator) for example, scored in zip(examples, is_scored, strict=True) if scored
    )
    compared = sum(size for size in sizes.values() if size > 1)
    if not compared or 2 * compared < sizes.total():
        return None
    return _group(examples, is_scored)


def find_best_responses(examples: Sequence[Example]) -> dict[str, Example]:
    """Return the single-response record with the highest score for each `prompt_key`, ignoring `label: false`."""
    best: dict[str, tuple[float, Example]] = {}
    for example in examples:
        score = single_score(example)
        if score is None or example.responses[0].label is False:
            continue
        key = prompt_key(example)
        if key not in best or score > best[key][0]:
            best[key] = (score, example)
    return {key: example for key, (_, example) in best.items()}


def is_outscored(example: Example, best: dict[str, Example]) -> bool:
    """Return whether another response to the same prompt has a higher score. `best` is from `find_best_responses`."""
    score = single_score(example)
    if score is None:
        return False
    other = best.get(prompt_key(example))
    if other is None:
        return False
    return score < (single_score(other) or 0.0)


def single_score(example: Example) -> float | None:
    """Return the score of a record's only response, if that is one number."""
    if not _is_single(example):
        return None
    score = example.responses[0].score
    return score if isinstance(score, int | float) else None


def _is_single(example: Example) -> bool:
    return len(example.responses) == 1


def _group(examples: Sequence[Example], selected: Sequence[bool]) -> list[Example] | None:
    grouped = merge_records_by_prompt([example for example, chosen in zip(examples, selected, strict=True) if chosen])
    if grouped is None:
        return None
    return grouped + [example for example, chosen in zip(examples, selected, strict=True) if not chosen]
