"""Training on K responses per prompt: a shared prefix versus plain transformers on K padded rows. Part of `make bench`.

Both sides use the same learner, objective, weights, optimizer, precision, micro-batches and allocator. Only the model
call differs. Preftune reads each prompt once, followed by its responses, and computes log-probabilities only for
response tokens. The plain side calls AutoModelForCausalLM on K right-padded rows per prompt and takes log_softmax over
all logits, or calls AutoModelForSequenceClassification.

The first losses and gradients are compared in fp32. Then the sides alternate (A B A B), each in a separate process. The
first step of each process is a warm-up and is not counted. A record is a real prompt and K texts from the data, in
arbitrary order. Texts keep their original length, with a prompt about as long as their mean. With --response-tokens
they are all truncated to one length, so the plain side needs no padding.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification

from benchmarks.common import (
    DTYPES,
    HH,
    ON_RECORDS,
    configured,
    data_file,
    hand_over,
    our_learner,
    own_process,
    settled_precision,
    timed,
    unpack,
    with_optimizer,
)
from preftune.data import formats
from preftune.data.packing.batch import Batch, StepTotals, collate, plan_microbatches
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.tokenized_record import SCORE, TokenizedRecord
from preftune.distributed.world import Processes
from preftune.methods import Method, Outputs, find_method
from preftune.models.open import open_reward_model
from preftune.models.save import save_model
from preftune.training.learner import Learner

PREFTUNE, PLAIN = "preftune", "transformers"
NATURAL_MOST = 512
"""Length in tokens of the longest text that is used unchanged."""
LOSS_TOLERANCE, GRADIENT_TOLERANCE = 1e-5, 1e-3
"""Relative fp32 tolerances for the loss, and for the norm of any one tensor's gradient."""


# --- records ----------------------------------------------------------------------------------------------------------


def records(
    path: Path, tokenizer: ChatTokenizer, *, count: int, width: int, prompt: int, response: int
) -> list[dict[str, Any]]:
    """Return the token ids of `count` prompts with `width` texts each.

    Prompts are within an eighth of `prompt` tokens, and texts are truncated to `response`. If `response` is 0, texts
    keep their length, up to 512 tokens, and a prompt is within an eighth of the mean length of its texts.
    """
    prompts: list[list[int]] = []
    texts: list[list[int]] = []

    def near(ids: Sequence[int], length: float) -> bool:
        return 7 * length <= 8 * len(ids) <= 9 * length

    for example in formats.read(path, on_error="skip").examples:
        record = tokenizer.encode(example, None)
        if isinstance(record, str):
            continue
        texts += [
            r[: response or None].tolist()
            for r in record.responses
            if (len(r) > response if response else len(r) <= NATURAL_MOST)
        ]
        if not response or near(record.prompt, prompt):
            prompts.append(record.prompt.tolist())
        if response and len(prompts) >= count and len(texts) >= count * width:
            break
    found: list[dict[str, Any]] = []
    for start in range(0, len(texts) - width + 1, width):
        mine = texts[start : start + width]
        mean = sum(map(len, mine)) / width
        at = next((i for i, ids in enumerate(prompts) if response or near(ids, mean)), None)
        if at is not None:
            found.append({"prompt": prompts.pop(at), "responses": mine})
        if len(found) == count:
            return found
    raise SystemExit(f"{path} has only {len(found)} such prompts with {width} such texts; {count} are needed")


def trees_of(rows: Sequence[dict[str, Any]], method: Method) -> list[TokenizedRecord]:
    """Convert the rows to the method's records, ranked and rated from the first response (best) to the last (worst)."""
    tokenized = []
    for index, row in enumerate(rows):
        n = len(row["responses"])
        scores = -np.arange(n, dtype=float)
        record = TokenizedRecord(
            id=str(index),
            where="",
            prompt=np.asarray(row["prompt"]),
            responses=tuple(np.asarray(r) for r in row["responses"]),
            finished=(False,) * n,
            scores=scores,
            preference=np.triu(np.ones((n, n)), 1),
            labels=(scores == 0).astype(float),
            ratings={SCORE: scores},
        )
        kept = method.loss.select_responses(record, method.options())
        if isinstance(kept, str):
            raise SystemExit(f"{method.name} keeps nothing of ranked responses: {kept}")
        tokenized.append(kept)
    return tokenized


