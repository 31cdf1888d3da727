"""A reward server: a reward model or a program behind HTTP, asked as OpenRLHF and PaddleNLP ask it.

POST {"query": [...], "prompts": [...], "labels": [...]} -> {"rewards": [...]}. A query is a prompt with the response right behind it.
By their addresses, /predict and /classify, text-embeddings-inference and vLLM are known, which have forms of their own.
"""

from __future__ import annotations

import json
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, groupby
from typing import Any
from urllib.parse import urlsplit

from preftune.data.formats.own import own_row
from preftune.data.records import Example, Response
from preftune.errors import UserError
from preftune.judges.endpoint import as_text
from preftune.language import t
from preftune.models import load
from preftune.runs.http import LONGEST_PAUSE, Caller, Unreached, message, parsed, pause
from preftune.runs.manifest import without_secrets

ATTEMPTS = 5
TIMEOUT = 180.0
"""Seconds for one answer."""
TEXTS = 32
"""Texts in one request: a server may compute them all at once, and its GPU has only so much memory."""
AT_ONCE = 4
"""Requests at the same time."""
BUSY = (408, 429)
"""Statuses below 500 after which the same question may be answered."""


class RewardServer:
    """Asks a reward server for scores. With `template`, a model, its chat template writes the conversations."""

    sees_images = False

    def __init__(self, url: str, template: str | None = None) -> None:
        self.url, self.shown = url, str(without_secrets(url))
        self.facts = {"server": self.shown, "template": template}
        self._caller = Caller(url, public=True)
        self._tokenizer = None if template is None else load.read_tokenizer(load.locate(template))

    def __call__(self, examples: Sequence[Example]) -> list[list[float | None]]:
        """The scores of all responses of the records; None where the server gives none."""
        asked = [(example, response) for example in examples for response in example.responses]
        with ThreadPoolExecutor(AT_ONCE, "rewards") as pool:
            rewards = chain.from_iterable(
                pool.map(self._rewards, (asked[at : at + TEXTS] for at in range(0, len(asked), TEXTS)))
            )
        return [[next(rewards) for _ in example.responses] for example in examples]

    def _texts(self, example: Example, response: Response) -> tuple[str, str]:
        """The prompt, and the prompt with the response."""
        turns = _turns(example, response)
        if self._tokenizer is not None:
            write = self._tokenizer.apply_chat_template
            return write(turns[:-1], tokenize=False, add_generation_prompt=True), write(turns, tokenize=False)
        prompt = turns[0]["content"] if len(turns) == 2 else f"{as_text(example.prompt)}\n\nAssistant: "
        return prompt, prompt + response.text

    def _rewards(self, asked: Sequence[tuple[Example, Response]]) -> list[float | None]:
        prompts, queries = zip(*(self._texts(example, response) for example, response in asked), strict=True)
        groups = [
            (example, [response for _, response in group])
            for example, group in groupby(asked, key=lambda pair: pair[0])
        ]
        labels = [example.reference_answer or "" for example, _ in asked]
        question: dict[str, Any] = {
            "query": queries,
            "prompts": prompts,
            "labels": labels,
            "src": prompts,
            "tgt": labels,
            "response": [response.text for _, response in asked],  # PaddleNLP's names
            "records": [own_row(_shown(*group)) for group in groups],  # for `preftune serve`, which has the template
        }
        match urlsplit(self.url).path.rstrip("/").rpartition("/")[2]:
            case "predict":
                # The default cuts on the right: after a long prompt, all responses would be lost and get one score.
                inputs = [[query] for query in queries]
                question = {"inputs": inputs, "raw_scores": True, "truncate": True, "truncation_direction": "Left"}
            case "classify":
                question = {"input": queries, "use_activation": False}
                if (
                    self._tokenizer is not None
                ):  # the template has written the special tokens; vLLM would add a second BOS
                    question["add_special_tokens"] = False
        status, answer = self._answer(question)
        rewards = _rewards_in(answer)
        if status != 200 or not isinstance(rewards, list):
            what = t(
                "the reward server answers with status {status}: {answer}", status, without_secrets(message(answer))
            )
            raise UserError(what, where=self.shown, fix='It must answer {"query": [...]} with {"rewards": [...]}.')
        if len(rewards) != len(asked):
            raise UserError(
                t("the reward server gave {n} rewards for {all} responses", len(rewards), len(asked)), where=self.shown
            )
        rewards = [one[0] if isinstance(one, list) and len(one) == 1 else one for one in rewards]  # `logits.tolist()`
        if odd := [one for one in rewards if isinstance(one, bool) or not isinstance(one, int | float | None)]:
            raise UserError(
                t("a reward must be a number or null, not {value}", json.dumps(odd[0])[:80]), where=self.shown
            )
        return rewards

    def _answer(self, question: Mapping[str, Any]) -> tuple[int, Any]:
        """Status and content of the answer. A server that is away or busy is asked again."""
        failure = ""
        headers: Mapping[str, str] = {}
        for attempt in range(ATTEMPTS):
            time.sleep(min(pause(headers, attempt), LONGEST_PAUSE) if attempt else 0)
            try:
                status, data, headers = self._caller.send(self.url, question, timeout=TIMEOUT)
            except Unreached as error:
                failure = str(without_secrets(str(error)))
                continue
            if status < 500 and status not in BUSY:
                return status, parsed(data)
            failure = t("status {status}: {answer}", status, without_secrets(message(parsed(data))))
        fix = "Start it, or check the address. Everything so far is saved; repeat the command."
        raise UserError(t("the reward server does not answer: {error}", failure), where=self.shown, fix=fix)


def _rewards_in(answer: Any) -> Any:
    """The rewards in an answer, in whichever form; None where there are none."""
    match answer:
        case {"error_code": int(code)} if code:
            return None
        case {"rewards": rewards} | {"score": rewards}:
            return rewards
        case {"data": [{"probs": _}, *_] as rows}:
            return [row["probs"] for row in sorted(rows, key=lambda row: row["index"])]
        case [[{"score": _}, *_], *_]:
            return [[label["score"] for label in labels] for labels in answer]
    return None


def _shown(example: Example, responses: Sequence[Response]) -> Example:
    """What a judge reads of a record."""
    plain = tuple(Response(one.text, finished=one.finished, extra=one.extra) for one in responses)
    return Example(example.prompt, plain, reference_answer=example.reference_answer, tools=example.tools)


def _turns(example: Example, response: Response) -> list[dict[str, str]]:
    """The whole conversation."""
    prompt = example.plain_prompt
    turns = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt
    return [*turns, {"role": "assistant", "content": response.text}]
