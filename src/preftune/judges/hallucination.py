"""Hallucination rates: the groundedness judge, applied to the answers of a comparison."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache
from itertools import islice
from pathlib import Path
from textwrap import shorten

from preftune.data.formats.identity import prompt_has_retrieved_context
from preftune.data.formats.order import strict_pairs
from preftune.data.records import Example
from preftune.data.retrieval import Retriever, open_retriever
from preftune.judges.groundedness import claims, find_context_passages
from preftune.judges.groundedness.evidence import find_stems
from preftune.judges.groundedness.judge import (
    OVERLAP,
    GroundednessJudge,
    GroundednessQuery,
    GroundednessVerdict,
    open_groundedness_judge,
)
from preftune.language import t
from preftune.utils.console import progress_console
from preftune.utils.progress import meter

GROUNDEDNESS_KEY = "groundedness"
"""The key in a response's `meta` with the result of the check that it went through before it was sent."""
MAX_CLAIMS_LISTED = 2
"""Number of unsupported sentences that the summary quotes."""
_ANSWERS_PER_BATCH = 16


def extract_claims(text: str) -> Iterator[tuple[str, str]]:
    """Yield every claim in a text, as (sentence, hypothesis)."""
    return ((claim.sentence, claim.hypothesis) for claim in claims.extract_claims(text))


class ClaimChecker:
    """Checks answers against fixed reference texts."""

    def __init__(self, texts: Iterable[str]) -> None:
        self.texts = list(texts)

    def invented(self, question: str, answer: str) -> list[str]:
        """Return the sentences of an answer that these texts do not support. Reasoning is ignored."""
        return list(open_groundedness_judge().check(question, answer, self.texts).unsupported)


def find_hallucinations(
    records: Sequence[Example], documents: str | Path | None = None, known: Iterable[str] = ()
) -> dict[str, Sequence[Sequence[str]]]:
    """Return the unsupported sentences of each ungrounded answer, by record id. Empty without any source.

    The sources are the passages in the prompt and in `documents`. For an answer that was resampled or replaced, the
    model's first answer counts. Without any documents, `known` texts such as the training data are the sources: they
    are no reference that could entail an answer, so only their words and numbers are compared.
    """
    retriever = open_retriever(documents) if documents else None
    text_by_stem: dict[str, str] = {}
    if retriever or any(prompt_has_retrieved_context(record.prompt) for record in records):
        judge = open_groundedness_judge()
    else:
        judge = GroundednessJudge(OVERLAP, why_overlap=t("there are no documents, only the training data"))
        # One text per word is enough for overlap, however large the training data is.
        text_by_stem = {stem: text for text in known for stem in find_stems(text)}
        if not text_by_stem:
            return {}
    queries = [query for record in records for query in _build_queries(record, retriever, text_by_stem)]
    verdicts = iter(check_with_progress(judge, queries))
    unsupported: dict[str, Sequence[Sequence[str]]] = {}
    for record in records:
        answers = islice(verdicts, len(record.responses))
        unsupported[record.id] = [[] if verdict.is_grounded else list(verdict.unsupported) for verdict in answers]
    return unsupported


def _build_queries(
    record: Example, retriever: Retriever | None, text_by_stem: Mapping[str, str]
) -> Iterator[GroundednessQuery]:
    question = record.question
    fallback = retriever.not_known(question) if retriever else ""
    has_context = prompt_has_retrieved_context(record.prompt)
    for response in record.responses:
        answer = response.meta.get(GROUNDEDNESS_KEY, {}).get("first_answer", response.text)
        if has_context:
            passages = find_context_passages(record)
        elif retriever:
            passages = [str(passage) for passage in retriever.about(f"{question} {answer}")]
        else:
            known_stems = sorted(find_stems(answer) & text_by_stem.keys())
            passages = [join_prompt_turns(record), *(text_by_stem[stem] for stem in known_stems)]
        yield GroundednessQuery(question, answer, passages, fallback)


def check_with_progress(judge: GroundednessJudge, queries: Sequence[GroundednessQuery]) -> list[GroundednessVerdict]:
    """Check many answers with a progress bar, and say if the weaker check was used."""
    verdicts: list[GroundednessVerdict] = []
    with meter(progress_console(), t("answers checked"), len(queries)) as progress:
        for start in range(0, len(queries), _ANSWERS_PER_BATCH):
            verdicts += judge.check_all(queries[start : start + _ANSWERS_PER_BATCH])
            progress.at(len(verdicts))
    print_notices(judge.notices)
    return verdicts


def print_notices(notices: Iterable[str]) -> None:
    """Print each notice once per process."""
    for notice in notices:
        _print_once(notice)


@cache
def _print_once(notice: str) -> None:
    progress_console().print(notice, style="yellow", soft_wrap=True, markup=False)


def collect_trusted_texts(example: Example) -> list[str]:
    """Return a record's trusted texts: its prompt, the responses that are not rejected, and its other columns."""
    rejected = {pair[1] for pair in strict_pairs(example)}
    rejected |= {index for index, response in enumerate(example.responses) if response.label is False}
    accepted = [response.text for index, response in enumerate(example.responses) if index not in rejected]
    columns = [text for text in (example.reference_answer, *example.meta.values()) if isinstance(text, str)]
    return [join_prompt_turns(example), *accepted, *columns]


def join_prompt_turns(example: Example) -> str:
    """Join all turns of a prompt into one text."""
    if isinstance(example.prompt, str):
        return example.prompt
    return "\n".join(turn.content for turn in example.prompt)


@cache
def load_claim_checker(folder: Path) -> ClaimChecker:
    """Index the documents in a folder for claim checking."""
    return ClaimChecker(map(str, open_retriever(folder).passages()))


def summarize_hallucinations(found: Iterable[Sequence[Sequence[str]]], models: Sequence[str]) -> str:
    """Summarise each model's hallucination count, and the last model's most frequent unsupported claims.

    `found[question][model]` lists the unsupported claims of that answer.
    """
    found = list(found)
    counts = []
    for side, model in enumerate(models):
        count = sum(bool(answers[side]) for answers in found)
        counts.append(t("{model} in {n} of {all}", model=model, n=count, all=len(found)))
    each = t(", ").join(counts)
    frequent = Counter(claim for answers in found for claim in answers[-1]).most_common(MAX_CLAIMS_LISTED)
    summary = t("Answers with claims that your data does not support: {each}.", each=each)
    examples = [f'\n  "{shorten(claim, 100, placeholder="...")}"' for claim, _ in frequent]
    return summary + "".join(examples)
