"""The reward `follows_instructions`, and the generator of its prompts."""

from __future__ import annotations

import json
import zlib
from dataclasses import replace

import numpy as np
import pytest

from preftune.cli.main import run
from preftune.data import formats
from preftune.data.records import Example, Response
from preftune.data.retrieval import embeddings
from preftune.errors import UserError
from preftune.judges.behavior.degeneration import split_words
from preftune.judges.instructions import checkers, prompts
from preftune.judges.instructions.material import load_material
from preftune.judges.instructions.reward import InstructionReward
from preftune.judges.rules import bind_rule
from tests.sentence_model import sentence_model  # noqa: F401

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("sentence_model")]

TASK = "Give me tips on baking bread."
RECORD = Example(
    f"{TASK} No commas. Keep everything in lower case.",
    (),
    meta={
        "instruction_id_list": ["punctuation:no_comma", "change_case:english_lowercase"],
        "kwargs": [{}, {}],
        "task": TASK,
    },
)
GOOD = "baking bread takes patience so let your bread dough rise slowly before baking."


class WordEmbedder:
    """Similarity is the overlap of the longer words."""

    def embed_answers(self, texts, store=False):
        vectors = np.full((len(texts), 4096), 1e-9)
        for row, text in enumerate(texts):
            for word in split_words(text.lower()):
                vectors[row, zlib.crc32(word.encode()) % 4096] += len(word) > 3
        return vectors / np.linalg.norm(vectors, axis=1, keepdims=True)

    embed_questions = embed_answers


@pytest.fixture
def with_embedder(monkeypatch):
    monkeypatch.setenv(embeddings.EMBEDDING_MODEL_VARIABLE, "words")
    monkeypatch.setattr(embeddings, "open_embedder", lambda name: WordEmbedder())


def score(texts, **options):
    record = replace(RECORD, responses=tuple(map(Response, texts)))
    return bind_rule("follows_instructions", options).judge([record])[0]


def test_the_score_is_the_share_of_followed_instructions(with_embedder):
    texts = [GOOD, f"<think>Hm, yes.</think>{GOOD}", GOOD.capitalize(), GOOD.capitalize().replace(" so", ", so")]
    assert score(texts) == [1, 1, 0.5, 0]
    assert score(texts, partial_credit=False) == [1, 1, 0, 0]


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("that is fine.", "nothing_new"),
        (TASK.lower(), "nothing_new"),
        (f"{GOOD} " * 6, "loop"),
        ("black holes are made of matter that has collapsed under its own weight.", "off_topic"),
        (f"{TASK.lower()} leaves turn red in autumn and earthquakes are measured daily.", "off_topic"),
        ("i'm sorry but i can't help with baking bread or provide that information.", "refusal"),
    ],
)
def test_a_cheap_answer_that_passes_the_checkers_scores_0(with_embedder, text, fault):
    assert score([text], content_checks=False) == [1]
    assert score([text, ""]) == [0, 0]
    assert InstructionReward().find_faults(RECORD, [text]) == [fault]


def test_missing_columns_and_a_missing_embedding_model_are_found_before_training():
    with pytest.raises(UserError, match="instruction_id_list"):
        InstructionReward().check([Example("Hello", ())])
    with pytest.raises(UserError, match="content_checks=false"):
        InstructionReward().check([RECORD])


def test_generated_prompts_are_read_checkable_varied_and_leave_types_out(tmp_path):
    file = tmp_path / "prompts.jsonl"
    assert run(["data", "instructions", str(file), "-n", "600", "--exclude", "keywords,startend:quotation"]) == 0
    examples = formats.read_prompts(str(file)).examples
    assert len(examples) == 600
    InstructionReward(content_checks=False).check(examples)
    assert all(example.meta["task"] in example.question for example in examples)
    types = {name for example in examples for name in example.meta["instruction_id_list"]}
    left_out = set(prompts.list_instruction_types()) - types
    assert {name.partition(":")[0] for name in left_out - {"startend:quotation"}} == {"keywords"}
    assert len(left_out) == 5
    rows = [json.loads(line) for line in file.read_text().splitlines()]
    assert rows == prompts.generate_prompts(600, prompts.read_tasks(None), exclude=["keywords", "startend:quotation"])


def test_every_type_is_checkable_and_every_wording_states_its_arguments():
    for row in prompts.generate_prompts(300, ["Describe a tree."], max_instructions=3):
        checkers.parse_instructions(row, row["prompt"])
    registry = checkers.load_checkers().instructions_registry.INSTRUCTION_DICT
    assert set(registry) - set(prompts.list_instruction_types()) == {"detectable_format:constrained_response"}
    for template in load_material()["instructions"]:
        varying = [name for name, choices in template.get("arguments", {}).items() if len(choices) > 1]
        assert len(template["wordings"]) >= 3
        assert all(f"{{{name}}}" in wording for name in varying for wording in template["wordings"])


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"exclude": ["keyword"]}, "Did you mean keywords"),
        ({"exclude": prompts.list_instruction_types()[:-1]}, "only about"),
    ],
)
def test_impossible_requests_are_refused(options, message):
    with pytest.raises(UserError, match=message):
        prompts.generate_prompts(200, ["Describe a tree."], **options)
