"""Distillation: where it ends, what only the teacher reads, and which teachers it takes."""

from __future__ import annotations

import json
import re
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example, Message
from preftune.errors import UserError
from preftune.methods.distillation import TeacherConfig
from preftune.models.load import load_tokenizer, locate_model
from preftune.sampling.agreement import compute_response_logps
from preftune.training.metrics import describe_hint_gain
from preftune.training.online.distillation import DistillationSteps
from preftune.training.online.teacher import HINT_LEAK_PATTERN, TeacherContext
from tests import tiny
from tests.sampling.fake_vllm import Fake
from tests.sampling.served import Served
from tests.training.online import small, toy

ALONE = ("judge=none", "rollout.n=1", "eval_fraction=0")


@pytest.fixture(scope="module")
def toys(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The toy, and another model as its teacher."""
    folder = toy.place(tmp_path_factory.mktemp("toys"))
    tiny.model(vocab_size=len(toy.VOCABULARY), num_hidden_layers=1, scale=10.0, seed=5, hidden_size=48).save_pretrained(
        folder / "teacher"
    )
    toy.tokenizer().save_pretrained(folder / "teacher")
    return folder


@pytest.mark.long
@pytest.mark.parametrize(
    "how", [{}, {"method.compare": "top", "method.top_k": 9, "method.mix": 0.0}], ids=["reverse", "top"]
)
def test_the_student_ends_at_the_teacher_s_distribution(toys: Path, tmp_path: Path, how: dict[str, Any]) -> None:
    """Every answer of two tokens is enumerated: before, student and teacher share less than half of their probability."""
    settings = {
        "judge": "none",
        "teacher.model": toys / "teacher",
        "rollout.max_new_tokens": 2,
        "rollout.n": 32,
        "epochs": 40,
    }
    final = toy.train(
        toys, tmp_path / "run", "distill", **settings, lr=1e-2, clip_norm=100, watch_reference="false", **how
    )
    teacher = toy.exact(toys / "teacher").of(2)
    assert toy.total_variation(toy.exact(toys / "model").of(2), teacher) > 0.5
    assert toy.total_variation(toy.exact(final).of(2), teacher) < 0.1


def test_only_the_teacher_reads_the_guideline_and_each_prompt_is_computed_once(place: Path, tmp_path: Path) -> None:
    more = ("judge=none", "rollout.n=3", "eval_fraction=0", "teacher.system=Be short.")
    with small.opened(place, tmp_path / "run", "distill", *more) as run:
        records = small.rollout(run).records
        (batch, *_) = run.learner._batches(records)
        for record in records:
            plain, seen = (
                run.tokenizer.decode(ids.tolist(), special=True) for ids in (record.prompt, record.teacher_prompt)
            )
            assert seen == "<|system|>Be short.<|end|>\n" + plain and len(record.responses) == 3
        read = batch.for_teacher
        assert read.tokens < sum(len(r.teacher_prompt) + r.response_tokens for r in records) and torch.equal(
            read.targets, batch.targets
        )


def behind(run: DistillationSteps, records: Sequence[TokenizedRecord], name: str) -> list[np.ndarray]:
    """Log-probabilities of the first response's tokens under the model at its start, behind the prompt of this name."""
    return compute_response_logps(
        run.learner.actor, [getattr(r, name).tolist() for r in records], [r.responses[0].tolist() for r in records]
    )


def test_tokens_that_the_hint_makes_likelier_or_less_likely_are_both_left_out(place: Path, tmp_path: Path) -> None:
    """Brute force: the model reads each response behind both prompts. Half of the tokens are moved by more than the limit."""
    more = (
        *ALONE,
        "teacher.system=Be short.",
        "method.hint_limit=0.03",
        "rollout.max_new_tokens=24",
        "prompts_per_step=9",
    )
    with small.opened(place, tmp_path / "run", "distill", *more) as run:
        assert isinstance(run, DistillationSteps)
        records = small.rollout(run).records
        moved = [
            a - b for a, b in zip(behind(run, records, "teacher_prompt"), behind(run, records, "prompt"), strict=True)
        ]
    for change, record in zip(moved, records, strict=True):
        np.testing.assert_array_equal(record.token_values["taught"][0], np.abs(change) <= 0.03)
    every = np.concatenate(moved)
    assert min((every > 0.03).sum(), (every < -0.03).sum(), (np.abs(every) <= 0.03).sum()) > 3


def test_the_distance_from_the_teacher_is_how_much_less_likely_it_finds_the_held_out_answers(
    place: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """mean(log p - log q) of the student's own tokens, by two plain passes: an estimate of KL(p || q)."""
    more = ("judge=none", "rollout.n=1", "eval_fraction=0.3", "teacher.system=Be short.", "rollout.max_new_tokens=24")
    with small.opened(place, tmp_path / "run", "distill", *more) as run:
        assert isinstance(run, DistillationSteps)
        asked: list[TokenizedRecord] = []
        measure = run.more_metrics
        monkeypatch.setattr(run, "more_metrics", lambda records: asked.extend(records) or measure(records))
        gap = run.evaluate(0)["teacher_gap"]
        hinted = [
            run.tokenizer.encode_prompt((Message("system", "Be short."), *_turns(run, record))) for record in asked
        ]
        told = compute_response_logps(run.learner.actor, hinted, [record.responses[0].tolist() for record in asked])
        own = behind(run, asked, "prompt")
    assert gap == pytest.approx(np.concatenate(own).mean() - np.concatenate(told).mean(), abs=1e-5)
    assert gap is not None and abs(gap) > 1e-3


def _turns(run: DistillationSteps, record: TokenizedRecord) -> tuple[Message, ...]:
    prompt = run.examples[record.id].prompt
    return (Message("user", prompt),) if isinstance(prompt, str) else tuple(prompt)


def test_a_rollout_on_disk_has_what_the_teacher_reads(place: Path, tmp_path: Path) -> None:
    small.trained(place, tmp_path / "run", "distill", *ALONE, "teacher.system=Be short.", "max_steps=1")
    records = small.kept(tmp_path / "run").records
    assert all(len(record.teacher_prompt) > len(record.prompt) for record in records)


def test_a_guideline_is_read_also_where_the_chat_template_takes_no_system_turn(place: Path, tmp_path: Path) -> None:
    (tmp_path / "strict.jinja").write_text(
        "{% if messages[0].role == 'system' %}{{ raise_exception('System role not supported') }}{% endif %}"
        + tiny.TEMPLATE
    )
    more = (*ALONE, "teacher.system=Be short.", f"chat_template={tmp_path / 'strict.jinja'}")
    with small.opened(place, tmp_path / "run", "distill", *more) as run:
        record = small.rollout(run).records[0]
        assert run.tokenizer.decode(record.teacher_prompt.tolist(), special=True).startswith("<|user|>Be short.\n\nSay")


def test_a_teacher_that_is_the_model_itself_need_not_be_watched_too(place: Path, tmp_path: Path) -> None:
    """`watch_reference: false` saves a pass of the reference model, and the teacher can still be its running average."""
    more = (*ALONE, "teacher.system=Be short.", "watch_reference=false", "reference_sync.every=1", "max_steps=2")
    row, _ = small.trained(place, tmp_path / "run", "distill", *more)
    assert row["divergence"] > 0 and "reference_perplexity" not in row
    assert "reference_logprobs" not in small.kept(tmp_path / "run").records[0].token_values


def sight(**config: Any) -> TeacherContext:
    return TeacherContext(TeacherConfig(**config), config.get("system"))


def test_comments_and_corrections_stand_behind_the_question(place: Path) -> None:
    tokenizer = load_tokenizer(locate_model(str(place / "model")))
    record = Example((Message("user", "When?"),), (), meta={"comment": "{wrong}: on Mondays", "correction": None})
    (turn,) = sight(sees=("comment", "correction")).prompt(record, tokenizer) or ()
    assert turn.content == "When?\n\nA reader said of an earlier answer: {wrong}: on Mondays"
    (turn,) = sight(sees=("comment",), note="Note: {comment}").prompt(record, tokenizer) or ()
    assert turn.content == "When?\n\nNote: {wrong}: on Mondays"
    assert sight(sees=("correction",)).prompt(record, tokenizer) is None


def test_records_without_a_comment_are_named_and_left_out(place: Path, tmp_path: Path) -> None:
    rows = [{"prompt": f"Say {n}!", "comment": "too stiff" if n else None} for n in range(4)]
    (tmp_path / "said.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    more = (*ALONE, "teacher.sees=comment", f"data={tmp_path / 'said.jsonl'}")
    with small.opened(place, tmp_path / "run", "distill", *more) as run:
        assert isinstance(run, DistillationSteps) and len(run.prompts) == 3
        assert any("1 of 4 prompts are left out: they have no comment" in line for line in run.run.notices)
    with (
        pytest.raises(UserError, match="they have no correction"),
        small.opened(place, tmp_path / "other", "distill", *more[:-2], "teacher.sees=correction", more[-1]),
    ):
        pass


def test_every_comment_counts_also_where_several_are_about_one_question(place: Path, tmp_path: Path) -> None:
    rows = [
        {"prompt": "Say 1!", "chosen": "a", "rejected": "b", "comment": text}
        for text in ("too stiff", "too long", None)
    ]
    (tmp_path / "pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    with small.opened(
        place, tmp_path / "run", "distill", *ALONE, "teacher.sees=comment", f"data={tmp_path / 'pairs.jsonl'}"
    ) as run:
        assert [example.meta["comment"] for example in run.prompts] == ["too stiff", "too long"]


def test_a_column_that_the_teacher_reads_is_not_called_unused(place: Path, tmp_path: Path) -> None:
    rows = [{"prompt": f"Say {n}!", "comment": "too stiff", "rating": n, "seen_by": "nobody"} for n in range(4)]
    (tmp_path / "said.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    more = (*ALONE, "teacher.sees=[comment,rating]", f"data={tmp_path / 'said.jsonl'}")
    with small.opened(place, tmp_path / "run", "distill", *more) as run:
        assert isinstance(run, DistillationSteps)
        about = [line for line in run.run.notices if "not used" in line]
    assert about == ["Columns: prompt, comment, rating; not used: seen_by"]


def test_a_teacher_is_tried_on_the_pairs_of_the_data_before_the_first_step(place: Path, tmp_path: Path) -> None:
    """The gain is that of the log-probabilities behind both prompts; an answer that stands in the comment shows nothing."""
    rows = [{"prompt": f"Say {n}!", "chosen": f"Yes {n}", "rejected": "No", "comment": "too stiff"} for n in range(10)]
    rows[0]["comment"] = "Yes 0 is right"
    (tmp_path / "pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    with small.opened(
        place, tmp_path / "run", "distill", *ALONE, "teacher.sees=comment", f"data={tmp_path / 'pairs.jsonl'}"
    ) as run:
        metrics = small.rollout(run).metrics
        encode, margins = run.tokenizer.encode_prompt, []
        for note in ("", "\n\nA reader said of an earlier answer: too stiff"):
            prompts = [encode(f"Say {n}!{note}") for n in range(1, 10) for _ in "ab"]
            answers = [[*run.tokenizer.encode_text(text), 2] for n in range(1, 10) for text in (f"Yes {n}", "No")]
            sums = [each.sum() for each in compute_response_logps(run.learner.actor, prompts, answers)]
            margins.append(np.subtract(sums[::2], sums[1::2]))
    assert (
        metrics["hint_gain"] == pytest.approx(np.mean(margins[1] - margins[0]), abs=1e-4)
        and metrics["hint_gain_pairs"] == 9
    )


@pytest.mark.parametrize(
    ("gain", "better", "says"),
    [
        (
            (4.0, 0.5, 7.5),
            True,
            r"towards the better answers in the data \(\+4.0 nats, 95% interval \+0.5 to \+7.5, 24 pairs\)",
        ),
        ((-0.2, -3.0, 2.6), False, "does not clearly move it"),
        (None, False, "is not known"),
    ],
)
def test_what_a_user_reads_of_it(gain: tuple[float, float, float] | None, better: bool, says: str) -> None:
    metrics = (
        dict(zip(("hint_gain", "hint_gain_low", "hint_gain_high", "hint_gain_pairs"), (*gain, 24.0), strict=True))
        if gain
        else {}
    )
    found, line = describe_hint_gain(metrics)
    assert found == better and re.search(says, line)


def test_the_best_answer_teaches_the_others_and_not_itself(place: Path, tmp_path: Path) -> None:
    more = ("rollout.n=4", "eval_fraction=0", "teacher.sees=better_answer", "prompts_per_step=6")
    with small.opened(place, tmp_path / "run", "distill", *more) as run:
        records = small.rollout(run).records
    for record in records:
        heard = [bool(values.all()) for values in record.token_values["taught"]]
        assert sum(heard) == (3 if np.ptp(record.scores) else 0) and not heard[int(record.scores.argmax())]
    assert any(np.ptp(record.scores) for record in records)


def test_given_responses_are_read_as_they_are(place: Path, tmp_path: Path) -> None:
    rows = [{"prompt": f"Say {n}!", "chosen": f"Yes {n}", "rejected": "No"} for n in range(4)]
    (tmp_path / "pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    more = (
        *ALONE,
        "method.responses=given",
        "teacher.system=Be short.",
        f"data={tmp_path / 'pairs.jsonl'}",
        "prompts_per_step=4",
    )
    with small.opened(place, tmp_path / "run", "distill", *more) as run:
        texts = {run.tokenizer.decode(record.responses[0].tolist()) for record in small.rollout(run).records}
    assert texts == {f"Yes {n}" for n in range(4)}


# --- teachers ------------------------------------------------------------------------------------------------------------------


@pytest.fixture
def server(place: Path) -> Iterator[Fake]:
    """The model behind a stand-in for vLLM, on loopback."""
    tokenizer = load_tokenizer(locate_model(str(place / "model")))
    with Fake() as fake:
        Served(fake, place / "model")
        text = lambda body: (
            body.get("prompt") or tokenizer.tokenizer.apply_chat_template(body["messages"], tokenize=False)
        )
        fake.routes["/tokenize"] = lambda body: (200, {"tokens": tokenizer.encode_text(text(body))})
        threading.Thread(target=fake.serve_forever, daemon=True).start()
        yield fake
        fake.shutdown()


def test_a_served_teacher_says_what_the_same_model_says_here(place: Path, server: Fake, tmp_path: Path) -> None:
    told = []
    for name, model in (("served", server.url), ("here", place / "model")):
        more = (*ALONE, f"teacher.model={model}", "teacher.system=Be short.", "method.compare=top", "method.top_k=4")
        with small.opened(place, tmp_path / name, "distill", *more) as run:
            records = small.rollout(run).records
        told.append(
            [
                np.concatenate([record.token_values[key][0].ravel() for record in records])
                for key in ("teacher_ids", "teacher_top")
            ]
        )
        assert records[0].token_values["teacher_ids"][0].shape[1] == 4
    np.testing.assert_array_equal(told[0][0], told[1][0])
    np.testing.assert_allclose(told[0][1], told[1][1], atol=1e-4)


def test_a_server_that_tells_fewer_tokens_is_refused_before_the_first_rollout(
    place: Path, server: Fake, tmp_path: Path
) -> None:
    error = {"error": {"message": "Requested sample logprobs of 50, which is greater than max allowed: 20"}}
    server.reply = lambda body, count: (400, error) if body.get("prompt_logprobs", 0) > 20 else None  # type: ignore[method-assign]
    more = (*ALONE, f"teacher.model={server.url}", "method.compare=top", "method.top_k=50")
    with (
        pytest.raises(UserError, match="Serve it with --max-logprobs 50"),
        small.opened(place, tmp_path / "run", "distill", *more),
    ):
        pass
    assert {body.get("prompt_logprobs") for body in server.seen} <= {None, 50}


def test_another_vocabulary_is_refused_with_the_reason(place: Path, server: Fake, tmp_path: Path) -> None:
    other = tiny.save_with_other_tokens(tmp_path / "other")
    with (
        pytest.raises(UserError, match="another vocabulary than the student"),
        small.opened(place, tmp_path / "run", "distill", *ALONE, f"teacher.model={other}"),
    ):
        pass
    server.routes["/tokenize"] = lambda body: (200, {"tokens": [5, 6, 7]})
    with (
        pytest.raises(UserError, match="another vocabulary than the student"),
        small.opened(place, tmp_path / "run2", "distill", *ALONE, f"teacher.model={server.url}", "method.compare=top"),
    ):
        pass


def test_a_served_teacher_whose_turns_end_with_another_token_is_refused(
    place: Path, server: Fake, tmp_path: Path
) -> None:
    plain = server.routes["/tokenize"]
    server.routes["/tokenize"] = lambda body: plain(body) if "prompt" in body else (200, {"tokens": [3, 40, 1]})
    more = (*ALONE, f"teacher.model={server.url}", "method.compare=top")
    with (
        pytest.raises(UserError, match="ends its turns with another token"),
        small.opened(place, tmp_path / "run", "distill", *more),
    ):
        pass


def test_several_teachers_are_chosen_by_a_column(place: Path, tmp_path: Path) -> None:
    for seed, name in enumerate(("sums", "words"), 3):
        tiny.save(tmp_path / name, seed=seed)
    rows = [{"prompt": f"Say {n}!", "teacher": ("sums", "words")[n % 2]} for n in range(4)]
    (tmp_path / "data.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    models = f"teacher.models={{sums: {tmp_path / 'sums'}, words: {tmp_path / 'words'}}}"
    more = (*ALONE, models, f"data={tmp_path / 'data.jsonl'}", "method.compare=top", "prompts_per_step=4")
    with small.opened(place, tmp_path / "run", "distill", *more) as run:
        assert isinstance(run, DistillationSteps)
        for record in small.rollout(run).records:
            mine = run.run.teachers[str(run.examples[record.id].meta["teacher"])]
            (alone,) = mine.top([record], 20, 1.0)
            np.testing.assert_allclose(
                alone.token_values["teacher_top"][0], record.token_values["teacher_top"][0], atol=1e-4
            )


def test_what_ends_a_turn_for_each_stands_for_the_other(place: Path, tmp_path: Path) -> None:
    """A teacher whose turns end with another token: its probability of the end is compared with that of the student's."""
    tokenizer = tiny.tokenizer(template=tiny.TEMPLATE.replace("<|end|>", "<s>"))
    tokenizer.eos_token = "<s>"
    tiny.model(scale=2.0).save_pretrained(tmp_path / "teacher")
    tokenizer.save_pretrained(tmp_path / "teacher")
    with small.opened(place, tmp_path / "run", "distill", *ALONE, f"teacher.model={tmp_path / 'teacher'}") as run:
        assert isinstance(run, DistillationSteps)
        (teacher,) = run.run.teachers.values()
        (batch, *_) = run.learner._batches(small.rollout(run).records)
        predicted = teacher.predictions(batch)  # type: ignore[attr-defined]
        swapped, plain = (
            one.logprobs(slice(None), 320)
            for one in (predicted, type(predicted)(predicted.hidden, predicted.weight, predicted.options))
        )
    assert predicted.swapped == (2, 1)
    torch.testing.assert_close(swapped[:, [1, 2]], plain[:, [2, 1]])


def test_a_server_is_compared_by_its_top_tokens(place: Path, server: Fake, tmp_path: Path) -> None:
    for more, why in (
        ((), "set `method.compare: top`"),
        (("method.compare=top", "rollout.temperature=0.8"), "at temperature 1 only"),
    ):
        with (
            pytest.raises(UserError, match=why),
            small.opened(place, tmp_path / "run", "distill", *ALONE, f"teacher.model={server.url}", *more),
        ):
            pass
    assert server.seen == []


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        ((), "the teacher would be the student itself"),
        (("teacher.sees=better_answer",), "is what a `judge` finds best"),
        (("teacher.sees=comment", "teacher.note=Hm"), r"`note` must contain \{comment\}"),
    ],
)
def test_settings_that_cannot_teach_are_refused(
    place: Path, tmp_path: Path, settings: tuple[str, ...], why: str
) -> None:
    with pytest.raises(UserError, match=why), small.opened(place, tmp_path / "run", "distill", *ALONE, *settings):
        pass


@pytest.mark.parametrize(
    ("text", "presumes"),
    [
        ("As you said, we ship on Mondays.", True),
        ("Thanks for your comment!", True),
        ("We ship on Mondays.", False),
        ("正如你所说，周一发货。", True),
    ],
)
def test_phrases_that_presume_what_only_the_teacher_saw(text: str, presumes: bool) -> None:
    assert (HINT_LEAK_PATTERN.search(text) is not None) == presumes
