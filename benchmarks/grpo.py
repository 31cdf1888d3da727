"""One full GRPO step of Preftune versus TRL's GRPOTrainer: part of `make bench`.

`--method ppo` compares PPO with its compute limit and, if given, with the last TRL release that had PPO (see
`benchmarks/trl_ppo.py`). A reward model of the policy's size scores the responses there.

A step is everything that a user waits for: sampling, scoring, reference log-probabilities, forward, backward and the
update. Both sides get 4 prompts from real conversations in the same order, with 8 responses of 64 tokens each,
temperature 1, a KL coefficient of 0.04 in the loss and one rule as the judge. No response ends early. TRL generates
with transformers and is tried with several batch sizes, with and without gradient checkpointing. Sides alternate (A B A
B), each in a separate process. The first step of each process is a warm-up and is not counted. The limit is the FLOPs
of all forward and backward passes of Preftune's step divided by the measured matmul rate.

    python -m benchmarks.grpo
    python -m benchmarks.grpo --reward binary --kl 0        a verifiable instruction, without a KL term
    python -m benchmarks.grpo --long-prompts                prompts of about 512 tokens
    python -m benchmarks.grpo --method ppo                  our side alone, or with --trl-ppo FOLDER
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from rich.console import Console

from benchmarks import trl_ppo
from benchmarks.common import (
    DTYPES,
    HH,
    SYSTEM,
    beside,
    data_file,
    hand_over,
    own_process,
    settled_precision,
    synchronise,
    under,
    unpack,
)
from benchmarks.dpo import matmul_rate
from preftune.config.file import load_config
from preftune.data import formats
from preftune.data.packing.order import iterate_step_indices
from preftune.data.records import Example, Response
from preftune.methods import find_method
from preftune.models.open import open_reward_model
from preftune.models.save import save_model
from preftune.runs.job import Job
from preftune.training.loop import TrainingLoop
from preftune.training.online.prepare import OnlineRun
from preftune.training.online.steps import OnlineSteps

PREFTUNE, TRL = "preftune", "trl"
PHASES = ("sampling", "judging", "looking", "training")
""""Looking" is the forward passes with frozen weights: reference and old log-probabilities, and values."""
WORDS = 20
LONG = range(448, 577)
"""Tokens of a prompt that counts as long."""
ROUNDING = 1e-3
NEVER = -1
"""An unused token id. With None, transformers would fall back to the model's EOS tokens."""


def near(text: str) -> float:
    """Compute both sides' reward: 1 for a response of `WORDS` words, and less the further it is from that."""
    return 1 - abs(len(text.split()) - WORDS) / WORDS


def has_no_comma(text: str) -> float:
    """Compute a 0/1 reward, like that of a verifiable instruction which the model seldom follows."""
    return float("," not in text)


REWARDS = {"length": near, "binary": has_no_comma}


def rule(example: Example, response: Response, reward: str = "length") -> float:
    """Wrap one of `REWARDS` as a Preftune rule."""
    return REWARDS[reward](response.text)


def conversations(path: Path, tokenizer: Any, count: int, long: bool) -> list[list[dict[str, str]]]:
    """Return the first `count` distinct prompts as messages, of at most 256 tokens, or about 512 with `long`."""
    found: list[list[dict[str, str]]] = []
    for example in formats.read_prompts([path], on_error="skip").examples:
        tokens = len(tokenizer.encode_prompt(example.prompt))
        if not isinstance(example.prompt, str) and (tokens in LONG if long else tokens <= 256):
            found.append([{"role": m.role, "content": m.content} for m in example.prompt])
        if len(found) == count:
            return found
    raise SystemExit(f"{path} has only {len(found)} such prompts, {count} are needed")


def judge_of(folder: Path, tokenizer: Any) -> None:
    """Write the reward model that judges both sides' PPO: the model itself with a random head."""
    torch.manual_seed(0)
    save_model(open_reward_model(str(folder / "model"), new_head="random"), tokenizer, folder / "reward")


# --- one side ---------------------------------------------------------------------------------------------------------


