"""The tokenized records of an offline run. Large data sets are tokenized on all cores, once, and then memory-mapped."""

from __future__ import annotations

import gc
import json
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any

from rich.console import Console

from preftune.config.run import RunConfig
from preftune.data import token_cache
from preftune.data.dataset import Dataset
from preftune.data.held_out import TrainingPrompts
from preftune.data.lineage import collect_annotation_ids
from preftune.data.packing import tokenization
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.pairs import PairTokenizer
from preftune.data.packing.parallel import open_stored_dataset, tokenize_to_store
from preftune.data.packing.serialization import UnsupportedValueError, deserialize, serialize
from preftune.data.packing.store import StoredRecords
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example
from preftune.language import t
from preftune.methods import Method
from preftune.runs.resume import ResumeState
from preftune.training import data_key
from preftune.training.data_validation import read_method_records
from preftune.training.legacy_records import require_tokenized_records, tokenize_for_loss
from preftune.utils.progress import meter
from preftune.utils.workers import count_usable_cores

_LENGTH_BYTES = 8

ReadRecords = tuple[Dataset, Dataset | None, list[str]]
"""The result of `read_method_records`."""


@dataclass(frozen=True)
class TokenizedData:
    """The records of a run, and what the run needs to know about all of them."""

    learns_from: Sequence[Example]
    """The training records before tokenization."""
    train: Dataset
    held_out: Dataset | None
    notices: list[str]
    advice: str | None
    judgements: dict[str, str]
    prompts: TrainingPrompts | None = None
    """The keys of the training prompts, if the records are stored."""


def adapt_tokenizer(tokenizer: ChatTokenizer, examples: Sequence[Example], config: RunConfig) -> list[str]:
    """Adapt the chat template and the special tokens to the training records, and return notices for the user."""
    notices = tokenizer.learn_template(examples)
    if config.added_tokens == "learn" and not isinstance(tokenizer, PairTokenizer):  # an encoder escapes nothing
        notices += tokenizer.learn_content_tokens(examples)
    return notices


