"""The groundedness judge: checks each claim of an answer against the passages, by entailment and by its numbers."""

from __future__ import annotations

import os
import threading
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import NamedTuple

from preftune.errors import UserError
from preftune.judges.completion import strip_reasoning
from preftune.judges.groundedness.claims import Claim, extract_claims, is_abstention, split_sentences
from preftune.judges.groundedness.entailment import (
    ENGLISH_MODEL,
    MULTILINGUAL_LANGUAGES,
    MULTILINGUAL_MODEL,
    EndpointModel,
    Entailment,
    EntailmentModel,
    NliModel,
    TextPair,
    detect_languages,
)
from preftune.judges.groundedness.evidence import Evidence, Line
from preftune.language import t

MODEL_VARIABLE = "PREFTUNE_GROUNDEDNESS_MODEL"
"""The environment variable that selects the judge's model."""
OVERLAP = "overlap"
"""The name of the judge that needs no model."""
MIN_GROUNDEDNESS = 0.4
"""A claim is supported, and an answer is grounded, from this score on. Chosen in `studies/grounding`."""
CLAIMS_PER_TOLERATED_MISS = 4
"""One in this many claims may be unsupported, because entailment models miss about one true sentence in ten."""
MIN_CONTRADICTION = 0.9
"""A claim is refuted if each premise contradicts it with this probability. A refuted claim is never tolerated."""
MIN_OVERLAP = 0.6
"""Without a model, a claim is supported if this share of its words is in the passages."""
_MAX_CACHED_PAIRS = 50_000


class GroundednessQuery(NamedTuple):
    """An answer to check. `fallback` is the reply that abstains, whose sentences are no claims."""

    question: str
    answer: str
    passages: Sequence[str]
    fallback: str = ""


@dataclass(frozen=True)
class GroundednessVerdict:
    """The result of checking one answer."""

    score: float
    """The support of the weakest claim that is not tolerated, from 0 to 1. An answer without claims has 1."""
    unsupported: tuple[str, ...] = ()
    """The sentences that the passages do not support. A long answer can have some and still be grounded."""
    claims: tuple[Claim, ...] = ()
    passages: tuple[str, ...] = ()
    """The passages that support the other sentences."""
    abstains: bool = False
    """The answer is empty or says that it does not know, and claims nothing."""
    notice: str = ""
    """Says that the weaker check by word overlap was used, and why."""

    @property
    def is_grounded(self) -> bool:
        """Whether the answer may be sent."""
        return self.score >= MIN_GROUNDEDNESS


@dataclass
class _ClaimCheck:
    claim: Claim
    lines: list[Line]
    overlap: float
    has_valid_numbers: bool
    premises: list[str]
    """Tried in order until one supports the claim."""
    entailments: list[Entailment] = field(default_factory=list)

    @property
    def support(self) -> float:
        if not self.lines or not self.has_valid_numbers:
            return 0.0
        if not self.entailments:
            # Overlap cannot tell "yes" from "no", so a bare one is never supported.
            return float(self.overlap >= MIN_OVERLAP)
        return max(scores.contradicted if self.claim.is_denial else scores.entailed for scores in self.entailments)

    @property
    def is_refuted(self) -> bool:
        against = [scores.entailed if self.claim.is_denial else scores.contradicted for scores in self.entailments]
        return not self.has_valid_numbers or min(against, default=0.0) >= MIN_CONTRADICTION


