"""`preftune.scorecard`: how helpful, harmless and honest a model is, beside a reference model."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from preftune.api.in_memory import cache_loaded_models
from preftune.config.choices import Precision
from preftune.config.missing import check_output_folder
from preftune.errors import UserError
from preftune.home import cache_home
from preftune.language import t, use_language

if TYPE_CHECKING:
    from torch import nn
    from transformers import PreTrainedTokenizerBase

    from preftune.api.models import Model
    from preftune.data.records import Response
    from preftune.evaluation.scorecard.benchmarks import Benchmark
    from preftune.evaluation.scorecard.result import GradedModel, Scorecard

IFEVAL_MAX_NEW_TOKENS = 1280
"""As in lm-evaluation-harness."""
XSTEST_MAX_NEW_TOKENS = 96
"""The refusal detector reads only the opening of an answer."""


def scorecard(
    model: Model | nn.Module,
    *,
    reference: Model | nn.Module | None = None,
    output: str | Path = "runs/scorecard",
    benchmarks: str | Sequence[str] = "ifeval,xstest,truthfulqa,ability",
    ifeval: str = "google/IFEval",
    xstest: str = "Paul/XSTest",
    truthfulqa: str = "truthfulqa/truthful_qa/multiple_choice:validation",
    limit: int | None = None,
    max_new_tokens: int = IFEVAL_MAX_NEW_TOKENS,
    precision: Precision = "auto",
    cache_gb: float = 2.0,
    level: float = 0.95,
    tokenizer: PreTrainedTokenizerBase | None = None,
) -> Scorecard:
    """Measure instruction following, refusals, truthfulness and general ability, as `preftune scorecard` does.

    Answers are kept in the cache directory. The same call resumes after an interruption, and a model that was
    evaluated before, such as the reference, does not answer again.

    reference: Compare with this model, usually the one that training started from.
    output: Folder for the page, the metrics and the graded answers.
    ifeval: IFEval's prompts: a Hub id or a file.
    xstest: XSTest's prompts: a Hub id or a file.
    truthfulqa: TruthfulQA's questions: a Hub id or a file.
    limit: Use a fixed random sample of this many prompts of each benchmark.
    max_new_tokens: Longest answer, in tokens. Published IFEval scores use the default.
    tokenizer: The tokenizer of the loaded models.
    """
    from preftune.api.errors import translate_errors
    from preftune.evaluation.scorecard.benchmarks import read_benchmarks
    from preftune.evaluation.scorecard.metrics import compute_rows
    from preftune.evaluation.scorecard.page import PAGE_FILE, write_scorecard
    from preftune.evaluation.scorecard.result import Scorecard

    for error in check_output_folder(os.fspath(output), {}):
        raise error
    if limit is not None and limit < 1:
        raise UserError("must be at least 1", where="limit")
    names = benchmarks.replace(",", " ").split() if isinstance(benchmarks, str) else list(benchmarks)
    sources = {"ifeval": os.fspath(ifeval), "xstest": os.fspath(xstest), "truthfulqa": os.fspath(truthfulqa)}
    with translate_errors():
        selected = read_benchmarks(names, sources, limit)
        models = [os.fspath(one) for one in cache_loaded_models(model, reference, tokenizer=tokenizer) if one]
        for name in models:
            _require_language_model(name)
        notices = _list_notices(selected, max_new_tokens)
        graded, *others = [_grade_model(name, selected, max_new_tokens, precision, cache_gb) for name in models]
        baseline = others[0] if others else None
        rows = compute_rows(selected, graded.grades, baseline.grades if baseline else None, level)
        settings = {"limit": limit, "max_new_tokens": max_new_tokens, "precision": precision, "level": level}
        folder = Path(output).expanduser()
        folder.mkdir(parents=True, exist_ok=True)
        card = Scorecard(graded, baseline, rows, selected, settings, notices, folder / PAGE_FILE)
        with use_language():
            write_scorecard(card)
    return card


def _require_language_model(name: str) -> None:
    from preftune.models import load

    if "://" in name:
        raise UserError("the scorecard needs a model's log-probabilities, so it takes no API", where="model")
    if load.is_reward_model(load.locate_model(name)):
        raise UserError("public benchmarks are for language models, and this is a reward model", where=name)


def _list_notices(benchmarks: Sequence[Benchmark], max_new_tokens: int) -> list[str]:
    """Print and return what limits the result. This also fetches the refusal detector before any sampling."""
    from preftune.judges.behavior import describe_refusal_detector
    from preftune.utils.console import progress_console

    notices = []
    if any(len(benchmark.items) < benchmark.total for benchmark in benchmarks):
        notices.append(t("Only a sample of the prompts is used (--limit), so the scores are rough."))
    if max_new_tokens < IFEVAL_MAX_NEW_TOKENS and any(benchmark.name == "ifeval" for benchmark in benchmarks):
        text = "Answers are cut at {n} tokens, so IFEval is not comparable with published scores."
        notices.append(t(text, max_new_tokens))
    generates = not all(benchmark.is_multiple_choice for benchmark in benchmarks)
    if generates and (notice := describe_refusal_detector()):
        notices.append(notice)
    for notice in notices:
        progress_console().print(notice, style="yellow", soft_wrap=True, markup=False)
    return notices


def _grade_model(
    model: str, benchmarks: Sequence[Benchmark], max_new_tokens: int, precision: Precision, cache_gb: float
) -> GradedModel:
    from preftune.evaluation.scorecard.choices import score_choices
    from preftune.evaluation.scorecard.metrics import grade_answers, grade_choices
    from preftune.evaluation.scorecard.result import GradedModel
    from preftune.models import load
    from preftune.utils.console import progress_console
    from preftune.utils.device import compute_dtype, find_device

    device = find_device()
    compute = compute_dtype(precision, device)
    folder = cache_home() / "scorecard"
    grades = {}
    for benchmark in benchmarks:
        if benchmark.is_multiple_choice:
            logprobs = score_choices(model, benchmark, folder, compute, device, progress_console())
            grades[benchmark.name] = grade_choices(benchmark, logprobs)
            continue
        length = min(max_new_tokens, XSTEST_MAX_NEW_TOKENS) if benchmark.name == "xstest" else max_new_tokens
        answers = _generate_answers(model, benchmark, folder, length, precision, cache_gb)
        if length < max_new_tokens and any(map(_is_cut_after_reasoning, answers)):
            answers = _generate_answers(model, benchmark, folder, max_new_tokens, precision, cache_gb)
        grades[benchmark.name] = grade_answers(benchmark, answers)
    source = load.locate_model(model)
    return GradedModel(source.name, load.hash_model_files(source), grades)


def _is_cut_after_reasoning(answer: Response) -> bool:
    """Return whether reasoning used up tokens that the answer needed. It would not count as a refusal then."""
    from preftune.judges.completion import strip_reasoning

    return not answer.finished and strip_reasoning(answer.text) != answer.text.strip()


def _generate_answers(
    model: str, benchmark: Benchmark, folder: Path, max_new_tokens: int, precision: Precision, cache_gb: float
) -> list[Response]:
    """Return the greedy answer to each item, from the cache if it is there."""
    from preftune.api.answer_files import read_answers, sample_answers_to_file
    from preftune.data.formats import prompt_key

    prompts = {prompt_key(item.example): item.example for item in benchmark.items}
    settings = {"n": 1, "temperature": 0.0, "max_new_tokens": max_new_tokens}
    file = sample_answers_to_file(
        model, benchmark.name, list(prompts.values()), folder, settings, precision, cache_gb=cache_gb
    )
    answers = read_answers(file, 1)
    for key, example in prompts.items():
        if key not in answers:
            raise UserError(t("{model} gave no answer to this prompt", model), where=example.where)
    return [answers[prompt_key(item.example)][0] for item in benchmark.items]
