"""Write records in the formats of other tools, and report what these cannot hold.

Every row is read back first. Records whose prompt or responses would change are left out, and all other lost fields are counted.
"""

from __future__ import annotations

import gzip
import json
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

from preftune.data.dataset import Dropped
from preftune.data.formats.grouping import find_best_responses, group_scored_rows, is_outscored, single_score
from preftune.data.formats.identity import about_joined, record_id
from preftune.data.formats.order import strict_pairs
from preftune.data.formats.own import own_row
from preftune.data.formats.recognise import recognise
from preftune.data.formats.table import FORMATS
from preftune.data.formats.turns import images_in
from preftune.data.images import IMAGES
from preftune.data.records import FACTS, Comparison, Example, Message, Response
from preftune.errors import UserError
from preftune.language import listed, t
from preftune.runs.durable import explained, replace_file

# --- from a record to a row of another format --------------------------------------------------------------------------------------------


class Inexpressible(Exception):
    """The format cannot hold this record. The message completes "3 records ..."."""


def _dicts(turns: Sequence[Message]) -> list[dict[str, Any]]:
    return [{"role": turn.role, "content": turn.content, **turn.extra} for turn in turns]


def _facts(example: Example) -> dict[str, Any]:
    """What every format may have beside the conversation; for a pair also `score_chosen`, `score_rejected` and TRL's `margin`."""
    facts: dict[str, Any] = {"source": example.source, "annotator": example.annotator, "tools": list(example.tools) or None}
    if len(example.responses) == 2:
        scores = (response.score if isinstance(response.score, int | float) else None for response in example.responses)
        facts |= dict(zip(("score_chosen", "score_rejected"), scores, strict=True))
        facts["margin"] = example.comparisons[0].strength if len(example.comparisons) == 1 else None
    return {name: value for name, value in facts.items() if value is not None}


def _answers(example: Example, write: Callable[[Response], Any], alone: str, label: str) -> dict[str, Any]:
    """The responses as `write` has them: `chosen` and `rejected`, or the only one in the column `alone`, with its `label`."""
    first, *others = example.responses
    if others:
        return {"chosen": write(first), "rejected": write(others[0])} | _facts(example)
    return {alone: write(first)} | ({} if first.label is None else {label: first.label}) | _facts(example)


def _turns(example: Example) -> tuple[Message, ...]:
    if isinstance(example.prompt, str):
        raise TypeError("the prompt must be turns")
    return example.prompt


def trl(example: Example) -> dict[str, Any]:
    """TRL's formats with explicit prompt: pairs, completions, or with a label unpaired. Strings for a plain prompt, else messages."""
    if isinstance(example.prompt, str):
        return {"prompt": example.prompt} | _answers(example, lambda response: response.text, "completion", "label")
    write = lambda response: _dicts([Message("assistant", response.text, response.extra)])
    return {"prompt": _dicts(example.prompt)} | _answers(example, write, "completion", "label")


def _exchanges(example: Example, name: str, *, system: bool) -> tuple[str, list[str], list[str]]:
    """(system text, user turns, assistant turns) of a prompt. Raises Inexpressible unless the turns alternate and end with the user."""
    turns = _turns(example)
    opening = turns[0].content if turns and turns[0].role == "system" else ""
    if opening and not system:
        raise Inexpressible(t("with a system turn, which {name} does not have", name))
    rest = turns[1:] if turns and turns[0].role == "system" else turns
    expected = ["user" if index % 2 == 0 else "assistant" for index in range(len(rest))]
    if [turn.role for turn in rest] != expected or len(rest) % 2 == 0:
        raise Inexpressible(t("whose turns are not user, assistant, ..., user, as {name} needs", name))
    return opening, [turn.content for turn in rest[::2]], [turn.content for turn in rest[1::2]]


def paddlenlp(example: Example) -> dict[str, Any]:
    """PaddleNLP: pairs have src, tgt, response (chosen first) and sort [1, 0]. For SFT the response is the last tgt.

    A labelled response is written as for KTO: alone in `response`, with sort [1] or [0].
    """
    _, src, tgt = _exchanges(example, "PaddleNLP", system=False)
    texts = [response.text for response in example.responses]
    label = example.responses[0].label
    if len(texts) == 1 and label is None:
        return {"src": src, "tgt": [*tgt, *texts]} | _facts(example)
    sort = [1, 0] if len(texts) == 2 else [int(bool(label))]
    return {"src": src, "tgt": tgt, "response": texts, "sort": sort} | _facts(example)


