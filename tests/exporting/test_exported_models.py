"""A trained model leaves in each form that others run."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
import torch
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoTokenizer

import preftune
from preftune.errors import UserError
from tests import tiny
from tests.exporting.test_to_gguf import save


@pytest.fixture
def adapter(tmp_path: Path) -> Path:
    """A LoRA adapter on a tiny model, whose base has been moved to the folder `base`."""
    save(tmp_path / "base")
    torch.manual_seed(1)
    adapted = get_peft_model(
        AutoModelForCausalLM.from_pretrained(tmp_path / "base"), LoraConfig(r=2, init_lora_weights=False)
    )
    adapted.save_pretrained(tmp_path / "adapter")
    return tmp_path / "adapter"


def test_an_adapter_is_merged_into_the_file(adapter: Path, tmp_path: Path) -> None:
    written = preftune.export(adapter, tmp_path / "out", quantize="f32")
    assert written.path == tmp_path / "out" / "adapter-f32.gguf" and written.left == ""
    assert (tmp_path / "out" / "Modelfile").read_text().startswith("FROM ./adapter-f32.gguf\n")
    merged = preftune.export(adapter, tmp_path / "merged", to="merged").path
    back = AutoModelForCausalLM.from_pretrained(
        tmp_path / "out", gguf_file="adapter-f32.gguf", dtype=torch.float32
    ).state_dict()
    whole, base = load_file(merged / "model.safetensors"), load_file(tmp_path / "base" / "model.safetensors")
    assert all(torch.allclose(back[key], whole[key], atol=1e-6) for key in whole)
    assert not torch.allclose(
        whole["model.layers.0.self_attn.q_proj.weight"], base["model.layers.0.self_attn.q_proj.weight"], atol=1e-3
    )


def test_a_type_that_only_llama_cpp_makes_leaves_its_command(tmp_path: Path) -> None:
    save(tmp_path / "mine" / "final")
    written = preftune.export(tmp_path / "mine", tmp_path / "my model", quantize="Q4_K_M")
    folder = f"{tmp_path}/my model"
    assert written.path == Path(folder, "mine-f16.gguf") and written.path.is_file()
    assert written.left.endswith(f"llama-quantize '{folder}/mine-f16.gguf' '{folder}/mine-q4_k_m.gguf' Q4_K_M")


def test_the_adapter_of_a_run_names_its_base_as_others_find_it(adapter: Path, tmp_path: Path) -> None:
    final = save_run(tmp_path / "mine", "Qwen/Qwen3-0.6B", adapter)
    written = preftune.export(final.parent, tmp_path / "out", to="adapter")
    assert (
        json.loads((tmp_path / "out" / "adapter_config.json").read_text())["base_model_name_or_path"]
        == "Qwen/Qwen3-0.6B"
    )
    assert written.left == "" and (tmp_path / "out" / "adapter_model.safetensors").is_file()
    final = save_run(tmp_path / "other", str(tmp_path / "base"), adapter)
    assert str(tmp_path / "base") in preftune.export(final, tmp_path / "out2", to="adapter").left


def save_run(folder: Path, start: str, adapter: Path) -> Path:
    """The final model of a run that began from `start`."""
    from tests.app.test_runs import make_run

    make_run(folder, steps=1)
    run = json.loads((folder / "run.json").read_text())
    run["config"]["model"] = start
    (folder / "run.json").write_text(json.dumps(run))
    tiny.save(folder / "final")
    shutil.copytree(adapter, folder / "final" / "adapter")
    return folder / "final"


def test_nothing_is_written_over_a_folder_with_files(tmp_path: Path) -> None:
    save(tmp_path / "m")
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "notes.txt").write_text("mine")
    with pytest.raises(UserError, match="has files in it"):
        preftune.export(tmp_path / "m", tmp_path / "full", to="merged")
    assert [file.name for file in (tmp_path / "full").iterdir()] == ["notes.txt"]


def test_few_facts_become_a_part_of_the_model(tmp_path: Path) -> None:
    """Programs that search nothing then read all of them, unless a conversation has a system turn of its own."""
    save(tmp_path / "m")
    price = 'The "large" bag \N{BEVERAGE BOX} costs 4 euros.\n\nIt is {{ green }}.'
    (tmp_path / "prices.md").write_text(price)
    preftune.export(tmp_path / "m", tmp_path / "ollama", facts=tmp_path / "prices.md")
    merged = preftune.export(tmp_path / "m", tmp_path / "plain", to="merged", facts=tmp_path / "prices.md").path
    asked = lambda *turns: AutoTokenizer.from_pretrained(merged).apply_chat_template(
        [*turns, {"role": "user", "content": "Hi"}], tokenize=False
    )
    told = price.replace("\n\n", "\n")
    assert told in asked() and told not in asked({"role": "system", "content": "Be brief."})
    assert told.replace("{{", '{{ "{{" }}') in (tmp_path / "ollama" / "Modelfile").read_text()
    (tmp_path / "prices.md").write_text(price * 200)
    for form, why in (("gguf", "fit before each conversation"), ("adapter", "an adapter cannot include documents")):
        with pytest.raises(UserError, match=why):
            preftune.export(tmp_path / "m", tmp_path / "no", to=form, facts=tmp_path / "prices.md")  # type: ignore[arg-type]


@pytest.mark.parametrize(("tools", "said"), [("", False), ("{% if tools %}{{ tools | tojson }}{% endif %}", True)])
def test_who_exports_a_model_with_tools_reads_that_ollama_shows_none(tools: str, said: bool, tmp_path: Path) -> None:
    save(tmp_path / "final")
    (tmp_path / "final" / "chat_template.jinja").write_text(tools + tiny.TEMPLATE)
    assert ("Ollama will show no tools" in preftune.export(tmp_path / "final", tmp_path / "out").left) == said
