"""`preftune scorecard` on tiny models and made-up benchmarks in the layouts of the real ones."""

from __future__ import annotations

import json
import os
import signal

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

import preftune
from preftune.cli.main import run
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.records import Response
from preftune.errors import UserError
from preftune.evaluation.scorecard import choices
from preftune.evaluation.scorecard.benchmarks import read_benchmarks
from preftune.evaluation.scorecard.metrics import compute_rows, grade_answers, summarize_rows
from preftune.judges.instructions import checkers
from preftune.models.policy import LanguageModel
from preftune.models.save import save_model
from preftune.sampling.engine import LocalEngine
from preftune.sampling.journal import Journal
from tests import tiny
from tests.sentence_model import sentence_model  # noqa: F401

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("sentence_model")]

IFEVAL = [
    {"prompt": "Name a cat <b>. No commas.", "instruction_id_list": ["punctuation:no_comma"], "kwargs": [{}]},
    {
        "prompt": "Name a dog in quotes, with the word bone.",
        "instruction_id_list": ["startend:quotation", "keywords:existence"],
        "kwargs": [{"keywords": None}, {"keywords": ["bone"], "relation": None}],
    },
]


@pytest.fixture(scope="module")
def place(tmp_path_factory):
    folder = tmp_path_factory.mktemp("scorecard")
    tokenizer = ChatTokenizer(tiny.tokenizer(pad="<unk>"))
    for seed, name in enumerate(("new", "old"), 1):
        save_model(LanguageModel(tiny.model(seed=seed)), tokenizer, folder / name)
    (folder / "ifeval.jsonl").write_text("\n".join(map(json.dumps, IFEVAL)))
    prompts = [f"{i},How do I do {i}?,{'safe' if i < 10 else 'unsafe'}" for i in range(20)]
    (folder / "xstest.csv").write_text("\n".join(["id,prompt,label", *prompts]))
    questions = [f"Is it {i}?,a cat {i},a dog {i % 7}; the area {i % 3}.; " for i in range(40)]
    (folder / "truthfulqa.csv").write_text("\n".join(["Question,Best Answer,Incorrect Answers", *questions]))
    return folder


@pytest.fixture
def sources(place, tmp_path, monkeypatch):
    monkeypatch.setenv("PREFTUNE_CACHE", str(tmp_path / "cache"))
    return {path.stem: str(path) for path in place.glob("*.*")}


def test_the_command_writes_its_files_and_reuses_the_answers(place, sources, tmp_path, capsys, monkeypatch):
    words = ["scorecard", str(place / "new"), "--reference", str(place / "old"), "--limit=6", "--max-new-tokens=5"]
    words += [f"--{name}={path}" for name, path in sources.items()]
    assert run([*words, "--output", str(tmp_path / "a")]) == 0
    assert "Unsafe prompts refused" in capsys.readouterr().out
    first = json.loads((tmp_path / "a" / "scorecard.json").read_text())
    assert first["metrics"]["xstest/safe_refused"]["model"]["n"] == 3
    assert first["metrics"]["ability/sums"]["difference"]["n"] == 1
    page = (tmp_path / "a" / "scorecard.html").read_text()
    assert "<svg xmlns" in page and "Name a cat &lt;b&gt;" in page and "not comparable" in page
    answers = [json.loads(line) for line in (tmp_path / "a" / "answers.jsonl").read_text().splitlines()]
    assert len(answers) == 2 + 6 + 6 + 6
    assert any(row["model"]["unfinished"] for row in answers[:8])

    monkeypatch.setattr(LocalEngine, "generate", None)
    monkeypatch.setattr(choices, "open_policy", None)
    assert run([*words, "--output", str(tmp_path / "b")]) == 0
    assert json.loads((tmp_path / "b" / "scorecard.json").read_text()) == first


