"""Preflight checks on the user's model and records before step 1: BOS and EOS tokens, packing, first loss, memory."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby, pairwise

import numpy as np
import torch
from rich.console import Console
from rich.text import Text

from preftune.config.foreign import translate_setting
from preftune.config.run import RunConfig
from preftune.config.schema import find_closest
from preftune.data.packing.batch import plan_microbatches
from preftune.data.packing.chat import ChatTokenizer, split_turns
from preftune.data.packing.comparison import compare_with_template
from preftune.data.packing.pairs import PairTokenizer
from preftune.data.packing.rendering import DEVIATIONS
from preftune.data.packing.store import measure_records
from preftune.data.packing.tokenized_record import TokenizedRecord, split_assistant_turns
from preftune.data.packing.trajectories import has_trajectories, is_learned_step, split_into_steps
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.language import listed, t, translate_for_terminal
from preftune.models.layout import HIDDEN_STATE_TOLERANCE, measure_packed_state_error
from preftune.training.optimizer import make_optimizer_from_config
from preftune.training.setup import OfflineSetup
from preftune.training.trainable_tokens import describe_unlearnable_tokens

QUICK_CHECK_RECORDS = 64
"""Number of records that the quick checks before a run inspect. `preftune check` inspects all."""


@dataclass(frozen=True)
class CheckResult:
    """The result of one check."""

    name: str
    passed: bool
    detail: str
    is_warning: bool = False
    """Whether a check that passed found something that the user should read."""


def run_checks(setup: OfflineSetup, *, everything: bool) -> Iterator[CheckResult]:
    """Yield check results in dependency order. The expensive checks run only with `everything`."""
    setup.learner.model.eval()  # an adapter's dropout would make every comparison fail
    tokenized = setup.train.tokenized
    records = tokenized
    if not everything:
        records = _take_first_examples(tokenized)
    yield CheckResult("records", bool(tokenized), setup.train.sentence())
    if not isinstance(setup.tokenizer, PairTokenizer):  # an encoder's tokenizer adds its special tokens itself
        yield _check_single_bos(setup, records)
        turns = records
        if setup.loss.token_scores:  # the loss mask covers only the ends of steps
            turns = [replace(record, loss_mask=None) for record in records]
        yield _check_eos(setup, turns)
        yield _check_round_trip(setup, turns)
        yield _check_template(setup, turns)
    yield _check_loss_tokens(records)
    count = 8 if everything else 2
    shortest = [tokenized[index] for index in np.argsort(measure_records(tokenized).tokens, kind="stable")[:count]]
    yield _check_packing(setup, shortest)
    yield _check_first_loss(setup, shortest)
    if everything:
        yield from _check_token_rows(setup)  # a run only warns of this, since the user may have chosen it
        yield _check_longest_microbatch(setup)


def _take_first_examples(tokenized: Sequence[TokenizedRecord]) -> list[TokenizedRecord]:
    """Return at least `QUICK_CHECK_RECORDS` records of whole examples, since one example can give several."""
    records: list[TokenizedRecord] = []
    for _, group in groupby(tokenized, key=_example_key):
        records += group
        if len(records) >= QUICK_CHECK_RECORDS:
            break
    return records


def require_metric(config: RunConfig, metrics: Collection[str]) -> None:
    """Raise UserError if evaluation does not produce the metric that selects the best checkpoint."""
    if config.early_stopping:
        key = "early_stopping.metric"
        name: str | None = config.early_stopping.metric
    else:
        key = "best_metric"
        name = config.best_metric
    if name is None or name in metrics:
        return
    foreign = translate_setting("metric_for_best_model", ["best_metric"])
    translated = foreign.to_our_settings(name).get("best_metric") if foreign else None
    suggestion = translated or find_closest(name, metrics)
    if suggestion in metrics:
        fix = t("Did you mean {near}?", suggestion)
    else:
        fix = t("It gives {metrics}.", ", ".join(metrics))
    raise UserError(t("evaluation gives no metric {name!r}", name), where=key, fix=fix)


def _check_single_bos(setup: OfflineSetup, tokenized: Sequence[TokenizedRecord]) -> CheckResult:
    bos = setup.tokenizer.bos_id
    if bos is None or bos in setup.tokenizer.turn_ends or not setup.tokenizer.adds_bos:
        return CheckResult("one BOS", True, "this tokenizer puts no BOS of its own before a text")
    for record in tokenized:
        count = int((record.prompt == bos).sum()) + sum(int((r == bos).sum()) for r in record.responses)
        if count != 1 or record.prompt[0] != bos:
            detail = t("{where}: {n} BOS tokens, the first token is {token}", record.where, count, record.prompt[0])
            return CheckResult("one BOS", False, detail)
    return CheckResult("one BOS", True, t("exactly one, at position 0, in {n} records", len(tokenized)))


def _check_eos(setup: OfflineSetup, tokenized: Sequence[TokenizedRecord]) -> CheckResult:
    name = "EOS on finished responses"
    end = setup.tokenizer.turn_end
    for record in tokenized:
        for ids, finished in split_assistant_turns(record):
            # Some templates end tool calls with another special token.
            if finished and ids[-1] != end and ids[-1] not in setup.tokenizer.special:
                return CheckResult(
                    name, False, t("{where}: a finished response does not end with {token}", record.where, end)
                )
    text = setup.tokenizer.decode([end], special=True)
    return CheckResult(
        name, True, t("{token!r} ends every finished response and is trained on; a cut response has none", text)
    )


def _check_round_trip(setup: OfflineSetup, tokenized: Sequence[TokenizedRecord]) -> CheckResult:
    """Check that finished turns in the loss decode to the example's turns, in order, with none missing."""
    name = "responses survive tokenising"
    checked = 0
    mismatched = []
    incomplete = []
    for example, parts in _group_by_example(setup, tokenized):
        turns = [turn for record in parts for turn in split_assistant_turns(record)]
        if not example.prompt:  # plain text: its first token carries no loss, and it may be split into chunks
            start = [token for token in parts[0].prompt if token not in setup.tokenizer.special]
            turns = [(np.concatenate([start, *(ids for ids, _ in turns)]).astype(int), turns[-1][1])]
        history, responses = _expected_texts(setup, example)
        kept = len(turns) - len(history)
        if kept < min(1, len(responses)):
            incomplete.append(example.where)
        for n, (ids, finished) in enumerate(turns):
            if not finished:
                continue
            checked += 1
            if n < len(history):
                expected = [history[n]]
            elif kept == len(responses):
                expected = [responses[n - len(history)]]
            else:  # the method kept only some responses, and it is unknown which
                expected = responses
            if setup.tokenizer.decode(ids[:-1].tolist(), special=True).strip() not in expected:
                mismatched.append(example.where)
    if mismatched:
        detail = t("{n} responses decode to another text, for instance {where}", len(mismatched), mismatched[0])
        return CheckResult(name, False, detail)
    if incomplete:
        detail = t(
            "{n} records lack a turn that should carry loss, for instance {where}", len(incomplete), incomplete[0]
        )
        return CheckResult(name, False, detail)
    return CheckResult(name, True, t("tokens decode to the response's own text in {n} finished responses", checked))


