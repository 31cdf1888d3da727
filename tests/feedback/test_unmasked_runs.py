"""A run on `data=feedback:` that began before personal data was masked resumes on the records that it began with."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from sqlalchemy import Engine, update

from preftune.cli.main import run
from preftune.data import formats
from preftune.feedback import annotation_rows, exchange_records, inbox, work
from preftune.feedback.database import get_project_address, open_database
from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.retention import delete_end_user
from preftune.feedback.schema import exchanges
from tests.feedback.projects import people
from tests.feedback.test_production_store import log


@pytest.fixture
def project(tmp_path: Path) -> Engine:
    """Thumbs and one annotated copy of a chat, all with e-mail addresses."""
    engine = open_database(str(tmp_path / "project"))
    for user in range(8):
        question = f"Order {user} is for jo{user}@example.org"
        log(engine, f"c{user}", question, rating=(1, -1)[user % 2], end_user=f"u{user}")
    copy = Item([{"role": "user", "content": "Order 0 is for jo0@example.org"}], [("At nine.", "base")])
    add_items(engine, add_task(engine, inbox.INBOX_TASK, "edit"), [copy])
    with engine.begin() as connection:
        connection.execute(update(exchanges).where(exchanges.c.id == 1).values(review="sent", item=1))
    (person,) = people(engine, 1)
    item = work.assign_next_item(engine, person, b"secret")
    assert item is not None
    work.submit_annotation(engine, person, item.assignment, {"text": "Sent to jo0@example.org"}, "key")
    return engine


@contextmanager
def release_without_masking() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(exchange_records, "mask_exchange", lambda exchange, _: exchange)
        patch.setattr(annotation_rows, "_mask_annotation", lambda annotation, _: annotation)
        yield


def test_only_a_run_that_began_on_the_same_unmasked_records_gets_them(project: Engine) -> None:
    sources = [f"feedback:{get_project_address(project)}#majority", "sample:hh_pairs"]
    with release_without_masking():
        original = formats.read(sources, limit=12)
    masked = formats.read(sources, limit=12)
    assert "jo3@example.org" in str(original.examples) and "example.org" not in str(masked.examples)
    for begun in (original, masked):
        resumed = formats.read(sources, limit=12, read_as=begun.read_as, recorded_hashes=begun.hashes)
        assert (resumed.examples, resumed.hashes, resumed.read_as) == (begun.examples, begun.hashes, begun.read_as)
    delete_end_user(project, "u3")
    changed = formats.read(sources, limit=12, recorded_hashes=original.hashes)
    assert changed.hashes != original.hashes and "example.org" not in str(changed.examples)


@pytest.mark.long
def test_a_killed_run_ends_with_the_same_bytes(project: Engine, tmp_path: Path) -> None:
    from preftune.training import loop
    from tests import tiny

    class Killed(BaseException):
        pass

    def kill_after_a_checkpoint(name: str) -> None:
        if name == "step" and any((tmp_path / "killed" / "checkpoints").glob("*2")):
            raise Killed

    model = tiny.save(tmp_path / "model")
    data = f"data=feedback:{get_project_address(project)}"
    words = ["train", "kto", f"model={model}", data, "max_steps=4", "save_every=2", "prompts_per_step=2"]
    with release_without_masking(), pytest.MonkeyPatch.context() as patch:
        assert run([*words, f"output={tmp_path / 'whole'}"]) == 0
        patch.setattr(loop, "failpoint", kill_after_a_checkpoint)
        with pytest.raises(Killed):
            run([*words, f"output={tmp_path / 'killed'}"])
    assert run([*words, f"output={tmp_path / 'killed'}"]) == 0
    whole, resumed = (tmp_path / name / "final" / "model.safetensors" for name in ("whole", "killed"))
    assert resumed.read_bytes() == whole.read_bytes()
