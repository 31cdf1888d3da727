"""Make of a trained model what others run: a GGUF file for llama.cpp, Ollama and LM Studio, one plain folder, or its adapter alone."""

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
    "q2_k",
    "q3_k_s",
    "q3_k_m",
    "q3_k_l",
    "q4_k_s",
    "q4_k_m",
    "q5_k_s",
    "q5_k_m",
    "q6_k",
    "iq4_nl",
    "iq4_xs",
)
"""Types of weights that only llama.cpp can make."""
MOST_FACTS = 1500
"""Tokens. A model that is exported with facts reads all of them before each conversation."""


@dataclass(frozen=True)
class Exported:
    """What was written."""

    path: Path
    """The GGUF file, or the folder."""
    left: str = ""
    """What is left to do, if anything."""


def write(model: str | Path, folder: Path, to: Form, kind: str, facts: str | Path | None = None) -> Exported:
    """Write a model in one of the forms; `kind` is the type of the weights in a GGUF file.

    Its chat template then begins each conversation with the `facts`.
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
    word = str(final_model(path)) if path.is_dir() else str(model)
    if to == "adapter" and facts:
        raise UserError("an adapter alone holds no facts", where="facts", fix="Export the model as gguf or merged.")
    if to == "adapter":
        exported = _adapter(Path(word), folder)
    elif to == "merged":
        exported = _merged(load.locate(word), folder, facts)
    else:
        exported = _gguf(load.locate(word), folder, name_of(word), kind, facts)
    pass_on(Path(word), folder)
    return exported


def _gguf(source: load.ModelSource, folder: Path, name: str, kind: str, facts: str | Path | None) -> Exported:
    if load.is_reward_model(source):
        fix = "`--to merged` writes a folder, which transformers and vLLM read."
        raise UserError(
            "this is a reward model, and a GGUF file is for models that write text", where=source.name, fix=fix
        )
    base = source
    while base.base is not None:
        base = base.base
    config = load.read_config(base.plain)
    architecture(config.get_text_config(), source.name)  # before an adapter is merged, which takes time
    written = kind if kind in TYPES else "f16"
    file = folder / f"{name}-{written}.gguf"
    tokenizer, console = _tokenizer(source, facts), progress_console()
    with tempfile.TemporaryDirectory(prefix="preftune-") as scratch:
        plain = plain_folder(source, tokenizer, Path(scratch))
        write_gguf(Path(plain), tokenizer, file, written, name, console)
    for_ollama, left = modelfile(tokenizer, file.name), list[str]()
    replace_file(folder / "Modelfile", for_ollama.encode())
    if tokenizer.has_template and tokenizer.template.shows_tools and ".Tools" not in for_ollama:
        left.append(
            "Ollama will show no tools to this model. With tools, run the file with llama.cpp: `llama-server --jinja -m FILE`."
        )
    if config.get_text_config() is not config:
        left.append("The file has the model's part for text. It reads no images.")
    wanted = folder / f"{name}-{kind}.gguf"
    if wanted != file:
        command = f"llama-quantize {shlex.quote(str(file))} {shlex.quote(str(wanted))} {kind.upper()}"
        left.append(f"llama.cpp makes the {kind} file of it:\n  {command}")
    return Exported(file, "\n".join(left))


def _tokenizer(source: load.ModelSource, facts: str | Path | None) -> ChatTokenizer:
    """The model's tokenizer. With facts its chat template begins each conversation with them."""
    tokenizer = load.load_tokenizer(source)
    if facts:
        text = open_facts(facts).whole()
        if (count := len(tokenizer.encode_text(text))) > MOST_FACTS:
            what = t(
                "these facts have {n:,} tokens, and {most:,} can stand before each conversation", count, MOST_FACTS
            )
            raise UserError(what, where=str(facts), fix="`preftune serve --facts` finds what fits a question.")
        tokenizer.template.begin_with(text)
    return tokenizer


def _merged(source: load.ModelSource, folder: Path, facts: str | Path | None) -> Exported:
    """Write a plain folder; one that is plain already is copied."""
    _require_empty(folder)
    tokenizer = _tokenizer(source, facts)
    plain = Path(source.whole)
    if source.base is None and source.gguf is None and any(plain.glob("*.safetensors")):
        _copy(plain, folder, without="adapter")
        if facts:
            tokenizer.tokenizer.save_pretrained(folder)
    else:
        model = open_reward_model(source) if load.is_reward_model(source) else open_policy(source)
        save_model(model, tokenizer, folder)
    return Exported(folder)


def _adapter(model: Path, folder: Path) -> Exported:
    """Copy the adapter. It names its base model as others find it, if that is on the Hub."""
    own = model if is_adapter(model) else model / "adapter"
    if not (own / CONFIG).is_file():
        fix = "`--to merged` writes the whole model. An adapter comes from training with LoRA, such as lora.rank=16."
        raise UserError("this model has no adapter", where=str(model), fix=fix)
    _require_empty(folder)
    _copy(own, folder)
    if (folder / BASE).is_dir():
        _name_base(folder, str((folder / BASE).resolve()))
        return Exported(folder, f"It has the model that it was trained on with it: {folder / BASE}")
    run = RunDirectory(model.parent).manifest() if (model.parent / "run.json").is_file() else None
    start = str(run.config["model"]) if run else base_name(own)
    name = None if Path(start).exists() else base_model(start)
    if name is None:
        return Exported(
            folder, f"The adapter works only with the model that it was trained on, so pass that on too: {start}"
        )
    _name_base(folder, name)
    return Exported(folder)


def _name_base(adapter: Path, name: str) -> None:
    config = json.loads((adapter / CONFIG).read_text(encoding="utf-8"))
    replace_file(adapter / CONFIG, json.dumps({**config, "base_model_name_or_path": name}, indent=2).encode())


def _copy(model: Path, folder: Path, without: str = "") -> None:
    """Copy a folder without one of its own folders. The copies get the mode of new files: some old ones only their owner can read."""
    ignore = lambda place, names: [without] if Path(place) == model else []
    shutil.copytree(model, folder, ignore=ignore, copy_function=shutil.copyfile, dirs_exist_ok=True)


def _require_empty(folder: Path) -> None:
    if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
        raise UserError("this folder has files in it", where=str(folder), fix="Choose a new one.")