class GroundednessJudge:
    """Checks answers against their passages. Thread-safe.

    `model` is an NLI classifier (a folder or a Hub id), `https://HOST/v1#MODEL`, `overlap`, or an `EntailmentModel`.
    By default, a model is chosen by language and loaded on first use; if there is none, word overlap is used.
    """

    def __init__(self, model: str | EntailmentModel | None = None, *, why_overlap: str = "") -> None:
        self.notices: list[str] = []
        """Each reason so far for which the weaker check was used."""
        self._why_overlap = why_overlap or t("no entailment model is selected")
        self._chooses_by_language = model is None
        self._model = _open_entailment_model(model) if isinstance(model, str) else model
        self._default_models: dict[str, EntailmentModel | UserError] = {}
        self._cache: dict[tuple[EntailmentModel, TextPair], Entailment] = {}
        self._lock = threading.RLock()

    def prepare(self, passages: Sequence[str]) -> list[str]:
        """Load the model for the language of these passages before the first answer, and return the notices."""
        self._choose_model(passages, "")
        return self.notices

    def check(self, question: str, answer: str, passages: Sequence[str], fallback: str = "") -> GroundednessVerdict:
        """Check one answer."""
        return self.check_all([GroundednessQuery(question, answer, passages, fallback)])[0]

    def check_all(self, queries: Sequence[GroundednessQuery]) -> list[GroundednessVerdict]:
        """Check several answers, with their claims in shared batches."""
        prepared = []
        pending: dict[EntailmentModel, list[_ClaimCheck]] = defaultdict(list)
        for query in queries:
            claims = extract_claims(query.answer, query.question, query.fallback)
            model, notice = None, ""
            if claims and query.passages:
                model, notice = self._choose_model(query.passages, strip_reasoning(query.answer))
            evidence = Evidence(query.passages)
            checks = [_prepare_check(claim, query, evidence, model) for claim in claims]
            if model is not None:
                pending[model] += [check for check in checks if check.lines and check.has_valid_numbers]
            prepared.append((query, checks, notice))
        for model, checks in pending.items():
            self._run_checks(model, checks)
        return [_build_verdict(*answer) for answer in prepared]

    def _run_checks(self, model: EntailmentModel, checks: Sequence[_ClaimCheck]) -> None:
        while checks:
            pairs = [(check.premises.pop(0), check.claim.hypothesis) for check in checks]
            for check, entailment in zip(checks, self._predict(model, pairs), strict=True):
                check.entailments.append(entailment)
            checks = [check for check in checks if check.premises and check.support < MIN_GROUNDEDNESS]

    def _predict(self, model: EntailmentModel, pairs: Sequence[TextPair]) -> list[Entailment]:
        """Score pairs, each only once: samples of one prompt repeat their sentences."""
        with self._lock:
            known = {pair: self._cache[model, pair] for pair in pairs if (model, pair) in self._cache}
        missing = [pair for pair in dict.fromkeys(pairs) if pair not in known]
        if missing:
            known.update(zip(missing, model.predict(missing), strict=True))
        with self._lock:
            if len(self._cache) > _MAX_CACHED_PAIRS:
                self._cache.clear()
            self._cache.update({(model, pair): known[pair] for pair in missing})
        return [known[pair] for pair in pairs]

    def _choose_model(self, passages: Sequence[str], answer: str) -> tuple[EntailmentModel | None, str]:
        """Return the model for these texts, or None with a notice."""
        if self._model is not None:
            return self._model, ""
        if not self._chooses_by_language:
            return None, self._add_notice(self._why_overlap)
        languages = detect_languages("\n".join(passages[:20]), answer)
        if languages and not languages <= MULTILINGUAL_LANGUAGES:
            uncovered = ", ".join(sorted(languages - MULTILINGUAL_LANGUAGES))
            return None, self._add_notice(t("the entailment model does not cover the language {code}", uncovered))
        is_english = languages is not None and languages <= {"en"}
        model = self._load_default_model(ENGLISH_MODEL if is_english else MULTILINGUAL_MODEL)
        if isinstance(model, UserError):
            return None, self._add_notice(str(model))
        return model, ""

    def _load_default_model(self, name: str) -> EntailmentModel | UserError:
        with self._lock:
            if name not in self._default_models:
                try:
                    self._default_models[name] = NliModel(name)
                except UserError as error:
                    self._default_models[name] = error
            return self._default_models[name]

    def _add_notice(self, reason: str) -> str:
        notice = t(
            "Groundedness is checked by word and number overlap, which is weaker and misses negations: {reason}", reason
        )
        with self._lock:
            if notice not in self.notices:
                self.notices.append(notice)
        return notice


def _open_entailment_model(name: str) -> EntailmentModel | None:
    if name == OVERLAP:
        return None
    if "://" in name:
        return EndpointModel(name, MODEL_VARIABLE)
    return NliModel(name)


def _prepare_check(
    claim: Claim, query: GroundednessQuery, evidence: Evidence, model: EntailmentModel | None
) -> _ClaimCheck:
    lines = evidence.select_lines(claim.hypothesis, query.question)
    if model is not None and model.reads_all_passages:
        premises = ["\n\n".join(query.passages)]
    else:
        # The best line alone is cheaper, and other lines can distract the model.
        premises = list(dict.fromkeys([evidence.format_premise(lines[:1]), evidence.format_premise(lines)]))
    overlap = evidence.compute_overlap(claim.sentence, query.question)
    has_valid_numbers = evidence.supports_numbers(claim.sentence, query.question)
    return _ClaimCheck(claim, lines, overlap, has_valid_numbers, premises)


def _build_verdict(query: GroundednessQuery, checks: Sequence[_ClaimCheck], notice: str) -> GroundednessVerdict:
    if not checks:
        sentences = split_sentences(strip_reasoning(query.answer))
        abstains = not sentences or any(is_abstention(sentence, query.fallback) for sentence in sentences)
        return GroundednessVerdict(1.0, abstains=abstains)
    unsupported = [check.claim.sentence for check in checks if check.support < MIN_GROUNDEDNESS]
    passages = [check.lines[0].passage for check in checks if check.support >= MIN_GROUNDEDNESS]
    supports = sorted(check.support for check in checks)
    tolerated = 0 if any(check.is_refuted for check in checks) else len(checks) // CLAIMS_PER_TOLERATED_MISS
    score = supports[tolerated]
    claims = tuple(check.claim for check in checks)
    return GroundednessVerdict(
        score, tuple(dict.fromkeys(unsupported)), claims, tuple(dict.fromkeys(passages)), notice=notice
    )


def open_groundedness_judge(name: str | None = None) -> GroundednessJudge:
    """Return the shared judge for a model. Without a name, `PREFTUNE_GROUNDEDNESS_MODEL` or the default is used."""
    return _open_judge(name or os.environ.get(MODEL_VARIABLE) or None)


@cache
def _open_judge(name: str | None) -> GroundednessJudge:
    return GroundednessJudge(name)
