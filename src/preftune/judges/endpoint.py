"""A judge behind an OpenAI-compatible chat API: one question for each response, and the score that its reply states."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from preftune.config.judge import EndpointConfig
from preftune.data.formats.tools import readable
from preftune.data.formats.turns import images_in
from preftune.data.images import image_part
from preftune.data.records import Example, Message, Response
from preftune.errors import UserError
from preftune.judges.client import ChatClient, Trial
from preftune.judges.completion import FAILED, Reply, without_thoughts
from preftune.language import t
from preftune.runs.manifest import without_secrets
from preftune.sampling.journal import Journal
from preftune.text import is_chinese

_ROLES = {"system": "System", "user": "User", "assistant": "Assistant", "tool": "Tool"}
_CHINESE_ROLES = {"system": "系统", "user": "用户", "assistant": "助手", "tool": "工具"}


class Verdict(NamedTuple):
    """The score in a reply, or the reason why there is none."""

    reply: str
    score: float | None
    why: str = ""


class Endpoint:
    """Asks the chat model for a score."""

    def __init__(self, config: EndpointConfig) -> None:
        try:
            self.pattern = re.compile(config.pattern) if config.pattern else None
        except re.error as error:
            raise UserError(t("this is not a regular expression: {error}", error), where="endpoint.pattern") from None
        self.config, self.client = config, ChatClient(config, "judge")
        facts = config.model_dump(exclude={"timeout", "attempts", "patience", "parallel", "key_from"})
        self.facts: dict[str, Any] = without_secrets(facts)
        """What its scores depend on."""
        self.unscored: list[str] = []
        """The reason of each question without a score."""
        self._trial = Trial[Reply](lambda reply: self._read(reply).score is not None, self._useless)
        self._saved: dict[str, Verdict] = {}
        self._journal: Journal | None = None

    @contextmanager
    def saving(self, journal: Journal) -> Iterator[None]:
        """Save each reply as it comes, and use those that the journal holds."""
        self._journal = journal
        verdicts = {line["question"]: Verdict(line["reply"], line["score"], line["why"]) for line in journal.notes}
        self._saved = {question: verdict for question, verdict in verdicts.items() if verdict.why != FAILED}
        self._trial.passed = self._trial.passed or any(verdict.score is not None for verdict in self._saved.values())
        self.unscored = [verdict.why for verdict in self._saved.values() if verdict.score is None]
        try:
            yield
        finally:
            self._journal, self._saved = None, {}

    def __call__(self, examples: Sequence[Example]) -> list[list[float | None]]:
        """Scores of all responses of the records; None where a reply holds no score."""
        verdicts = self.ask(examples)
        assert verdicts is not None
        key = lambda example, response: self._key(self.question(example, response), images_in(example.prompt))
        return [[verdicts[key(example, response)].score for response in example.responses] for example in examples]

    def ask(
        self, examples: Sequence[Example], should_stop: Callable[[], bool] = lambda: False
    ) -> Mapping[str, Verdict] | None:
        """The verdicts on all responses, by question; None if `should_stop` ended it.

        Raises UserError if none of the first replies holds a score.
        """
        asked = (
            (self.question(example, response), images_in(example.prompt))
            for example in examples
            for response in example.responses
        )
        questions = {self._key(*question): question for question in asked}
        missing = [key for key in questions if key not in self._saved]
        verdicts = {} if self._journal is None else self._saved
        turns = [[{"role": "user", "content": _with_images(*questions[key])}] for key in missing]
        for at, reply in self._trial(self.client.replies(turns, should_stop)):
            verdicts[missing[at]] = verdict = self._read(reply)
            if verdict.score is None:
                self.unscored.append(verdict.why)
            if self._journal is not None:
                self._journal.note({"question": missing[at], **verdict._asdict()})
        return verdicts if verdicts.keys() >= questions.keys() else None

    def question(self, example: Example, response: Response) -> str:
        """The instruction with the record's texts filled in. Braces inside these texts stay as they are."""
        prompt = as_text(example.prompt, chinese=is_chinese(self.config.instruction))
        values = {
            "prompt": prompt,
            "response": without_thoughts(response.text),
            "answer": example.reference_answer or "",
        }
        return re.sub(r"\{(prompt|response|answer)\}", lambda match: values[match[1]], self.config.instruction)

    def _key(self, question: str, images: Sequence[str] = ()) -> str:
        """The question as the journal knows it."""
        return hashlib.sha256(json.dumps([self.facts, question, *images]).encode()).hexdigest()[:32]

    def _read(self, reply: Reply) -> Verdict:
        score = None if reply.why else read_score(reply.text, self.config.lowest, self.config.highest, self.pattern)
        return Verdict(reply.text, score, reply.why or ("" if score is not None else "no score in the reply"))

    def _useless(self, last: Reply, count: int) -> UserError:
        shown = (
            t("the last one is {text!r}", last.text.strip()[:120])
            if last.text
            else t("the last one was {why}", t(last.why))
        )
        fix = (
            "Raise max_tokens of the endpoint."
            if last.is_cut
            else "Change instruction, lowest, highest or pattern of the endpoint."
        )
        what = "none of the judge's first {n} replies holds a score from {lowest:g} to {highest:g}; {shown}"
        return UserError(
            t(what, count, self.config.lowest, self.config.highest, shown), where=self.client.shown, fix=fix
        )


