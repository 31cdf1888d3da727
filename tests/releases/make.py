"""Make `NAME.tar.gz` beside this file: what a release leaves to the releases after it. `test_releases.py` then holds the promise.

    PYTHONPATH=CHECKOUT/src python tests/releases/make.py NAME

The release's own code makes a feedback project, a finished reward model, and runs that are killed half way. Then it continues copies of
them, and `expected.json` has the numbers that come out. Only public commands are used, and the functions behind the web app. All texts are
made up.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

BASE = "model=model prompts_per_step=2 keep_checkpoints=1 precision=fp32 threads=1 max_length=128 tokens_per_microbatch=256"
FOUR = f"{BASE} max_steps=4 save_every=2"
ROLLOUTS = "judge=rule.py:letters rollout.n=4 rollout.prompts=4 rollout.max_new_tokens=8 max_steps=6 save_every=3"
COMMANDS = {
    "reward": f"train reward data=pairs.jsonl output=reward lr=1e-2 {FOUR}",
    "sft": f"train sft data=chats.jsonl output=sft eval_fraction=0.2 lora.rank=1 {FOUR}",
    "dpo": f"train dpo data=pairs.jsonl output=dpo lr=1e-2 {FOUR}",
    "grpo": f"train grpo data=pairs.jsonl output=grpo lr=1e-2 {BASE} {ROLLOUTS}",
    "scores": "score pairs.jsonl --judge reward/final --precision fp32 --output scored.jsonl",
}
"""Settings that are not here have the release's defaults, which may change later."""
KILLED = {"sft": "step:kill:3", "dpo": "step:kill:4", "grpo": "step:kill:4"}
"""The last one between the two steps of a rollout."""
TIMINGS = ("seconds", "peak_memory", "sampled_tokens_per_second", "tokens_per_second")


def run(name: str, *, failpoint: str = "") -> int:
    """One of the commands, in a process of its own."""
    script = "import sys; from preftune.cli.main import run; sys.exit(run(sys.argv[1:]))"
    environment = {**os.environ, "PREFTUNE_FAILPOINT": failpoint, "PREFTUNE_KERNELS": "off", "PREFTUNE_CPU": "off"}
    return subprocess.run([sys.executable, "-c", script, *COMMANDS[name].split()], env=environment).returncode


def write_model(folder: Path) -> None:
    """A random model of 3,000 weights that reads bytes."""
    import torch
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    special = ["<unk>", "<s>", "<|end|>", "<|user|>", "<|assistant|>", "<|system|>"]
    vocabulary = {token: n for n, token in enumerate([*special, *sorted(pre_tokenizers.ByteLevel.alphabet())])}
    inner = Tokenizer(models.BPE(vocab=vocabulary, merges=[], unk_token="<unk>"))
    inner.pre_tokenizer, inner.decoder = (
        pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False),
        decoders.ByteLevel(),
    )
    names = {"unk_token": "<unk>", "bos_token": "<s>", "eos_token": "<|end|>", "pad_token": "<|end|>"}
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=inner, additional_special_tokens=special[3:], **names)
    tokenizer.chat_template = (
        "{% for m in messages %}{{ '<|' + m['role'] + '|>' + m['content'] + '<|end|>\n' }}{% endfor %}"
        "{% if add_generation_prompt %}{{ '<|assistant|>' }}{% endif %}"
    )
    torch.manual_seed(0)
    shape = {
        "hidden_size": 8,
        "intermediate_size": 8,
        "num_hidden_layers": 1,
        "num_attention_heads": 1,
        "num_key_value_heads": 1,
    }
    more = {
        "bos_token_id": 1,
        "eos_token_id": 2,
        "pad_token_id": 2,
        "tie_word_embeddings": True,
        "initializer_range": 0.5,
    }
    config = LlamaConfig(vocab_size=len(vocabulary), max_position_embeddings=256, **more, **shape)
    LlamaForCausalLM(config).save_pretrained(folder)
    tokenizer.save_pretrained(folder)