def ours(args: argparse.Namespace) -> dict[str, Any]:
    """Run the steps of `preftune train` one by one, with an engine that has no stop tokens."""
    method, options = find_method(args.method), {"kl": args.kl, "missing_eos": "keep"}
    rule_judge = {"use": "benchmarks.grpo:rule", "options": {"reward": args.reward}}
    settings = {
        "model": str(args.folder / "model"),
        "data": str(args.folder / "prompts.jsonl"),
        "output": tempfile.mkdtemp(dir=args.folder),  # so as not to resume another side's run
        "judge": str(args.folder / "reward") if method.policy_gradient.critic else rule_judge,
        "precision": args.precision,
        "method": options,
        "alarms": None,
        "keep_responses": None,
        "prompts_per_step": args.prompts,
        "tokens_per_microbatch": args.tokens_per_microbatch,
        "max_length": args.max_length,
        "gradient_checkpointing": args.checkpointing,
        "rollout": {"n": args.responses, "prompts": args.prompts, "max_new_tokens": args.tokens},
    }
    config = load_config(method.config, None, (), base=settings)
    with Job(config, Console(quiet=True)) as job:
        run = OnlineRun(method, config, job.world)
        run.tokenizer.turn_ends = frozenset()
        with run.steps(job) as rollouts:
            TrainingLoop(job, rollouts.learner, rollouts)  # creates the optimizer
            return measured(args, rollouts)


def measured(args: argparse.Namespace, rollouts: OnlineSteps) -> dict[str, Any]:
    """Record the time, loss and score of every step."""
    done, seconds, phases = [], [], []
    synchronise()
    start = time.perf_counter()
    for _, step in rollouts.steps(0):
        synchronise()
        seconds.append(time.perf_counter() - start)
        known = {name: step.metrics.get(f"seconds_{name}", 0.0) for name in PHASES[:-1]}
        phases.append(known | {"training": seconds[-1] - sum(known.values())})
        done.append(step)
        start = time.perf_counter()
    told = [step.metrics["response_tokens"] for step in done]
    if set(told) != {float(args.tokens)}:
        raise SystemExit(f"responses of {set(told)} tokens where {args.tokens} were asked for")
    responses = args.prompts * args.responses * args.tokens
    return {
        "seconds": seconds,
        "phases": phases,
        "losses": [s.loss for s in done],
        "prompt_tokens": [s.tokens - responses for s in done],
        "scores": [s.metrics["score"] for s in done],
        "equal_scores": [s.metrics.get("equal_scores", 0.0) for s in done],
    }


