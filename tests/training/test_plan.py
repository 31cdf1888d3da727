"""What a run will take: the same bytes as real tensors take, and settings that fit."""

from __future__ import annotations

import json
import weakref
from pathlib import Path
from typing import Any

import pytest
import torch

from preftune.cli.main import resolve_arguments, run
from preftune.config.run import LoraConfig, RunConfig
from preftune.data.packing.batch import collate
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example, Message, Response
from preftune.distributed.world import Processes
from preftune.errors import UserError, is_out_of_memory
from preftune.methods import METHODS
from preftune.models import load
from preftune.models.cpu import COMPILED
from preftune.models.load import locate_model
from preftune.models.open import open_policy
from preftune.models.policy import LanguageModel
from preftune.training import memory
from preftune.training import plan as module
from preftune.training.learner import Learner, LearningRateSchedule
from preftune.training.memory import AllocationTracker, estimate_memory, make_typical_records
from preftune.training.optimizer import make_optimizer_from_config
from preftune.training.plan import GIB, describe_gpu_machine, find_fitting_settings
from preftune.training.reference import make_reference
from preftune.training.setup import load_trainable_model
from tests import tiny, tiny_images
from tests.training import runs
from tests.training.online import small
from tests.training.runs import LORA, command

RECORDS = [tiny.record(60, (50, 70), seed=1), tiny.record(40, (80,), seed=2)]


