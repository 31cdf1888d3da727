"""Large data sets: records from workers and from the cache equal those of a plain loop, whatever befalls the cache."""

from __future__ import annotations

import json
import os
import stat
import threading
from dataclasses import fields, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from rich.console import Console

from preftune.cli.common.arguments import resolve_arguments
from preftune.data import token_cache
from preftune.data.packing.store import StoredRecords
from preftune.distributed.world import Processes
from preftune.errors import UserError
from preftune.methods import METHODS
from preftune.runs.resume import ResumeState
from preftune.training import data_key, tokenized_data
from preftune.training.check import run_checks
from preftune.training.prepared import train_run
from preftune.training.setup import OfflineSetup, _prepare_data, set_up_run
from preftune.training.tokenized_data import TokenizedData
from preftune.utils import durable
from tests import tiny

CPU = Processes(torch.device("cpu"))


class Project:
    """A model and a data file that counts as large."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        self.patch = patch
        self.model = tiny.save(folder / "model")
        self.data = folder / "data" / "pairs.jsonl"
        self.data.parent.mkdir()
        self.reads = 0
        self.write()
        patch.setenv("PREFTUNE_CACHE", str(folder / "cache"))
        patch.setattr(data_key, "MIN_CACHED_BYTES", 1)
        patch.setattr(data_key, "MIN_STORED_RECORDS", 1)
        patch.setattr(token_cache, "MIN_FREE_BYTES", 0)
        patch.setattr(tokenized_data, "count_usable_cores", lambda: 2)
        read = tokenized_data.read_method_records

        def count_read(*arguments: Any) -> Any:
            self.reads += 1
            return read(*arguments)

        patch.setattr(tokenized_data, "read_method_records", count_read)

    def write(self, word: str = "thing") -> None:
        rows = []
        for n in range(40):
            prompt = [{"role": "user", "content": f"What is the {word} {n}? " * (9 if n == 21 else 1)}]
            if n % 5 == 0:
                prompt += [{"role": "assistant", "content": "<|end|> 什么?"}, {"role": "user", "content": "That."}]
            chosen = "A long answer. " * (n % 7 + 1)
            rows.append({"prompt": prompt, "chosen": chosen, "rejected": "Same.", "tags": [n, {"a": None}]})
        self.data.write_text("".join(json.dumps(row) + "\n" for row in rows))

    def configure(self, *words: str, method: str = "dpo") -> Any:
        settings = {"model": self.model, "data": self.data, "output": self.folder / "run", "max_length": 90}
        settings |= {"eval_fraction": 0.2} | dict(word.split("=", 1) for word in words)
        return resolve_arguments([method, *(f"{name}={value}" for name, value in settings.items())])[1]

    def prepare(self, *words: str, method: str = "dpo") -> TokenizedData:
        config = self.configure(*words, method=method)
        _, self.tokenizer, data = _prepare_data(METHODS[method], config, CPU, ResumeState.read(config))
        return data

    def prepare_plainly(self, *words: str, method: str = "dpo") -> TokenizedData:
        with self.patch.context() as patch:
            patch.setattr(data_key, "MIN_CACHED_BYTES", 10**9)
            patch.setattr(data_key, "MIN_STORED_RECORDS", 10**9)
            return self.prepare(*words, method=method)

    def list_entries(self) -> list[Path]:
        return sorted(token_cache.get_cache_folder().glob("*"))


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Project:
    return Project(tmp_path, monkeypatch)


def describe(value: Any) -> Any:
    """Return a value that compares equal only if types, shapes and bytes do."""
    if isinstance(value, np.ndarray):
        return value.dtype, value.shape, value.tobytes()
    if isinstance(value, tuple):
        return [describe(item) for item in value]
    return repr(value)


def assert_same(data: TokenizedData, expected: TokenizedData) -> None:
    assert (data.notices, data.advice, data.judgements) == (expected.notices, expected.advice, expected.judgements)
    assert list(data.learns_from) == list(expected.learns_from)
    for one, other in ((data.train, expected.train), (data.held_out, expected.held_out)):
        assert one is not None and other is not None
        assert one.sentence() == other.sentence()
        assert replace(one, examples=tuple(one.examples), tokenized=[]) == replace(other, tokenized=[])
        for record, plain in zip(one.tokenized, other.tokenized, strict=True):
            for field in fields(record):
                assert describe(getattr(record, field.name)) == describe(getattr(plain, field.name))


@pytest.mark.long
@pytest.mark.parametrize("method", ["dpo", "sft", "kto", "reward"])
def test_workers_and_the_cache_give_the_records_of_a_plain_loop(project: Project, method: str) -> None:
    expected = project.prepare_plainly(method=method)
    assert expected.train.dropped and expected.train.truncated
    first = project.prepare(method=method)
    second = project.prepare(method=method)
    assert project.reads == 1 and isinstance(second.train.tokenized, StoredRecords)
    assert_same(first, expected)
    assert_same(second, expected)


def test_a_tokenizer_adapts_to_cached_records_too(project: Project) -> None:
    (project.model / "chat_template.jinja").unlink()
    expected = project.prepare_plainly()
    template = project.tokenizer.tokenizer.chat_template
    project.prepare()
    assert_same(project.prepare(), expected)
    assert project.reads == 1 and template and project.tokenizer.tokenizer.chat_template == template


@pytest.mark.long
def test_whatever_changes_the_records_changes_the_key(project: Project) -> None:
    template = project.folder / "other.jinja"
    template.write_text("{{ 'x' if loud else 'y' }}" + tiny.TEMPLATE)
    changes = [
        (),
        ("max_length=80",),
        ("eval_fraction=0.4",),
        ("eval_limit=3",),
        ("data.limit=30",),
        ("method.pairs=adjacent",),
        ("response_format=verbatim",),
        (f"chat_template={template}",),
        (f"chat_template={template}", "chat_template_kwargs.loud=true"),
        (f"model={tiny.save_with_other_tokens(project.folder / 'other')}",),
    ]
    for count, words in enumerate(changes, 1):
        project.prepare(*words)
        assert project.reads == count, words
    project.prepare("lr=0.1", "seed=5", "epochs=3")
    assert project.reads == len(changes)
    project.write("think")
    assert_same(project.prepare(), project.prepare_plainly())
    project.patch.setattr(data_key, "version", lambda: "next")
    project.prepare()
    assert project.reads == len(changes) + 2


@pytest.mark.parametrize("damage", ["flipped", "cut", "empty"])
def test_a_damaged_entry_is_made_again(project: Project, damage: str) -> None:
    project.prepare()
    (entry,) = project.list_entries()
    content = bytearray(entry.read_bytes())
    content[len(content) // 2] ^= 1
    entry.unlink()
    entry.write_bytes({"flipped": content, "cut": content[:1000], "empty": b""}[damage])
    assert_same(project.prepare(), project.prepare_plainly())
    project.prepare()
    assert project.reads == 2


@pytest.mark.parametrize("fault", ["no folder", "full at once", "full later", "over the limit", "off"])
def test_a_run_does_not_need_the_cache(project: Project, fault: str, capsys: pytest.CaptureFixture[str]) -> None:
    project.patch.setattr(durable, "_failpoint_hits", durable.Counter())
    variable, value = {
        "no folder": ("PREFTUNE_CACHE", str(project.data)),
        "full at once": (durable.FAILPOINT_VARIABLE, "token_cache.write:raise-enospc"),
        "full later": (durable.FAILPOINT_VARIABLE, "token_cache.write:raise-enospc:4"),
        "over the limit": (token_cache.LIMIT_VARIABLE, "0.00002"),
        "off": (token_cache.LIMIT_VARIABLE, "0"),
    }[fault]
    project.patch.setenv(variable, value)
    assert_same(project.prepare(), project.prepare_plainly())
    assert not project.list_entries()
    assert ("kept in memory" in capsys.readouterr().err) == (fault != "off")


def test_a_limit_that_is_no_size_is_refused(project: Project) -> None:
    project.patch.setenv(token_cache.LIMIT_VARIABLE, "lots")
    with pytest.raises(UserError, match="'lots' is not a size"):
        project.prepare()


def test_an_error_in_a_worker_is_that_of_a_plain_loop(project: Project) -> None:
    template = project.folder / "picky.jinja"
    template.write_text("{% if '25' in messages[0].content %}{{ raise_exception('no') }}{% endif %}" + tiny.TEMPLATE)
    errors = []
    for prepare in (project.prepare, project.prepare_plainly):
        with pytest.raises(UserError) as raised:
            prepare(f"chat_template={template}", "data.on_error=stop")
        errors.append(str(raised.value))
    assert errors[0] == errors[1] and "pairs.jsonl:26" in errors[0]
    assert not project.list_entries()


def write_entry(key: str, source: Path, size: int = 1000) -> Path:
    with token_cache.EntryWriter(key, [str(source)]) as writer:
        writer.write(bytes(size))
        writer.finish()
    return token_cache.get_cache_folder() / f"{key}.tokens"


def test_the_least_recently_used_entry_is_evicted(project: Project) -> None:
    project.patch.setenv(token_cache.LIMIT_VARIABLE, str(25_000 / 1e9))
    for age, key in enumerate("ab", 1):
        os.utime(write_entry(key, project.data, 10_000), (age, age))
    (token_cache.get_cache_folder() / "killed.partial").touch()
    assert token_cache.open_entry("a") == bytes(10_000)
    write_entry("c", project.data, 10_000)
    assert [entry.name for entry in project.list_entries()] == ["a.tokens", "c.tokens"]


def test_entries_are_private_and_can_be_removed_by_their_data(project: Project) -> None:
    project.prepare()
    (entry,) = project.list_entries()
    assert [stat.S_IMODE(path.stat().st_mode) for path in (entry, entry.parent)] == [0o600, 0o700]
    other = write_entry("other", project.folder / "data2" / "pairs.jsonl")
    project.data.unlink()
    assert token_cache.remove_cached_data(project.data.parent) == 1
    assert project.list_entries() == [other]
    assert token_cache.remove_cached_data(project.folder / "data2" / "pairs.jsonl") == 1


def test_a_second_process_waits_for_the_entry_of_the_first(project: Project) -> None:
    is_waiting = threading.Event()
    found = []

    def wait_and_open() -> None:
        with token_cache.lock_entry("key", is_waiting.set):
            found.append(token_cache.open_entry("key"))

    thread = threading.Thread(target=wait_and_open)
    with token_cache.lock_entry("key", lambda: None):
        thread.start()
        assert is_waiting.wait(60)
        write_entry("key", project.data)
    thread.join()
    assert found == [bytes(1000)]


@pytest.mark.long
def test_all_checks_pass_on_stored_records(project: Project) -> None:
    setup: OfflineSetup = set_up_run(METHODS["sft"], project.configure("lora.rank=2", method="sft"), CPU)
    assert isinstance(setup.train.tokenized, StoredRecords)
    assert [result for result in run_checks(setup, everything=True) if not result.passed] == []


@pytest.mark.long
@pytest.mark.parametrize("setting", ["cache_reference=false", "cache_reference=true"])
def test_a_resumed_run_reads_nothing_and_ends_as_one_without_the_cache(project: Project, setting: str) -> None:
    def train(output: str) -> list[bytes]:
        for steps in (1, 2):
            words = (f"output={project.folder / output}", f"max_steps={steps}", "show_responses=0", setting)
            train_run("dpo", project.configure(*words), Console(quiet=True))
        names = ("model.safetensors", "trained_on.json")
        return [(project.folder / output / "final" / name).read_bytes() for name in names]

    cached = train("cached")
    assert project.reads == 1
    project.patch.setattr(data_key, "MIN_CACHED_BYTES", 10**9)
    project.patch.setattr(data_key, "MIN_STORED_RECORDS", 10**9)
    assert train("plain") == cached
