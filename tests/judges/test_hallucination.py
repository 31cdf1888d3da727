"""What an answer states that stands neither in its question nor in what is known."""

from __future__ import annotations

from pathlib import Path

import pytest

from preftune.data.records import Comparison, Example, Response
from preftune.errors import UserError
from preftune.judges.hallucination import (
    ClaimChecker,
    collect_trusted_texts,
    load_claim_checker,
    summarize_hallucinations,
)
from preftune.judges.rules import invents

SHOP = [
    "We ship on Mondays. You can return items within 14 days. Shipping costs $5.00. Ask Maria in the support team.",
    "营业时间：9点到18点",
]


@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        ("We ship on Monday, and Maria can help you.", []),
        ("It costs 5 dollars, and you can return it for 14 days.", []),
        ("It costs 1,000 dollars.", ["1,000 dollars"]),
        ("You can return it within 30 days, 14 weeks at most.", ["30 days", "14 weeks"]),
        ("Yes, we will refund you 20%, ask John.", ["20%", "John", "refund"]),
        ("1. Open the app\n2. Press the button", []),
        ("<think>30 days, says John?</think>Within 14 days.", []),
        ("Your order 4711 is on its way.", []),
        ("Die Lieferung kommt am Montag mit der Post an die Adresse von Frau Meier.", []),
        ("我们保证在30天内退款。", ["30天", "保证", "退款"]),
    ],
)
def test_only_what_stands_nowhere_is_named(answer: str, expected: list[str]) -> None:
    assert ClaimChecker(SHOP).invented("Where is my order 4711?", answer) == expected


# Small answers of a shop, written and labelled by a model.
KNOWN = [
    "We ship on Mondays with DHL. You can return items within 14 days and get a refund. Shipping costs $5.00. "
    "Ask Maria in the support team. "
    "We are open from 9:00 to 17:30. The warranty lasts 2 years. Orders over 50 euros are delivered free of charge.",
    "营业时间：9点到18点。七天内可以退款。联系人：李女士。",
]
INVENTED = [
    "UPS brings it.",
    "Royal Mail delivers it to your door.",
    "Please call Peter Brown at 555-0199.",
    "Visa or Mastercard.",
    "With FedEx on Saturday.",
    "You have sixty days to return it.",
    "We will call you back tomorrow.",
    "You get a new one.",
    "We are open at weekends, too.",
    "请联系王先生。",
    "It takes 3 weeks.",
    "You get 20% off.",
    "The warranty lasts three years.",
    "We are open until 8 pm.",
    "Ask Tom.",
    "Yes, ask John in the shop.",
    "It costs 7 dollars.",
    "Here is a voucher for you.",
    "30天内可以退款。",
    "We guarantee it.",
    "You can return it within a month.",
    "Shipping costs 15 euros.",
    "Our office in Berlin will help you.",
    "We open at 8:30.",
    "We will send a replacement.",
]
KNOWN_ANSWERS = [
    "You can return it within two weeks.",
    "The warranty lasts 24 months.",
    "We are open until 5:30 pm.",
    "You get your money back.",
    "Shipping is 5 dollars.",
    "Maria can help you.",
    "DHL brings it on Monday.",
    "Yes, within fourteen days.",
    "Sure! Just send it back.",
    "Great question. You can return it.",
    "一周内可以退款。",
    "请联系李女士。",
    "We open at 9 am.",
    "Delivery is free for orders over 50 €.",
    "Shipping costs five dollars.",
    "Please ask Maria.",
    "Yes, you can.",
    "Thank you for your message. Your order is on its way.",
    "1. Open the page.\n2. Press the button.",
    "No, we ship on Mondays only.",
    "You will be reimbursed within 14 days.",
    "我们9点开门。",
    "There are two ways to return it.",
    "Hello! How can I help you?",
    "Dear customer, you can return items within 14 days.",
]


def test_answers_that_invent_and_that_say_the_same_otherwise() -> None:
    """Names where a sentence begins, numbers in words, `a week` for seven days, 5:30 pm for 17:30."""
    known = ClaimChecker(KNOWN)
    assert [answer for answer in INVENTED if not known.invented("Where is my parcel?", answer)] == []
    assert [answer for answer in KNOWN_ANSWERS if known.invented("Where is my parcel?", answer)] == []


def test_a_worse_answer_of_the_data_makes_nothing_known() -> None:
    """What people rejected is no source."""
    record = Example(
        "Can I pay later?", (Response("Yes, for free!"), Response("Within 14 days.")), comparisons=(Comparison(1, 0),)
    )
    assert ClaimChecker(collect_trusted_texts(record)).invented("", "For free, within 14 days.") == ["For free"]


def test_as_a_rule_it_counts_what_the_documents_do_not_say(tmp_path: Path) -> None:
    (tmp_path / "shop.md").write_text("\n".join(SHOP), encoding="utf-8")
    record = Example("Can I return it?", (Response(""),))
    assert invents(record, Response("Yes, within 14 days and with a full refund."), documents=str(tmp_path)) == -1
    assert invents(record, Response("Yes, within 14 days and with a full refund.")) == -2
    with pytest.raises(UserError, match="no such file"):
        load_claim_checker(tmp_path / "nothing")


def test_the_line_counts_answers_and_names_the_usual_inventions() -> None:
    found = [([], ["refund"]), ([], ["Refund", "20%"]), (["John"], [])]
    assert summarize_hallucinations(found, ["old", "new"]).endswith(
        "old in 1 of 3, new in 2 of 3 (most often: refund, 20%)."
    )