# --- the plain side ---------------------------------------------------------------------------------------------------


@dataclass
class PlainLearner(Learner):
    """The learner with plain transformers in place of the packed row: everything but the model's call is the same."""

    frozen: Any = None
    compute: torch.dtype = torch.float32

    def outputs(self, batch: Batch) -> Outputs:
        """Compute log-probabilities or rewards from K padded rows per prompt."""
        ids, mask = rows_of(batch, self.model.config.pad_token_id or 0)
        if self.record_loss.model == "reward":
            with torch.autocast(ids.device.type, dtype=self.compute, enabled=self.compute != torch.float32):
                rewards = self.model(input_ids=ids, attention_mask=mask).logits
            return Outputs(rewards=batch.on_grid(rewards.squeeze(-1).float()))
        reference = None
        if self.frozen is not None:
            with torch.no_grad():
                reference = batch.per_response(self._logprobs(self.frozen, batch, ids, mask))
        return Outputs(token_logprobs=self._logprobs(self.model, batch, ids, mask), reference_logprobs=reference)

    def _logprobs(self, model: Any, batch: Batch, ids: Tensor, mask: Tensor) -> Tensor:
        """Compute the [M] log-probabilities of the response tokens, row by row, from the logits of every position."""
        with torch.autocast(ids.device.type, dtype=self.compute, enabled=self.compute != torch.float32):
            logits = model(input_ids=ids, attention_mask=mask, use_cache=False).logits
        logp = torch.log_softmax(logits[:, :-1].float(), -1).gather(2, ids[:, 1:, None]).squeeze(2)
        return torch.cat([logp[i, p - 1 : p + r - 1] for i, (_, p, _, r) in enumerate(batch.layout.rows())])


def rows_of(batch: Batch, pad: int) -> tuple[Tensor, Tensor]:
    """Return right-padded ids and mask, with a separate copy of the prompt before each response."""
    rows = [
        torch.cat([batch.input_ids[start : start + p], batch.input_ids[at : at + r]])
        for start, p, at, r in batch.layout.rows()
    ]
    ids = torch.nn.utils.rnn.pad_sequence(rows, batch_first=True, padding_value=pad)
    lengths = torch.tensor([len(row) for row in rows], device=ids.device)
    return ids, (torch.arange(ids.shape[1], device=ids.device) < lengths[:, None]).long()


def plain_learner(method: Method, model: Path, *, precision: str, budget: int, steps: int) -> Learner:
    """Build the plain side's learner from the same folder."""
    options, world = configured(method, model=str(model)).method, Processes.join()
    if method.loss.survey is not None or (method.loss.model == "reward" and method.loss.language_head(options)):
        raise SystemExit(
            f"the plain side cannot train {method.name}: it needs more of the model than log-probabilities or rewards"
        )
    kind = AutoModelForSequenceClassification if method.loss.model == "reward" else AutoModelForCausalLM

    def build() -> Any:
        return kind.from_pretrained(model, dtype=torch.float32).to(world.device)

    frozen = build().eval().requires_grad_(False) if method.reference(options) else None
    return with_optimizer(
        PlainLearner(method.loss, options, build(), world, budget, frozen=frozen, compute=DTYPES[precision]), steps
    )


# --- one process ------------------------------------------------------------------------------------------------------


def make_learner(
    side: str, method: Method, args: argparse.Namespace, tokenized: Sequence[TokenizedRecord], precision: str
) -> Learner:
    """Return one side's learner, with a budget that puts `prompts_per_microbatch` records into each micro-batch."""
    budget = args.prompts_per_microbatch * max(t.tokens for t in tokenized)
    make = our_learner if side == PREFTUNE else plain_learner
    return make(method, args.folder / method.loss.model, precision=precision, budget=budget, steps=args.steps)


def one_side(side: str, args: argparse.Namespace) -> dict[str, Any]:
    """Time the steps of one side."""
    method = find_method(args.method)
    tokenized = trees_of(json.loads(args.rows.read_text()), method)
    learner = make_learner(side, method, args, tokenized, args.precision)
    size = args.prompts_per_step
    steps = [tokenized[i * size : (i + 1) * size] for i in range(args.steps)]
    cuts = []
    for step_records in steps:
        index_groups = plan_microbatches(step_records, learner.tokens_per_microbatch)
        cuts.append([[step_records[i] for i in indices] for indices in index_groups])
    tokens = [sum(_tokens(side, cut) for cut in step) for step in cuts]
    return {**timed(learner, steps), "tokens": tokens, "microbatches": [len(cut) for cut in cuts]}


