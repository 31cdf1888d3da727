"""The Python API as a library: loaded models in and out, `datasets`, static typing, and the generated reference."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import datasets
import peft
import pytest
import torch
from transformers import AutoModelForCausalLM, LlamaForCausalLM, LlamaForSequenceClassification

import preftune
from docs import generate
from preftune import extend
from preftune.api.in_memory import cache_loaded_models
from preftune.training.learner import Learner
from tests import tiny

ROOT = Path(__file__).parents[2]
ROWS = [{"prompt": f"Say {n}", "chosen": f"yes {n}", "rejected": "no"} for n in range(8)]
SETTINGS: dict[str, Any] = {
    "data": ROWS,
    "max_length": 96,
    "tokens_per_microbatch": 256,
    "prompts_per_step": 4,
    "lr": 1e-2,
    "precision": "fp32",
    "threads": 1,
}
INPUT_IDS = torch.arange(10, 22).unsqueeze(0)


@pytest.fixture(autouse=True)
def empty_working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("preftune.api.training.write_report", lambda folder: None)  # it takes seconds


def copy_weights(model: Any) -> dict[str, torch.Tensor]:
    return {name: tensor.clone() for name, tensor in model.state_dict().items()}


def assert_same_weights(model: Any, expected: dict[str, torch.Tensor]) -> None:
    torch.testing.assert_close(dict(model.state_dict()), expected, rtol=0, atol=0)


def cache_model(model: Any, tokenizer: Any = None) -> str:
    (folder,) = cache_loaded_models(model, tokenizer=tokenizer or tiny.tokenizer())
    return str(folder)


# --- loaded models


def test_a_loaded_model_trains_like_its_folder_and_is_not_changed() -> None:
    model = tiny.model()
    weights = copy_weights(model)
    config = model.config.to_dict()
    run = preftune.train("dpo", model=model, tokenizer=tiny.tokenizer(), output="loaded", **SETTINGS)
    from_folder = preftune.train("dpo", model=tiny.save(Path("tiny")), output="folder", **SETTINGS)

    trained, tokenizer = run.to_transformers()
    assert type(trained) is LlamaForCausalLM
    assert tokenizer.get_vocab() == tiny.tokenizer().get_vocab()
    assert_same_weights(trained, copy_weights(from_folder.to_transformers()[0]))
    assert not torch.equal(trained(INPUT_IDS).logits, model(INPUT_IDS).logits)
    assert_same_weights(model, weights)
    assert model.config.to_dict() == config


def test_an_interrupted_run_resumes_with_a_newly_loaded_model(monkeypatch: pytest.MonkeyPatch) -> None:
    def train(output: str) -> preftune.Run:
        return preftune.train("dpo", model=tiny.model(), tokenizer=tiny.tokenizer(), output=output, **SETTINGS)

    step = Learner.step
    steps = []

    def interrupt_second_step(learner: Learner, records: Any, index: int, *arguments: Any, **options: Any) -> Any:
        steps.append(index)
        if steps == [0, 1]:
            signal.raise_signal(signal.SIGINT)
        return step(learner, records, index, *arguments, **options)

    monkeypatch.setattr(Learner, "step", interrupt_second_step)
    with pytest.raises(KeyboardInterrupt):
        train("resumed")
    resumed = train("resumed")
    assert steps == [0, 1, 1]  # only the interrupted step is repeated
    assert_same_weights(resumed.to_transformers()[0], copy_weights(train("whole").to_transformers()[0]))


def test_the_cached_folder_depends_only_on_the_content() -> None:
    folder = cache_model(tiny.model())
    used_tokenizer = tiny.tokenizer()
    used_tokenizer(["a", "a b c"], padding=True, truncation=True, max_length=4)
    assert cache_model(tiny.model(), used_tokenizer) == folder
    assert cache_model(tiny.model(seed=1)) != folder
    assert cache_model(tiny.model(), tiny.tokenizer(template=None)) != folder
    assert not list(Path(folder).parent.glob(".tmp-*"))


def test_a_peft_model_is_merged_into_a_copy() -> None:
    model = peft.get_peft_model(
        tiny.model(), peft.LoraConfig(r=2, target_modules="all-linear", init_lora_weights=False)
    )
    weights = copy_weights(model)
    logits = model(INPUT_IDS).logits
    merged = AutoModelForCausalLM.from_pretrained(cache_model(model))
    torch.testing.assert_close(merged(INPUT_IDS).logits, logits, rtol=1e-3, atol=1e-4)
    assert not torch.allclose(tiny.model()(INPUT_IDS).logits, logits, atol=1e-2)
    assert_same_weights(model, weights)


def test_sample_and_evaluate_take_loaded_models() -> None:
    folder = tiny.save(Path("tiny"))
    reference_folder = tiny.save(Path("reference"), seed=1)
    loaded: dict[str, Any] = {"model": tiny.model(), "tokenizer": tiny.tokenizer()}
    sampling: dict[str, Any] = {"prompts": ROWS[:2], "n": 2, "max_new_tokens": 4, "precision": "fp32"}
    assert preftune.sample(**loaded, **sampling).rows() == preftune.sample(folder, **sampling).rows()
    evaluation = preftune.evaluate(**loaded, data=ROWS, reference=tiny.model(seed=1))
    assert repr(evaluation) == repr(preftune.evaluate(folder, ROWS, reference=reference_folder))


def test_unusable_models_and_tokenizers_are_rejected() -> None:
    tokenizer = tiny.tokenizer()
    prompt_tuning = peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2)
    with_injected_adapter = tiny.model()
    with_injected_adapter.add_adapter(peft.LoraConfig(r=2))
    cases: list[tuple[Any, Any, str]] = [
        (tiny.model(), None, "needs its tokenizer"),
        ("smollm2", tokenizer, "only be given with a loaded model"),
        (tiny.model(), "smollm2", "not a tokenizer"),
        (torch.nn.Linear(1, 1), tokenizer, "not a transformers or peft model"),
        (tiny.model().to("meta"), tokenizer, "quantized or offloaded"),
        (peft.get_peft_model(tiny.model(), prompt_tuning), tokenizer, "PROMPT_TUNING cannot be merged"),
        (with_injected_adapter, tokenizer, "added by transformers"),
    ]
    for model, given_tokenizer, message in cases:
        with pytest.raises(preftune.UserError, match=message):
            preftune.train("dpo", model=model, tokenizer=given_tokenizer, output="run", **SETTINGS)
    assert not Path("run").exists()


@pytest.mark.parametrize("lora", [None, {"rank": 2}])
@pytest.mark.parametrize("method", ["dpo", "reward"])
@pytest.mark.usefixtures("auto_means_fp32")
def test_to_transformers_gives_the_same_outputs_as_the_run(method: str, lora: dict[str, int] | None) -> None:
    run = preftune.train(method, model=tiny.model(), tokenizer=tiny.tokenizer(), output="run", lora=lora, **SETTINGS)
    model, _ = run.to_transformers()
    assert model.config._attn_implementation == "sdpa"
    policy = preftune.load_policy(tiny.save(Path("tiny")) if method == "reward" else run, precision="fp32")
    (example,) = preftune.read([{"prompt": "Say 1", "completion": "yes"}])
    (record,) = policy.responder.tokenizer.tokenize([example], None).tokenized
    input_ids = torch.tensor([[*record.prompt, *record.responses[0]]])
    logits = model(input_ids).logits.detach()
    if method == "reward":
        assert type(model) is LlamaForSequenceClassification
        assert logits.item() == pytest.approx(run.model().score("Say 1", "yes"), abs=1e-3)
    else:
        assert type(model) is LlamaForCausalLM
        logprobs = logits[0, :-1].log_softmax(-1).gather(1, input_ids[0, 1:, None])[len(record.prompt) - 1 :]
        assert logprobs.sum().item() == pytest.approx(policy.logprob("Say 1", "yes"), abs=1e-3)


# --- datasets


def test_records_convert_to_a_dataset_in_trl_format() -> None:
    dataset = preftune.read(ROWS).to_dataset("trl")
    assert isinstance(dataset, datasets.Dataset)
    assert dataset.select_columns(["prompt", "chosen", "rejected"]).to_list() == ROWS


def test_a_dataset_keeps_fields_that_only_some_records_have() -> None:
    rows = [
        {"prompt": "a", "responses": [{"text": "b", "score": 1.0}]},
        {"prompt": "c\u2028d", "responses": [{"text": "e", "finished": False}], "reference_answer": "f"},
    ]
    records = preftune.read(rows)
    dataset = records.to_dataset()
    assert list(dataset["reference_answer"]) == [None, "f"]
    assert preftune.read(dataset).examples == records.examples


def test_mixed_prompt_types_get_an_error_with_a_fix_that_works() -> None:
    conversation = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "c"}]
    rows = [{"prompt": prompt, "responses": [{"text": "b"}]} for prompt in ("a", conversation)]
    records = preftune.read(rows)
    with pytest.raises(preftune.UserError, match="trl-messages"):
        records.to_dataset()
    assert len(records.to_dataset("trl-messages")) == 2


# --- typing and reference


def test_extend_is_available_after_importing_only_preftune() -> None:
    code = "import preftune, pydoc; print(pydoc.render_doc(preftune.extend.Outputs))"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert "class Outputs" in result.stdout


@pytest.mark.long
def test_the_examples_pass_mypy_strict_and_a_misspelt_name_does_not(pytestconfig: pytest.Config) -> None:
    """Checks from outside the package: mypy finds it on `sys.path`, where it requires `py.typed`."""
    for page, script in (("README.md", "readme.py"), ("docs/python.md", "guide.py")):
        examples = re.findall(
            r"^```python\n(.*?)^```", (ROOT / page).read_text(encoding="utf-8"), re.DOTALL | re.MULTILINE
        )
        assert examples
        Path(script).write_text("\n".join(examples), encoding="utf-8")
    mistakes = ["import preftune", "preftune.extend.Outputs", "preftune.trian", "preftune.Run('run').model().repyl"]
    Path("mistakes.py").write_text("\n".join(mistakes))
    Path("mypy.ini").write_text("[mypy]\n[mypy-pandas.*]\nignore_missing_imports = True\n")  # pandas ships no types
    command = [sys.executable, "-m", "mypy", "--strict", "--cache-dir", str(pytestconfig.cache.mkdir("mypy"))]
    environment = {**os.environ, "PYTHONPATH": str(Path(preftune.__file__).parents[1]), "MYPYPATH": ""}
    result = subprocess.run(
        [*command, "readme.py", "guide.py", "mistakes.py"], capture_output=True, text=True, env=environment
    )
    errors = re.findall(r"^(\S+): error: .*\[([\w-]+)\]$", result.stdout, re.MULTILINE)
    assert errors == [("mistakes.py:3", "attr-defined"), ("mistakes.py:4", "union-attr")], result.stdout + result.stderr


def test_the_api_reference_is_current() -> None:
    page = (ROOT / generate.API_PAGE).read_text(encoding="utf-8")
    assert page == generate.render_api_page(), "run: python -m docs.generate"


def test_the_api_reference_has_every_public_name_with_its_docstring() -> None:
    page = generate.render_api_page()
    for module in (preftune, extend):
        for name in module.__all__:
            assert f"### `{module.__name__}.{name}`\n" in page
    assert "preftune.train(\n    method: str | None = None,\n    /,\n    *,\n" in page
    assert "- `tokenizer`: The tokenizer of a loaded model.\n" in page
    assert "Run.to_transformers() -> " in page
    assert "- `final: Path` Folder of the final model" in page
    assert page.count("Policy.logprob(") == 1  # overloads are left out
