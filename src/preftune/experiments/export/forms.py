"""The export formats: a GGUF file, a merged Hugging Face folder, or the LoRA adapter alone."""

from __future__ import annotations

import json
import shlex
import shutil
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import get_args

from preftune.config.choices import Form
from preftune.data.facts import open_facts
from preftune.data.held_out import pass_on
from preftune.data.packing.chat import ChatTokenizer
from preftune.errors import UserError
from preftune.experiments.export.architectures import architecture
from preftune.experiments.export.ollama import modelfile
from preftune.experiments.export.write import TYPES, write_gguf
from preftune.language import t
from preftune.models import load
from preftune.models.adapters import BASE, CONFIG, base_name, is_adapter
from preftune.models.open import open_policy, open_reward_model
from preftune.models.save import save_model
from preftune.runs.card import base_model, final_model
from preftune.runs.console import progress_console
from preftune.runs.directory import RunDirectory
from preftune.runs.durable import replace_file
from preftune.runs.other_programs import name_of
from preftune.sampling.responder import plain_folder

BY_LLAMA_CPP = (
    "q2_k", "q3_k_s", "q3_k_m", "q3_k_l", "q4_k_s", "q4_k_m", "q5_k_s", "q5_k_m", "q6_k", "iq4_nl", "iq4_xs",
)  # fmt: skip
"""Quantization types that only llama.cpp can produce."""
MOST_FACTS = 1500
"""Maximum tokens of embedded documents. The exported model reads all of them at the start of each conversation."""


@dataclass(frozen=True)
class Exported:
    """The result of an export."""

    path: Path
    """The GGUF file, or the folder."""
    left: str = ""
    """Remaining steps and caveats for the user, if any."""


def write(model: str | Path, folder: Path, to: Form, kind: str, facts: str | Path | None = None) -> Exported:
    """Export a model in the format `to`. `kind` is the quantization type of a GGUF file.

    The documents in `facts` are embedded in the chat template, at the start of each conversation.
    """
    if to not in get_args(Form):
        raise UserError(
            t("there is no form {to!r}", to), where="to", fix=t("Choose {names}.", ", ".join(get_args(Form)))
        )
    if kind not in (*TYPES, *BY_LLAMA_CPP):
        raise UserError(
            t("there is no type {name!r}", kind),
            where="quantize",
            fix=t("Choose {names}.", ", ".join((*TYPES, *BY_LLAMA_CPP))),
        )
    if to != "gguf" and kind != "f16":
        progress_console().print(
            t("`quantize` has no effect with to={to}: it is for GGUF files.", to), style="yellow", markup=False
        )
    path = Path(model).expanduser()
    location = str(final_model(path)) if path.is_dir() else str(model)
    if to == "adapter" and facts:
        raise UserError("an adapter alone holds no facts", where="facts", fix="Export the model as gguf or merged.")
    if to == "adapter":
        exported = _adapter(Path(location), folder)
    elif to == "merged":
        exported = _merged(load.locate(location), folder, facts)
    else:
        exported = _gguf(load.locate(location), folder, name_of(location), kind, facts)
    pass_on(Path(location), folder)
    return exported


def _gguf(source: load.ModelSource, folder: Path, name: str, kind: str, documents: str | Path | None) -> Exported:
    if load.is_reward_model(source):
        fix = "`--to merged` writes a folder, which transformers and vLLM read."
        raise UserError(
            "this is a reward model, and a GGUF file is for models that write text", where=source.name, fix=fix
        )
    base = source
    while base.base is not None:
        base = base.base
    config = load.read_config(base.plain)
    architecture(config.get_text_config(), source.name)  # fail early, before the slow adapter merge
    written_kind = kind if kind in TYPES else "f16"
    file = folder / f"{name}-{written_kind}.gguf"
    tokenizer = _tokenizer(source, documents)
    console = progress_console()
    with tempfile.TemporaryDirectory(prefix="preftune-") as scratch:
        plain = plain_folder(source, tokenizer, Path(scratch))
        write_gguf(Path(plain), tokenizer, file, written_kind, name, console)
    modelfile_text = modelfile(tokenizer, file.name)
    replace_file(folder / "Modelfile", modelfile_text.encode())
    notes: list[str] = []
    if tokenizer.has_template and tokenizer.template.shows_tools and ".Tools" not in modelfile_text:
        notes.append(
            "Ollama will show no tools to this model. With tools, run the file with llama.cpp: "
            "`llama-server --jinja -m FILE`."
        )
    if config.get_text_config() is not config:
        notes.append("The file has the model's part for text. It reads no images.")
    requested_file = folder / f"{name}-{kind}.gguf"
    if requested_file != file:
        command = f"llama-quantize {shlex.quote(str(file))} {shlex.quote(str(requested_file))} {kind.upper()}"
        notes.append(f"llama.cpp makes the {kind} file of it:\n  {command}")
    return Exported(file, "\n".join(notes))


