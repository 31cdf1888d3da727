"""From judgements to records for training, and to the comparisons that rate models. What is not used is counted with its reason."""

from __future__ import annotations

import csv
import re
import tempfile
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from statistics import fmean, multimode
from typing import Any, Literal, get_args

import numpy as np
from sqlalchemy import Engine, func, select

from preftune.data import formats, records
from preftune.data.annotators import AnnotatorRating, leniency
from preftune.data.facts import passages_in
from preftune.data.formats.identity import without_facts
from preftune.data.formats.reader import located
from preftune.data.formats.turns import images_in
from preftune.data.records import FACTS, Example, Message, Response, SpanLabel, StepLabel
from preftune.data.tables.values import is_picture
from preftune.errors import UserError
from preftune.feedback import pictures
from preftune.feedback.database import open_existing, snapshot
from preftune.feedback.judgements import COUNTS, SAID, Judgement, counted
from preftune.feedback.kinds import marked, preferences, steps_of
from preftune.feedback.new_items import COMPARED
from preftune.feedback.schema import tasks
from preftune.home import cache_home
from preftune.language import t

Aggregate = Literal["soft", "majority", "weighted", "adjudicated"]
"""How several annotators' judgements become one: the share of votes, the majority's (ties are left out), votes by reliability, or the
adjudicator's verdict where there is one, else the majority's."""

PRIOR_VOTES = 5
"""Prior of an annotator's reliability: so many votes, three quarters of them with the majority, are added to the annotator's own."""
LENIENCY_RIDGE = 2.0
"""As for people whose leniency varies by 0.6 points where their noise does by 0.85."""
OWN_ANSWERS, OUTDATED = "they are about answers of a model that was trained here", "the guideline changed since"
MORE = ("own_answers", "newest_guideline")
"""Options of `records_of` that stand behind the name of a project."""
LETTERS = "abcdefghi"
COLUMNS = ("annotator", "time", "seconds", "task", "choice", "better_model", "strength", "comment")
"""They come first; then what was judged, and other kinds of answers."""
_STARTS = re.compile(r"""^[=+\-@\t\r\n＝＋－＠]""")
_INNER = re.compile(r"""([;\t\r\n])(?="*[=+\-@＝＋－＠])""")


def records_of(
    engine: Engine,
    task: str | None = None,
    aggregate: Aggregate = "soft",
    own_answers: bool = False,
    newest_guideline: bool = False,
) -> tuple[list[Example], Counter[str]]:
    """The training records of a project, or of the task of this name, and how many judgements are not used, by reason.

    Votes on a model's own answers, which people compared to see whether it got better, are left out unless `own_answers` or the task's name
    asks for them: the next model would learn the mistakes of the one before. With `newest_guideline`, so are votes that people made before
    the guideline changed.
    """
    judgements, unused = counted(engine, task)
    by_reason = defaultdict[str, list[Judgement]](list)
    for one in judgements:
        is_own = task is None and not own_answers and one.task.startswith(COMPARED)
        by_reason[OWN_ANSWERS if is_own else OUTDATED if newest_guideline and one.is_outdated else ""].append(one)
    made, more = to_records(by_reason.pop("", []), aggregate)
    return made, unused + more + Counter({reason: len(found) for reason, found in by_reason.items()})


def votes_on_own_answers(engine: Engine) -> int:
    """How many votes `records_of` leaves out unless it is told to learn from a model's own answers."""
    votes = select(func.count()).select_from(SAID).where(COUNTS, tasks.c.name.startswith(COMPARED, autoescape=True))
    with engine.connect() as connection:
        return connection.scalar(votes) or 0


