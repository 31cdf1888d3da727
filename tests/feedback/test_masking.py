"""Structured personal data is masked before it is exported, annotated or trained on; ordinary numbers are not."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest
from sqlalchemy import Engine, select, update

from preftune.data.records import RETRIEVAL_KEY
from preftune.feedback import inbox, work
from preftune.feedback.exchanges import Exchange, get_exchange, record_exchange
from preftune.feedback.export import build_training_records, serialize_records, write_annotation_table
from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.personal_data import mask_text
from preftune.feedback.schema import exchanges, items
from tests.feedback.projects import people
from tests.feedback.test_production_store import log

# Cards are the networks' published test numbers, and the identity number is the example of GB 11643.
MASKED = [
    ("Write to jo.o'neil+shop@mail.example.org.", "Write to [EMAIL]."),
    ("**jo@example.org**, <josé@bücher.de>", "**[EMAIL]**, <[EMAIL]>"),
    ("我的邮箱是wang@qq.com谢谢", "我的邮箱是[EMAIL]谢谢"),
    ("Card 4111 1111 1111 1111 12/27 cvc 123", "Card [CARD] 12/27 cvc 123"),
    ("Since 2024 5555-5555-5555-4444, before 3782 822463 10005", "Since 2024 [CARD], before [CARD]"),
    ("卡号６２００００００００００００05，请退款", "卡号[CARD]，请退款"),
    ("Pay to DE89 3704 0044 0532 0130 00 by May or gb82west12345698765432", "Pay to [IBAN] by May or [IBAN]"),
    ("身份证11010519491231002X已过期", "身份证[ID]已过期"),
    ("SSN 078-05-1120", "SSN [ID]"),
    ("I am on +49 30 901820 or (415) 555-2671.", "I am on [PHONE] or [PHONE]."),
    ("Try 020 7946 0958, or 415.555.2671", "Try [PHONE], or [PHONE]"),
    ("Call me at 4155552671 or phone: 555-123-4567", "Call me at [PHONE] or phone: [PHONE]"),
    ("收货人小王13812345678，电话：010-65529988", "收货人小王[PHONE]，电话：[PHONE]"),
]
ORDINARY = [
    "Order 4155552671 and #415-555-2671, or ORD-415-555-2671 and 112-4567890-1234567",
    "I called about order 2025550143",
    "Tracking 1Z999AA10123456784, 9400 1000 0000 0000 0000 00, ISBN 978-3-16-148410-0",
    "Invoice 4111111111111112 and 1234567812345670",
    "It costs $1,299.00, or 2 125 550 143 € in all, +12.5% or +1 000 000",
    "2026-03-14 15:09:26, 14.03.2026 1509, 2026/03/14, 1999-2026, timestamp 1773500966",
    "Version 10.0.19045.3803 at 192.168.100.200, pi is 3.4111111111111111",
    "git clone git@github.com:owner/name.git && npm i react@18.2.0 @types/node; y = a @ b.T",
    "id 550e8400-e29b-41d4-a716-446655440000, sha ab12cdef4111111111111111aa, x = 5+12025550143",
    "订单号202603141509261234，共1399.00元，2026年3月14日发货，运单SF1381234567890",
]


@pytest.mark.parametrize(("text", "masked"), MASKED)
def test_personal_data_is_masked_without_a_network(text: str, masked: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(socket, "socket")
    assert mask_text(text) == masked == mask_text(masked)


@pytest.mark.parametrize("text", ORDINARY)
def test_ordinary_numbers_and_code_stay(text: str) -> None:
    assert mask_text(text) == text


def exported(engine: Engine, task: str | None = None) -> str:
    return serialize_records(build_training_records(engine, task)[0]).decode()


def test_exports_are_masked_and_the_log_is_not(engine: Engine, tmp_path: Path) -> None:
    question = "Refund 4111111111111111, I am jo@example.org"
    texts = {"answer": "Done, jo@example.org.", "comment": "Call 415-555-2671", "correction": "Sent to jo@example.org"}
    log(engine, "a", question, rating=1, **texts)
    write_annotation_table(engine, str(tmp_path / "votes.csv"))
    for text in (exported(engine), (tmp_path / "votes.csv").read_text()):
        assert "Refund [CARD], I am [EMAIL]" in text and "Done, [EMAIL]." in text
        assert not any(value in text for value in ("4111", "example.org", "555-2671"))
    stored = get_exchange(engine, "a")
    assert stored is not None and stored.question == question


def test_the_teams_own_contact_details_stay_in_answers(engine: Engine) -> None:
    context = {"before": "The user is jo@example.org.", "sources": ["faq.md"]}
    system = {"role": "system", "content": f"{context['before']}\n\nHotline: 415-555-2671", RETRIEVAL_KEY: context}
    turns = [system, {"role": "user", "content": "Hotline?"}]
    record_exchange(engine, Exchange("a", turns, "Call (415) 555-2671, jo@example.org.", "base", rating=1))
    corrected = log(engine, "b", "I am kim@example.org. Who helps?", rating=-1)
    inbox.correct_exchanges(engine, {corrected: "help@shop.example writes to kim@example.org."}, None)
    log(engine, "c", "Your address?", answer="It is help@shop.example.", rating=1)
    text = exported(engine)
    assert "Call (415) 555-2671, [EMAIL]." in text and "help@shop.example writes to [EMAIL]." in text
    assert "It is help@shop.example." in text and "example.org" not in text


def test_annotators_get_masked_text_with_the_users_comment(engine: Engine) -> None:
    number = log(engine, "a", "I am jo@example.org", rating=-1, comment="Rude. Call 415-555-2671", correction="Hello!")
    inbox.send_to_annotators(engine, [number], None)
    item = work.assign_next_item(engine, people(engine, 1)[0], b"secret")
    assert item is not None and item.prompt[0]["content"] == "I am [EMAIL]"
    assert (item.user_comment, item.user_suggestion) == ("Rude. Call [PHONE]", "Hello!")


def test_items_that_an_earlier_release_copied_unmasked_are_masked_in_exports(engine: Engine) -> None:
    log(engine, "a", "I am jo@example.org", comment="Rude")
    task = add_task(engine, inbox.INBOX_TASK, "edit")
    add_items(engine, task, [Item([{"role": "user", "content": "I am jo@example.org"}], [("Hi", "base")])])
    with engine.begin() as connection:
        connection.execute(update(exchanges).values(review="sent", item=connection.scalar(select(items.c.id))))
    (person,) = people(engine, 1)
    item = work.assign_next_item(engine, person, b"secret")
    assert item is not None and item.user_comment == "Rude"
    work.submit_annotation(engine, person, item.assignment, {"text": "Hi jo@example.org, try help@shop.example"}, "key")
    text = exported(engine, inbox.INBOX_TASK)
    assert "Hi [EMAIL], try help@shop.example" in text and "example.org" not in text