def _tokenizer(source: load.ModelSource, documents: str | Path | None) -> ChatTokenizer:
    """Load the model's tokenizer, and embed any documents at the start of its chat template."""
    tokenizer = load.load_tokenizer(source)
    if documents:
        text = open_facts(documents).whole()
        count = len(tokenizer.encode_text(text))
        if count > MOST_FACTS:
            what = t(
                "these facts have {n:,} tokens, and {most:,} can stand before each conversation", count, MOST_FACTS
            )
            raise UserError(what, where=str(documents), fix="`preftune serve --facts` finds what fits a question.")
        tokenizer.template.begin_with(text)
    return tokenizer


def _merged(source: load.ModelSource, folder: Path, documents: str | Path | None) -> Exported:
    """Write a merged Hugging Face folder. A model that needs no conversion is copied."""
    _require_empty(folder)
    tokenizer = _tokenizer(source, documents)
    plain = Path(source.whole)
    if source.base is None and source.gguf is None and any(plain.glob("*.safetensors")):
        _copy(plain, folder, without="adapter")
        if documents:
            tokenizer.tokenizer.save_pretrained(folder)
    else:
        model = open_reward_model(source) if load.is_reward_model(source) else open_policy(source)
        save_model(model, tokenizer, folder)
    return Exported(folder)


def _adapter(model: Path, folder: Path) -> Exported:
    """Copy the adapter. If its base model is on the Hub, the copy refers to it by its Hub id."""
    adapter = model if is_adapter(model) else model / "adapter"
    if not (adapter / CONFIG).is_file():
        fix = "`--to merged` writes the whole model. An adapter comes from training with LoRA, such as lora.rank=16."
        raise UserError("this model has no adapter", where=str(model), fix=fix)
    _require_empty(folder)
    _copy(adapter, folder)
    if (folder / BASE).is_dir():
        _name_base(folder, str((folder / BASE).resolve()))
        return Exported(folder, f"It has the model that it was trained on with it: {folder / BASE}")
    manifest = None
    if (model.parent / "run.json").is_file():
        manifest = RunDirectory(model.parent).manifest()
    base = str(manifest.config["model"]) if manifest else base_name(adapter)
    name = None if Path(base).exists() else base_model(base)
    if name is None:
        return Exported(
            folder, f"The adapter works only with the model that it was trained on, so pass that on too: {base}"
        )
    _name_base(folder, name)
    return Exported(folder)


def _name_base(adapter: Path, name: str) -> None:
    config = json.loads((adapter / CONFIG).read_text(encoding="utf-8"))
    replace_file(adapter / CONFIG, json.dumps({**config, "base_model_name_or_path": name}, indent=2).encode())


def _copy(model: Path, folder: Path, without: str = "") -> None:
    """Copy a folder, except its subfolder `without`. Copies get default permissions, as originals may be private."""

    def ignore(directory: str, names: list[str]) -> list[str]:
        return [without] if Path(directory) == model else []

    shutil.copytree(model, folder, ignore=ignore, copy_function=shutil.copyfile, dirs_exist_ok=True)


def _require_empty(folder: Path) -> None:
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise UserError("this folder has files in it", where=str(folder), fix="Choose a new one.")