def to_records(judgements: Sequence[Judgement], aggregate: Aggregate = "soft") -> tuple[list[Example], Counter[str]]:
    """A record for each judged item, and how many judgements were not used, by reason.

    Each record's `meta` names the project and the judgements that it was made of.
    """
    votes = [one for one in judgements if not one.is_verdict]
    by_item, decided = (
        defaultdict[int, list[Judgement]](list),
        {one.item_id: [one] for one in judgements if one.is_verdict},
    )
    for one in votes:
        by_item[one.item_id].append(one)
    reliability = reliabilities(with_majority(votes)) if aggregate == "weighted" else None
    strict = _leniency(votes)
    made, unused = [], Counter[str]()
    if aggregate == "adjudicated" and decided:
        unused["an adjudicator decided"] = sum(len(by_item[item]) for item in decided)
        by_item |= decided
    elif decided:
        unused["verdicts count in the aggregation `adjudicated` only"] = len(decided)
    for number, mine in sorted(by_item.items()):
        match mine[0].kind:
            case "pair" | "rank":
                built = _preferred(mine, aggregate, reliability, strict)
            case "rate":
                built = _rated(mine, strict)
            case "steps":
                built = _stepwise(mine)
            case "spans":
                built = _marked(mine)
            case _:
                built = _written(mine)
        if isinstance(built, str):
            unused[built] += len(mine)
            continue
        item = mine[0].item
        meta = {**item.meta, **_in_words(mine), "judgements": [one.id for one in mine]}
        made.append(
            Example(
                pictures.as_prompt(item.prompt),
                built[0],
                id=f"item-{number}",
                comparisons=built[1],
                meta=meta,
                where=f"item {number}",
            )
        )
    return made, unused


def _in_words(mine: Sequence[Judgement]) -> dict[str, str]:
    """What annotators said of an item, for a method that learns from words: comments, one a line, and an answer that they corrected."""
    comments = dict.fromkeys(" ".join(one.comment.split()) for one in mine if one.comment)
    corrections = [
        text for one in mine if (text := one.value.get("correction") or (one.item.responses and one.value.get("text")))
    ]
    said = {"comment": "\n".join(comments), "correction": corrections[-1] if corrections else ""}
    return {name: text for name, text in said.items() if text}


def aggregate_of(name: str, where: str) -> Aggregate:
    """The way to aggregate of this name. Raises UserError where there is none."""
    way: Aggregate
    for way in get_args(Aggregate):
        if way == name:
            return way
    raise UserError(
        t("there is no aggregation called {name!r}", name),
        where=where,
        fix=t("Use {names}.", ", ".join(get_args(Aggregate))),
    )


def read_project(place: str) -> list[Example]:
    """The records of a project's judgements. Their pictures are put into the cache. `place` is its folder or URL; behind it may stand
    another way to aggregate and more of `MORE`, as in `#weighted,own_answers`.

    Raises UserError where there is no judgement, or no such way.
    """
    project, _, words = place.partition("#")
    asked = [word.strip().replace("-", "_") for word in words.split(",") if word.strip()]
    aggregate = aggregate_of(next((word for word in asked if word not in MORE), "soft"), project)
    engine = open_existing(project)
    made, unused = records_of(snapshot(engine), None, aggregate, **{word: True for word in asked if word in MORE})
    if not made and unused[OWN_ANSWERS]:
        fix = "To learn from them all the same, write #own_answers behind the project."
        raise UserError("all votes here are about answers of a model that was trained here", where=project, fix=fix)
    if not made:
        raise UserError("nobody has judged anything here yet", where=project, fix="Open the app: preftune app")
    pictures.write(engine, made, cache_home())
    return [
        one
        for example in made
        if isinstance(one := located(example, cache_home()) if images_in(example.prompt) else example, Example)
    ]


Built = tuple[tuple[Response, ...], tuple[records.Comparison, ...]] | str
"""Responses and comparisons of a record, or the reason why there is none."""


def _preferred(
    mine: Sequence[Judgement],
    aggregate: Aggregate,
    reliability: Mapping[str, float] | None,
    strict: Mapping[tuple[str, str, str], float],
) -> Built:
    """Pairs and rankings: comparisons of the responses, with their ratings if they have some. A corrected one is better than those that its
    writer saw.
    """
    each = [
        records.Comparison(i, j, outcome, one.value.get("strength"), one.annotator)
        for one in mine
        for i, j, outcome in preferences(one.kind, one.value)
    ]
    if aggregate != "soft":
        votes: dict[tuple[int, int], list[tuple[float, float]]] = defaultdict(list)
        for comparison in each:
            weight = 1.0 if reliability is None else reliability[str(comparison.annotator)]
            votes[comparison.first, comparison.second].append((comparison.outcome, weight))
        share = {
            pair: np.average([o for o, _ in cast], weights=[w + 1e-9 for _, w in cast]) for pair, cast in votes.items()
        }
        if aggregate in ("majority", "adjudicated"):
            share = {pair: 0.5 + 0.5 * np.sign(value - 0.5) for pair, value in share.items()}
        each = [records.Comparison(i, j, float(value)) for (i, j), value in share.items()]
    rating = [one for one in mine if "scores" in one.value]
    spoilt, given = _spoilt(mine), _rated(mine, strict)[0] if rating else _as_given(mine)
    better = lambda one: one.first if one.outcome > 0.5 else one.second
    each = [replace(one, outcome=0.5, strength=None) if better(one) in spoilt else one for one in each]
    written = [
        Response(one.value["correction"], meta={"annotator": one.annotator})
        for one in mine
        if "correction" in one.value
    ]
    for n, response in enumerate(written, start=len(given)):
        each += [records.Comparison(n, shown, 1.0, None, response.meta["annotator"]) for shown in range(len(given))]
    if all(one.outcome == 0.5 for one in each) and not (
        _in_words(mine) or any(response.score is not None for response in given)
    ):
        bad = any(one.value.get("both_bad") for one in mine)
        return "somebody called both answers bad" if bad else "no response was preferred over another"
    return (*given, *written), tuple(each)


