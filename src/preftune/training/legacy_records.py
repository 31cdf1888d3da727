"""Checks that a resumed legacy run reads the same records as before.

Earlier releases recorded only the files, and read some tables differently.
"""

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
from preftune.data.packing.order import iterate_step_indices
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.tables.columns import Columns, format_columns_option
from preftune.errors import UserError
from preftune.language import t
from preftune.methods import Method, RecordLoss
from preftune.runs.checkpoint import read_state, saved_steps, step_path
from preftune.runs.directory import CHECKPOINTS
from preftune.runs.resume import ResumeState
from preftune.training.data_validation import read_method_records


def require_same_records(
    method: Method, config: RunConfig, tokenizer: ChatTokenizer, read: Dataset, resume: ResumeState | None = None
) -> None:
    """Raise UserError unless the resumed run's completed steps have as many tokens as its checkpoint recorded.

    The error names the columns that restore the original records. Newer runs store a hash of their records instead.
    """
    resume = resume or ResumeState.read(config)
    if resume.manifest is None or resume.manifest.read_as:
        return
    folder = Path(config.output) / CHECKPOINTS
    checkpoints = saved_steps(folder)
    if not checkpoints:
        return
    done = checkpoints[-1]
    recorded_tokens = read_state(step_path(folder, done))["progress"]["tokens"]
    current_tokens = _count_step_tokens(read.tokenized, config, done)
    if recorded_tokens == current_tokens:
        return
    what = (
        "this run did not begin with these records: "
        "its first {steps} steps had {tokens:,} tokens, and now they have {now:,}"
    )
    remedy = t("Undo what changed in the data")
    candidates = [columns for line in read.account.questions for columns in getattr(line, "options", ())]
    for columns in candidates:
        if (
            _count_step_tokens(_read_with_columns(method, config, tokenizer, columns, resume), config, done)
            == recorded_tokens
        ):
            remedy = t(
                "An earlier release read the table in another way. To go on so, add {option}",
                format_columns_option(columns),
            )
            break
    fix = t("{way}, or begin anew with restart=true", remedy)
    raise UserError(t(what, done, recorded_tokens, current_tokens), where=config.output, fix=fix)


def _count_step_tokens(records: Sequence[TokenizedRecord], config: RunConfig, done: int) -> int:
    """Count the tokens of the first `done` steps."""
    chosen = islice(iterate_step_indices(len(records), config.prompts_per_step, config.epochs, config.seed), done)
    return sum(records[number].tokens for step, _ in chosen for number in step)


def _read_with_columns(
    method: Method, config: RunConfig, tokenizer: ChatTokenizer, columns: Columns, resume: ResumeState
) -> Sequence[TokenizedRecord]:
    """Read and tokenize the training records with these columns. Return none if that fails."""
    config = config.model_copy(update={"data": config.data.model_copy(update={"columns": dict(columns)})})
    assert method.loss is not None
    with suppress(UserError):
        data = read_method_records(method, config, resume)[0]
        return tokenize_for_loss(
            data, tokenizer, method.loss, config.method, config.max_length, on_error="skip"
        ).tokenized
    return ()


def tokenize_for_loss(
    read: Dataset,
    tokenizer: ChatTokenizer,
    loss: RecordLoss,
    options: Any,
    max_length: int,
    *,
    on_error: OnError = "auto",
    held_out: bool = False,
) -> Dataset:
    """Tokenize the responses that the loss uses. Unusable records are dropped, with the reason."""
    data = tokenizer.tokenize(
        read,
        max_length,
        keep=lambda record: loss.select_responses(record, options),
        every_turn=loss.every_turn(options),
        on_error=on_error,
    )
    require_tokenized_records(data, held_out=held_out)
    return data


def require_tokenized_records(data: Dataset, *, held_out: bool = False) -> None:
    """Raise UserError if every record was dropped."""
    if data.tokenized:
        return
    fix = "Nothing is left to train on: raise max_length or give other data."
    if held_out:
        fix = "None of the held-out records is left: raise max_length, or hold out more."
    raise UserError(data.sentence(), where="data", fix=fix)