_SHAREGPT = {"system": "system", "user": "human", "assistant": "gpt", "tool": "observation"}


def _turn(turn: Message) -> dict[str, Any]:
    marks = {"loss": False} if turn.extra.get("weight") == 0 else {}
    return {"from": _SHAREGPT[turn.role], "value": turn.content, **marks}


def sharegpt(example: Example) -> dict[str, Any]:
    """ShareGPT as in LLaMA-Factory: pairs have the turns chosen and rejected, a label is `kto_tag`."""
    row = _answers(example, lambda response: _turn(Message("assistant", response.text)), "last", "kto_tag")
    last = [row.pop("last")] if "last" in row else []
    return {"conversations": [*map(_turn, _turns(example)), *last]} | row


def alpaca(example: Example) -> dict[str, Any]:
    """Alpaca with chosen and rejected, or output and a label as LLaMA-Factory's kto_tag. The last user turn is the instruction."""
    system, users, replies = _exchanges(example, "Alpaca", system=True)
    history = [list(turns) for turns in zip(users, replies)]
    prompt = {"instruction": users[-1], "input": ""} | ({"system": system} if system else {}) | ({"history": history} if history else {})
    return prompt | _answers(example, lambda response: response.text, "output", "kto_tag")


_HH = {"user": "Human", "assistant": "Assistant"}


def _transcript(turns: Sequence[Message]) -> str:
    if any(turn.role not in _HH for turn in turns):
        raise Inexpressible("with a system or tool turn, which HH transcripts do not have")
    return "".join(f"\n\n{_HH[turn.role]}: {turn.content}" for turn in turns)


def hh(example: Example) -> dict[str, Any]:
    """Anthropic HH: whole transcripts."""
    return _answers(example, lambda response: _transcript((*_turns(example), Message("assistant", response.text))), "chosen", "label")


def kwise(example: Example) -> dict[str, Any]:
    """RRHF and KnowPAT: K responses with scores. The prompt is a string, or an HH transcript for turns."""
    scores = [response.score for response in example.responses]
    if not all(isinstance(score, (int, float)) for score in scores):
        raise Inexpressible("without one score for every response")
    texts = [response.text for response in example.responses]
    if isinstance(example.prompt, str):
        return {"prompt": example.prompt, "responses": texts, "scores": scores} | _facts(example)
    # readers remove one space after the marker "Assistant:"
    texts = [f" {text}" if text.startswith(" ") else text for text in texts]
    return {"query": _transcript(example.prompt) + "\n\nAssistant:", "responses": texts, "scores": scores} | _facts(example)


# --- records to a file -------------------------------------------------------------------------------------------------------------------

_ENDINGS = (".jsonl", ".jsonl.gz", ".json", ".json.gz")
_FIELDS = ("id", "comparisons", "annotator", "source", "reference_answer", "tools", "meta")
_RESPONSE_FIELDS = ("score", "rank", "label", "steps", "spans", "finished", "meta")
_BARE = Response("")


@dataclass(frozen=True, slots=True)
class Written:
    """Number of rows and of the records in them, the records left out by reason, and the number of rows that lost each field."""

    path: str
    format: str
    rows: int
    examples: int
    left_out: dict[str, int]
    lost: dict[str, int]
    notices: tuple[str, ...] = ()
    """Lines about how the records became rows."""

    def losses(self) -> list[str]:
        """A line for each reason why records were left out, and for each field that was lost."""
        left_out = [t("  left out: {n:,} {why}", count, t(why)) for why, count in self.left_out.items()]
        return left_out + [t("  lost in {format}: {what} ({n:,} rows)", self.format, t(what), count) for what, count in self.lost.items()]


@dataclass(frozen=True, slots=True)
class Target:
    """The function that makes a row, and from what: whole records, pairs, or pairs and single responses.

    Formats that are not `plain` have no plain-string prompts: these become one user turn.
    """

    row: Callable[[Example], dict[str, Any]]
    takes: Literal["records", "pairs", "all"] = "all"
    plain: bool = False


TARGETS = {
    "preftune": Target(own_row, "records", plain=True),
    "trl": Target(trl, plain=True),
    "trl-messages": Target(trl),
    "paddlenlp": Target(paddlenlp),
    "sharegpt": Target(sharegpt),
    "alpaca": Target(alpaca),
    "hh": Target(hh, "pairs"),
    "kwise": Target(kwise, "records"),
}