@pytest.mark.long
@pytest.mark.parametrize("words", [(), (*LORA, "gradient_checkpointing=true", "precision=bf16")])
def test_activations_are_those_of_real_tensors(
    words: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Eight real layers beside what two and four without data say of eight."""
    folder = tiny.save(tmp_path / "model", num_hidden_layers=8, hidden_size=64, intermediate_size=192)
    _, config = resolve_arguments(command("sft", folder, tmp_path / "run", *words))
    same_as_real_tensors(config, RECORDS, monkeypatch)


@pytest.mark.long
@pytest.mark.parametrize("kind", tiny_images.FAMILIES)
def test_a_model_that_reads_images_is_planned_with_them(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tiny_images.save(tmp_path / "model", kind)
    image = tiny_images.picture(tmp_path / "red.png", "red")
    example = Example(
        (Message("user", "Hi<image>!", {"images": [image]}),), (Response("A long answer"), Response("No"))
    )
    _, config = resolve_arguments(command("sft", folder, tmp_path / "run"))
    (record,) = load.load_tokenizer(locate_model(str(folder))).tokenize([example], None).tokenized
    assert record.images is not None
    same_as_real_tensors(config, [record] * 3, monkeypatch)


def same_as_real_tensors(config: RunConfig, records: list[TokenizedRecord], monkeypatch: pytest.MonkeyPatch) -> None:
    """What is planned is what the model of the config takes."""
    monkeypatch.setattr(COMPILED, "on", False)
    monkeypatch.setattr("preftune.training.memory.cpu_kernels_enabled", lambda: False)
    monkeypatch.setattr("preftune.models.cpu.layers.cpu_kernels_enabled", lambda: False)
    compute, folder = torch.bfloat16 if config.precision == "bf16" else torch.float32, config.model
    found = estimate_memory(config, records, compute, on_cpu=True)
    model = open_policy(
        str(folder), compute=compute, lora=config.lora, recompute_activations=config.gradient_checkpointing
    ).train()
    model.backbone.proven = True  # else the first batch is read more than once
    parameters = list(model.parameters())
    for parameter in parameters:
        parameter.grad = torch.zeros_like(parameter) if parameter.requires_grad else None
    monkeypatch.setattr(
        COMPILED, "stand_ins", {"attention": memory._attention_stub}
    )  # as much as FlexAttention keeps on a GPU
    with AllocationTracker() as ledger:
        model(collate(records).predicting).sum().backward()
    assert found.parts["activations"] == pytest.approx(max(ledger.peaks.values()), rel=0.1)
    assert found.parts["weights"] == sum(p.nbytes for p in parameters)
    assert found.parts["gradients"] == sum(p.nbytes for p in parameters if p.requires_grad)


@pytest.mark.long
def test_a_larger_teacher_is_planned_as_it_is_loaded(tmp_path: Path) -> None:
    place = small.place(tmp_path / "place")
    teacher = tiny.save(tmp_path / "teacher", num_hidden_layers=7, hidden_size=64)
    with small.opened(place, tmp_path / "run", "distill", "judge=none", "eval_fraction=0", f"teacher={teacher}") as run:
        loaded = run.run.teachers[""].reference.model  # type: ignore[attr-defined]
        planned = estimate_memory(run.config, RECORDS, torch.float32, on_cpu=True).parts["teacher"]
    assert planned == sum(p.nbytes for p in loaded.parameters())


@pytest.mark.long
def test_the_peak_of_many_layers_is_known_from_few(tmp_path: Path) -> None:
    """With few layers the logits are the peak. What each layer adds must not overtake them unseen."""
    shape = {"hidden_size": 128, "intermediate_size": 1024, "vocab_size": 4096}
    folder = tiny.save(tmp_path / "model", num_hidden_layers=24, **shape)
    _, config = resolve_arguments(command("sft", folder, tmp_path / "run", "gradient_checkpointing=true"))
    source = locate_model(str(folder))
    highest = lambda size: max(value for name, value in size.items() if name.startswith("peak in"))
    predicted = memory._extrapolate_sizes(config, source, RECORDS, torch.bfloat16, False)
    whole = memory._trace_microbatch(config, load.read_config(source), RECORDS, torch.bfloat16, False)
    assert highest(predicted) == pytest.approx(highest(whole), rel=0.01)


@pytest.mark.long
@pytest.mark.parametrize("words", [("dpo", *LORA), ("reward", "gradient_checkpointing=true")], ids=" ".join)
def test_a_step_takes_what_is_planned(words: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """All tensors of a real step of two micro-batches, with reference, clipping and optimizer, beside the sum of the parts."""
    monkeypatch.setattr(COMPILED, "on", False)
    monkeypatch.setattr("preftune.training.memory.cpu_kernels_enabled", lambda: False)
    monkeypatch.setattr("preftune.models.cpu.layers.cpu_kernels_enabled", lambda: False)
    folder, world, method = (
        tiny.save(tmp_path / "model", num_hidden_layers=8, hidden_size=128, vocab_size=4096),
        Processes(torch.device("cpu")),
        METHODS[words[0]],
    )
    _, config = resolve_arguments(command(words[0], folder, tmp_path / "run", *words[1:]))
    planned = estimate_memory(config, RECORDS, torch.float32, on_cpu=True)
    model = load_trainable_model(method.loss, config, locate_model(str(folder)), torch.float32, world.device)
    learner = Learner(
        method.loss,
        config.method,
        model,
        world,
        sum(record.tokens for record in RECORDS),
        schedule=LearningRateSchedule(1e-3, 10),
    )
    weights = sum(p.nbytes for p in model.parameters())
    if method.reference(config.method):
        learner.reference = make_reference(config, model, learner.parameters, world)  # type: ignore[arg-type]
    monkeypatch.setattr(COMPILED, "stand_ins", {"attention": memory._attention_stub})
    with AllocationTracker() as ledger:
        learner.optimizer = make_optimizer_from_config(config, learner.parameters, learner.lr_scale)
        learner.step(2 * RECORDS, 0)
    taken = weights + planned.parts.get("reference model", 0) + max(ledger.peaks.values())
    assert planned.total == pytest.approx(taken, rel=0.1)


@pytest.mark.long
def test_ppo_has_a_critic_of_its_own(tmp_path: Path) -> None:
    """As much again as the policy takes: weights, gradients and two averages."""
    place = small.place(tmp_path, num_hidden_layers=8)
    with small.opened(place, tmp_path / "run", "ppo") as run:
        critic = run.learner.actor.critic
        taken = sum(p.nbytes * (4 if p.requires_grad else 1) for p in critic.parameters())
        planned = estimate_memory(run.config, RECORDS, torch.float32, on_cpu=True).parts["critic"]
    assert planned == pytest.approx(taken, rel=0.1)
    alone = ("method.critic=shared", "method.kl=0", "watch_reference=false")
    with small.opened(place, tmp_path / "shared", "ppo", *alone) as run:
        assert (
            not {"critic", "reference model"}
            & estimate_memory(run.config, RECORDS, torch.float32, on_cpu=True).parts.keys()
        )
        assert run.learner.actor.critic is run.learner.reference is None


def test_the_ledger_forgets_tensors_that_are_gone() -> None:
    with AllocationTracker() as ledger:
        kept = torch.zeros(1000)
        for _ in range(3):
            gone = weakref.ref(torch.ones(500) + 1)
        assert gone() is None and ledger.now == kept.nbytes
    assert max(ledger.peaks.values()) == kept.nbytes + 2 * 500 * 4


@pytest.fixture
def large(tmp_path: Path) -> Any:
    """A config of DPO on a model with 0.4 billion parameters, of which only the config exists."""
    from transformers import AutoConfig

    sizes = {
        "hidden_size": 2048,
        "intermediate_size": 8192,
        "num_hidden_layers": 4,
        "num_attention_heads": 16,
        "vocab_size": 32000,
    }
    AutoConfig.for_model("llama", **sizes).save_pretrained(tmp_path / "model")
    words = ["tokens_per_microbatch=1024", "max_length=256"]
    return resolve_arguments(["dpo", f"model={tmp_path / 'model'}", "data=none", f"output={tmp_path / 'run'}", *words])[
        1
    ]


@pytest.mark.long
def test_the_nearest_settings_that_fit_change_little_at_first(large: Any) -> None:
    changes = []
    for size in (8.6, 3.5):
        found = find_fitting_settings(
            large, describe_gpu_machine(1, size, None), make_typical_records(large), (size - 1) * GIB
        )
        assert found is not None and found[1].total <= (size - 1) * GIB
        changes.append(found[0])
    assert changes[0] and set(changes[0]) <= {"tokens_per_microbatch", "gradient_checkpointing", "cache_reference"}
    assert "lora.rank" in changes[-1]
    assert (
        find_fitting_settings(large, describe_gpu_machine(1, 1.5, None), make_typical_records(large), 0.1 * GIB) is None
    )


def test_eight_gpus_hold_a_part_each(large: Any) -> None:
    config = large.model_copy(update={"shard": "full"})
    alone, divided = (
        module.estimate_process_memory(config, describe_gpu_machine(n, 24, None), make_typical_records(config))
        for n in (1, 8)
    )
    assert divided.parts["optimizer state"] == alone.parts["optimizer state"] / 8
    assert divided.total < alone.total


@pytest.mark.long
def test_several_gpus_share_a_long_text_that_one_has_no_room_for(large: Any) -> None:
    long = {
        "max_length": 8192,
        "tokens_per_microbatch": 8192,
        "gradient_checkpointing": True,
        "cache_reference": True,
        "shard": "full",
    }
    config, machine = large.model_copy(update=long), describe_gpu_machine(4, 24, None)
    planned = lambda n: module.estimate_process_memory(
        config.model_copy(update={"sequence_parallel": n}), machine, make_typical_records(config)
    )
    alone, shared = planned(1), planned(4)
    assert shared.parts["activations"] < 0.4 * alone.parts["activations"] and shared.operations == pytest.approx(
        alone.operations, rel=0.05
    )
    found = find_fitting_settings(config, machine, make_typical_records(config), 1.01 * shared.total)
    assert found is not None and found[0] == {"sequence_parallel": "4"}


@pytest.mark.long
def test_an_adapter_is_copied_where_a_copy_fits(large: Any) -> None:
    """More than half of the memory, but to gather the frozen weights for each micro-batch would take longer than the work."""
    config = large.model_copy(update={"lora": LoraConfig.model_validate({}), "tokens_per_microbatch": large.max_length})
    alone = module.estimate_process_memory(config, describe_gpu_machine(1, 24, None), make_typical_records(config))
    fits, short = (
        module.estimate_process_memory(
            config, describe_gpu_machine(8, 1 + alone.total / GIB / share, None), make_typical_records(config)
        )
        for share in (0.8, 0.9)
    )
    assert fits.parts == alone.parts and "gathered layers" in short.parts
    assert memory.lora_replica_fits(config, torch.bfloat16, torch.device("cpu"))
    assert not memory.lora_replica_fits(large, torch.bfloat16, torch.device("cpu")), (
        "without an adapter all weights are divided"
    )


@pytest.mark.long
def test_the_command_says_whether_it_fits(tiny_llama: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    words = command("dpo", tiny_llama, tmp_path / "run")
    assert run(["plan", *words]) == 0
    shown = capsys.readouterr().out
    assert "reference model" in shown and "It fits." in shown and "for 6 steps" in shown
    assert run(["plan", *words, "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["fits"] and found["change"] == {} and f"for {found['steps']} steps" in shown
    assert run(["plan", *words, "gpus=2", "gpu_memory=1"]) == 2
    assert "It does not fit" in capsys.readouterr().out
    assert run(["plan", *words, "gpus=1", "gpu_memory=80"]) == 0
    assert "About 0.01 s a step, 0:01 for 6 steps" in capsys.readouterr().out  # never 0
    assert run(["plan", *words, "gpus=2"]) == 2
    assert "gpu_memory=80" in capsys.readouterr().err


# ---- running out of memory is one line that says what to change, and loses no completed step


def exhaust(*args: Any) -> None:
    """What torch itself raises where memory runs out."""
    torch.empty(2**58)


@pytest.mark.long
@pytest.mark.parametrize("batches", [0, 7])
def test_the_last_completed_step_is_saved_and_the_run_goes_on_from_it(
    batches: int, tiny_llama: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    words = lambda name: command("sft", tiny_llama, tmp_path / name, "save_every=100")
    assert runs.train(words("whole")) == 0
    forward, read = LanguageModel.forward, 0

    def with_little_memory(self: LanguageModel, batch: Any) -> Any:
        nonlocal read
        if COMPILED.stand_ins is not None:  # the advice afterwards is planned without data
            return forward(self, batch)
        read += torch.is_grad_enabled()
        if read > batches:
            exhaust()
        return forward(self, batch)

    with monkeypatch.context() as patched:
        patched.setattr(LanguageModel, "forward", with_little_memory)
        with pytest.raises(
            UserError, match=r"step \d+, which is saved. Run the same command again with gradient_checkpointing=true"
        ):
            runs.train(words("run"))
    assert list((tmp_path / "run" / "checkpoints").glob("step-*"))
    assert runs.train(words("run")) == 0
    runs.assert_same(tmp_path / "run", tmp_path / "whole", last_only=True)


def test_other_errors_are_no_lack_of_memory() -> None:
    with pytest.raises(RuntimeError) as raised:
        exhaust()
    assert is_out_of_memory(raised.value) and is_out_of_memory(MemoryError())
    assert not is_out_of_memory(RuntimeError("mat1 and mat2 shapes cannot be multiplied")) and not is_out_of_memory(
        ValueError("out of memory")
    )