def trl(args: argparse.Namespace) -> dict[str, Any]:
    """Run TRL's trainer with its defaults, except for settings that must match and responses that never end early."""
    import datasets
    from transformers import AutoTokenizer, TrainerCallback
    from trl import GRPOConfig, GRPOTrainer

    seconds: list[float] = []
    losses: list[float] = []
    scores: list[float] = []
    tokens: list[int] = []
    phases: list[dict[str, float]] = []
    clock: Counter[str] = Counter()

    @contextmanager
    def timed(phase: str) -> Iterator[None]:
        synchronise()
        start = time.perf_counter()
        yield
        synchronise()
        clock[phase] += time.perf_counter() - start

    class Timed(GRPOTrainer):
        def _generate_single_turn(self, prompt_ids: Any, *given: Any, **kwargs: Any) -> Any:
            each = prompt_ids[:: args.responses]
            tokens.append(sum(map(len, each)))
            with timed("sampling"):
                found = super()._generate_single_turn(prompt_ids, *given, **kwargs)
            if {len(ids) for ids in found[0]} != {args.tokens}:
                raise SystemExit(f"TRL's responses have other lengths than {args.tokens}")
            return found

        def _calculate_rewards(self, *given: Any, **kwargs: Any) -> Any:
            with timed("judging"):
                return super()._calculate_rewards(*given, **kwargs)

        def _get_per_token_logps_and_entropies(self, *given: Any, **kwargs: Any) -> Any:
            if torch.is_grad_enabled():
                return super()._get_per_token_logps_and_entropies(*given, **kwargs)
            with timed("looking"):
                return super()._get_per_token_logps_and_entropies(*given, **kwargs)

    class Clock(TrainerCallback):
        def on_step_begin(self, *given: Any, **kwargs: Any) -> None:
            clock.clear()
            synchronise()
            self.start = time.perf_counter()

        def on_step_end(self, *given: Any, **kwargs: Any) -> None:
            synchronise()
            seconds.append(time.perf_counter() - self.start)
            known = {name: clock[name] for name in PHASES[:-1]}
            phases.append(known | {"training": seconds[-1] - sum(known.values())})

        def on_log(self, arguments: Any, state: Any, control: Any, logs: Any = None, **kwargs: Any) -> None:
            if logs and "loss" in logs:
                losses.append(logs["loss"])
                scores.append(logs["reward"])

    rows = [json.loads(line) for line in (args.folder / "prompts.jsonl").read_text().splitlines()]
    count = args.prompts * args.steps
    order = [int(i) for chosen, _ in iterate_step_indices(count, args.prompts, 1, 0) for i in chosen]
    whole = args.prompts * args.responses
    arguments = GRPOConfig(
        output_dir=str(args.folder / "scratch"),
        beta=args.kl,
        num_generations=args.responses,
        max_completion_length=args.tokens,
        per_device_train_batch_size=args.rows,
        gradient_accumulation_steps=whole // args.rows,
        max_steps=args.steps,
        bf16=args.precision == "bf16",
        gradient_checkpointing=args.checkpointing,
        learning_rate=1e-6,
        lr_scheduler_type="constant",
        generation_kwargs={"eos_token_id": NEVER},
        model_init_kwargs={"dtype": "float32"},
        shuffle_dataset=False,
        logging_steps=1,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        **({} if torch.cuda.is_available() else {"use_cpu": True}),
    )
    trainer = Timed(
        model=str(args.folder / "model"),
        reward_funcs=lambda completions, **_: [REWARDS[args.reward](one[0]["content"]) for one in completions],
        args=arguments,
        train_dataset=datasets.Dataset.from_list([rows[i] for i in order]),
        processing_class=AutoTokenizer.from_pretrained(args.folder / "model"),
        callbacks=[Clock()],
    )
    trainer.eos_token_ids = [NEVER]  # otherwise it truncates a response at the first sampled EOS token
    trainer.train()
    return {"seconds": seconds, "phases": phases, "losses": losses, "prompt_tokens": tokens, "scores": scores}


# --- the comparison ---------------------------------------------------------------------------------------------------


def operations(config: Any, prompt_tokens: float, drawn: float, critic: bool) -> dict[str, float]:
    """Count the FLOPs of one Preftune step by phase. Per weight and token: 2 forward, and 4 more backward.

    Every pass reads a prompt once for all its responses. Sampling and "looking" are forward passes. Looking is one pass
    of the reference and, with a critic, one each of policy and critic. Training is forward and backward, critic
    included.
    """
    d, width = config.hidden_size, config.num_key_value_heads * config.head_dim
    layer = 2 * d * config.num_attention_heads * config.head_dim + 2 * d * width + 3 * d * config.intermediate_size
    body, head = config.num_hidden_layers * layer * (prompt_tokens + drawn), config.vocab_size * d * drawn
    policy_forward = 2 * (body + head)
    flops = {"sampling": policy_forward, "looking": policy_forward, "training": 6 * (body + head)}
    if critic:
        flops["looking"] += policy_forward + 2 * body
        flops["training"] += 6 * body
    return flops


def sides_of(args: argparse.Namespace) -> dict[str, list[str]]:
    """Return the command-line arguments of each side."""
    ours_ = ["--checkpointing"] if args.checkpointing else []
    found = {PREFTUNE: ["--part", PREFTUNE, *ours_]}
    if args.method != "grpo" and not args.trl_ppo:
        return found
    for setting in filter(None, args.trl.split(",")):
        rows, _, checkpointing = setting.partition("+")
        name = f"{TRL}, batches of {rows}" + (", gradient checkpointing" if checkpointing else "")
        words = ["--part", TRL, "--rows", rows, *(["--checkpointing"] if checkpointing else [])]
        if args.method == "grpo":
            found[name] = words
            continue
        for weights in ("fp32", "bf16"):
            found[f"{name}, {weights} weights"] = [*words, "--trl-ppo", str(args.trl_ppo), "--weights", weights]
    return found