def _rated(
    mine: Sequence[Judgement], strict: Mapping[tuple[str, str, str], float]
) -> tuple[tuple[Response, ...], tuple[records.Comparison, ...]]:
    """Ratings: the mean over annotators, each less their own leniency. An answer that is never to be learned has none."""
    rated = []
    for n, response in enumerate(_as_given(mine)):
        if response.label is False:
            rated.append(response)
            continue
        points = defaultdict[str, list[float]](
            list
        )  # an imported annotator may have rated other attributes than the next
        for one in mine:
            for name, score in (
                one.value["scores"][n].items() if "scores" in one.value else ()
            ):  # or they were asked only to compare
                points[name].append(score - strict.get((one.task, name, one.annotator), 0.0))
        scores = {name: float(np.mean(given)) for name, given in points.items()}
        rated.append(replace(response, score=scores if len(scores) > 1 else next(iter(scores.values()))))
    return tuple(rated), ()


def _stepwise(mine: Sequence[Judgement]) -> Built:
    """Labels of steps: the one that most annotators gave; where votes are even the first, so that stored projects give what they gave."""
    steps = []
    for text, labels in zip(
        steps_of(mine[0].texts[0]), zip(*(one.value["labels"] for one in mine), strict=True), strict=True
    ):
        usual = multimode(label for label in labels if label is not None)
        steps.append(StepLabel(text, float(usual[0]) if usual else None))
    if all(step.label is None for step in steps):
        return "no step has a label"
    return (replace(_as_given(mine)[0], steps=tuple(steps)),), ()


def _marked(mine: Sequence[Judgement]) -> Built:
    """What every annotator marked, worth its weight and its share of the annotators. Frames in a picture are in the response's `meta`."""
    given, each = (
        _as_given(mine)[0],
        [(span, span.get("weight", 1) / len(mine)) for one in mine for span in one.value["spans"]],
    )
    if is_picture(given.text):
        return (replace(given, meta={**given.meta, "frames": [{**span, "value": value} for span, value in each]}),), ()
    spans = tuple(SpanLabel(span["start"], span["end"], span["category"], value) for span, value in each)
    return (replace(given, spans=spans),), ()


def _written(mine: Sequence[Judgement]) -> Built:
    """Written responses; an improved one is better than what it was made of."""
    written = [Response(one.value["text"], rank=1, meta={"annotator": one.annotator}) for one in mine]
    plain = lambda text: text.replace(
        "\r\n", "\n"
    ).strip()  # a form changes nothing else of a text that was saved as it is
    same = {plain(one.text) for one in written}
    return (*written, *(replace(one, rank=2) for one in _as_given(mine) if plain(one.text) not in same)), ()


def _as_given(mine: Sequence[Judgement]) -> tuple[Response, ...]:
    """The responses that were judged. The label of one that is never to be learned as a good one is False, and `invented` in its `meta` is
    the share of people who say that it says something that is not there.
    """
    item, marked, spoilt = mine[0].item, _marked_as_invented(mine), _spoilt(mine)
    cut = item.meta.get("cut", ())
    about = lambda n, model: (
        ({} if model is None else {"model": model}) | ({"invented": marked[n] / len(mine)} if marked[n] else {})
    )
    return tuple(
        Response(text, finished=n not in cut, label=False if n in spoilt else None, meta=about(n, model))
        for n, (text, model) in enumerate(item.responses)
    )


