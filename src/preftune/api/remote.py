"""Sample from a model behind an OpenAI-compatible API. After an interruption, only missing answers are requested."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from preftune.data import formats
from preftune.data.formats.identity import hash_json, record_id
from preftune.data.formats.turns import as_turns
from preftune.data.records import Example, Response
from preftune.errors import UserError
from preftune.judges.client import FailFastGuard
from preftune.judges.completion import FAILED, Reply, summarize_incomplete_replies
from preftune.judges.principles.chat import open_chat
from preftune.language import t
from preftune.runs.manifest import without_secrets
from preftune.sampling.journal import open_partial_journal, work_through
from preftune.sampling.sampling import SamplingParams
from preftune.utils.console import progress_console


def sample_from_api(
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
    """Request `n` answers to each prompt from `https://HOST/v1#MODEL`, write the records to `file` and return them."""
    console = progress_console()
    name = model.partition("#")[2].partition(",")[0]
    header = {
        "model": without_secrets(model.partition(",")[0]),
        "precision": precision,
        "prompts": hash_json(list(map(record_id, prompts))),
        "n": n,
        "temperature": temperature,
        "max_new_tokens": max_new_tokens,
        "seed": seed,
    }

    def make_error(last: Reply, count: int) -> UserError:
        return UserError(
            t("the first {n} questions got no answer; the last one was {why}", count, last.why), where=name
        )

    sampling = SamplingParams(max_new_tokens, temperature)
    with (
        open_partial_journal(file, header) as journal,
        open_chat(model, sampling, precision="auto", console=console, where="MODEL") as chat,
    ):
        replies = {
            (line["prompt"], line["number"]): Reply(line["text"], line.get("why", "")) for line in journal.samples()
        }
        replies = {key: reply for key, reply in replies.items() if reply.why != FAILED}
        missing: list[tuple[Example, int]] = []
        for example in prompts:
            missing += [(example, number) for number in range(n) if (example.id, number) not in replies]
        trial = FailFastGuard[Reply](lambda reply: bool(reply.text), make_error)
        trial.passed = any(reply.text for reply in replies.values())

        def request_missing(on_done: Callable[[int], None], should_stop: Callable[[], bool]) -> bool | None:
            on_done(len(replies))
            conversations = [as_turns(example.prompt) for example, _ in missing]
            for index, reply in trial(chat.replies(conversations, seed, should_stop)):
                example, number = missing[index]
                journal.add({"prompt": example.id, "number": number, "text": reply.text, "why": reply.why})
                replies[example.id, number] = reply
                on_done(len(replies))
            return len(replies) == n * len(prompts) or None  # None means "interrupted"

        work_through(request_missing, console, t("answers of {name}", name), n * len(prompts))
        if reasons := summarize_incomplete_replies(reply.why for reply in replies.values()):
            console.print(
                t("{name}: answers that are not whole: {reasons}", name, reasons), soft_wrap=True, markup=False
            )
        records = []
        for example in prompts:
            group = [replies[example.id, number] for number in range(n)]
            if all(reply.from_model for reply in group):
                records.append(replace(example, responses=tuple(_to_response(reply, name) for reply in group)))
        formats.write(records, file)
    return records


def _to_response(reply: Reply, model_name: str) -> Response:
    finish_reason = "length" if reply.is_cut else "stop"
    return Response(reply.text, finished=not reply.is_cut, meta={"model": model_name, "finish": finish_reason})