def say(text: str) -> None:
    """Print a progress message, separately from the table on stdout."""
    print(text, file=sys.stderr, flush=True)


def measure(args: argparse.Namespace) -> dict[str, list[dict[str, Any]]]:
    """Run every side for all rounds. Exit if the sides did not read the same prompts."""
    found: dict[str, list[dict[str, Any]]] = {}
    kinds = under(args.allocators)
    sides = [(side, words, mimalloc) for mimalloc in kinds for side, words in sides_of(args).items()]
    for number in range(args.rounds):
        for side, words, mimalloc in sides:
            side += SYSTEM if any(kinds) and not mimalloc else ""
            shared = ["--folder", str(args.folder), "--method", args.method, "--precision", args.precision]
            for name in (
                "prompts",
                "responses",
                "tokens",
                "steps",
                "max_length",
                "tokens_per_microbatch",
                "kl",
                "reward",
            ):
                shared += [f"--{name.replace('_', '-')}", str(getattr(args, name))]
            one = own_process("benchmarks.grpo", [*shared, *words], mimalloc=mimalloc)
            if not one:
                say(f"round {number + 1}, {side}: out of memory, killed by the system")
                continue
            found.setdefault(side, []).append(one)
            each = "; ".join(f"{s:.1f} s ({_in_phases(p)})" for s, p in zip(one["seconds"], one["phases"], strict=True))
            say(f"round {number + 1}, {side}: {each}")
    read = {side: runs[0]["prompt_tokens"] for side, runs in found.items()}
    if len({tuple(tokens) for tokens in read.values()}) > 1:
        raise SystemExit(f"the sides read other prompts: {read}")
    return found


def _in_phases(phases: dict[str, float]) -> str:
    return ", ".join(f"{name} {phases[name]:.2f}" for name in PHASES)


def show(results: dict[str, list[dict[str, Any]]], args: argparse.Namespace, config: Any) -> None:
    """Print mean times by phase, peak memory, ratios to Preftune and its distance to the limit.

    A median would hide that a step's time depends on how many of its groups have a gradient.
    """

    def counted(runs: list[dict[str, Any]], key: str) -> list[Any]:
        return [value for run in runs for value in run[key][1:]]

    whole = {side: statistics.mean(counted(runs, "seconds")) for side, runs in results.items()}
    memory = {side: max(run["peak_memory"] for run in runs) / 1e9 for side, runs in results.items()}
    parts = {
        side: {p: statistics.mean(one[p] for one in counted(runs, "phases")) for p in PHASES}
        for side, runs in results.items()
    }
    prompt_tokens = statistics.mean(results[PREFTUNE][0]["prompt_tokens"][1:])
    print(
        f"\n{args.method}, {args.model}, {args.precision}, {args.prompts} prompts ({prompt_tokens:.0f} tokens "
        f"together) x {args.responses} responses of {args.tokens} tokens, mean of "
        f"{len(counted(results[PREFTUNE], 'seconds'))} steps"
    )
    equal = statistics.mean(counted(results[PREFTUNE], "equal_scores"))
    print(f"{args.reward} reward, KL coefficient {args.kl:g}: {equal:.0%} of our groups had equal scores")
    print(f"| side | step, s | {', s | '.join(PHASES)}, s | peak memory, GB | first score |")
    print("| --- |" + " --- |" * (len(PHASES) + 3))
    for side, runs in results.items():
        cells = [
            f"{whole[side]:.2f}",
            *(f"{parts[side][p]:.2f}" for p in PHASES),
            f"{memory[side]:.2f}",
            f"{runs[0]['scores'][0]:.3f}",
        ]
        print(f"| {side} | {' | '.join(cells)} |")
    others = [side for side in results if not side.startswith(PREFTUNE)]
    for side in others:
        for how, mine in beside(side, PREFTUNE, list(results)).items():
            phases = ", ".join(
                f"{p} {parts[side][p] / max(parts[mine][p], ROUNDING):.1f}x" for p in PHASES if p != "judging"
            )
            ratios = (
                f"{whole[side] / whole[mine]:.2f}x our time ({phases}), {memory[side] / memory[mine]:.1f}x our memory"
            )
            print(f"{side}, {how}: {ratios}")
    if others:
        best = min(others, key=lambda side: whole[side])
        print(f"its fastest setting, {best}, takes {whole[best] / whole[PREFTUNE]:.2f}x our time")
    if not args.kl:  # the limit counts a reference pass, and training on all responses
        return
    work = operations(
        config,
        prompt_tokens,
        args.prompts * args.responses * args.tokens,
        find_method(args.method).policy_gradient.critic,
    )
    rate = matmul_rate(args.precision)
    limit = sum(work.values()) / rate
    told = ", ".join(
        f"{p} {work[p] / rate:.2f} s (ours takes {parts[PREFTUNE][p] * rate / work[p]:.1f}x)" for p in work
    )
    print(
        f"limit of our step: {sum(work.values()) / 1e12:.2f} Tflop at a measured {rate / 1e9:.0f} Gflop/s = "
        f"{limit:.2f} s: {told}"
    )
    print(f"our step is {whole[PREFTUNE] / limit:.2f}x that")