def _tokens(side: str, tokenized: Sequence[TokenizedRecord]) -> int:
    """Count the tokens that the model processes for one micro-batch, including padding."""
    if side == PREFTUNE:
        return sum(t.tokens for t in tokenized)
    rows = [len(t.prompt) + len(r) for t in tokenized for r in t.responses]
    return len(rows) * max(rows)


def compare(args: argparse.Namespace) -> dict[str, Any]:
    """Return both sides' fp32 loss on one micro-batch, and the largest relative difference of any gradient."""
    method = find_method(args.method)
    tokenized = trees_of(json.loads(args.rows.read_text())[: args.prompts_per_microbatch], method)
    losses, gradients = [], []
    for side in (PREFTUNE, PLAIN):
        learner = make_learner(side, method, args, tokenized, "fp32")
        loss, _ = learner.loss(
            collate(tokenized, StepTotals.of(tokenized), method.loss.reduction).to(learner.world.device)
        )
        loss.backward()
        losses.append(loss.item())
        gradients.append(
            {name.removeprefix("backbone.hf."): p.grad for name, p in learner.parameters.items() if p.grad is not None}
        )
        del learner
    ours, theirs = gradients
    if ours.keys() != theirs.keys():
        raise SystemExit(f"the sides train other tensors: {sorted(ours.keys() ^ theirs.keys())[:4]}")
    gaps = {name: float((ours[name] - theirs[name]).norm() / theirs[name].norm().clamp(min=1e-12)) for name in ours}
    worst = max(gaps, key=lambda name: gaps[name])
    return {"losses": losses, "gap": gaps[worst], "tensor": worst, "tensors": len(gaps)}


# --- the comparison ---------------------------------------------------------------------------------------------------


