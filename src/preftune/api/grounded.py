"""Sample the answers that users would receive: checked for groundedness, resampled, or replaced by the fallback."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from preftune.api.answer_files import read_answers, sample_answers_to_file
from preftune.config.choices import Precision
from preftune.data import formats
from preftune.data.formats.turns import as_turns
from preftune.data.records import Example, Response
from preftune.data.retrieval import Retriever, open_retriever
from preftune.judges.groundedness import (
    MAX_RESAMPLES,
    RESAMPLE_TEMPERATURE,
    GroundednessQuery,
    find_context_passages,
    ground_answer,
    open_groundedness_judge,
)
from preftune.judges.hallucination import GROUNDEDNESS_KEY, check_with_progress

_Answers = dict[str, tuple[Response, ...]]
"""The responses to each prompt, by prompt key."""


def sample_grounded_answers_to_file(
    model: str,
    name: str,
    prompts: Sequence[Example],
    folder: Path,
    settings: dict[str, Any],
    precision: Precision,
    facts: str | Path | None,
) -> Path:
    """Like `sample_answers_to_file`, but with `facts` the file has the answers that `chat` and `serve` would send.

    Each response's `meta` records the outcome, the model's first answer, and its unsupported sentences.
    """
    first_file = sample_answers_to_file(model, name, prompts, folder, settings, precision)
    if not facts:
        return first_file
    retriever = open_retriever(facts)
    attempts = [read_answers(first_file, settings["n"], "skip")]
    by_key = {formats.prompt_key(prompt): prompt for prompt in prompts}
    answered = {key: prompt for key, prompt in by_key.items() if key in attempts[0]}
    pending = [(key, number) for key in answered for number in range(settings["n"])]
    for attempt in range(1, MAX_RESAMPLES + 2):
        pending = _find_ungrounded(pending, answered, attempts[-1], retriever)
        if not pending or attempt > MAX_RESAMPLES:
            break
        failed = [answered[key] for key in dict.fromkeys(key for key, _ in pending)]
        resampling = {**settings, "temperature": RESAMPLE_TEMPERATURE, "seed": settings["seed"] + attempt}
        resampled_file = sample_answers_to_file(model, name, failed, folder / "resampled", resampling, precision)
        attempts.append(read_answers(resampled_file, settings["n"], "skip"))
    records = []
    for key, prompt in answered.items():
        candidates = zip(*(answers[key] for answers in attempts if key in answers), strict=True)
        responses = tuple(_choose_response(prompt, tried, retriever) for tried in candidates)
        records.append(replace(prompt, responses=responses, comparisons=()))
    file = folder / "checked" / first_file.name
    file.parent.mkdir(exist_ok=True)
    formats.write(records, file)
    return file


def _find_ungrounded(
    places: Sequence[tuple[str, int]], prompts: dict[str, Example], answers: _Answers, retriever: Retriever
) -> list[tuple[str, int]]:
    """Check answers in batches, and return the (prompt key, number) of those that are worth resampling."""
    places = [(key, number) for key, number in places if key in answers]
    queries = []
    for key, number in places:
        question = prompts[key].question
        passages = find_context_passages(prompts[key])
        queries.append(GroundednessQuery(question, answers[key][number].text, passages, retriever.not_known(question)))
    verdicts = check_with_progress(open_groundedness_judge(), queries)
    return [
        place
        for place, query, verdict in zip(places, queries, verdicts, strict=True)
        if query.passages and not verdict.is_grounded
    ]


def _choose_response(prompt: Example, attempts: Sequence[Response], retriever: Retriever) -> Response:
    """Return the response to send. The judge has cached its scores for all attempts."""
    texts = [response.text for response in attempts]
    turns = as_turns(prompt.prompt)
    sent = ground_answer(retriever, turns, texts[0], resample=lambda attempt: texts[min(attempt, len(texts) - 1)])
    if sent.text in texts:
        response = attempts[texts.index(sent.text)]
    else:
        response = Response(sent.text, meta=attempts[0].meta)  # the meta names the model
    check = {"outcome": sent.outcome, "first_answer": texts[0], "unsupported": list(sent.verdict.unsupported)}
    return replace(response, meta={**response.meta, GROUNDEDNESS_KEY: check})
