"""Answers of a model behind an OpenAI-compatible API, as records. Those that came before a stop are not asked for again."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from preftune.data import formats
from preftune.data.formats.identity import digest, record_id
from preftune.data.formats.turns import as_turns
from preftune.data.records import Example, Response
from preftune.errors import UserError
from preftune.judges.client import Trial
from preftune.judges.completion import FAILED, Reply, reasons_of
from preftune.judges.principles.chat import open_chat
from preftune.language import t
from preftune.runs.console import progress_console
from preftune.runs.manifest import without_secrets
from preftune.sampling.journal import partial, work_through
from preftune.sampling.sampling import Sampling


def ask(
    model: str,
    prompts: Sequence[Example],
    file: Path,
    *,
    n: int,
    temperature: float,
    max_new_tokens: int,
    seed: int,
    precision: str,
) -> list[Example]:
    """Write `n` answers of `https://HOST/v1#MODEL` to each prompt to the file, and return the records."""
    console, name = progress_console(), model.partition("#")[2].partition(",")[0]
    facts = {
        "model": without_secrets(model.partition(",")[0]),
        "precision": precision,
        "prompts": digest(list(map(record_id, prompts))),
    }
    facts |= {"n": n, "temperature": temperature, "max_new_tokens": max_new_tokens, "seed": seed}
    with (
        partial(file, facts) as journal,
        open_chat(
            model, Sampling(max_new_tokens, temperature), precision="auto", console=console, where="MODEL"
        ) as chat,
    ):
        replies = {
            (line["prompt"], line["number"]): Reply(line["text"], line.get("why", "")) for line in journal.samples()
        }
        replies = {key: reply for key, reply in replies.items() if reply.why != FAILED}
        missing = [(example, k) for example in prompts for k in range(n) if (example.id, k) not in replies]
        error = lambda last, count: UserError(
            t("the first {n} questions got no answer; the last one was {why}", count, last.why), where=name
        )
        trial = Trial[Reply](lambda reply: bool(reply.text), error)
        trial.passed = any(reply.text for reply in replies.values())

        def asking(on_done: Callable[[int], None], should_stop: Callable[[], bool]) -> bool | None:
            on_done(len(replies))
            for at, reply in trial(
                chat.replies([as_turns(example.prompt) for example, _ in missing], seed, should_stop)
            ):
                example, k = missing[at]
                journal.add({"prompt": example.id, "number": k, "text": reply.text, "why": reply.why})
                replies[example.id, k] = reply
                on_done(len(replies))
            return len(replies) == n * len(prompts) or None

        work_through(asking, console, t("answers of {name}", name), n * len(prompts))
        own = lambda example: [replies[example.id, k] for k in range(n)]
        meta = lambda reply: {"model": name, "finish": "length" if reply.is_cut else "stop"}
        respond = lambda example: tuple(
            Response(one.text, finished=not one.is_cut, meta=meta(one)) for one in own(example)
        )
        answered = [example for example in prompts if all(reply.from_model for reply in own(example))]
        if reasons := reasons_of(reply.why for reply in replies.values()):
            console.print(
                t("{name}: answers that are not whole: {reasons}", name, reasons), soft_wrap=True, markup=False
            )
        records = [replace(example, responses=respond(example)) for example in answered]
        formats.write(records, file)
    return records
