"""Rounds of critique and revision: the supervised stage of constitutional AI (arXiv:2212.08073, section 3)."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from preftune.config.principles import Principle, Principles
from preftune.data.formats.turns import as_turns
from preftune.data.records import Example, Message, Response
from preftune.errors import UserError
from preftune.judges.client import TRIAL, Trial
from preftune.judges.completion import CUT, EMPTY, FAILED, Reply
from preftune.judges.principles.chat import Chat
from preftune.language import t
from preftune.sampling.journal import Journal


def chance(record: str, number: int, seed: int | str) -> int:
    """A random number that depends on the seed, the record and the number alone."""
    return int.from_bytes(hashlib.blake2b(f"{seed} {record} {number}".encode(), digest_size=8).digest(), "little")


def drawn(principles: Principles, record: str, number: int, seed: int) -> Principle:
    """The principle for one question."""
    return principles.principles[chance(record, number, seed) % len(principles.principles)]


@dataclass(frozen=True)
class RevisionStage:
    """One question that all records are asked. Stage 0 is the first response; then each round has a critique and a revision."""

    number: int

    @property
    def round(self) -> int:
        """The round, from 1; 0 for the first response."""
        return (self.number + 1) // 2

    def asks(self, record: Example, texts: Sequence[str], principle: Principle) -> list[Message]:
        """The conversation that the model continues. `texts` are the answers of the stages before.

        It sees the prompt, the latest response and, for a revision, the critique; earlier rounds would only confuse a small model.
        """
        turns = [*as_turns(record.prompt)]
        if not self.number:
            return turns
        response = texts[self.number - 2] if self.number % 2 == 0 else texts[self.number - 1]
        turns += [Message("assistant", response), Message("user", principle.critique)]
        return (
            turns if self.number % 2 else [*turns, Message("assistant", texts[-1]), Message("user", principle.revision)]
        )


def revise(
    records: Sequence[Example],
    chat: Chat,
    principles: Principles,
    rounds: int,
    journal: Journal,
    *,
    seed: int = 0,
    on_done: Callable[[int], None] = lambda done: None,
    should_stop: Callable[[], bool] = lambda: False,
) -> list[Example] | None:
    """The records with their first responses and all revisions, the last ranked first; None if it was stopped.

    A record's own first response is revised if it has one. Answers that the journal holds are not asked for again. A response that the
    token limit cut is marked as unfinished, and never ranked above all whole ones. Raises UserError if the first answers are of no use.
    """
    given = lambda response: Reply(response.text, "" if response.finished else CUT)
    replies = {record.id: {0: given(record.responses[0])} if record.responses else {} for record in records}
    trial = Trial[Reply](lambda reply: bool(_usable(reply)), _useless, min(TRIAL, max(len(records), 1)))
    for line in journal.samples():
        reply = Reply(line["text"], line.get("why", ""))
        if reply.why == FAILED:
            continue
        replies[line["prompt"]][line["number"]] = reply
        trial.passed = trial.passed or _usable(reply)
    stages = list(map(RevisionStage, range(2 * rounds + 1)))
    done = sum(len(own) if all(map(_usable, own.values())) else len(stages) for own in replies.values())
    on_done(done)
    for stage in stages:
        asked = [
            one
            for one in records
            if stage.number not in replies[one.id] and all(map(_usable, replies[one.id].values()))
        ]
        if not asked:
            continue
        before = lambda record: [replies[record.id][n].text for n in range(stage.number)]  # noqa: B023
        conversations = [stage.asks(r, before(r), drawn(principles, r.id, stage.round, seed)) for r in asked]
        answered = 0
        for at, reply in trial(chat.replies(conversations, seed + stage.number, should_stop)):
            journal.add({"prompt": asked[at].id, "number": stage.number, "text": reply.text, "why": reply.why})
            replies[asked[at].id][stage.number] = reply
            answered, done = answered + 1, done + (1 if _usable(reply) else len(stages) - stage.number)
            on_done(done)
        if answered < len(asked):
            return None
    return [_revised(record, replies[record.id], principles, rounds, seed) for record in records]


def _usable(reply: Reply) -> bool:
    """Whether the next question can be about this answer."""
    return bool(reply.text) and reply.why in ("", CUT)


def _useless(last: Reply, count: int) -> UserError:
    fix = "Raise --max-new-tokens, or choose another model." if last.is_cut else "Choose another model."
    return UserError(t("the model's answers are {why}", t(last.why or EMPTY)), where="--model", fix=fix)


def _revised(record: Example, replies: dict[int, Reply], principles: Principles, rounds: int, seed: int) -> Example:
    responses = []
    for number in range(rounds + 1):
        reply = replies.get(2 * number)
        if reply is None or not _usable(reply):
            break
        meta: dict[str, Any] = {"round": number}
        if number:
            meta |= {
                "principle": drawn(principles, record.id, number, seed).name,
                "critique": replies[2 * number - 1].text,
            }
        responses.append(Response(reply.text, rank=rounds + 1 - number, finished=reply.why != CUT, meta=meta))
    if any(response.finished for response in responses):
        while not responses[-1].finished:
            responses.pop()
    return replace(record, responses=tuple(responses), comparisons=())
