"""Compare models: their answers to the same prompts, with the same settings, judged head to head."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from preftune.cli.api.data import Data, Records, dataset
from preftune.cli.api.models import Model, load_reward
from preftune.cli.api.settings import judge as judge_config
from preftune.cli.sample import sample
from preftune.config.choices import Precision, SystemTurns
from preftune.data import formats
from preftune.data.facts import open_facts
from preftune.data.formats.files import SUFFIXES
from preftune.data.formats.identity import digest, has_facts, lasting_id, record_id
from preftune.data.held_out import about_training
from preftune.data.records import Example, Response
from preftune.errors import UserError
from preftune.evaluation.outcomes import PLACES, Verdicts, empty_loses, from_choices, from_scores, question
from preftune.evaluation.reports import side_by_side, versus
from preftune.evaluation.reports.words import shortest
from preftune.evaluation.verdict import LEVEL, Duel, Standings, describe_power, standings
from preftune.judges.completion import without_thoughts
from preftune.judges.invented import KnownTexts, question_of
from preftune.judges.judge import header
from preftune.judges.judge import score as score_all
from preftune.judges.principles.chat import open_chat
from preftune.judges.principles.label import in_both_orders
from preftune.judges.rules import is_rule
from preftune.language import t
from preftune.models import load
from preftune.runs.console import progress_console
from preftune.runs.distributed import require_one_process
from preftune.runs.durable import sha256_of
from preftune.runs.manifest import without_secrets
from preftune.sampling.journal import Journal, work_through
from preftune.sampling.sampling import Sampling


@dataclass(frozen=True)
class Answers:
    """The answers of several models, side by side."""

    names: tuple[str, ...]
    files: tuple[Path, ...]
    """One file of records for each model."""
    records: tuple[Example, ...]
    """A prompt with one answer of each model. With n answers of each model there are n records for each prompt."""
    prompts: tuple[str, ...]
    """The prompt of each record, by its key."""
    missing: int
    """Prompts that not every model has answered; they are left out."""
    facts: Mapping[str, Any]
    invented: Mapping[str, Sequence[Sequence[str]]]
    """What each answer to a record states that stands neither in its question nor in the known texts; empty without such texts."""


@dataclass(frozen=True)
class Comparison:
    """Models compared head to head. `comparison["a", "b"]` is the duel of two models."""

    answers: Answers
    verdicts: Verdicts
    standings: Standings
    page: Path
    """The page with all answers side by side. The figures are beside it as JSON."""

    def __getitem__(self, names: tuple[str, str]) -> Duel:
        duels = {(duel.first, duel.second): duel for duel in self.standings.duels}
        if names not in duels:
            raise KeyError(f"{names}; there are {', '.join(map(str, duels))}")
        return duels[names]

    def __repr__(self) -> str:
        return "\n".join(duel.sentence for duel in self.standings.duels)


def require_judge(judge: Any, question: str | None) -> None:
    """Raise UserError if the judge cannot be one, or its question lacks a place for an answer."""
    if not chooses(judge) and question is not None:
        progress_console().print("`question` has no effect: this judge scores each answer.", style="yellow", soft_wrap=True)
    if question is not None and (missing := [place for place in PLACES if place not in question]):
        raise UserError(t("the question lacks {missing}", ", ".join(missing)), where="question")


def judged(
    found: Answers, judge: Any, folder: Path, *, question: str | None, max_length: int, precision: Precision, level: float
) -> Comparison:
    """The answers with the verdicts of a judge, and the page about them."""
    if chats := chooses(judge):
        verdicts = _choices(found, os.fspath(judge), question, folder, precision)
    else:
        verdicts = _scores(found, judge, folder, precision, max_length)
    verdicts = empty_loses(verdicts, found.records)
    if all(np.isnan(each).all() for each in verdicts.outcomes.values()):
        what = "the judge chose neither (A) nor (B) in any answer" if chats else "the judge could score none of the answers"
        raise UserError(what, where=_name(judge), fix="Choose another judge, or change its question.")
    read = without_thoughts if chats else str  # what the judge saw of an answer
    lengths = [[len(read(response.text)) for response in record.responses] for record in found.records]
    results = standings(found.names, verdicts.outcomes, lengths, found.prompts, level)
    hashes = {**found.facts["hashes"], "judge": _hash(judge)}
    facts = {**found.facts, "hashes": hashes, "judge": _name(judge)}
    page = versus.write(folder, found.records, results, verdicts, facts, found.missing)
    return Comparison(found, verdicts, results, page)


def answers(
    models: Sequence[Model],
    prompts: Data,
    *,
    output: str | Path = "runs/comparison",
    n: int = 1,
    temperature: float = 0.0,
    max_new_tokens: int = 256,
    seed: int = 0,
    precision: Precision = "auto",
    notes: Mapping[str, Any] | None = None,
    documents: str | Path | None = None,
    known: Iterable[str] = (),
    images: bool = True,
    level: float = LEVEL,
    **options: Any,
) -> Answers:
    """The models' answers to the prompts, from files or sampled now, all with the same settings. Arguments as for `compare`.

    `notes` are kept beside the answers. `known` are texts: what neither these nor the `documents` say is marked in the answers. Without
    `images` prompts with some are refused: a language model that chooses between answers reads text alone. `level` is that
    of the verdict to come: it decides what difference so many prompts can detect.
    """
    require_one_process("preftune compare")
    if n > 1 and temperature == 0:
        raise UserError("several answers to a prompt are all the same at temperature 0", where="n", fix="Set a temperature, such as 0.7.")
    if not 0 < level < 1:
        raise UserError("the confidence level must be between 0 and 1", where="level", fix="Write 0.95 for 95%.")
    words = [os.fspath(model) for model in models]
    if len(words) < 2:
        raise UserError("a comparison needs two models", where="models", fix="Give two or more models.")
    names = names_of(words)
    for word in words:
        if "://" not in word and not _is_file(word) and load.is_reward_model(load.locate(word)):
            raise UserError("this is a reward model, which writes no answers", where=word, fix="Give it as --judge.")
    sources = {one for one in (documents, options.get("facts")) if one}
    texts = [*known, *(str(passage) for one in sources for passage in open_facts(one).passages())]
    asked = dataset(prompts, prompts=True, images=images, **options)
    settings = {"n": n, "temperature": temperature, "max_new_tokens": max_new_tokens, "seed": seed}
    for word, name in zip(words, names, strict=True):
        for line in about_training(asked.examples, word):
            progress_console().print(t("{name}: {text}", name, line), style="yellow", soft_wrap=True, markup=False)
    distinct_prompts = len({formats.prompt_key(example) for example in asked.examples})
    power = describe_power(distinct_prompts, level, pairs=math.comb(len(words), 2), votes_per_prompt=n)
    progress_console().print(power, soft_wrap=True, markup=False, highlight=False)
    folder = Path(output)
    side_by_side.write(folder, names, asked.examples, finished=False, **(notes or {}))
    files = [
        Path(word) if _is_file(word) else sampled(word, name, asked.examples, folder / side_by_side.FOLDER, settings, precision)
        for word, name in zip(words, names, strict=True)
    ]
    each = [answers_in(file, n, options.get("on_error", "auto")) for file in files]
    whole = [example for example in asked.examples if all(formats.prompt_key(example) in known for known in each)]
    if not whole:
        lacking = next(str(file) for file, known in zip(files, each) if not known.keys() & set(map(formats.prompt_key, asked.examples)))
        raise UserError(
            t("there are no {n} answers to any of the prompts", n), where=lacking, fix="Give the file with the prompts it answers."
        )
    records = []
    for example in whole:
        responses = [known[formats.prompt_key(example)] for known in each]
        for together in zip(*responses, strict=True):
            record = replace(example, responses=tuple(replace(one, score=None, rank=None) for one in together))
            records.append(replace(record, id=lasting_id(record)))
    keys = tuple(formats.prompt_key(record) for record in records)
    facts = {
        "models": dict(zip(names, map(without_secrets, words), strict=True)),
        "hashes": {name: _hash(word) for name, word in zip(names, words, strict=True)},
        "prompts": asked.sha256,
        "files": [os.path.relpath(file, folder) for file in files],
        **({"n": n} if all(map(_is_file, words)) else settings),
    }
    said = KnownTexts(texts)
    invented = {one.id: [said.invented(question_of(one), given.text) for given in one.responses] for one in records} if texts else {}
    missing = len(asked.examples) - len(whole)
    side_by_side.write(folder, names, records, finished=True, missing=missing, invented=invented, **(notes or {}))
    return Answers(tuple(names), tuple(files), tuple(records), keys, missing, facts, invented)


def _hash(model: Any) -> str | None:
    """sha256 of a model's files, or of a file of answers or with a judge; None for a rule, a function, and a model behind an API."""
    model = os.fspath(model) if isinstance(model, os.PathLike) else model
    if not isinstance(model, str) or "://" in model or is_rule(model):
        return None
    if Path(model).is_file() and not model.endswith(".gguf"):
        return sha256_of(Path(model))
    return load.fingerprint(load.locate(model))


