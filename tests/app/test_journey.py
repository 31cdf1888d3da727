"""Two weeks of a team that types no command after `preftune app`: from a spreadsheet to a second model, which learns nothing that was bad.

With SCREENSHOTS=folder there is a picture of each page, and with REAL_MODEL=smollm2 that model learns instead of a tiny one.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch

from preftune.language import plural, t, use_language
from preftune.launch import background
from tests import tiny
from tests.app.test_browser import page_key
from tests.app.test_upload import workbook
from tests.app.visitor import App, Visitor
from tests.browser import as_on_a_phone, press, wait

REAL_MODEL = os.environ.get("REAL_MODEL", "")
FAST = "lora=null\nprompts_per_step=4\nepochs=1\nthreads=1\ndevice=cpu\nprecision=fp32\nshow_responses=1\nability_test=false\nlr=0.01"
KEYS = {"a": "1", "b": "2", "tie": "3", "both_bad": "4"}
ITEM = """
const texts = (place) => [...document.querySelectorAll(place)].map((one) => one.innerText.trim());
return [texts(".prompt .turn.user .text, .prompt > .text").at(-1), texts(".response > .text")];
"""
PRICES = [f"{9 + n % 4}.{n}0" for n in range(10)]
NEW_PRICES = ["14.50", *PRICES[1:]]


class Shop(NamedTuple):
    """A team that sells coffee."""

    coffees: Sequence[str]
    columns: Sequence[str]
    title: str
    remark: str
    asked: Sequence[tuple[str, str, str]]
    """What customers ask about each coffee, with a friendly answer and a stiff one. The last two come in the second week."""
    guideline: str
    addition: str
    """To the guideline, in the second week."""
    correction: str
    comment: str

    def rows(self, prices: Sequence[str]) -> list[tuple[str, str, str]]:
        """Each question about each coffee, with both answers."""
        named = [{"name": name, "price": price} for name, price in zip(self.coffees, prices, strict=True)]
        return [
            (q.format(**one), kind.format(**one), stiff.format(**one)) for q, kind, stiff in self.asked for one in named
        ]


SHOPS = {
    "en": Shop(
        (
            "Yirgacheffe",
            "Sidamo",
            "Mandheling",
            "Antigua",
            "Tarrazu",
            "Huila",
            "Mogiana",
            "Kilimanjaro",
            "Monsoon",
            "Decaf Sierra",
        ),
        ("No.", "Date", "Question", "Answer from Jonas", "Template", "Remark"),
        "Lindenbrew: what customers asked",
        "Please do not change the numbers!",
        (
            (
                "How much is a bag of {name}?",
                "{name} is {price} euros. Shall I put a bag aside?",
                "The price of {name} amounts to {price} euros.",
            ),
            (
                "Is {name} good for espresso?",
                "Yes! Grind {name} finely, and give it 25 seconds.",
                "The product is suitable for this method.",
            ),
            (
                "Do you have {name}?",
                "We do! Order {name} before noon, and it leaves today.",
                "Availability may change without notice.",
            ),
            (
                "Can I get {name} as a gift?",
                "Of course! We wrap {name} and add a card.",
                "Gift options can be selected at checkout.",
            ),
            (
                "How long does {name} stay fresh?",
                "Six weeks, if you keep {name} dry and dark.",
                "Please refer to the date on the package.",
            ),
        ),
        "Be friendly and short.",
        "Never promise a day of delivery.",
        "Hello! We are glad to help",
        "It should say hello.",
    ),
    "zh": Shop(
        (
            "耶加雪菲",
            "西达摩",
            "曼特宁",
            "安提瓜",
            "塔拉珠",
            "蕙兰",
            "摩吉安娜",
            "乞力马扎罗",
            "季风马拉巴",
            "低因咖啡",
        ),
        ("编号", "日期", "问题", "小林的回答", "模板", "备注"),
        "椴树咖啡：顾客的问题",
        "请不要改动编号！",
        (
            ("一包{name}多少钱？", "{name}一包{price}元，要给你留一包吗？", "{name}的价格为{price}元。"),
            ("{name}适合做意式浓缩吗？", "很适合！把{name}磨细一点，萃取25秒就好。", "该产品适用于此制作方法。"),
            ("{name}现在有货吗？", "有的！中午前下单，{name}今天就能寄出。", "库存如有变动，恕不另行通知。"),
            ("{name}可以包成礼物吗？", "当然可以！我们会把{name}包好，再放一张卡片。", "礼品选项可在结账时选择。"),
            ("{name}能放多久？", "大约六周，把{name}放在干燥避光的地方就行。", "请参阅包装上印刷的日期。"),
        ),
        "回答要亲切、简短。",
        "不要承诺送达的日期。",
        "你好！很高兴为你服务",
        "应该先问好。",
    ),
}
ALL, FIRST = 50, 30


@pytest.fixture
def app(tmp_path: Path) -> Iterator[App]:
    started = App(tmp_path)
    yield started
    started.kill()


@pytest.mark.long
@pytest.mark.parametrize(
    ("screen", "spoken"),
    [
        ("desktop", "en"),
        pytest.param("phone", "zh", marks=pytest.mark.slow),
        pytest.param("phone", "en", marks=pytest.mark.slow),
        pytest.param("desktop", "zh", marks=pytest.mark.slow),
    ],
)
def test_two_weeks_of_a_team(app: App, browser: Any, tmp_path: Path, screen: str, spoken: str) -> None:
    agent = browser.execute_script("return navigator.userAgent")
    browser.execute_cdp_cmd("Emulation.setUserAgentOverride", {"userAgent": agent, "acceptLanguage": spoken})
    with use_language(spoken), as_on_a_phone(browser) if screen == "phone" else nullcontext():
        Team(Visitor(browser, app), SHOPS[spoken], tmp_path).work()


@torch.no_grad()
def save_greeting_model(folder: Path) -> str:
    """A tiny model that answers "Hi!". Random text fails the grounding check, so both models would give the fallback."""
    tokenizer = tiny.tokenizer()
    prompt = tokenizer.apply_chat_template([{"role": "user", "content": "?"}], add_generation_prompt=True).input_ids
    chain = [prompt[-1], *tokenizer.encode("Hi!", add_special_tokens=False), tokenizer.eos_token_id]
    model = tiny.model(max_position_embeddings=2048, tie_word_embeddings=False)
    for layer in model.model.layers:  # each token then depends only on the one before
        layer.self_attn.o_proj.weight.zero_()
        layer.mlp.down_proj.weight.zero_()

    for token, following in pairwise(chain):
        model.lm_head.weight[following] = 6 * model.model.embed_tokens.weight[token]
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return str(folder)


class Team:
    """A lead and two people who judge, at one browser, and what they said."""

    def __init__(self, lead: Visitor, shop: Shop, folder: Path) -> None:
        self.lead, self.browser, self.shop, self.folder = lead, lead.browser, shop, folder
        self.bad, self.corrections = set[str](), set[str]()
        """Answers that somebody called bad, and what people wrote instead."""

    def work(self) -> None:
        lead = self.lead
        session = lead.join(lead.app.link, "Lea")
        lead.look("begin")
        self.tell_prices()
        self.upload()
        people = self.invite("Ann", "Bo")
        assert sum(map(self.judge, people)) == 2 * FIRST
        self.look_around(session, "first-week")
        self.train("March", REAL_MODEL or save_greeting_model(self.folder / "model"))
        self.compare()
        for person in people:
            self.judge(person)
        self.look_around(session, "compared")

        self.change_guideline()
        self.change_a_price()
        self.upload_again()
        for person in people:
            self.judge(person)
        self.look_around(session, "second-week")
        self.train("April")
        self.check(self.folder / "runs/april")
        assert not lead.faults, "\n".join(lead.faults)

    def look_around(self, session: str, when: str) -> None:
        """The lead opens the pages that say how it goes."""
        self.lead.come_back(session, "/admin")
        self.lead.look(f"results-{when}")
        if when == "compared":
            self.browser.get(f"{self.lead.app.address}/compare?run=march")
            self.lead.look("did-it-get-better")
            self.lead.click("Shareable summary")
            self.lead.look("summary")
        self.browser.get(f"{self.lead.app.address}/project")
        self.lead.look(f"project-{when}")

    def tell_prices(self) -> None:
        self.lead.click("Add documents")
        self.lead.look("documents")
        self.browser.find_element("css selector", "#send [type=file]").send_keys(self.write_prices("prices", PRICES))
        self.lead.see("prices.xlsx")
        self.lead.click(f"← {t('Data')}")

    def write_prices(self, name: str, prices: Sequence[str]) -> str:
        file = self.folder / f"{name}.xlsx"
        file.write_bytes(workbook([("Coffee", "Price"), *zip(self.shop.coffees, prices, strict=True)]))
        return str(file)

    def write_questions(self, name: str, rows: Sequence[tuple[str, str, str]]) -> str:
        """A sheet as people keep it: a title, a remark, an empty row, a question with one answer, and a sum below."""
        listed = [(n, f"{1 + n % 28}.3.2026", *row, "?" if n == 7 else None) for n, row in enumerate(rows, 1)]
        listed.insert(5, ("", "", f"{self.shop.title}?", self.shop.comment, "", ""))
        file = self.folder / f"{name}.xlsx"
        head = [(self.shop.title,), (self.shop.remark,), (), self.shop.columns]
        file.write_bytes(workbook([*head, *listed, (), (len(rows),)], "A1:F1"))
        return str(file)

    def upload(self) -> None:
        rows = self.shop.rows(PRICES)[:FIRST]
        self.browser.find_element("css selector", "#send [type=file]").send_keys(
            self.write_questions("Questions", rows)
        )
        add = plural("Add {n} question", "Add {n} questions", n=FIRST)
        self.lead.see(add)
        self.lead.look("check-the-file")
        self.lead.write("overlap", "2")
        self.lead.click("Write a guideline")
        self.lead.write("guideline", self.shop.guideline)
        self.lead.click(add)
        self.lead.see(plural("{n} question is ready", "{n} questions are ready", n=FIRST))
        self.lead.look("questions-are-ready")

    def invite(self, *names: str) -> list[str]:
        """The sessions of people who have joined."""
        self.lead.click("Invite people")
        self.lead.look("people")
        self.lead.write("name", "\n".join(names))
        self.lead.click("Create links")
        self.lead.see("Send each person their link")
        self.lead.look("links")
        links = [field.get_property("value") for field in self.browser.find_elements("css selector", ".copies input")]
        return [self.lead.join(link, name) for name, link in zip(names, links, strict=True)]

    def judge(self, session: str) -> int:
        """Somebody judges all that there is, with keys and clicks: friendly answers are better, some are corrected, and some are bad."""
        friendly = {row[1] for prices in (PRICES, NEW_PRICES) for row in self.shop.rows(prices)}
        self.lead.come_back(session, "/judge")
        for n in range(ALL):
            wait(lambda: page_key(self.browser))
            question, answers = self.browser.execute_script(ITEM)
            if not answers:
                self.lead.look("all-done")
                return n
            if n < 2:
                self.lead.look("judge")
            time.sleep(0.35)  # somebody reads
            choice = "both_bad" if n % 5 == 1 else "b" if answers[1] in friendly else "a"
            self.bad.update(answers if choice == "both_bad" else ())
            corrects = n % 10 == 2 and bool(friendly & {*answers})
            if corrects:
                self.correct(f"{self.shop.correction}: {question}")
            before = page_key(self.browser)
            if corrects or n % 3 == 0 or self.browser.execute_script("return innerWidth") < 500:
                self.lead.press(f"[name=choice][value={choice}]")
            else:
                press(self.browser, KEYS[choice])
            wait(lambda before=before: page_key(self.browser) not in ("", before))
        raise AssertionError("there is no end")

    def correct(self, text: str) -> None:
        self.lead.press("[data-answer]")
        self.lead.write("correction", text)
        self.lead.write("comment", self.shop.comment)
        self.lead.look("correct")
        self.corrections.add(text)

    def train(self, title: str, model: str = "") -> None:
        """The training goes on while the server is killed, and the next one finds it. Without a `model` it is the one of last week."""
        self.lead.click("Train")
        self.lead.write("title", title)
        if model:
            self.lead.write("other", model)
        else:  # a tiny one that answers nothing is not chosen beforehand
            self.lead.press("label:has([name=model][value$='/march/final'])")
        settings = "ability_test=false" if REAL_MODEL else FAST
        self.browser.execute_script("document.getElementsByName('lines')[0].value = arguments[0]", settings)
        self.lead.look("train")
        self.lead.click("Start training")
        wait(lambda: t("Save and stop") in self.lead.text() or t("Did it get better?") in self.lead.text())
        self.lead.look("training")
        self.lead.app.kill()
        assert background.load_job(self.folder / "runs" / title.lower()).state in ("waiting", "running", "finished")
        self.lead.app.start()
        self.browser.get(f"{self.lead.app.address}/runs")
        self.lead.look("models")
        self.lead.click(title)
        self.lead.see("Did it get better?")
        self.lead.look("trained")

    def compare(self) -> None:
        """Both models answer what neither has learned from, and people judge the answers without knowing which is which."""
        self.lead.click("Did it get better?")
        self.lead.look("ask-both")
        self.lead.click("Let both models answer")
        self.lead.see("The answers side by side")
        self.lead.look("answers")
        self.lead.click("Let people decide")
        self.lead.see("Existing members will find these questions on their “Judge” page.")
        self.lead.look("let-people-decide")

    def change_guideline(self) -> None:
        self.browser.get(f"{self.lead.app.address}/begin")
        self.lead.look("data")
        self.browser.find_element("css selector", ".rows a").click()
        self.lead.look("task")
        self.lead.write("guideline", f"{self.shop.guideline}\n\n{self.shop.addition}")
        self.lead.click("Save")
        self.lead.see("Saved")

    def change_a_price(self) -> None:
        self.browser.get(f"{self.lead.app.address}/facts")
        self.browser.find_element("css selector", "[data-now]").send_keys(
            self.write_prices("prices in April", NEW_PRICES)
        )
        self.lead.see("prices in April.xlsx")
        self.lead.write("q", self.shop.rows(NEW_PRICES)[0][0])
        self.lead.click("Show")
        self.lead.see(NEW_PRICES[0])
        self.lead.look("new-price")

    def upload_again(self) -> None:
        """The sheet of last week, which has a corrected price and 20 more questions."""
        self.browser.get(f"{self.lead.app.address}/begin")
        self.browser.find_element("css selector", ".rows a").click()
        self.lead.click("Add more questions")
        self.lead.look("add-more")
        self.browser.find_element("css selector", "#send [type=file]").send_keys(
            self.write_questions("April", self.shop.rows(NEW_PRICES))
        )
        add = plural("Add {n} question", "Add {n} questions", n=ALL - FIRST + 1)
        self.lead.see(add)
        self.lead.look("check-the-second-file")
        self.lead.click(add)
        self.lead.see(plural("{n} question changed: replace it?", "{n} questions changed: replace them?", n=1))
        self.lead.look("changed-questions")
        self.lead.click("Replace")
        self.lead.see(plural("{n} question is ready", "{n} questions are ready", n=ALL))
        self.lead.look("replaced")

    def check(self, run: Path) -> None:
        """Row by row, what the second model learned as a better answer than another."""
        rows = _rows(run / "training.jsonl")
        good = set[str]()
        for row in rows:
            texts = [response["text"] for response in row["responses"]]
            outcomes = [(one.get("outcome", 1.0), one) for one in row["comparisons"]]
            good |= {
                texts[one["first"] if outcome > 0.5 else one["second"]] for outcome, one in outcomes if outcome != 0.5
            }
        held_out = (run / "held-out.jsonl").read_text(encoding="utf-8")
        assert good and not good & self.bad, "nothing that somebody called bad"
        own = {
            one["text"]
            for file in run.parent.glob("compared-march/answers/*.jsonl")
            for row in _rows(file)
            for one in row["responses"]
        }
        assert own and not own & {one["text"] for row in rows for one in row["responses"]}, (
            "no answer of the first model"
        )
        assert self.corrections - good == {text for text in self.corrections if text in held_out}, (
            "every corrected answer"
        )
        first, second = (self.shop.rows(prices)[0][1] for prices in (PRICES, NEW_PRICES))
        assert first not in good and (second in good or second in self.bad or second in held_out), (
            "the new price, and not the old one"
        )
        config = json.loads((run / "run.json").read_text(encoding="utf-8"))["config"]
        assert config["model"] == str(self.folder / "runs/march/final"), "it went on from last week"


def _rows(file: Path) -> list[Any]:
    return [json.loads(line) for line in file.read_text(encoding="utf-8").splitlines()]