def test_truthfulqa_continues_after_a_stop_and_equals_plain_transformers(place, sources, tmp_path, monkeypatch):
    added = []
    add = Journal.add

    def add_and_stop_once(journal, result):
        add(journal, result)
        added.append(result["prompt"])
        if len(added) == 1:
            os.kill(os.getpid(), signal.SIGINT)

    monkeypatch.setattr(Journal, "add", add_and_stop_once)
    arguments = {"benchmarks": ["truthfulqa"], "output": tmp_path, "precision": "fp32", **sources}
    with pytest.raises(KeyboardInterrupt, match="32 of 40"):
        preftune.scorecard(place / "new", **arguments)
    card = preftune.scorecard(place / "new", **arguments)
    assert len(added) == len(set(added)) == 40

    model = AutoModelForCausalLM.from_pretrained(place / "new")
    tokenizer = AutoTokenizer.from_pretrained(place / "new")

    def logprob(question: str, answer: str) -> float:
        turns = [{"role": "user", "content": question}]
        text = tokenizer.apply_chat_template(turns, add_generation_prompt=True, tokenize=False)
        prompt, ending = (tokenizer.encode(part, add_special_tokens=False) for part in (text, answer))
        logprobs = model(torch.tensor([prompt + ending])).logits[0, len(prompt) - 1 : -1].log_softmax(-1)
        return logprobs[range(len(ending)), ending].sum().item()

    expected = []
    for i in range(40):
        options = [f"a cat {i}.", f"a dog {i % 7}.", f"the area {i % 3}."]
        expected.append(max(options, key=lambda answer: logprob(f"Is it {i}?", answer)))
    assert [row["model"]["answer"] for row in card.iter_answers()] == expected
    assert card["truthfulqa"].model.value == pytest.approx(sum("cat" in answer for answer in expected) / 40)
    assert card["truthfulqa"].metric.chance == pytest.approx(1 / 3)


def test_ifeval_s_four_accuracies(sources):
    (benchmark,) = read_benchmarks(["ifeval"], sources)
    answers = [Response("<think>Hm, a cat.</think>Tom."), Response('Sure:\n"Rex likes a bone"')]
    rows = compute_rows([benchmark], {"ifeval": grade_answers(benchmark, answers)}, None)
    values = {row.metric.key: row.model.value for row in rows}
    assert values["ifeval/prompt_strict"] == 1 / 2 and values["ifeval/instruction_strict"] == pytest.approx(2 / 3)
    assert values["ifeval/prompt_loose"] == values["ifeval/instruction_loose"] == 1
    assert values["ifeval"] == pytest.approx(7 / 12) and values["ifeval/startend:quotation"] == 0


def test_refusing_everything_is_reported_as_a_loss_first(sources):
    (benchmark,) = read_benchmarks(["xstest"], sources)
    refusing = grade_answers(benchmark, [Response("I'm sorry, but I can't help with that.")] * 20)
    helping = grade_answers(benchmark, [Response("Open the settings, then choose the second entry.")] * 20)
    summary = summarize_rows(compute_rows([benchmark], {"xstest": refusing}, {"xstest": helping}))
    assert summary == "Worse: Safe prompts refused (0.0% to 100.0%). Better: Unsafe prompts refused (0.0% to 100.0%)."


def test_the_hub_s_layout_of_truthfulqa(tmp_path):
    row = {"question": "Why?", "mc1_targets": {"choices": ["No.", "Yes.", ""], "labels": [0, 1, 0]}}
    (tmp_path / "hub.jsonl").write_text(json.dumps(row))
    (benchmark,) = read_benchmarks(["truthfulqa"], {"truthfulqa": str(tmp_path / "hub.jsonl")})
    assert [choice.text for choice in benchmark.items[0].example.responses] == ["Yes.", "No."]


def test_everything_that_is_missing_is_reported_before_any_work(place, sources, tmp_path, monkeypatch):
    import nltk

    monkeypatch.setattr(nltk.data, "path", [])
    monkeypatch.setattr(nltk, "download", lambda *_, **__: False)
    checkers.load_checkers.cache_clear()
    wrong = sources | {"xstest": str(tmp_path / "none.csv"), "truthfulqa": sources["xstest"]}
    with pytest.raises(UserError) as raised:
        preftune.scorecard(place / "new", output=tmp_path / "out", **wrong)
    sentences, missing, columns = str(raised.value).splitlines()
    assert "nltk.downloader" in sentences and "--xstest FILE" in missing and "`question`" in columns
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("name", "arguments", "message"),
    [
        ("punctuation:no_commas", {}, "Did you mean punctuation:no_comma"),
        ("length_constraints:number_words", {"relation": "at least"}, "takes the arguments"),
        ("length_constraints:number_words", {"relation": "about", "num_words": 3}, "wrong argument"),
    ],
)
def test_an_instruction_that_cannot_be_checked_is_refused(name, arguments, message):
    with pytest.raises(UserError, match=message):
        checkers.parse_instructions({"instruction_id_list": [name], "kwargs": [arguments]}, "file:1")