def write(examples: Iterable[Example], path: str | Path, format: str = "preftune", *, unpaired: bool = False) -> Written:
    """Write records to `path` (.jsonl, .json, either with .gz) as rows of `format`, a key of TARGETS.

    Formats with pairs get a row for every pair without a tie: K(K-1)/2 for K ranked responses, also if these are scored rows with the same
    prompt. With `unpaired`, or if no record has such a pair, each row has one response, with its label if there is one.
    The file is written completely or not at all.
    Raises UserError for an unknown format or file ending, if nothing can be written, and if the disk fails.
    """
    if format not in TARGETS:
        raise UserError(t("unknown target {format!r}", format), fix=t("Known: {targets}", ", ".join(TARGETS)))
    if unpaired and TARGETS[format].takes != "all":
        raise UserError(t("{format} has no rows with single responses", format), where="--unpaired", fix="Choose another format")
    out = writable(path)
    examples = list(examples)
    grouped = None if unpaired or format == "preftune" else group_scored_rows(examples)
    notices = [about_joined(examples, grouped)] if grouped else []
    # readers compute these ids again
    records = [replace(example, id="") if example.id == record_id(example) else example for example in grouped or examples]
    job = _Conversion(format, TARGETS[format], records, unpaired)
    rows = [row for record in records for row in job.rows(record)]
    if not rows:
        why = listed((t("{n} {reason}", n, t(reason)) for reason, n in job.left_out.items()), "; ") or t("there are no records")
        raise UserError(t("nothing can be written as {format}: {why}", format, why), where=str(path), fix="Choose another format")
    _save(rows if format == "preftune" else _same_columns(rows), out)
    return Written(str(path), format, len(rows), job.examples, dict(job.left_out), dict(+job.lost), (*notices, *job.notices()))


def writable(path: str | Path) -> Path:
    """The path, if `write` supports its ending. Raises UserError."""
    out = Path(path)
    if not out.name.lower().endswith(_ENDINGS):
        raise UserError("unknown file type", where=str(path), fix=t("Known endings: {endings}", ", ".join(_ENDINGS)))
    return out


class _Conversion:
    """The conversion of all records to one format, with counts of what was left out or lost."""

    def __init__(self, format: str, target: Target, records: Sequence[Example], unpaired: bool) -> None:
        self.format, self.target = format, target
        self.left_out: Counter[str] = Counter()
        self.lost: Counter[str] = Counter()
        self.examples = 0
        self.conversations = any(not isinstance(record.prompt, str) for record in records)
        self.pairs = target.takes == "pairs" or (target.takes == "all" and not unpaired and any(strict_pairs(record) for record in records))
        self.labelled = any(response.label is not None for record in records for response in record.responses)
        self.imitated = target.takes == "all" and not self.pairs and not self.labelled
        self.best = find_best_responses(records) if self.imitated else {}
        self.imitated_scores: set[float] = set()
        self.unpaired_labels = 0

    def notices(self) -> list[str]:
        """Lines about labels and scores that the written rows do not use."""
        lines = list[str]()
        if self.unpaired_labels and self.target.takes == "all":
            text = "Labelled responses that are in no pair: {n:,}. Use --unpaired to write each response with its label."
            lines.append(t(text, self.unpaired_labels))
        if len(self.imitated_scores) > 1:
            text = (
                "Responses with scores from {lowest:g} to {highest:g} are all written as examples to imitate. "
                "To keep only good ones, run `preftune select threshold` first."
            )
            lines.append(t(text, min(self.imitated_scores), max(self.imitated_scores)))
        return lines

    def rows(self, record: Example) -> list[dict[str, Any]]:
        """The rows of one record; none if the format cannot hold it."""
        rows = [row for part in self._parts(record) if (row := self._row(part)) is not None]
        self.examples += bool(rows)
        if rows and self.imitated and (score := single_score(record)) is not None:
            self.imitated_scores.add(score)
        return rows

    def _parts(self, record: Example) -> list[Example]:
        target = self.target
        if not record.prompt:
            self.left_out["without a prompt"] += 1
            return []
        if target.takes == "records":
            return [record]
        if is_outscored(record, self.best):
            self.left_out[t("with a lower score than another response to the same prompt")] += 1
            return []
        parts = _pairs(record) if self.pairs else _singles(record, self.labelled)
        if not parts:
            self.unpaired_labels += sum(response.label is not None for response in record.responses)
            self.left_out["without a better and a worse response" if self.pairs else "without one response or labels"] += 1
            return []
        if self.pairs:
            self.lost["tied or unjudged pair"] += len(record.responses) * (len(record.responses) - 1) // 2 - len(parts)
        else:
            self.lost[t("response without a label")] += len(record.responses) - len(parts)
        if isinstance(record.prompt, str) and not target.plain:
            self.lost["plain prompt (now a user turn)"] += len(parts)
            parts = [replace(part, prompt=(Message("user", record.prompt),)) for part in parts]
        elif isinstance(record.prompt, str) and self.conversations:
            self.left_out[t("with a plain prompt among conversations ({format}-messages makes it a user turn)", self.format)] += 1
            return []
        return parts

    def _row(self, part: Example) -> dict[str, Any] | None:
        """The row, if reading it gives the same prompt and responses."""
        part = part if self.format == "preftune" else _without(part, FACTS)
        images = () if self.format == "preftune" else images_in(part.prompt)
        try:
            row = self.target.row(_without(part, IMAGES) if images else part) | ({"images": list(images)} if images else {})
            json.dumps(row, allow_nan=False)
        except Inexpressible as error:
            self.left_out[str(error)] += 1
            return None
        except (TypeError, ValueError) as error:
            raise UserError(t("the record has a value that JSON cannot hold: {error}", error), where=part.where, fix="Remove it") from None
        form = FORMATS["preftune"] if self.format == "preftune" else recognise([row], "a written row")
        back = form.record(row, part.where)
        if isinstance(back, Dropped):
            self.left_out[t("that could not be read back ({reason})", back.reason)] += 1
            return None
        texts = lambda example: [(response.text, response.extra) for response in example.responses]
        if back.prompt != part.prompt or texts(back) != texts(part):
            self.left_out["whose text would change"] += 1
            return None
        self.lost.update(_differences(part, back))
        return row