def parse_args() -> argparse.Namespace:
    """Parse the command line. `--part` is for this program's subprocesses."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--methods", default="rrhf,pro,reward_listwise", help="separated by commas")
    parser.add_argument("--responses", default="4,8", help="values of K, separated by commas")
    parser.add_argument("--model", default="smollm2")
    parser.add_argument("--data", type=Path, default=HH)
    parser.add_argument("--prompt-tokens", type=int, default=128)
    parser.add_argument(
        "--response-tokens", type=int, default=0, help="cut every response to so many; 0 takes them as they are"
    )
    parser.add_argument("--prompts-per-step", type=int, default=4)
    parser.add_argument("--prompts-per-microbatch", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--steps", type=int, default=3, help="steps a process; the first is not counted")
    parser.add_argument("--precision", default="auto", choices=["auto", *DTYPES])
    parser.add_argument("--out", type=Path, help="write the results as JSON")
    parser.add_argument("--part", choices=["compare", PREFTUNE, PLAIN], help=argparse.SUPPRESS)
    parser.add_argument("--method", help=argparse.SUPPRESS)
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--rows", type=Path, help=argparse.SUPPRESS)
    return parser.parse_args()


def run(part: str, method: str, width: int, folder: Path, args: argparse.Namespace) -> dict[str, Any]:
    """Run one part in a subprocess."""
    words = ["--part", part, "--method", method, "--folder", str(folder), "--rows", str(folder / f"rows-{width}.json")]
    for name in ("prompts_per_step", "prompts_per_microbatch", "steps", "precision"):
        words += [f"--{name.replace('_', '-')}", str(getattr(args, name))]
    return own_process("benchmarks.kwise", words, mimalloc=not torch.cuda.is_available())


def say(text: str) -> None:
    """Print a progress message, separately from the table on stdout."""
    print(text, file=sys.stderr, flush=True)


def measure(method: str, width: int, folder: Path, args: argparse.Namespace) -> dict[str, Any]:
    """Check that the sides are numerically equivalent, exiting if not, then time them alternately."""
    found = run("compare", method, width, folder, args)
    if found:
        (ours, theirs), gap = found["losses"], found["gap"]
        text = (
            f"loss {ours:.7f} and {theirs:.7f}, gradients of {found['tensors']} tensors within {gap:.1e} "
            f"({found['tensor']})"
        )
        say(f"{method}, K = {width}: {text}")
        if not (abs(ours - theirs) <= LOSS_TOLERANCE * max(1.0, abs(theirs)) and gap <= GRADIENT_TOLERANCE):
            raise SystemExit(f"{method}, K = {width}: the sides differ: {text}")
    sides: dict[str, list[dict[str, Any]]] = {PREFTUNE: [], PLAIN: []}
    for number in range(args.rounds):
        for side, done in sides.items():
            one = run(side, method, width, folder, args)
            if one:
                done.append(one)
            steps = ", ".join(f"{s:.2f}" for s in one.get("seconds", ()))
            say(
                f"{method}, K = {width}, round {number + 1}, {side}: "
                + (f"steps {steps} s" if one else "out of memory, killed by the system")
            )
    return {"method": method, "responses": width, "equality": found, "sides": sides}


def show(results: Sequence[dict[str, Any]], args: argparse.Namespace) -> None:
    """Print median step times, peak memory, tokens, and the plain side's ratio to Preftune."""
    if args.response_tokens:
        lengths = f"prompts of about {args.prompt_tokens} tokens, responses of {args.response_tokens}"
    else:
        lengths = "responses as people wrote them, prompts about as long as their mean"
    print(
        f"\n{args.model}, {args.precision}, {args.prompts_per_step} prompts a step, "
        f"{args.prompts_per_microbatch} a micro-batch, " + lengths
    )
    print("| method | K | side | step, s | peak memory, GB | tokens a step | first loss | largest gradient gap |")
    print("| --- | --- | --- | --- | --- | --- | --- | --- |")
    ratios = []
    for one in results:
        found: dict[str, tuple[float, float, float]] = {}
        for side, runs in one["sides"].items():
            if not runs:
                continue
            step = statistics.median(s for run in runs for s in run["seconds"][1:])
            found[side] = step, max(run["peak_memory"] for run in runs), statistics.mean(runs[0]["tokens"][1:])
            gap = f"{one['equality']['gap']:.1e}" if one["equality"] else "not compared"
            cells = (
                f"{step:.2f} | {found[side][1] / 1e9:.2f} | {found[side][2]:.0f} | {runs[0]['losses'][0]:.6f} | {gap}"
            )
            print(f"| `{one['method']}` | {one['responses']} | {side} | {cells} |")
        if len(found) == len(one["sides"]):
            time, memory, tokens = (found[PLAIN][i] / found[PREFTUNE][i] for i in range(3))
            words = f"{time:.2f}x the time, {memory:.2f}x the memory, {tokens:.2f}x the tokens"
            ratios.append(f"{one['method']}, K = {one['responses']}: {PLAIN} takes {words} of {PREFTUNE}")
    print("\n" + "\n".join(ratios))


def main() -> None:
    """Prepare model and records, measure every method and K, print the table."""
    args = parse_args()
    if args.part:
        hand_over(compare(args) if args.part == "compare" else one_side(args.part, args))
        return
    names, widths = args.methods.split(","), [int(k) for k in args.responses.split(",")]
    unknown = [name for name in names if name not in ON_RECORDS]
    if unknown or args.steps < 2:
        raise SystemExit(
            f"no such method: {', '.join(unknown)}"
            if unknown
            else "--steps must be at least 2: the first is not counted"
        )
    data_file(args.data)
    args.precision = settled_precision(args.precision)
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        tokenizer, _ = unpack(args.model, folder / "policy")
        if any(ON_RECORDS[name].loss.model == "reward" for name in names):
            torch.manual_seed(0)
            save_model(open_reward_model(str(folder / "policy"), new_head="random"), tokenizer, folder / "reward")
        sizes = {"prompt": args.prompt_tokens, "response": args.response_tokens}
        for width in widths:
            rows = records(args.data, tokenizer, count=args.prompts_per_step * args.steps, width=width, **sizes)
            (folder / f"rows-{width}.json").write_text(json.dumps(rows))
        results = [measure(name, width, folder, args) for width in widths for name in names]
        show(results, args)
        if args.out:
            args.out.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