@contextmanager
def pause_garbage_collection() -> Iterator[None]:
    """Pause the cycle collector, which would scan all records again and again while they are read."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


class DataPreparation:
    """Tokenizes a run's records for its method, and adapts `tokenizer` to them."""

    def __init__(
        self, method: Method, config: RunConfig, resume: ResumeState, tokenizer: ChatTokenizer, console: Console
    ) -> None:
        assert method.loss is not None
        self.method = method
        self.loss = method.loss
        self.config = config
        self.resume = resume
        self.tokenizer = tokenizer
        self.console = console

    def tokenize(self, read: ReadRecords) -> TokenizedData:
        """Tokenize the records without the cache."""
        template_notices = adapt_tokenizer(self.tokenizer, read[0].examples, self.config)
        if len(read[0].examples) >= data_key.MIN_STORED_RECORDS:
            workers = self._count_workers() // int(os.environ.get("LOCAL_WORLD_SIZE", 1))
            with suppress(UnsupportedValueError), token_cache.EntryWriter(None) as writer:
                self._store(read, template_notices, writer, max(workers, 1), adapted=True)
                return self._open(writer.finish())
        return self._tokenize_to_objects(read, template_notices)

    def load_or_tokenize(self, files: data_key.DataFiles) -> TokenizedData:
        """Load the records from the cache, or read, tokenize and cache them while other processes wait for that."""
        if not getattr(self.tokenizer.tokenizer, "is_fast", False):  # its state cannot be hashed
            return self.tokenize(read_method_records(self.method, self.config, self.resume))
        new_run_key = data_key.compute_data_key(files, self.method, self.config, self.resume, self.tokenizer)
        key = data_key.compute_resumed_key(new_run_key, self.resume)
        if data := self._load(new_run_key, key):
            return data
        waiting = t("Waiting for another process that tokenizes the same data.")
        with token_cache.lock_entry(key, lambda: self.console.print(waiting, soft_wrap=True)):
            if data := self._load(key):
                return data
            self.console.print(t("Reading the data. It will be tokenized once, and cached."), soft_wrap=True)
            read = read_method_records(self.method, self.config, self.resume)
            before = data_key.hash_tokenizer(self.tokenizer)
            template_notices = adapt_tokenizer(self.tokenizer, read[0].examples, self.config)
            adapted = data_key.hash_tokenizer(self.tokenizer) != before
            writer = token_cache.EntryWriter(key if _matches_hashes(read, files) else None, files.names)
            with suppress(UnsupportedValueError), writer:
                self._store(read, template_notices, writer, self._count_workers(), adapted=adapted)
                content = writer.finish()
                if writer.problem:
                    line = "The tokenized data is kept in memory, not in {folder}: {problem}."
                    line = t(line, token_cache.get_cache_folder(), writer.problem)
                    self.console.print(line, soft_wrap=True, markup=False)
                return self._open(content)
        return self._tokenize_to_objects(read, template_notices)

    def _count_workers(self) -> int:
        cores = count_usable_cores()
        return min(cores, self.config.threads or cores)

    def _tokenize_to_objects(self, read: ReadRecords, template_notices: list[str]) -> TokenizedData:
        """Tokenize a small data set, or one that cannot be stored because it has images, for example."""
        train_read, held_read, notices = read
        config = self.config
        arguments = (self.tokenizer, self.loss, config.method, config.max_length)
        train = tokenize_for_loss(train_read, *arguments, on_error=config.data.on_error)
        held_out = None
        if held_read:
            on_error = (config.eval_data or config.data).on_error
            held_out = tokenize_for_loss(held_read, *arguments, on_error=on_error, held_out=True)
        notices = [*notices, *self.tokenizer.describe_prompt_handling(train_read.examples), *template_notices]
        advice = self.loss.advise(train.tokenized, config.method)
        judgements = collect_annotation_ids(train.examples)
        return TokenizedData(train_read.examples, train, held_out, notices, advice, judgements)

    def _store(
        self,
        read: ReadRecords,
        template_notices: list[str],
        writer: token_cache.EntryWriter,
        workers: int,
        *,
        adapted: bool,
    ) -> None:
        """Write the records, then a summary with their indices, then the summary's length."""
        train_read, held_read, notices = read
        config = self.config
        every_turn = self.loss.every_turn(config.method)

        def keep(record: TokenizedRecord) -> TokenizedRecord | str:
            return self.loss.select_responses(record, config.method)

        def tokenize(example: Example, counts: tokenization.TokenizedCounts) -> list[TokenizedRecord] | str:
            return tokenization.tokenize_example(self.tokenizer, example, config.max_length, keep, every_turn, counts)

        total = len(train_read.examples) + (len(held_read.examples) if held_read else 0)
        held_index = None
        with meter(self.console, t("records tokenized"), total) as progress:
            on_error = config.data.on_error
            index = tokenize_to_store(self.tokenizer, train_read, tokenize, on_error, writer, workers, progress.at)
            if held_read:
                on_error = (config.eval_data or config.data).on_error

                def on_done(done: int) -> None:
                    progress.at(len(train_read.examples) + done)

                held_index = tokenize_to_store(self.tokenizer, held_read, tokenize, on_error, writer, workers, on_done)
        if any(row.reason == "bad_image" for one in (index, held_index) if one for row in one["dataset"].dropped):
            raise UnsupportedValueError("an image that may be there next time")
        kept = [train_read.examples[number] for number in index["table"]["example_indices"].tolist()]
        summary = {
            "train": index,
            "held_out": held_index,
            "notices": [*notices, *self.tokenizer.describe_prompt_handling(train_read.examples), *template_notices],
            "advice": self._advise(writer, index),
            "judgements": collect_annotation_ids(kept),
            "prompts": TrainingPrompts.of(train_read.examples).to_json(),
            "adapted": adapted,
        }
        content = serialize(summary)
        writer.write(content)
        writer.write(len(content).to_bytes(_LENGTH_BYTES, "little"))

    def _advise(self, writer: token_cache.EntryWriter, index: dict[str, Any]) -> str | None:
        with writer.view() as content:
            records = open_stored_dataset(content, index).tokenized
            return self.loss.advise(records, self.config.method) if records else None

    def _load(self, *keys: str) -> TokenizedData | None:
        """Return the first of these entries that fits the run, and adapt the tokenizer as when it was made."""
        for key in dict.fromkeys(keys):
            content = token_cache.open_entry(key)
            if content is None:
                continue
            summary = _read_summary(content)
            if key != keys[-1] and not self._was_read_as_recorded(summary):
                continue
            data = self._open(content, summary)
            if summary["adapted"]:
                adapt_tokenizer(self.tokenizer, data.learns_from, self.config)
            return data
        return None

    def _was_read_as_recorded(self, summary: dict[str, Any]) -> bool:
        """Return whether the entry of a new run has the records with which the resumed run began."""
        assert self.resume.manifest is not None
        read_as: dict[str, Any] = {}
        for index in filter(None, (summary["train"], summary["held_out"])):
            read_as |= index["dataset"].read_as
        return bool(json.loads(json.dumps(read_as)) == self.resume.manifest.read_as)

    def _open(self, content: memoryview, summary: dict[str, Any] | None = None) -> TokenizedData:
        summary = summary or _read_summary(content)
        train = open_stored_dataset(content, summary["train"])
        tokenization.warn_of_separate_responses(summary["train"]["separate"])
        require_tokenized_records(train)
        held_out = None
        if summary["held_out"]:
            stored = open_stored_dataset(content, summary["held_out"])
            tokenization.warn_of_separate_responses(summary["held_out"]["separate"])
            held_out = replace(stored, examples=tuple(stored.examples), tokenized=list(stored.tokenized))
            require_tokenized_records(held_out, held_out=True)
        records: Sequence[TokenizedRecord] = train.tokenized
        assert isinstance(records, StoredRecords)
        prompts = TrainingPrompts.from_json(summary["prompts"])
        return TokenizedData(
            records.examples, train, held_out, summary["notices"], summary["advice"], summary["judgements"], prompts
        )


def _read_summary(content: memoryview) -> dict[str, Any]:
    length = int.from_bytes(content[-_LENGTH_BYTES:], "little")
    summary: dict[str, Any] = deserialize(content[-_LENGTH_BYTES - length : -_LENGTH_BYTES])
    return summary


def _matches_hashes(read: ReadRecords, files: data_key.DataFiles) -> bool:
    """Return whether no file has changed since it was hashed."""
    datasets = [data for data in read[:2] if data]
    hashes = {digest for data in datasets for digest in data.hashes.values()}
    return hashes == set(files.hashes)