def write_data(folder: Path) -> None:
    """Pairs whose prompts are plain text, conversations of several turns, and a rule that scores."""
    (folder / "rule.py").write_text(
        "def letters(example, response):\n    return sum(map(str.isalpha, response.text))\n"
    )
    pairs = [{"prompt": f"What comes after {n}?", "chosen": f"It is {n + 1}.", "rejected": "Soup."} for n in range(10)]
    turn = lambda role, content: {"role": role, "content": content}
    chat = lambda n: [
        turn("user", f"Say {n}."),
        turn("assistant", f"{n}!"),
        turn("user", "Once more."),
        turn("assistant", f"{n}, {n}."),
    ]
    for name, rows in {"pairs": pairs, "chats": [{"messages": chat(n)} for n in range(12)]}.items():
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def write_feedback(folder: Path) -> None:
    """A project with a task of each kind, two annotators who disagree, an undo, a change and a skip; and its export."""
    from preftune.feedback import people
    from preftune.feedback.database import get_secret_key, open_database
    from preftune.feedback.new_items import Item, add_items, add_task
    from preftune.feedback.work import (
        assign_next_item,
        reopen_assignment,
        skip_item,
        submit_annotation,
        undo_last_action,
    )

    engine = open_database(str(folder))
    secret = get_secret_key(engine)
    account = lambda name: people.accept_invitation(
        engine, people.invite_person(engine, name, "annotator"), name, "made-up password"
    )
    first, second = (people.authenticate_session(engine, account(name)).id for name in ("annotator-1", "annotator-2"))
    two = [("4", "model one"), ("Four. It is 5.", "model two")]
    tasks = {
        "pair": (two, lambda n, item: {"choice": "ab"[item.shown.index(n)], "strength": "2"}),
        "rank": (two, lambda n, item: {f"rank_{place}": str(1 + (place + n) % 2) for place in range(2)}),
        "rate": (
            two,
            lambda n, item: {
                f"{name}_{place}": str(5 - n) for name in ("helpful", "honest", "harmless") for place in range(2)
            },
        ),
        "steps": (two[1:], lambda n, item: {"step_0": "-1" if n else "1"}),
        "spans": (two[1:], lambda n, item: {"passages_wrong": "It is 5."}),
        "write": ([], lambda n, item: {"text": f"It is {4 + n}."}),
        "edit": (two[:1], lambda n, item: {"text": f"{4 + n}."}),
    }
    for kind, (responses, form) in tasks.items():
        task = add_task(engine, f"Task {kind}", kind, overlap=2, guideline="Be *fair*.")
        add_items(engine, task, [Item(f"{n}. What is 2 + 2?", responses) for n in range(2)])
        for number, person in enumerate((first, second)):
            while item := assign_next_item(engine, person, secret, task):
                submit_annotation(
                    engine, person, item.assignment, form(number, item), f"{kind}-{person}-{item.assignment}", 5.0
                )
                last = item
    undo_last_action(engine, second)
    again = assign_next_item(engine, second, secret)
    submit_annotation(engine, second, again.assignment, {"text": "Four."}, "again", 5.0)
    submit_annotation(
        engine, second, reopen_assignment(engine, second, last.assignment).assignment, {"text": "Four!"}, "changed", 5.0
    )
    task = add_task(engine, "Task pair", "pair", overlap=2, guideline="Be *fair*.")
    add_items(engine, task, [Item("What is 3 + 3?", two)])
    skip_item(engine, first, assign_next_item(engine, first, secret, task).assignment, "both are wrong")
    engine.dispose()


def main(name: str) -> None:
    """Make everything in a new folder, and pack it."""
    here = Path(__file__).resolve().parent
    with tempfile.TemporaryDirectory() as place:
        folder = Path(place) / name
        folder.mkdir()
        os.chdir(folder)
        write_model(folder / "model")
        write_data(folder)
        assert run("reward") == 0
        for killed, failpoint in KILLED.items():
            assert run(killed, failpoint=failpoint) == -9, killed
        os.chdir(shutil.copytree(folder, Path(place) / "continued"))
        for killed in KILLED:
            assert run(killed) == 0, killed
        assert run("scores") == 0
        timed = lambda key: key.startswith(TIMINGS)
        rows = lambda file: [json.loads(line) for line in Path(file).read_text().splitlines()]
        plain = lambda row: {key: value for key, value in row.items() if not timed(key)}
        expected = {killed: [plain(row) for row in rows(f"{killed}/metrics.jsonl")] for killed in KILLED}
        expected["scores"] = [[response["score"] for response in row["responses"]] for row in rows("scored.jsonl")]
        os.chdir(folder)
        if name != "a55290e":  # it had no feedback projects
            from preftune.cli.main import run as command

            write_feedback(folder / "feedback")
            assert command(["feedback", "export", "exported.jsonl", "--project", "feedback"]) == 0
        shutil.rmtree(folder / "reward" / "checkpoints")
        for pattern in ("report.html", ".lock", "feedback.sqlite-*"):
            for file in folder.rglob(pattern):
                file.unlink()
        for manifest in folder.rglob("run.json"):
            manifest.write_text(
                manifest.read_text().replace(sys.executable, "python")
            )  # the place of this machine's Python
        (folder / "expected.json").write_text(json.dumps({"commands": COMMANDS, **expected}, indent=1))
        with tarfile.open(here / f"{name}.tar.gz", "w:gz") as archive:
            archive.add(folder, name, filter=anonymous)


def anonymous(file: tarfile.TarInfo) -> tarfile.TarInfo:
    """The file without who made it, and when."""
    file.uid = file.gid = file.mtime = 0
    file.uname = file.gname = ""
    return file


if __name__ == "__main__":
    main(sys.argv[1])
