"""Whether an answer addresses its question: an extractive QA model must find an answer in the text that supports it.

Entailment alone passes "A repair costs $12" as the answer to "How much are new brakes?", and sometimes even "New brakes
cost $12". A model trained on SQuAD 2.0 has learned that a related passage may have no answer.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Sequence
from functools import cache, lru_cache
from typing import Protocol

from preftune.errors import UserError
from preftune.judges.groundedness.claims import is_courtesy
from preftune.judges.groundedness.entailment import is_english
from preftune.judges.groundedness.evidence import Evidence
from preftune.judges.groundedness.judge import MODEL_VARIABLE, GroundednessVerdict
from preftune.language import t

RELEVANCE_VARIABLE = "PREFTUNE_RELEVANCE_MODEL"
"""The environment variable that selects the model; `none` turns the check off."""
QA_MODEL = "deepset/roberta-base-squad2"
MIN_ANSWERABILITY = -5.5
"""Below 0, because the model finds no span for many yes/no questions. Chosen on development questions."""
_MAX_TOKENS = 512


class AnswerabilityModel(Protocol):
    """Scores whether a text answers a question."""

    def score(self, question: str, text: str) -> float:
        """Return the log-odds of the best answer span against no answer."""


class ExtractiveQaModel:
    """An extractive question answering model that can abstain. Thread-safe."""

    def __init__(self, name: str) -> None:
        import torch
        from transformers import AutoModelForQuestionAnswering

        from preftune.models import load
        from preftune.utils.device import find_device

        source = load.locate_model(name)
        folder = source.whole
        self._tokenizer = load.read_tokenizer(source)
        with load._wrap_loading_errors(source):
            model = AutoModelForQuestionAnswering.from_pretrained(
                folder, use_kernels=False, dtype=torch.float32, use_safetensors=True, **source.options
            )
        if type(model).__name__ not in (model.config.architectures or ()):
            raise UserError("this is no model for extractive question answering", where=name)
        self._model = model.to(find_device()).eval()
        self._lock = threading.Lock()

    def score(self, question: str, text: str) -> float:
        """See `AnswerabilityModel`."""
        import torch

        with self._lock, torch.no_grad():
            encoded = self._tokenizer(question, text, truncation=True, max_length=_MAX_TOKENS, return_tensors="pt")
            in_text = torch.tensor([sequence == 1 for sequence in encoded.sequence_ids()])
            output = self._model(**encoded.to(self._model.device))
        starts, ends = output.start_logits[0].cpu(), output.end_logits[0].cpu()
        is_span = (in_text[:, None] & in_text[None]).triu()
        best_span = (starts[:, None] + ends[None]).masked_fill(~is_span, -torch.inf).max()
        return float(best_span - starts[0] - ends[0])  # the first token stands for no answer


class RelevanceJudge:
    """Checks grounded answers against their questions. Thread-safe.

    `model` is a folder or a Hub id, which is loaded on first use, an `AnswerabilityModel`, or None for no check.
    """

    def __init__(self, model: str | AnswerabilityModel | None = QA_MODEL) -> None:
        self._model = model
        self._is_english_only = model == QA_MODEL
        self._load_failure = ""
        self._lock = threading.Lock()
        self._score = lru_cache(4096)(self._compute_score)  # samples of one prompt repeat their evidence

    def prepare(self, passages: Sequence[str]) -> str:
        """Load the model if these passages need it. Return a notice if their answers will not be checked."""
        if self._model is not None and self._is_english_only and not is_english("\n".join(passages[:20])):
            return t("Whether an answer addresses its question is checked only in English.")
        with self._lock:
            if isinstance(self._model, str):
                self._model = self._load(self._model)
        return self._load_failure

    def is_off_topic(self, question: str, verdict: GroundednessVerdict, previous: str = "") -> bool:
        """Return whether the text that supports an answer has no answer to the question.

        `previous` is the question before, which a follow-up such as "And on Sundays?" needs.
        """
        if self._model is None or not verdict.passages or is_courtesy(question):
            return False
        if self.prepare(verdict.passages) or (self._is_english_only and not is_english(question)):
            return False
        questions = [question, f"{previous} {question}"] if previous else [question]
        texts = list_supporting_texts(question, verdict)
        return all(self._score(asked, text) < MIN_ANSWERABILITY for asked in questions for text in texts)

    def _compute_score(self, question: str, text: str) -> float:
        assert self._model is not None and not isinstance(self._model, str)
        return self._model.score(question, text)

    def _load(self, name: str) -> AnswerabilityModel | None:
        try:
            return ExtractiveQaModel(name)
        except UserError as error:
            if name != QA_MODEL:
                raise
            self._load_failure = t("Whether an answer addresses its question is not checked: {reason}", str(error))
            return None


def list_supporting_texts(question: str, verdict: GroundednessVerdict) -> list[str]:
    """Return the lines that an answer relies on as one text, then each of their passages."""
    evidence = Evidence(verdict.passages)
    lines = [line for claim in verdict.claims for line in evidence.select_lines(claim.hypothesis, question)[:1]]
    return [evidence.format_premise(list(dict.fromkeys(lines))), *verdict.passages]


def open_relevance_judge() -> RelevanceJudge:
    """Return the shared judge. Whoever chooses the groundedness model gets no default download beside it."""
    default = "none" if os.environ.get(MODEL_VARIABLE) else QA_MODEL
    return _open_judge(os.environ.get(RELEVANCE_VARIABLE) or default)


@cache
def _open_judge(name: str) -> RelevanceJudge:
    return RelevanceJudge(None if name == "none" else name)
