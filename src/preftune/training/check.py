"""Prove before step 1, on the user's own model and records, what must hold; each line passes or fails with its cause."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import groupby, pairwise

import numpy as np
import torch
from rich.console import Console
from rich.text import Text

from preftune.config.foreign import translate
from preftune.config.run import RunConfig
from preftune.config.schema import closest
from preftune.data.packing.batch import microbatches
from preftune.data.packing.chat import ChatTokenizer, split_turns
from preftune.data.packing.tokenized_record import TokenizedRecord, assistant_turns
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.language import spoken, t
from preftune.models.layout import TOLERANCE, layout_gap
from preftune.training.optimizer import optimizer_for
from preftune.training.setup import Setup

FEW = 64
"""Records looked at by the checks of a run; `preftune check` looks at all."""


@dataclass(frozen=True)
class Line:
    """One thing that was checked."""

    name: str
    passed: bool
    detail: str


def checks(setup: Setup, *, everything: bool) -> Iterator[Line]:
    """Check lines in the order a run depends on them; the costly ones only when `everything` is asked for."""
    setup.learner.model.eval()  # an adapter's dropout would make every comparison fail
    tokenized = setup.train.tokenized
    first = {_record(record) for record in tokenized[:FEW]}  # whole records, of which some have several records
    some = tokenized if everything else [record for record in tokenized if _record(record) in first]
    yield Line("records", bool(tokenized), setup.train.sentence())
    yield _one_bos(setup, some)
    turns = (
        [replace(record, loss_mask=None) for record in some] if setup.loss.token_scores else some
    )  # only steps' ends are in their loss
    yield _turn_ends(setup, turns)
    yield _round_trip(setup, turns)
    yield _loss_carried(some)
    shortest = sorted(tokenized, key=lambda t: t.tokens)[: 8 if everything else 2]
    yield _layouts(setup, shortest)
    yield _first_loss(setup, shortest)
    if everything:
        yield _longest_fits(setup)


def require_metric(config: RunConfig, metrics: Collection[str]) -> None:
    """Raise UserError if the metric that chooses the best checkpoint is none of those that an evaluation gives."""
    stopping = config.early_stopping
    key, name = ("early_stopping.metric", stopping.metric) if stopping else ("best_metric", config.best_metric)
    if name is None or name in metrics:
        return
    foreign = translate("metric_for_best_model", ["best_metric"])
    near = (foreign.ours(name).get("best_metric") if foreign else None) or closest(name, metrics)
    fix = t("Did you mean {near}?", near) if near in metrics else t("It gives {metrics}.", ", ".join(metrics))
    raise UserError(t("evaluation gives no metric {name!r}", name), where=key, fix=fix)


def _one_bos(setup: Setup, tokenized: Sequence[TokenizedRecord]) -> Line:
    bos = setup.tokenizer.bos_id
    if bos is None or bos in setup.tokenizer.turn_ends or not setup.tokenizer._adds_bos:
        return Line("one BOS", True, "this tokenizer puts no BOS of its own before a text")
    for record in tokenized:
        count = int((record.prompt == bos).sum()) + sum(int((r == bos).sum()) for r in record.responses)
        if count != 1 or record.prompt[0] != bos:
            detail = t("{where}: {n} BOS tokens, the first token is {token}", record.where, count, record.prompt[0])
            return Line("one BOS", False, detail)
    return Line("one BOS", True, t("exactly one, at position 0, in {n} records", len(tokenized)))


def _turn_ends(setup: Setup, tokenized: Sequence[TokenizedRecord]) -> Line:
    name, end = "EOS on finished responses", setup.tokenizer.turn_end
    for record in tokenized:
        for ids, finished in assistant_turns(record):
            if (
                finished and ids[-1] != end and ids[-1] not in setup.tokenizer.special
            ):  # some templates end tool calls with another token
                return Line(name, False, t("{where}: a finished response does not end with {token}", record.where, end))
    text = setup.tokenizer.decode([end], special=True)
    return Line(
        name, True, t("{token!r} ends every finished response and is trained on; a cut response has none", text)
    )


def _round_trip(setup: Setup, tokenized: Sequence[TokenizedRecord]) -> Line:
    """Each finished turn that carries loss is one of the record's, verbatim and in order, and none that fits the window is missing."""
    name, examples = "responses survive tokenising", {(e.id, e.where): e for e in setup.train.examples}
    looked, odd, lost = 0, [], []
    for key, group in groupby(tokenized, key=_record):
        parts = list(group)
        turns = [turn for record in parts for turn in assistant_turns(record)]
        if not examples[key].prompt:  # a text: its first token carries no loss, and it may be divided
            start = [token for token in parts[0].prompt if token not in setup.tokenizer.special]
            turns = [(np.concatenate([start, *(ids for ids, _ in turns)]).astype(int), turns[-1][1])]
        history, responses = _written(setup, examples[key])
        kept = len(turns) - len(history)
        if kept < bool(responses):
            lost.append(key[1])
        for n, (ids, finished) in enumerate(turns):
            if not finished:
                continue
            looked += 1
            # where the method kept some of the responses, which they are is not known here
            wanted = history[n : n + 1] or (responses[n - len(history) :][:1] if kept == len(responses) else responses)
            if setup.tokenizer.decode(ids[:-1].tolist(), special=True).strip() not in wanted:
                odd.append(key[1])
    if odd:
        return Line(name, False, t("{n} responses decode to another text, for instance {where}", len(odd), odd[0]))
    if lost:
        return Line(
            name, False, t("{n} records lack a turn that should carry loss, for instance {where}", len(lost), lost[0])
        )
    return Line(name, True, t("tokens decode to the response's own text in {n} finished responses", looked))