def _marked_as_invented(mine: Sequence[Judgement]) -> Counter[int]:
    return Counter(number for one in mine for number in one.value.get("invented", ()))


def _spoilt(mine: Sequence[Judgement]) -> set[int]:
    """The responses that no model may learn as good ones: somebody called them bad, or most people say that they say something that is not
    there.
    """
    if any(one.value.get("both_bad") for one in mine):
        return {*range(len(mine[0].texts))}
    return {number for number, count in _marked_as_invented(mine).items() if 2 * count > len(mine)}


def _leniency(judgements: Sequence[Judgement]) -> dict[tuple[str, str, str], float]:
    """By task, attribute and annotator: how far their ratings lie above others' of the same responses. Each task has a scale of its own."""
    by_name: dict[tuple[str, str], list[AnnotatorRating]] = defaultdict(list)
    for one in judgements:
        for n, scores in enumerate(one.value.get("scores", ())):
            for name, value in scores.items():
                by_name[one.task, name].append(AnnotatorRating(one.annotator, (one.item_id, n), value))
    return {
        (*name, annotator): value
        for name, said in by_name.items()
        for annotator, value in leniency(said, LENIENCY_RIDGE).items()
    }


def reliabilities(agreed: Mapping[str, Sequence[float]]) -> Mapping[str, float]:
    """Weight of each annotator's preferences, 0 to 1: 2 * share - 1, the share of their votes that go with the majority of the others, as
    `with_majority` gives them. It is 0.5 for somebody of whom nothing is known.
    """
    weight = lambda votes: max(0.0, 2 * (sum(votes) + 0.75 * PRIOR_VOTES) / (len(votes) + PRIOR_VOTES) - 1)
    return defaultdict(lambda: 0.5, {name: weight(votes) for name, votes in agreed.items()})


def with_majority(judgements: Sequence[Judgement]) -> dict[str, list[float]]:
    """By annotator, for each of their votes that can be compared: 1 where the majority of the others voted the same, else 0; for a ranking
    the mean over its pairs.
    """
    votes: dict[tuple[int, int, int], list[tuple[str, float]]] = defaultdict(list)
    for one in judgements:
        for i, j, outcome in preferences(one.kind, one.value):
            votes[one.item_id, i, j].append((one.annotator, outcome))
    agreed: dict[str, dict[Hashable, list[float]]] = defaultdict(lambda: defaultdict(list))
    for (item, *_), cast in votes.items():
        total = sum(outcome for _, outcome in cast)
        for annotator, outcome in cast:
            others = (total - outcome) / (len(cast) - 1) - 0.5 if len(cast) > 1 else 0.0
            if others and outcome != 0.5:
                agreed[annotator][item].append(float((outcome > 0.5) == (others > 0)))
    return {annotator: [fmean(pairs) for pairs in by_item.values()] for annotator, by_item in agreed.items()}


def as_file(records: Sequence[Example], to: str = "preftune") -> bytes:
    """Records as JSON lines in a format."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "records.jsonl"
        formats.write(records, file, to)
        return file.read_bytes()


def write_records(engine: Engine, file: str, *more: str) -> int:
    """Write a project's judgements as training records, and return how many there are; without any no file. `more` are words of `MORE`."""
    records, _ = records_of(snapshot(engine), None, "soft", **{word: True for word in more})
    if records:
        formats.write(records, Path(file))
        pictures.write(engine, records, Path(file).parent)
    return len(records)


def write_judgements(engine: Engine, file: str, task: str = "", newest_guideline: bool = False) -> int:
    """Write the judgements that count to a CSV or Excel file, and return how many there are. `task` is a name; all tasks unless given.
    With `newest_guideline` only those that people made by the guideline as it is now.

    Text stays text: no spreadsheet takes a cell for a formula.
    """
    judgements = [
        one for one in counted(snapshot(engine), task or None)[0] if not (newest_guideline and one.is_outdated)
    ]
    said, judged = [_said_by(one) for one in judgements], [_judged(one) for one in judgements]
    rows = [one | item for one, item in zip(said, judged, strict=True)]
    known = dict.fromkeys([*COLUMNS, *(name for row in (*said, *judged) for name in row)])
    names = [name for name in known if any(row.get(name) is not None for row in rows)]
    if file.lower().endswith(".xlsx"):
        write_workbook(file, names, ([row.get(name) for name in names] for row in rows))
        return len(rows)
    with Path(file).open(
        "w", encoding="utf-8-sig", errors="replace", newline=""
    ) as output:  # Excel knows UTF-8 by its mark
        table = csv.writer(output)
        table.writerow(names)
        table.writerows([cell(row.get(name)) for name in names] for row in rows)
    return len(rows)


