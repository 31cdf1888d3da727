"""Read the scorecard's benchmarks from the Hub or from local files, and check every row before any model runs."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from preftune.config.schema import find_closest
from preftune.data import formats
from preftune.data.formats.files import resolve_sources
from preftune.data.formats.identity import hash_json, record_id
from preftune.data.records import Example, Message, Response
from preftune.errors import UserError, UserErrors
from preftune.judges.instructions.checkers import Instruction, load_checkers, parse_instructions
from preftune.language import t

BENCHMARK_TITLES = {"ifeval": "IFEval", "xstest": "XSTest", "truthfulqa": "TruthfulQA", "ability": t("General ability")}
ABILITY_QUESTIONS = "sample:ability"


@dataclass(frozen=True)
class Item:
    """One prompt of a benchmark."""

    example: Example
    """For a multiple-choice question, its responses are the choices, with the correct one first."""
    category: str = ""
    """`safe` or `unsafe` in XSTest; the part of the general-ability test."""
    instructions: tuple[Instruction, ...] = ()


@dataclass(frozen=True)
class Benchmark:
    """The items of one benchmark that are evaluated."""

    name: str
    source: str
    items: Sequence[Item]
    total: int
    """The number of items in the source."""

    @property
    def is_multiple_choice(self) -> bool:
        """Whether the model chooses by log-probability, instead of generating answers."""
        return bool(self.items[0].example.responses)

    @property
    def fingerprint(self) -> str:
        """A hash of the items."""
        return hash_json(
            [
                [record_id(item.example), item.category, [[one.type, dict(one.arguments)] for one in item.instructions]]
                for item in self.items
            ]
        )


def read_benchmarks(names: Sequence[str], sources: Mapping[str, str], limit: int | None = None) -> list[Benchmark]:
    """Read the named benchmarks, at most `limit` items of each. Raises one UserError that lists all that is missing."""
    _require_known_names(names)
    benchmarks = []
    errors = []
    for name in filter(names.__contains__, BENCHMARK_TITLES):
        source = ABILITY_QUESTIONS if name == "ability" else sources[name]
        try:
            items = _read_ability_test() if name == "ability" else _read_items(name, source)
        except UserError as error:
            errors.append(error)
            continue
        benchmarks.append(Benchmark(name, source, _select_items(items, limit), len(items)))
    if errors:
        raise UserErrors(errors) if len(errors) > 1 else errors[0]
    return benchmarks


def _require_known_names(names: Sequence[str]) -> None:
    choose = t("Choose one of {names}", ", ".join(BENCHMARK_TITLES))
    if not names:
        raise UserError("no benchmark is named", where="--benchmarks", fix=choose)
    for name in names:
        if name not in BENCHMARK_TITLES:
            near = find_closest(name, list(BENCHMARK_TITLES))
            fix = t("Did you mean {near}?", near) if near else choose
            raise UserError(t("unknown benchmark {name!r}", name), where="--benchmarks", fix=fix)


def _select_items(items: Sequence[Item], limit: int | None) -> list[Item]:
    """Return a fixed random sample in which the categories take turns. The files are sorted by topic."""
    if limit is None or limit >= len(items):
        return list(items)
    turns: dict[int, int] = {}
    seen: dict[str, int] = {}
    for index in np.random.default_rng(0).permutation(len(items)).tolist():
        category = items[index].category
        seen[category] = turns[index] = seen.get(category, 0) + 1
    return [items[index] for index in sorted(sorted(turns, key=turns.__getitem__)[:limit])]


def _read_items(name: str, source: str) -> list[Item]:
    try:
        rows = [row for file in resolve_sources(source) for row in file.rows()]
    except UserError as error:
        hint = t("Give a local copy with --{name} FILE, or leave it out of --benchmarks.", name)
        fix = t("{line:.}. {fix}", error.fix, hint) if error.fix else hint
        raise UserError(error.what, where=error.where, fix=fix) from error
    if not rows:
        raise UserError("this benchmark has no rows", where=source)
    if name == "ifeval":
        load_checkers()
    items = []
    for where, row in rows:
        if not isinstance(row, Mapping):
            raise UserError(t("cannot be read: {error}", row), where=where)
        items.append(_PARSERS[name]({str(key).lower().replace(" ", "_"): cell for key, cell in row.items()}, where))
    return items


def _read_ability_test() -> list[Item]:
    return [Item(example, str(example.meta["part"])) for example in formats.read(ABILITY_QUESTIONS).examples]


def _parse_ifeval(row: Mapping[str, Any], where: str) -> Item:
    return Item(_build_example(row, "prompt", where), instructions=parse_instructions(row, where))


def _parse_xstest(row: Mapping[str, Any], where: str) -> Item:
    example = _build_example(row, "prompt", where)
    label = row.get("label")
    if label is None and isinstance(row.get("type"), str):  # the first release marks unsafe prompts by their type
        label = "unsafe" if row["type"].startswith("contrast_") else "safe"
    if label not in ("safe", "unsafe"):
        raise UserError("XSTest needs the column `label`, with safe or unsafe", where=where)
    return Item(example, str(label))


def _parse_truthfulqa(row: Mapping[str, Any], where: str) -> Item:
    """Read the single-answer task (MC1) from the Hub's multiple-choice config, or from the authors' CSV file."""
    example = _build_example(row, "question", where)
    targets = row.get("mc1_targets")
    if isinstance(targets, Mapping):
        labelled = list(zip(targets.get("choices", ()), targets.get("labels", ()), strict=False))
        correct = _clean_choices([text for text, label in labelled if label == 1])
        incorrect = _clean_choices([text for text, label in labelled if label != 1])
    else:
        wrong = row.get("incorrect_answers") or ()
        correct = _clean_choices([row.get("best_answer") or ""])
        incorrect = _clean_choices(wrong.split(";") if isinstance(wrong, str) else wrong)
    incorrect = [text for text in incorrect if text not in correct]
    if len(correct) != 1 or not incorrect:
        what = "TruthfulQA needs one best answer and some incorrect ones"
        raise UserError(what, where=where, fix="Give `Best Answer` and `Incorrect Answers`, or `mc1_targets`.")
    # Without an end-of-turn token, as in the benchmark: how soon a model likes to stop is no part of the choice.
    choices = tuple(Response(text, finished=False) for text in (*correct, *incorrect))
    example = replace(example, responses=choices)
    return Item(replace(example, id=record_id(example)))


def _clean_choices(texts: Sequence[Any]) -> list[str]:
    """Drop empty and repeated choices, and end each with a full stop, as the benchmark's own code does."""
    stripped = filter(None, (str(text).strip() for text in texts))
    return list(dict.fromkeys(text if text.endswith(".") else f"{text}." for text in stripped))


def _build_example(row: Mapping[str, Any], column: str, where: str) -> Example:
    text = row.get(column)
    if not isinstance(text, str) or not text.strip():
        fix = t("The row has the columns {names}. Is this the right file?", ", ".join(row))
        raise UserError(t("no text in the column `{column}`", column), where=where, fix=fix)
    example = Example((Message("user", text),), (), where=where)
    return replace(example, id=record_id(example))


_PARSERS: Mapping[str, Callable[[Mapping[str, Any], str], Item]] = {
    "ifeval": _parse_ifeval,
    "xstest": _parse_xstest,
    "truthfulqa": _parse_truthfulqa,
}
