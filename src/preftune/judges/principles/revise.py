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
from preftune.judges.client import TRIAL_REPLIES, FailFastGuard
from preftune.judges.completion import CUT, EMPTY, FAILED, Reply
from preftune.judges.principles.chat import ChatModel
from preftune.language import t
from preftune.sampling.journal import Journal


def stable_random_int(record: str, number: int, seed: int | str) -> int:
    """Return a pseudo-random integer that depends only on the seed, the record id and the number."""
    return int.from_bytes(hashlib.blake2b(f"{seed} {record} {number}".encode(), digest_size=8).digest(), "little")


def sample_principle(principles: Principles, record: str, number: int, seed: int) -> Principle:
    """Sample the principle for one question."""
    return principles.principles[stable_random_int(record, number, seed) % len(principles.principles)]


@dataclass(frozen=True)
class RevisionStage:
    """One request per record. Stage 0 is the first response; then each round has a critique and a revision stage."""

    number: int

    @property
    def round(self) -> int:
        """The round, from 1; 0 for the first response."""
        return (self.number + 1) // 2

    def asks(self, record: Example, texts: Sequence[str], principle: Principle) -> list[Message]:
        """Build the conversation that the model continues. `texts` are the answers of the earlier stages.

        The model sees the prompt, the latest response and, for a revision, the critique. Earlier rounds would only
        confuse a small model.
        """
        turns = [*as_turns(record.prompt)]
        if not self.number:
            return turns
        latest_response = texts[2 * (self.round - 1)]
        turns += [Message("assistant", latest_response), Message("user", principle.critique)]
        is_revision = self.number % 2 == 0
        if is_revision:
            turns += [Message("assistant", texts[-1]), Message("user", principle.revision)]
        return turns


def critique_and_revise(
    records: Sequence[Example],
    chat: ChatModel,
    principles: Principles,
    rounds: int,
    journal: Journal,
    *,
    seed: int = 0,
    on_done: Callable[[int], None] = lambda done: None,
    should_stop: Callable[[], bool] = lambda: False,
) -> list[Example] | None:
    """Return the records with their first response and all revisions, the last ranked best. None if interrupted.

    A record's existing first response is revised if it has one. Answers in the journal are reused. A response truncated
    by the token limit is marked as unfinished, and never ranked above all complete ones. Raises `UserError` if the
    first answers are unusable.
    """
    replies = {record.id: _given_replies(record) for record in records}
    trial = FailFastGuard[Reply](
        lambda reply: bool(_is_usable(reply)), _unusable_answers_error, min(TRIAL_REPLIES, max(len(records), 1))
    )
    for line in journal.samples():
        reply = Reply(line["text"], line.get("why", ""))
        if reply.why == FAILED:
            continue
        replies[line["prompt"]][line["number"]] = reply
        trial.passed = trial.passed or _is_usable(reply)
    stages = list(map(RevisionStage, range(2 * rounds + 1)))
    # A record with an unusable answer skips its remaining stages, which count as done.
    done = sum(len(by_stage) if _all_usable(by_stage) else len(stages) for by_stage in replies.values())
    on_done(done)
    for stage in stages:
        todo = [
            record for record in records if stage.number not in replies[record.id] and _all_usable(replies[record.id])
        ]
        if not todo:
            continue
        conversations = []
        for record in todo:
            earlier = [replies[record.id][n].text for n in range(stage.number)]
            conversations.append(
                stage.asks(record, earlier, sample_principle(principles, record.id, stage.round, seed))
            )
        answered = 0
        for index, reply in trial(chat.replies(conversations, seed + stage.number, should_stop)):
            journal.add({"prompt": todo[index].id, "number": stage.number, "text": reply.text, "why": reply.why})
            replies[todo[index].id][stage.number] = reply
            answered += 1
            done += 1 if _is_usable(reply) else len(stages) - stage.number
            on_done(done)
        if answered < len(todo):
            return None
    return [_build_revised_record(record, replies[record.id], principles, rounds, seed) for record in records]


def _given_replies(record: Example) -> dict[int, Reply]:
    """Return the record's first response, if it has one, as the reply of stage 0."""
    if not record.responses:
        return {}
    first = record.responses[0]
    return {0: Reply(first.text, "" if first.finished else CUT)}


def _all_usable(replies: dict[int, Reply]) -> bool:
    return all(map(_is_usable, replies.values()))


def _is_usable(reply: Reply) -> bool:
    """Return whether the next stage can build on this answer."""
    return bool(reply.text) and reply.why in ("", CUT)


def _unusable_answers_error(last: Reply, count: int) -> UserError:
    fix = "Raise --max-new-tokens, or choose another model." if last.is_cut else "Choose another model."
    return UserError(t("the model's answers are {why}", t(last.why or EMPTY)), where="--model", fix=fix)


def _build_revised_record(
    record: Example, replies: dict[int, Reply], principles: Principles, rounds: int, seed: int
) -> Example:
    responses = []
    for number in range(rounds + 1):
        reply = replies.get(2 * number)
        if reply is None or not _is_usable(reply):
            break
        meta: dict[str, Any] = {"round": number}
        if number:
            meta |= {
                "principle": sample_principle(principles, record.id, number, seed).name,
                "critique": replies[2 * number - 1].text,
            }
        responses.append(Response(reply.text, rank=rounds + 1 - number, finished=reply.why != CUT, meta=meta))
    if any(response.finished for response in responses):
        while not responses[-1].finished:
            responses.pop()
    return replace(record, responses=tuple(responses), comparisons=())