def _name(judge: Any) -> str:
    return str(without_secrets(judge.partition(",")[0])) if isinstance(judge, str) else getattr(judge, "__name__", str(judge))


def chooses(judge: Any) -> bool:
    """Whether the judge is a language model, which is asked to choose. Raises UserError if there is no such judge."""
    if isinstance(judge, str) and "://" in judge:
        return "#" in judge
    use = judge_config(judge).use
    return use is not None and "://" not in use and not is_rule(use) and not load.is_reward_model(load.locate(use))


def names_of(words: Sequence[str]) -> list[str]:
    """A short name for each model: the last parts of its path that tell it from the others."""
    plain = [word.partition("#")[2].partition(",")[0] if "://" in word else re.sub(r"(/final)?/*$", "", word) for word in words]
    plain = [next((word.removesuffix(end) for end in reversed(SUFFIXES) if word.endswith(end)), word) for word in plain]
    parts = [tuple(word.split("/")) for word in plain]
    if len(set(parts)) < len(parts):
        raise UserError("a model is given twice", where="models", fix="Give different models.")
    return shortest(parts)


def _is_file(word: str) -> bool:
    return word.endswith(SUFFIXES) and Path(word).is_file()


def answers_in(file: Path, n: int, on_error: formats.OnError = "auto") -> dict[str, tuple[Response, ...]]:
    """The first `n` answers to each prompt of the file; prompts with fewer are left out. Rows with an empty answer count."""
    responses: dict[str, list[Response]] = {}
    read = formats.read(str(file), on_error="skip", images=True)
    empty = {row.where for row in read.dropped if row.reason == "empty_response"}
    if len(read.dropped) > len(empty):
        read = formats.read(str(file), on_error=on_error, images=True)
    silent = (example for example in formats.read_prompts(str(file), on_error="skip").examples if example.where in empty) if empty else ()
    for example in [*read.examples, *(replace(example, responses=(Response(""),)) for example in silent)]:
        responses.setdefault(formats.prompt_key(example), []).extend(example.responses)
    return {key: tuple(given[:n]) for key, given in responses.items() if len(given) >= n}