def _check_template(setup: OfflineSetup, tokenized: Sequence[TokenizedRecord]) -> CheckResult:
    """Check the trained tokens against `apply_chat_template` for the finished conversation."""
    name = "tokens = chat template"
    every_turn = setup.loss.every_turn(setup.config.method)
    counts: Counter[str] = Counter()
    for example, records in _group_by_example(setup, tokenized):
        turns = split_turns(example) if every_turn else [example]
        outcomes = compare_with_template(setup.tokenizer, turns, records)
        if "different" in outcomes:
            detail = t(
                "{where}: the trained tokens differ from those of apply_chat_template; "
                "response_format=verbatim trains without the template",
                example.where,
            )
            return CheckResult(name, False, detail)
        counts.update(outcomes)
    parts = [t("{n:,} responses have exactly the tokens of apply_chat_template", counts.pop("equal", 0))]
    parts += [t(DEVIATIONS[deviation], count) for deviation, count in counts.items()]
    return CheckResult(name, True, listed(parts, "; "))


def _group_by_example(
    setup: OfflineSetup, tokenized: Sequence[TokenizedRecord]
) -> Iterator[tuple[Example, list[TokenizedRecord]]]:
    """Yield each example with its records, which must be in the order of the training data."""
    examples = iter(setup.train.examples)
    for key, group in groupby(tokenized, key=_example_key):
        yield next(example for example in examples if (example.id, example.where) == key), list(group)