def parse_args() -> argparse.Namespace:
    """Parse the command line. `--part` is for this program's subprocesses."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--method", default="grpo", choices=["grpo", "ppo"])
    parser.add_argument("--model", default="smollm2")
    parser.add_argument("--data", type=Path, default=HH)
    parser.add_argument("--long-prompts", action="store_true", help="prompts of about 512 tokens")
    parser.add_argument("--prompts", type=int, default=4)
    parser.add_argument("--responses", type=int, default=8)
    parser.add_argument("--tokens", type=int, default=64, help="of every response")
    parser.add_argument("--reward", default="length", choices=list(REWARDS), help="GRPO's rule; binary is 0 or 1")
    parser.add_argument("--kl", type=float, default=0.04, help="KL coefficient")
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--steps", type=int, default=4, help="steps a process; the first is not counted")
    parser.add_argument("--precision", default="auto", choices=["auto", *DTYPES])
    parser.add_argument("--tokens-per-microbatch", type=int, default=2560, help="ours")
    parser.add_argument("--max-length", type=int, default=1024, help="ours: prompt and response")
    parser.add_argument("--checkpointing", action="store_true", help="gradient checkpointing, ours")
    parser.add_argument(
        "--trl",
        default="8+checkpointing,8,32+checkpointing,32",
        help=(
            "rows of TRL's batches, with `+checkpointing` behind them or without, separated by commas: "
            "what is no divisor is refused"
        ),
    )
    parser.add_argument(
        "--allocators", default="mimalloc,system", help="that every side runs under, one after the other"
    )
    parser.add_argument(
        "--trl-ppo",
        type=Path,
        metavar="FOLDER",
        help="where `pip install --no-deps --target FOLDER trl==1.12.0` put it",
    )
    parser.add_argument("--weights", choices=list(DTYPES), help=argparse.SUPPRESS)
    parser.add_argument("--out", type=Path, help="write the results as JSON")
    parser.add_argument("--part", choices=[PREFTUNE, TRL], help=argparse.SUPPRESS)
    parser.add_argument("--rows", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    return parser.parse_args()


def main() -> None:
    """Alternate the sides and print the table."""
    args = parse_args()
    if args.part:
        if args.part == PREFTUNE:
            hand_over(ours(args))
        elif args.method == "grpo":
            hand_over(trl(args))
        else:
            hand_over(trl_ppo.side(args, NEVER))
        return
    for setting in filter(None, args.trl.split(",")):
        if args.prompts * args.responses % int(setting.partition("+")[0]):
            raise SystemExit(
                f"--trl {setting}: a step has {args.prompts * args.responses} responses, no multiple of that"
            )
    data_file(args.data)
    args.precision = settled_precision(args.precision)
    with tempfile.TemporaryDirectory() as scratch:
        args.folder = Path(scratch)
        tokenizer, config = unpack(args.model, args.folder / "model")
        if args.method == "ppo":
            judge_of(args.folder, tokenizer)
        prompts = conversations(args.data, tokenizer, args.prompts * args.steps, args.long_prompts)
        (args.folder / "prompts.jsonl").write_text("".join(json.dumps({"prompt": one}) + "\n" for one in prompts))
        results = measure(args)
        show(results, args, config)
    if args.out:
        args.out.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