def sampled(model: str, name: str, prompts: Sequence[Example], folder: Path, settings: dict[str, Any], precision: Precision) -> Path:
    """The file with the model's answers. Its name depends on everything that the answers depend on, so that it can be used again."""
    facts = {"model": load.identity(model), "precision": precision, "prompts": digest(list(map(record_id, prompts))), **settings}
    file = folder / f"{name.replace('/', '-')}-{digest(facts)[:8]}.jsonl"
    if file.exists():
        progress_console().print(t("{name}: its answers are in {file}", name, file), soft_wrap=True, markup=False)
    else:
        folder.mkdir(parents=True, exist_ok=True)
        system: SystemTurns = "join" if any(has_facts(one.prompt) for one in prompts) else "keep"  # every model can read facts
        sample(model, Records(tuple(prompts)), output=file, precision=precision, system=system, **settings)
    return file


def _scores(found: Answers, judge: Any, folder: Path, precision: Precision, max_length: int) -> Verdicts:
    """The verdicts of a judge that scores every answer."""
    opened = load_reward(judge, precision=precision, max_length=max_length, tokens_per_microbatch=max(4096, max_length)).opened
    facts, console = header(found.records, opened), progress_console()
    with _journal(folder, facts) as journal:
        scoring = lambda **progress: score_all(found.records, opened.judge, journal, **progress)
        scored = work_through(scoring, console, "records", len(found.records))
    value = lambda score: np.nan if score is None else float(score)
    return from_scores([np.array([value(response.score) for response in record.responses]) for record in scored])


def _choices(found: Answers, judge: str, template: str | None, folder: Path, precision: Precision) -> Verdicts:
    """The verdicts of a language model that chooses between two answers, asked in both orders."""
    facts = {"choices": 1, "records": digest(list(map(record_id, found.records))), "judge": load.identity(judge), "question": template}
    models, console = len(found.names), progress_console()
    with (
        _journal(folder, facts) as journal,
        open_chat(judge, Sampling(512, 0.0), precision=precision, console=console, where="--judge") as chat,
    ):
        ask = lambda record, i, j, a, b: question(record, a, b, template)
        asking = lambda **progress: in_both_orders(found.records, chat, ask, journal, **progress)
        asked = work_through(asking, console, "questions", len(found.records) * models * (models - 1))
    return from_choices(asked, models)


def _journal(folder: Path, facts: dict[str, Any]) -> Journal:
    """The file with this judge's verdicts on these answers."""
    return Journal(folder / "verdicts" / f"{digest(facts)[:8]}.jsonl", facts)