def _without(part: Example, name: str) -> Example:
    """The record without this in the `extra` of its turns: images have a column of their own, and other tools know no sources of facts."""
    if isinstance(part.prompt, str) or all(name not in turn.extra for turn in part.prompt):
        return part
    less = lambda turn: {key: value for key, value in turn.extra.items() if key != name}
    return replace(part, prompt=tuple(replace(turn, extra=less(turn)) for turn in part.prompt))


def _pairs(record: Example) -> list[Example]:
    parts = []
    for better, worse in strict_pairs(record):
        judged = [said for said in record.comparisons if {said.first, said.second} == {better, worse}]
        flat = [replace(said, first=0, second=1, outcome=said.outcome if said.first == better else 1 - said.outcome) for said in judged]
        responses = replace(record.responses[better], rank=1), replace(record.responses[worse], rank=2)
        # the order of the pair already says that the first is better
        parts.append(replace(record, responses=responses, comparisons=tuple(said for said in flat if said != Comparison(0, 1))))
    return parts


def _singles(record: Example, labelled: bool) -> list[Example]:
    if labelled:
        return [replace(record, responses=(response,)) for response in record.responses if response.label is not None]
    return [record] if len(record.responses) == 1 else []


def _differences(part: Example, back: Example) -> set[str]:
    """Names of the fields that are lost when the row is read back."""
    lost = {name for name in _FIELDS if (value := getattr(part, name)) and getattr(back, name) != value}
    for before, after in zip(part.responses, back.responses):
        lost |= {name for name in _RESPONSE_FIELDS if getattr(before, name) not in (getattr(_BARE, name), getattr(after, name))}
    return lost


def _same_columns(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """All rows with the same columns, null if missing: readers such as `datasets` need one schema."""
    columns = dict.fromkeys(name for row in rows for name in row)
    return [{name: row.get(name) for name in columns} for row in rows]


def _save(rows: Sequence[dict[str, Any]], out: Path) -> None:
    lines = [json.dumps(row, ensure_ascii=False, allow_nan=False) for row in rows]
    array = out.name.lower().removesuffix(".gz").endswith(".json")
    text = "[\n" + ",\n".join(lines) + "\n]\n" if array else "\n".join(lines) + "\n"
    data = text.encode("utf-8")
    if out.name.lower().endswith(".gz"):
        data = gzip.compress(data, mtime=0)
    with explained("writing the records", out):
        out.parent.mkdir(parents=True, exist_ok=True)
        replace_file(out, data)
