"""What is sent where a model answers from facts: its answer if they say so, else the line about the question, or the team's sentence."""

from __future__ import annotations

from pathlib import Path

import pytest

from preftune.data.records import Message
from preftune.data.retrieval import Retriever, open_retriever
from preftune.judges.groundedness import replace_if_ungrounded

SHOP = """You can return boots within 30 days.

靴子可以在30天内退货。

# Prices

| Thing | Price | Rent for a day |
|---|---|---|
| Tent | 99 euros | 12 euros |
| Stove | 45 euros | 6 euros |

| Room | Low season | High season |
|---|---|---|
| Twin | 60 euros | 90 euros |

# Hours

Open: 7:30–18:00

Do you repair tents? Yes, on Fridays.
"""
ASKS = "Let me ask Ann."


@pytest.mark.parametrize(
    ("question", "answer", "sent"),
    [
        ("Can I return boots?", "Yes, within 30 days.", None),
        ("Can I return boots?", "Yes, within 90 days.", "You can return boots within 30 days."),
        ("Can I return skis?", "Yes, you can return skis within 30 days.", "You can return boots within 30 days."),
        ("What does a tent cost?", "A tent costs 99 euros.", None),
        ("What is the price of a stove?", "The stove costs 99 euros.", "Thing: Stove; Price: 45 euros"),
        ("What is the rent of a tent for a day?", "99 euros.", "Thing: Tent; Rent for a day: 12 euros"),
        ("What does the twin room cost in high season?", "60 euros.", "Room: Twin; High season: 90 euros"),
        ("How many rooms does a tent have?", "A tent has 30 rooms.", ASKS),
        ("When do you open?", "We open at 7:30.", None),
        ("Do you repair tents?", "No, we do not repair them.", "Do you repair tents? Yes, on Fridays."),
        ("可以退靴子吗？", "可以，30天内可以退靴子。", None),
        ("可以退帐篷吗？", "可以，30天内可以退帐篷。", ASKS),
        ("靴子几天内可以退货？", "五天内。", "靴子可以在30天内退货。"),
        ("Do you sell skis?", "Yes, a large selection.", ASKS),
        ("Hello!", "Hi, how can I help?", None),
        ("Thank you.", "You are welcome!", None),
        ("How are you?", "Very well, thanks.", None),
    ],
)
def test_what_the_facts_do_not_say_is_not_sent(question: str, answer: str, sent: str | None, tmp_path: Path) -> None:
    (tmp_path / "shop.md").write_text(SHOP, encoding="utf-8")
    (tmp_path / "not-known.txt").write_text(ASKS)
    facts = Retriever(tmp_path)
    assert replace_if_ungrounded(facts, facts.add_context([Message("user", question)]), answer) == (sent or answer)


def test_a_question_belongs_to_the_one_before_it(tmp_path: Path) -> None:
    (tmp_path / "shop.md").write_text("A repair of a stove takes ten days.\n\nDelivery of a parcel takes two days.")
    facts = Retriever(tmp_path)
    talk = [
        Message("user", "Can I send you a parcel?"),
        Message("assistant", "Yes."),
        Message("user", "How long does the delivery take?"),
    ]
    assert (
        replace_if_ungrounded(facts, facts.add_context(talk), "It takes a year.")
        == "Delivery of a parcel takes two days."
    )
    talk = [
        Message("user", "How long does the repair of a stove take?"),
        Message("assistant", "Ten days."),
        Message("user", "And paint?"),
    ]
    assert (
        replace_if_ungrounded(facts, facts.add_context(talk), "Five days.")
        == "I don't know that. I'll ask a colleague."
    )
    talk[-1] = Message("user", "And the delivery?")
    assert replace_if_ungrounded(facts, facts.add_context(talk), "Five days.") == "Delivery of a parcel takes two days."


@pytest.mark.parametrize(
    ("question", "answer"),
    [
        (
            "Which coffees do you sell?",
            "We sell five coffees: Fjord Light, Harbour Blend, Lantern Decaf, Old Pier and Juniper.",
        ),
        (
            "What are your opening hours and where can I find you?",
            "You find us at 12 Quay Street. We are open from Tuesday to Saturday, from 9 to 17.",
        ),
        (
            "How can I pay?",
            "You can pay by card or by bank transfer. Companies can also pay by invoice within 21 days.",
        ),
        (
            "What's the difference between the Pico and the Pico Duo?",
            "The Pico costs $249 and comes in red or white. The Pico Duo costs $389 and is made of steel.",
        ),
        ("Is delivery free?", "Yes, for orders over $50. Otherwise it costs $4.90."),
        (
            "I'd like a coffee without caffeine for my grandmother.",
            "Our Lantern Decaf has no caffeine. It tastes of caramel and costs $10 for 250 g.",
        ),
        ("Do you ship abroad?", "Unfortunately not. We do not send parcels abroad."),
        ("How much do I save with a subscription?", "Subscribers pay 10% less."),
    ],
)
def test_a_good_answer_in_own_words_is_sent(question: str, answer: str) -> None:
    """As larger models write them."""
    facts = open_retriever("sample:coffee")
    assert replace_if_ungrounded(facts, facts.add_context([Message("user", question)]), answer) == answer
