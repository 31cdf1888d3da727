"""Whether a run goes on with the records that it began with: earlier releases recorded the files alone, and read some tables otherwise."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

from preftune.config.choices import OnError
from preftune.config.run import RunConfig
from preftune.data.dataset import Dataset
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.order import steps
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.tables.columns import Columns, as_option
from preftune.errors import UserError
from preftune.language import t
from preftune.methods import Method, RecordLoss
from preftune.runs.checkpoint import read_state, saved_steps, step_path
from preftune.runs.directory import CHECKPOINTS
from preftune.runs.manifest import read_manifest
from preftune.training.usable import read_records


def require_same_records(method: Method, config: RunConfig, tokenizer: ChatTokenizer, read: Dataset) -> None:
    """Raise UserError unless the steps that the run in this folder has taken have as many tokens as it recorded.

    The error names the columns that bring its records back. Newer runs have a hash of their records instead.
    """
    begun, folder = None if config.restart else read_manifest(Path(config.output)), Path(config.output) / CHECKPOINTS
    if begun is None or begun.read_as or not (taken := saved_steps(folder)):
        return
    done, tokens = taken[-1], read_state(step_path(folder, taken[-1]))["progress"]["tokens"]
    if tokens == (now := _tokens(read.tokenized, config, done)):
        return
    what = "this run did not begin with these records: its first {steps} steps had {tokens:,} tokens, and now they have {now:,}"
    known = [columns for line in read.account.questions for columns in getattr(line, "options", ())]
    back = next(
        (columns for columns in known if _tokens(_read(method, config, tokenizer, columns), config, done) == tokens),
        None,
    )
    way = (
        t("An earlier release read the table in another way. To go on so, add {option}", as_option(back))
        if back is not None
        else ""
    )
    fix = t("{way}, or begin anew with restart=true", way or t("Undo what changed in the data"))
    raise UserError(t(what, done, tokens, now), where=config.output, fix=fix)


def _tokens(records: Sequence[TokenizedRecord], config: RunConfig, done: int) -> int:
    """The tokens of the first steps."""
    chosen = islice(steps(len(records), config.prompts_per_step, config.epochs, config.seed), done)
    return sum(records[number].tokens for step, _ in chosen for number in step)


def _read(method: Method, config: RunConfig, tokenizer: ChatTokenizer, columns: Columns) -> Sequence[TokenizedRecord]:
    """The records of a run with these columns; none if they cannot be read so."""
    config = config.model_copy(update={"data": config.data.model_copy(update={"columns": dict(columns)})})
    assert method.loss is not None
    with suppress(UserError):
        data = read_records(method, config)[0]
        return tokenise(data, tokenizer, method.loss, config.method, config.max_length, on_error="skip").tokenized
    return ()


def tokenise(
    read: Dataset,
    tokenizer: ChatTokenizer,
    loss: RecordLoss,
    options: Any,
    max_length: int,
    *,
    on_error: OnError = "auto",
    held_out: bool = False,
) -> Dataset:
    """The data with the tokens of what the loss uses; records that it cannot use are dropped with the reason."""
    keep, every_turn = (lambda record: loss.select_responses(record, options)), loss.every_turn(options)
    data = tokenizer.tokenize(read, max_length, keep=keep, every_turn=every_turn, on_error=on_error)
    if not data.tokenized:
        fix = "Nothing is left to train on: raise max_length or give other data."
        if held_out:
            fix = "None of the held-out records is left: raise max_length, or hold out more."
        raise UserError(data.sentence(), where="data", fix=fix)
    return data