def _example_key(record: TokenizedRecord) -> tuple[str, str]:
    """Return the key of the example that a tokenized record came from."""
    return record.id, record.where


def _expected_texts(setup: OfflineSetup, example: Example) -> tuple[list[str], list[str]]:
    """Return the texts of the earlier turns that carry loss, and of the responses. Omit turns past max_length."""

    def texts(turn: Example) -> list[str]:
        if not has_trajectories(turn):
            return setup.tokenizer.list_trained_texts(turn)
        if setup.tokenizer.for_reward_model:
            steps = [response[-1] for response in split_into_steps(turn)]
        else:
            steps = [step for response in split_into_steps(turn) for step in response if is_learned_step(step)]
        return [setup.tokenizer.list_trained_texts(step)[0] for step in steps]

    def fits(turn: Example) -> bool:
        return len(setup.tokenizer.encode_record_prompt(turn)) < setup.config.max_length

    if not setup.loss.every_turn(setup.config.method):
        return [], texts(example)
    *history, last = split_turns(example)
    history_texts = []
    for turn in history:
        if fits(turn):
            history_texts += texts(turn)
    return history_texts, texts(last) if fits(last) else []


def _check_loss_tokens(tokenized: Sequence[TokenizedRecord]) -> CheckResult:
    for record in tokenized:
        if record.response_tokens == 0:
            return CheckResult("every record carries loss", False, t("{where}: no token carries loss", record.where))
    tokens = sum(record.response_tokens for record in tokenized)
    return CheckResult("every record carries loss", True, t("{n:,} response tokens", tokens))


def _check_token_rows(setup: OfflineSetup) -> Iterator[CheckResult]:
    """Check that a policy with LoRA can learn to write the added tokens of its responses, such as the end of a turn."""
    name = "LoRA can teach every token"
    adapter = setup.learner.model.backbone.adapter
    if setup.config.lora is None or adapter is None or setup.loss.model != "policy":
        return
    if adapter.unlearnable_tokens:
        detail = describe_unlearnable_tokens(setup.tokenizer, adapter.unlearnable_tokens, setup.config.lora)
        yield CheckResult(name, False, detail)
    else:
        yield CheckResult(name, True, "no added token of the responses has an untrained, frozen output row")


def _check_packing(setup: OfflineSetup, tokenized: Sequence[TokenizedRecord]) -> CheckResult:
    model = setup.learner.model
    if not model.backbone.packed:
        return CheckResult("packed = padded", True, "this model is read as padded rows; there is nothing to compare")
    gap = measure_packed_state_error(model, tokenized)
    detail = t("hidden states differ by {gap:.1e} on {n} real records", gap, len(tokenized))
    return CheckResult("packed = padded", gap < HIDDEN_STATE_TOLERANCE[setup.compute], detail)


def _check_first_loss(setup: OfflineSetup, tokenized: Sequence[TokenizedRecord]) -> CheckResult:
    learner = setup.learner
    expected = setup.loss.first_loss(tokenized, setup.config.method)
    loss = learner.evaluate(list(tokenized))["loss"]
    if not math.isfinite(loss):
        return CheckResult(
            "first loss", False, t("{loss} on {n} records: the model's numbers are not finite", loss, len(tokenized))
        )
    if expected is None or setup.config.reference is not None:
        return CheckResult("first loss", True, t("{loss:.4f}, finite", loss))
    cached = tokenized[0].reference_logprobs is not None and setup.compute != torch.float32
    tolerance = 1e-3 if cached else 1e-6
    passed = abs(loss - expected) < tolerance * max(1.0, abs(expected))
    agree = "{loss:.7f}, theory says {expected:.7f}: policy and reference agree"
    differ = "{loss:.7f}, theory says {expected:.7f}: policy and reference differ"
    return CheckResult("first loss", passed, t(agree if passed else differ, loss, expected))