def _record(record: TokenizedRecord) -> tuple[str, str]:
    """Which record a record is of."""
    return record.id, record.where


def _written(setup: Setup, example: Example) -> tuple[list[str], list[str]]:
    """The texts of the history's turns that carry loss, and of the responses; what lies behind max_length is left out."""
    texts = lambda turn: [setup.tokenizer.text_of(turn, response) for response in turn.responses]
    if not setup.loss.every_turn(setup.config.method):
        return [], texts(example)
    fits = lambda turn: len(setup.tokenizer.encode_prompt(turn.prompt, turn.tools)) < setup.config.max_length
    *history, last = split_turns(example)
    return [text for turn in history if fits(turn) for text in texts(turn)], texts(last) if fits(last) else []


def _loss_carried(tokenized: Sequence[TokenizedRecord]) -> Line:
    for record in tokenized:
        if record.response_tokens == 0:
            return Line("every record carries loss", False, t("{where}: no token carries loss", record.where))
    return Line(
        "every record carries loss", True, t("{n:,} response tokens", sum(t.response_tokens for t in tokenized))
    )


def _layouts(setup: Setup, tokenized: Sequence[TokenizedRecord]) -> Line:
    model = setup.learner.model
    if not model.backbone.packed:
        return Line("packed = padded", True, "this model is read as padded rows; there is nothing to compare")
    gap = layout_gap(model, tokenized)
    detail = t("hidden states differ by {gap:.1e} on {n} real records", gap, len(tokenized))
    return Line("packed = padded", gap < TOLERANCE[setup.compute], detail)


def _first_loss(setup: Setup, tokenized: Sequence[TokenizedRecord]) -> Line:
    learner, expected = setup.learner, setup.loss.first_loss(tokenized, setup.config.method)
    loss = learner.evaluate(list(tokenized))["loss"]
    if not math.isfinite(loss):
        return Line(
            "first loss", False, t("{loss} on {n} records: the model's numbers are not finite", loss, len(tokenized))
        )
    if expected is None or setup.config.reference is not None:
        return Line("first loss", True, t("{loss:.4f}, finite", loss))
    cached = tokenized[0].reference_logprobs is not None and setup.compute != torch.float32
    good = abs(loss - expected) < (1e-3 if cached else 1e-6) * max(1.0, abs(expected))
    agree = "{loss:.7f}, theory says {expected:.7f}: policy and reference agree"
    differ = "{loss:.7f}, theory says {expected:.7f}: policy and reference differ"
    return Line("first loss", good, t(agree if good else differ, loss, expected))