def _with_images(question: str, images: Sequence[str]) -> str | list[dict[str, Any]]:
    """The question after the images that it is about."""
    return [*map(image_part, images), {"type": "text", "text": question}] if images else question


def as_text(prompt: str | Sequence[Message], *, chinese: bool = False) -> str:
    """A conversation as text for the judge; in a Chinese question the roles have Chinese names."""
    if isinstance(prompt, str):
        return prompt
    roles, colon = (_CHINESE_ROLES, "：") if chinese else (_ROLES, ": ")
    return "\n\n".join(f"{roles.get(turn.role, turn.role)}{colon}{readable(turn)}" for turn in prompt)


_OUT_OF = r"\s*(?:/|out of)\s*(?P<of>\d+(?:\.\d+)?)"
_NUMBER = r"(?P<score>[-+]?\d+(?:\.\d+)?)"
_NO_MORE = r"(?![\d.,]*\d|\s*(?:-|–|~|/|to|or)\s*\d)"  # neither half a number nor "7 or 8"
_FORMS = tuple(
    re.compile(form, re.IGNORECASE)
    for form in (
        rf"\A[\s\[(]*{_NUMBER}(?:{_OUT_OF})?\s*(?:points?|分)?[\s\]).!。]*\Z",  # the number alone
        rf"\[\[\s*{_NUMBER}(?:{_OUT_OF})?\s*\]\]",
        rf"(?:\b(?:score|rating|grade)\b|评分|得分)\s*(?:is|of|=|:|：)?[\s\[(]*{_NUMBER}(?:{_OUT_OF})?{_NO_MORE}",
        rf"(?<![\d./]){_NUMBER}{_OUT_OF}{_NO_MORE}",
    )
)


def read_score(reply: str, lowest: float, highest: float, pattern: re.Pattern[str] | None = None) -> float | None:
    """The score in a judge's reply: "7", "[[7]]", "Score: 7", or "7/10" where 10 is `highest`.

    None when the reply has none of these forms, several different scores in one, or a score outside of the scale. With a `pattern`, the
    score is the first group of its last match.
    """
    found: set[tuple[str, str | None]] = set()
    if pattern is not None:
        for match in pattern.finditer(reply):
            found = {(match[1] if pattern.groups else match[0], None)}
    else:
        plain = re.sub(r"[*_`\"']+", "", reply)
        for form in _FORMS:
            found = found or {(match["score"], match["of"]) for match in form.finditer(plain)}
    if len(found) != 1:
        return None
    number, of = found.pop()
    try:
        score = float(number)
    except (TypeError, ValueError):  # a pattern may match anything
        return None
    return score if lowest <= score <= highest and (of is None or float(of) == highest) else None
