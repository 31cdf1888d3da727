"""Sample the answers that users would receive: checked for groundedness, resampled, or replaced by the fallback."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from preftune.api.answer_files import read_answers, sample_answers_to_file
from preftune.config.choices import Precision
from preftune.data import formats
from preftune.data.formats.identity import prompt_has_retrieved_context, record_id
from preftune.data.formats.turns import as_turns
from preftune.data.records import Example, Message, Response
from preftune.data.retrieval import open_retriever
from preftune.judges.completion import Reply
from preftune.judges.groundedness import (
    RESAMPLE_TEMPERATURE,
    GroundednessQuery,
    find_context_passages,
    open_groundedness_judge,
)
from preftune.judges.groundedness.assistant import Assistant, FinalAnswer, Question
from preftune.judges.groundedness.layout import Turns, choose_layout
from preftune.judges.hallucination import GROUNDEDNESS_KEY, check_with_progress, print_notices


class _NotSampled(Exception):
    """The assistant needs an attempt that has not been sampled yet."""


def sample_grounded_answers_to_file(
    model: str,
    name: str,
    prompts: Sequence[Example],
    folder: Path,
    settings: dict[str, Any],
    precision: Precision,
    facts: str | Path | None,
    *,
    assistant: Assistant | None = None,
) -> Path:
    """Like `sample_answers_to_file`, but with `facts` the file has the answers that `chat` and `serve` would send.

    Each response's `meta` records the outcome, the model's first answer, and its unsupported sentences. `assistant`
    overrides the model's layout and the judges.
    """
    if not facts:
        return sample_answers_to_file(model, name, prompts, folder, settings, precision)
    assistant = assistant or Assistant(open_retriever(facts), choose_layout(model))
    by_key = {formats.prompt_key(prompt): prompt for prompt in prompts}
    questions = {key: _to_question(prompt, assistant) for key, prompt in by_key.items()}
    asked = {key: _lay_out(prompt, questions[key]) for key, prompt in by_key.items()}
    # Progress pages read `folder`, and must not show the examples of the user-turn layout.
    first_folder = folder if assistant.layout == "system" else folder / "user-layout"
    first_prompts = [asked[formats.prompt_key(prompt)] for prompt in prompts]
    file = first_file = sample_answers_to_file(model, name, first_prompts, first_folder, settings, precision)

    attempts: dict[tuple[str, int], list[Response]] = {(key, n): [] for key in by_key for n in range(settings["n"])}
    sent: dict[tuple[str, int], Response] = {}
    pending = list(attempts)
    attempt = 0
    while pending:
        if attempt:
            failed = [asked[key] for key in dict.fromkeys(key for key, _ in pending)]
            resampling = {**settings, "temperature": RESAMPLE_TEMPERATURE, "seed": settings["seed"] + attempt}
            file = sample_answers_to_file(model, name, failed, folder / "resampled", resampling, precision)
        answers = read_answers(file, settings["n"], "skip")
        for key, number in pending:
            responses = answers.get(formats.prompt_key(asked[key]))
            if responses or attempt:
                attempts[key, number].append(responses[number] if responses else Response(""))
        pending = [place for place in pending if attempts[place]]
        _score_in_batches(assistant, [(by_key[key], attempts[key, number][-1]) for key, number in pending])
        for place in pending:
            response = _choose_response(assistant, questions[place[0]], attempts[place])
            if response is not None:
                sent[place] = response
        pending = [place for place in pending if place not in sent]
        attempt += 1

    records = [
        replace(prompt, responses=tuple(sent[key, number] for number in range(settings["n"])), comparisons=())
        for key, prompt in by_key.items()
        if (key, 0) in sent
    ]
    file = folder / "checked" / first_file.name
    file.parent.mkdir(exist_ok=True)
    formats.write(records, file)
    return file


def _to_question(prompt: Example, assistant: Assistant) -> Question:
    turns = [{**turn.extra, "role": turn.role, "content": turn.content} for turn in as_turns(prompt.prompt)]
    can_move_passages = prompt_has_retrieved_context(prompt.prompt) and not prompt.tools
    return Question(turns, assistant.layout if can_move_passages else "system")


def _lay_out(prompt: Example, question: Question) -> Example:
    """Return the record with the turns that the model gets."""
    if not question.uses_user_layout:
        return prompt
    turns = [dict(turn) for turn in question.prompt]
    moved = replace(prompt, prompt=tuple(Message(turn.pop("role"), turn.pop("content"), turn) for turn in turns))
    return replace(moved, id=record_id(moved))


def _score_in_batches(assistant: Assistant, answers: Sequence[tuple[Example, Response]]) -> None:
    """Fill the judge's cache, which is faster than checking one answer at a time."""
    assert assistant.documents is not None
    queries = []
    for prompt, response in answers:
        fallback = assistant.documents.not_known(prompt.question)
        queries.append(GroundednessQuery(prompt.question, response.text, find_context_passages(prompt), fallback))
    check_with_progress(assistant.judge or open_groundedness_judge(), queries)


def _choose_response(assistant: Assistant, question: Question, attempts: Sequence[Response]) -> Response | None:
    """Return the response to send, or None if the model must try again."""
    try:
        answer: FinalAnswer = assistant.answer(question, partial(_replay, attempts), 0.0)
    except _NotSampled:
        return None
    assert answer.check is not None
    print_notices(filter(None, [answer.check.notice]))
    response = attempts[len(answer.attempts) - 1]
    if response.text != answer.text:
        response = Response(answer.text, meta=attempts[0].meta)  # the meta names the model
    check = {
        "outcome": answer.check.outcome,
        "first_answer": attempts[0].text,
        "unsupported": list(answer.check.verdict.unsupported),
    }
    return replace(response, meta={**response.meta, GROUNDEDNESS_KEY: check})


def _replay(attempts: Sequence[Response], prompt: Turns, temperature: float, attempt: int) -> list[Reply]:
    if attempt == len(attempts):
        raise _NotSampled
    return [Reply(attempts[attempt].text)]