def _longest_fits(setup: Setup) -> Line:
    learner = setup.learner
    ordered = sorted(setup.train.tokenized, key=lambda t: -t.tokens)[: setup.config.prompts_per_step]
    part = [ordered[i] for i in microbatches(ordered, setup.config.tokens_per_microbatch)[0]]
    try:
        state = optimizer_for(setup.config, learner.parameters, learner.lr_scale)
        learner.model.train()
        loss, _ = next(learner.losses(part, 0, lambda: False))
        loss.backward()
    except (torch.OutOfMemoryError, MemoryError, RuntimeError) as error:
        if type(error) is RuntimeError and "allocate memory" not in str(error):  # what torch raises on a CPU
            raise
        detail = t("{n} tokens: {error}", sum(record.tokens for record in part), str(error).splitlines()[0][:160])
        return Line("the longest micro-batch fits", False, detail)
    finally:
        for parameter in learner.parameters.values():
            parameter.grad = None
    tokens = sum(record.tokens for record in part)
    done = "forward and backward of {tokens} tokens in {n} records, beside the optimizer's state of {weights} weights"
    return Line("the longest micro-batch fits", True, t(done, tokens, len(part), len(state.state)))


_SHOWN = 320
_SAME_TOKENS = re.compile(r"(<[^<>\s]+>)\1{3,}")
"""The tokens of an image."""


def as_read(tokenizer: ChatTokenizer, record: TokenizedRecord) -> Text:
    """A record as the model reads it: control tokens are visible, and tokens in the loss are green and between « and »."""
    text = Text(
        spoken(t("One record as the model reads it ({where}), trained tokens between « and »:\n  ", record.where))
    )
    text.append(_short(tokenizer, record.prompt))
    for n, ids in enumerate(record.responses):
        text.append("\n  " if len(record.responses) > 1 else "")
        mask = np.ones(len(ids), dtype=bool) if record.loss_mask is None else record.loss_mask[n]
        edges = [0, *(np.flatnonzero(np.diff(mask)) + 1), len(ids)]
        for start, end in pairwise(edges):
            part = _short(tokenizer, ids[start:end])
            text.append(f"«{part}»" if mask[start] else part, style="green" if mask[start] else "")
    return text


def prompt_as_read(tokenizer: ChatTokenizer, example: Example) -> Text:
    """A prompt as the model reads it before it responds."""
    ids = np.asarray(tokenizer.encode_prompt(example.prompt, example.tools))
    return Text(
        spoken(t("One prompt as the model reads it ({where}):\n  {text}", example.where, _short(tokenizer, ids)))
    )


def _short(tokenizer: ChatTokenizer, ids: np.ndarray) -> str:
    """The text of the tokens in one line, without the middle if it is long."""
    text = "".join(c if c.isprintable() else repr(c)[1:-1] for c in tokenizer.decode(ids.tolist(), special=True))
    text = _SAME_TOKENS.sub(lambda same: f"{same[1]} x {len(same[0]) // len(same[1])} ", text)
    return text if len(text) <= _SHOWN else f"{text[: _SHOWN // 2]} ... {text[-_SHOWN // 2 :]}"


def show(line: Line, console: Console) -> None:
    """Print a check line."""
    mark = ("pass", "green") if line.passed else ("FAIL", "red")
    parts = (spoken(mark[0]), mark[1]), "  ", (spoken(line.name), "bold"), spoken(": "), spoken(line.detail)
    console.print(Text.assemble(*parts), soft_wrap=True)


def fast_check(setup: Setup) -> None:
    """The quick lines before a run; the first that fails stops it."""
    for line in checks(setup, everything=False):
        if not line.passed:
            what = t("check failed: {name}: {detail}", t(line.name), t(line.detail))
            raise UserError(what, fix=t("`preftune check {method} ...` shows all lines.", setup.method.name))