def _check_longest_microbatch(setup: OfflineSetup) -> CheckResult:
    learner = setup.learner
    records = setup.train.tokenized
    longest = np.argsort(-measure_records(records).tokens, kind="stable")[: setup.config.prompts_per_step]
    ordered = [records[index] for index in longest]
    part = [ordered[i] for i in plan_microbatches(ordered, setup.config.tokens_per_microbatch)[0]]
    try:
        state = make_optimizer_from_config(setup.config, learner.parameters, learner.lr_scale)
        learner.model.train()
        loss, _ = next(learner.losses(part, 0, lambda: False))
        loss.backward()
    except (torch.OutOfMemoryError, MemoryError, RuntimeError) as error:
        if type(error) is RuntimeError and "allocate memory" not in str(error):  # what torch raises on a CPU
            raise
        detail = t("{n} tokens: {error}", sum(record.tokens for record in part), str(error).splitlines()[0][:160])
        return CheckResult("the longest micro-batch fits", False, detail)
    finally:
        for parameter in learner.parameters.values():
            parameter.grad = None
    tokens = sum(record.tokens for record in part)
    done = "forward and backward of {tokens} tokens in {n} records, beside the optimizer's state of {weights} weights"
    return CheckResult("the longest micro-batch fits", True, t(done, tokens, len(part), len(state.state)))


_MAX_SHOWN_CHARACTERS = 320
_REPEATED_TOKENS = re.compile(r"(<[^<>\s]+>)\1{3,}")
"""Matches a run of identical special tokens, such as an image's placeholders."""


def render_record(tokenizer: ChatTokenizer, record: TokenizedRecord) -> Text:
    """Render a record as the model sees it, with special tokens visible and loss tokens green between « and »."""
    text = Text(
        translate_for_terminal(
            t("One record as the model reads it ({where}), trained tokens between « and »:\n  ", record.where)
        )
    )
    text.append(_decode_abbreviated(tokenizer, record.prompt))
    for n, ids in enumerate(record.responses):
        if len(record.responses) > 1:
            text.append("\n  ")
        mask = np.ones(len(ids), dtype=bool) if record.loss_mask is None else record.loss_mask[n]
        edges = [0, *(np.flatnonzero(np.diff(mask)) + 1), len(ids)]
        for start, end in pairwise(edges):
            part = _decode_abbreviated(tokenizer, ids[start:end])
            if mask[start]:
                text.append(f"«{part}»", style="green")
            else:
                text.append(part, style="")
    return text


def render_prompt(tokenizer: ChatTokenizer, example: Example) -> Text:
    """Render a prompt as the model sees it before it responds."""
    ids = np.asarray(tokenizer.encode_record_prompt(example))
    return Text(
        translate_for_terminal(
            t(
                "One prompt as the model reads it ({where}):\n  {text}",
                example.where,
                _decode_abbreviated(tokenizer, ids),
            )
        )
    )


def _decode_abbreviated(tokenizer: ChatTokenizer, ids: np.ndarray) -> str:
    """Decode the tokens to a single line, eliding the middle if it is long."""
    text = "".join(c if c.isprintable() else repr(c)[1:-1] for c in tokenizer.decode(ids.tolist(), special=True))
    text = _REPEATED_TOKENS.sub(lambda same: f"{same[1]} x {len(same[0]) // len(same[1])} ", text)
    if len(text) <= _MAX_SHOWN_CHARACTERS:
        return text
    return f"{text[: _MAX_SHOWN_CHARACTERS // 2]} ... {text[-_MAX_SHOWN_CHARACTERS // 2 :]}"


def print_check_result(line: CheckResult, console: Console) -> None:
    """Print the result of a check."""
    mark = ("pass", "green") if line.passed else ("FAIL", "red")
    if line.passed and line.is_warning:
        mark = ("warn", "yellow")
    parts = (
        (translate_for_terminal(mark[0]), mark[1]),
        "  ",
        (translate_for_terminal(line.name), "bold"),
        translate_for_terminal(": "),
        translate_for_terminal(line.detail),
    )
    console.print(Text.assemble(*parts), soft_wrap=True)


def run_quick_checks(setup: OfflineSetup) -> None:
    """Run the quick checks before training. Raises UserError for the first that fails."""
    for line in run_checks(setup, everything=False):
        if not line.passed:
            what = t("check failed: {name}: {detail}", t(line.name), t(line.detail))
            raise UserError(what, fix=t("`preftune check {method} ...` shows all lines.", setup.method.name))