def _said_by(one: Judgement) -> dict[str, Any]:
    return {
        "annotator": one.annotator,
        "time": None if one.time is None else f"{datetime.fromtimestamp(one.time):%Y-%m-%d %H:%M:%S}",
        "seconds": None if one.seconds is None else round(one.seconds, 1),
        "task": one.task,
        "comment": one.comment or None,
        "verdict": "yes" if one.is_verdict else None,
        "guideline": "earlier" if one.is_outdated else None,
        **dict(_said(one)),
    }


def _judged(one: Judgement) -> dict[str, Any]:
    prompt = one.item.prompt
    told = (
        [Message("user", prompt)]
        if isinstance(prompt, str)
        else [Message(turn["role"], turn["content"], turn) for turn in prompt]
    )
    turns = without_facts(told)
    prompt = turns[0].content if len(turns) == 1 else "\n\n".join(f"{turn.role}: {turn.content}" for turn in turns)
    facts = "\n\n".join(text for turn in told if FACTS in turn.extra for text in passages_in(turn))
    responses = {f"response_{letter}": text for letter, text in zip(LETTERS, one.texts, strict=False)}
    models = {f"model_{letter}": model for letter, model in zip(LETTERS, one.models, strict=False)}
    return {"prompt": prompt, **responses, **models, "facts": facts or None, "item": one.item_id}


def _said(one: Judgement) -> Iterator[tuple[str, Any]]:
    """What somebody said, as columns."""
    value = one.value
    yield from (
        (f"{name}_{LETTERS[n]}", score)
        for n, scores in enumerate(value.get("scores", ()))
        for name, score in scores.items()
    )
    yield "invented", ", ".join(LETTERS[number] for number in value.get("invented", ())) or None
    match one.kind:
        case "pair":
            winner = value["winner"]
            yield "choice", LETTERS[winner] if winner is not None else "both_bad" if value.get("both_bad") else "tie"
            yield "better_model", None if winner is None else one.models[winner]
            yield "strength", value.get("strength")
            yield "correction", value.get("correction")
        case "rank":
            best = [model for model, rank in zip(one.models, value["ranks"], strict=True) if rank == 1]
            yield "better_model", best[0] if len(best) == 1 else None
            yield from ((f"rank_{letter}", rank) for letter, rank in zip(LETTERS, value["ranks"], strict=False))
            yield "correction", value.get("correction")
        case "steps":
            names = {1: "right", 0: "neutral", -1: "wrong", None: "-"}
            steps = zip(steps_of(one.texts[0]), value["labels"], strict=True)
            yield "steps", "\n".join(f"{names.get(label, label)}: {step}" for step, label in steps)
        case "spans":
            spans = [f"{span['category']}: {marked(span, one.texts[0])}" for span in value["spans"]]
            yield "marked", "\n".join(spans) or "nothing"
        case "write" | "edit":
            yield "text", value["text"]


def cell(value: Any) -> Any:
    """Text that no spreadsheet runs. Programs that separate cells by semicolons, as in many countries, may begin a cell within a text:
    there a space keeps it from being a formula.
    """
    if not isinstance(value, str):
        return value
    return _INNER.sub(r"\1 ", _STARTS.sub(r"'\g<0>", value))


LONGEST = 32_767
"""Characters that a cell of Excel holds."""


def write_workbook(file: str, names: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    """Write a sheet with the names of its columns above the rows. Text stays text, also where it begins as a formula or an address."""
    import xlsxwriter  # an app that was installed with an earlier release may lack it

    with xlsxwriter.Workbook(file) as book:
        sheet, heading = book.add_worksheet(), book.add_format({"bold": True})
        sheet.freeze_panes(1, 0)
        sheet.set_column(0, max(len(names) - 1, 0), 18)
        sheet.write_row(0, 0, names, heading)
        for line, row in enumerate(rows, 1):
            for column, value in enumerate(row):
                if isinstance(value, str):
                    text = value.encode("utf-8", "replace").decode()
                    sheet.write_string(line, column, text if len(text) <= LONGEST else f"{text[: LONGEST - 1]}…")
                elif value is not None:
                    sheet.write_number(line, column, value)
