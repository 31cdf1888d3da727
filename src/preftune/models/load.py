"""Find and read models: a folder, a Hub id, a .gguf file, or the folder of a peft adapter.

`models/open.py` makes of them what commands work with.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import importlib.metadata
import io
import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

import torch
from safetensors import SafetensorError
from torch import nn
from transformers import (
    MODEL_FOR_CAUSAL_LM_MAPPING,
    MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING,
    MODEL_FOR_MASKED_LM_MAPPING,
    MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING,
    AutoConfig,
    AutoModelForCausalLM,
    AutoModelForImageTextToText,
    AutoTokenizer,
    GenerationConfig,
    PreTrainedModel,
)
from transformers.modeling_layers import GenericForSequenceClassification
from transformers.utils import logging as hf_logging

from preftune.config.choices import SystemTurns
from preftune.config.model_name import EARLIER_SMALL, hub_name
from preftune.data.packing.chat import ChatTokenizer, learned_text
from preftune.data.packing.images import ImageReader
from preftune.errors import UserError
from preftune.language import t
from preftune.models import adapters, gguf
from preftune.models.attention import NAME as PACKED
from preftune.models.rounding import saved_type
from preftune.models.scoring import Scoring, choose_label, scoring_of
from preftune.models.vision import processor_files, read_processor, reads_images
from preftune.runs import modelscope
from preftune.runs.directory import FINAL
from preftune.runs.durable import sha256_of
from preftune.runs.hub import model_folder
from preftune.runs.manifest import without_secrets
from preftune.text import read_text


@dataclass(frozen=True)
class ModelSource:
    """Where a model is: `path` is its folder, `gguf` a file in it, `base` the base model if it is an adapter, `hub` its name on the Hub."""

    name: str
    path: str
    gguf: str | None = None
    base: ModelSource | None = None
    hub: str = ""

    @property
    def whole(self) -> str:
        """`path` with the weights, which come from the Hub only when they are needed."""
        return str(model_folder(self.hub, weights=True)) if self.hub else self.path

    @functools.cached_property
    def plain(self) -> ModelSource:
        """A .gguf file as the folder that it was converted to, if it could be; anything else as it is."""
        folder = gguf.unpacked(Path(self.path) / self.gguf) if self.gguf else None
        return ModelSource(self.name, str(folder)) if folder else self

    @property
    def options(self) -> dict[str, Any]:
        """Options of every from_pretrained call; code from the Hub is never run."""
        return {"trust_remote_code": False, **({"gguf_file": self.gguf} if self.gguf else {})}


def locate(model: str) -> ModelSource:
    """Find a model by its path, short name or Hub id. Raises UserError if there is none."""
    if model == EARLIER_SMALL:
        return _earlier_copy()
    if model.startswith(modelscope.PREFIX):
        return replace(locate(str(modelscope.snapshot(model, "models", _files_to_load))), name=model)
    path = Path(model).expanduser()
    if path.suffix == ".gguf":
        if not path.is_file():
            raise UserError("no such model file", where=str(path), fix="Set `model` to an existing .gguf file.")
        return ModelSource(model, str(path.parent), path.name)
    if path.is_dir():
        if adapters.is_adapter(path):
            adapters.require_weights(path)
            return ModelSource(model, str(path), base=_base_of(path))
        ggufs = list(path.glob("*.gguf"))
        if (path / "config.json").is_file():
            _require_no_pointers(path)
            return ModelSource(model, str(path))
        if len(ggufs) == 1:
            return ModelSource(model, str(path), ggufs[0].name)
        if (path / FINAL).is_dir():  # a run
            return locate(str(path / FINAL))
        raise UserError("this folder has no config.json, so it is no Hugging Face model", where=str(path))
    name = hub_name(model)
    if not name or ("/" in model and path.parent.is_dir()):
        raise UserError(
            "no such model", where=model, fix="Give a folder, a .gguf file, a Hub id such as owner/name, or `smollm2`."
        )
    folder = model_folder(name, weights=False)
    if (folder / "config.json").is_file():
        return ModelSource(model, str(folder), hub=name)
    model_folder(name, weights=True)
    adapters.require_weights(folder)
    return ModelSource(model, str(folder), base=_base_of(folder), hub=name)


def _earlier_copy() -> ModelSource:
    try:
        files = importlib.metadata.files(EARLIER_SMALL) or []
    except importlib.metadata.PackageNotFoundError:
        fix = t("Run `pip install --no-deps {package}==0.1.2`.", EARLIER_SMALL)
        raise UserError(
            "this copy of SmolLM2 is in a package that is not installed", where=EARLIER_SMALL, fix=fix
        ) from None
    path = next(Path(str(file.locate())).resolve() for file in files if file.suffix == ".gguf")
    return ModelSource(EARLIER_SMALL, str(path.parent), path.name)


def _require_no_pointers(folder: Path) -> None:
    """Raises UserError if a file was not downloaded: Git without LFS leaves a few lines in its place."""
    for file in sorted(folder.iterdir()):
        if file.is_file() and file.stat().st_size < 1024 and file.read_bytes().startswith(b"version https://git-lfs"):
            fix = "Run `git lfs install` and `git lfs pull` in this folder, or download the model again."
            raise UserError(
                t("{name} was not downloaded: it is a pointer of Git LFS to the file", file.name),
                where=str(folder),
                fix=fix,
            )


def _files_to_load(paths: Sequence[str]) -> list[str]:
    """The files of a repository that a model needs: its weights once, as safetensors if there are any."""
    endings = {Path(path).suffix for path in paths}
    weights = next((ending for ending in (".safetensors", ".bin", ".gguf") if ending in endings), "")
    others = WEIGHTS_AND_CONFIG - {".safetensors", ".bin"} | {".tiktoken"}
    return [
        path for path in paths if Path(path).suffix in {weights, *others} and Path(path).name != "training_args.bin"
    ]


def _base_of(folder: Path) -> ModelSource:
    """The base model of the adapter in `folder`."""
    name = adapters.base_name(folder)
    try:
        return locate(name)
    except UserError as error:
        if re.fullmatch(r"[0-9a-f]{24}-[\d.]+\w*", Path(name).name):  # where releases until 82972ff kept `smollm2`
            return _earlier_copy()
        fix = "Put it there, or set `base_model_name_or_path` in adapter_config.json."
        raise UserError(
            t("the adapter's base model {name!r} cannot be used: {what}", name, error.what), where=str(folder), fix=fix
        ) from error


WEIGHTS_AND_CONFIG = {".safetensors", ".bin", ".json", ".jinja", ".model", ".txt"}
"""Files of a model folder that can change what the model answers."""


def fingerprint(source: ModelSource) -> str:
    """sha256 of the model's files, with those of an adapter's base. Files on the Hub are not read: there it is that of the name."""
    if source.hub:
        return hashlib.sha256(source.hub.encode()).hexdigest()
    digest = hashlib.sha256(fingerprint(source.base).encode() if source.base else b"")
    root = Path(source.path)
    names = (
        {source.gguf}
        if source.gguf
        else {p.name for p in root.iterdir() if p.suffix in WEIGHTS_AND_CONFIG and p.is_file()}
    )
    for index in root.glob("*.index.json"):  # its parts may be in subfolders
        names |= set(json.loads(index.read_text())["weight_map"].values())
    for file in sorted(root / name for name in names):
        digest.update(f"{file.relative_to(root)}:{file.stat().st_size}\n".encode())
        digest.update(bytes.fromhex(sha256_of(file)))
    return digest.hexdigest()


def identity(word: str) -> str:
    """What tells a model from all others: the address of one behind an API, without its secrets, else its fingerprint."""
    return str(without_secrets(word.partition(",")[0])) if "://" in word else fingerprint(locate(word))


@contextlib.contextmanager
def quiet() -> Iterator[None]:
    """Silence transformers' progress bars and warnings while loading; errors still raise."""
    verbosity = hf_logging.get_verbosity()
    hf_logging.set_verbosity_error()
    hf_logging.disable_progress_bar()
    try:
        with contextlib.redirect_stderr(io.StringIO()):
            yield
    finally:
        hf_logging.set_verbosity(verbosity)
        hf_logging.enable_progress_bar()


@contextlib.contextmanager
def _loading(source: ModelSource) -> Iterator[None]:
    """Silence transformers, and make one UserError of whatever it raises."""
    try:
        with quiet():
            yield
    except UserError:
        raise
    except Exception as error:
        text = str(error).strip().splitlines()[0][:300] if str(error).strip() else type(error).__name__
        broken = isinstance(error, OSError | SafetensorError)
        fix = "Files of the model are missing or incomplete: download or copy it again." if broken else ""
        raise UserError(t("the model could not be loaded: {reason}", text), where=source.name, fix=fix) from error


# ---------------------------------------------------------------- tokenizers


def load_tokenizer(
    source: ModelSource,
    *,
    chat_template: str | None = None,
    plain_prompts: Literal["auto", "none"] = "auto",
    system: SystemTurns = "keep",
) -> ChatTokenizer:
    """The model's tokenizer, with every id that ends a turn for this model. `chat_template` is a file to use instead of its own template.

    `plain_prompts` is `data.template`: with "none" the chat template is not applied to prompts that are plain strings. `system` is
    `data.system`. An adapter uses its own tokenizer if it has one, else its base's.
    """
    template = read_text(Path(chat_template)) if chat_template else None
    _require_decoder(source)
    tokenizer = read_tokenizer(source)
    with _loading(source):
        ends = _eos_ids(source)
        known = _embeddings(source)
    has_template = bool(template or tokenizer.chat_template)
    as_text = learned_text(Path(_owner_of_tokenizer(source).path), has_template)
    chat = ChatTokenizer(
        tokenizer,
        eos_ids=ends,
        template=template,
        plain_prompts="none" if as_text else plain_prompts,
        system=system,
        embeddings=known,
        open_images=lambda: _image_reader(source, tokenizer),
    )
    if as_text and not has_template:
        chat.learn_template(())
    return chat


def _image_reader(source: ModelSource, tokenizer: Any) -> ImageReader | None:
    """What reads images for the model; None if it reads text alone."""
    if source.base is not None:
        return _image_reader(source.base, tokenizer)
    with _loading(source):
        config = read_config(source.plain)
        return ImageReader(read_processor(source.path, config, tokenizer)) if reads_images(config) else None


def _owner_of_tokenizer(source: ModelSource) -> ModelSource:
    """An adapter if it has a tokenizer, else its base."""
    while source.base is not None and not (Path(source.path) / "tokenizer_config.json").is_file():
        source = source.base
    return source


def read_tokenizer(source: ModelSource) -> Any:
    """The plain transformers tokenizer."""
    with _loading(source):
        plain = _owner_of_tokenizer(source).plain
        return AutoTokenizer.from_pretrained(plain.path, **plain.options)


def _require_decoder(source: ModelSource) -> None:
    """Raises UserError for models that write no text from left to right: encoders such as BERT, and encoder-decoders such as T5."""
    base = source
    while base.base is not None:
        base = base.base
    with _loading(source):
        config = None if base.gguf else read_config(base)
    if getattr(config, "is_encoder_decoder", False):
        what = t("{type} is an encoder-decoder model", config.model_type)  # type: ignore[union-attr]
        raise UserError(what, where=source.name, fix="Use a decoder-only language model.")
    if reads_both_ways(source):
        fix = "Use a decoder-only language model." + (
            " This one can only judge answers." if is_reward_model(source) else ""
        )
        raise UserError(
            "this model reads texts in both directions, so it cannot write them", where=source.name, fix=fix
        )


def reads_both_ways(source: ModelSource) -> bool:
    """Whether it is an encoder such as BERT or DeBERTa, whose tokens see later ones too."""
    if source.base is not None:
        return reads_both_ways(source.base)
    if source.gguf:
        return False
    with _loading(source):
        config = read_config(source)
    return type(config) in MODEL_FOR_MASKED_LM_MAPPING and not getattr(config, "is_decoder", False)


def _embeddings(source: ModelSource) -> int | None:
    """How many tokens the model has embeddings for, if its config says so."""
    if source.base is not None:
        return _embeddings(source.base)
    with contextlib.suppress(OSError, ValueError):
        return None if source.plain.gguf else getattr(read_config(source.plain).get_text_config(), "vocab_size", None)
    return None


def _eos_ids(source: ModelSource) -> Sequence[int]:
    """Every id that ends a turn, by the model's generation config or else its config."""
    if source.base is not None:
        return _eos_ids(source.base)
    plain = source.plain
    try:
        ids = GenerationConfig.from_pretrained(plain.path).eos_token_id
    except (OSError, ValueError):
        ids = None
    if ids is None:
        ids = AutoConfig.from_pretrained(plain.path, **plain.options).get_text_config().eos_token_id
    return ids if isinstance(ids, list) else [] if ids is None else [ids]


def same_tokens(source: ModelSource, tokenizer: ChatTokenizer) -> bool:
    """Whether the model gives every token of `tokenizer` the same id. It may have more tokens."""
    others = load_tokenizer(source).tokenizer.get_vocab()
    return all(others.get(token) == number for token, number in tokenizer.tokenizer.get_vocab().items())


def require_same_tokens(source: ModelSource, tokenizer: ChatTokenizer, what: str) -> None:
    """Raises UserError unless the model, which is the run's `what`, reads the same tokens as the policy."""
    if not same_tokens(source, tokenizer):
        fix = "Use a model with the same tokenizer, for instance the one that the policy was trained from."
        raise UserError(
            t("the {model} has another tokenizer than the policy, so it would read other text", t(what)),
            where=source.name,
            fix=fix,
        )


# ---------------------------------------------------------------- models


def without_dropout(config: Any) -> dict[str, Any]:
    """Set every dropout rate of a model's config to 0. Returns what they were, to be restored on saving."""
    before = {
        key: rate
        for key, rate in config.to_dict().items()
        if ("dropout" in key or "pdrop" in key) and isinstance(rate, float) and rate
    }
    for key in before:
        setattr(config, key, 0.0)
    return before


def load_causal_lm(
    source: ModelSource,
    *,
    attention: str = PACKED,
    dtype: torch.dtype = torch.float32,
    frozen_in: torch.dtype | None = None,
) -> Any:
    """The transformers language model in `dtype`, without dropout. It uses its own attention if it cannot use `attention`.

    Weights that will be `frozen_in` another type are read in it if the files have it: half the memory, and the same numbers.
    An adapter is merged into its base. Raises UserError for a classifier.
    """
    if source.base is not None:
        if adapters.classifies(Path(source.path)):
            raise UserError("this adapter is of a reward model, and a language model is needed", where=source.name)
        model = adapters.merge(load_causal_lm(source.base, attention=attention, dtype=dtype), Path(source.path))
        model.name_or_path = source.name
        return model.eval()
    with _loading(source):
        config = read_config(source.plain)
        if _is_classifier(config):
            fix = "Use the language model that it was trained from."
            raise UserError("this is a reward model, and a language model is needed", where=source.name, fix=fix)
    _require_decoder(source)
    _ = source.whole  # downloaded where its progress is seen
    with _loading(source):
        at_once = frozen_in not in (None, dtype) and saved_type(config) == frozen_in
        model = _load(language_model_class(config), source.plain, config, attention, frozen_in if at_once else dtype)  # type: ignore[arg-type]
        if at_once and any(
            buffer.dtype == frozen_in for buffer in model.buffers()
        ):  # constants that are to have all their digits
            model = _load(language_model_class(config), source.plain, read_config(source.plain), attention, dtype)
    if source.plain.gguf:  # its weights were read into plain tensors: nothing quantised is left to save
        model.name_or_path = source.name
        model.hf_quantizer = None
        del model.config.quantization_config
    return model


def language_model_class(config: Any) -> Any:
    """What opens a language model with this config, also one that reads images."""
    return AutoModelForCausalLM if type(config) in MODEL_FOR_CAUSAL_LM_MAPPING else AutoModelForImageTextToText


def read_config(source: ModelSource) -> Any:
    """The model's transformers config. Of a model on the Hub only this file is downloaded."""
    return AutoConfig.from_pretrained(source.path, **source.options)


def _load(
    kind: Any, source: ModelSource, config: Any, attention: str, dtype: torch.dtype, new: tuple[str, ...] = ()
) -> Any:
    """`kind.from_pretrained` with this config. A tensor that the files lack is an error unless it is `new`."""
    dropouts, came_in = without_dropout(config), saved_type(config)
    load = lambda **options: kind.from_pretrained(
        source.whole, config=config, dtype=dtype, output_loading_info=True, **options, **source.options
    )
    try:
        model, report = load(attn_implementation=attention)
    except (ValueError, KeyError, ImportError):  # the architecture takes no other attention than its own
        model, report = load()
    if (
        attention == PACKED and not model._can_set_attn_implementation()
    ):  # it would read the setting for its mask alone, and then have none
        model.config._attn_implementation = "eager"
    missing = sorted(name for name in report["missing_keys"] if name not in new)
    if missing:
        others = ", ".join(sorted(report["unexpected_keys"])[:3])
        more = t(" (and {n} more)", len(missing) - 1) if len(missing) > 1 else ""
        what = t("the files have no {name}{more} of a {kind}", missing[0], more, type(model).__name__)
        fix = "Name the tensors as transformers does, or give a model of that kind."
        raise UserError(what + (t(", but {names}", others) if others else ""), where=source.name, fix=fix)
    if source.hub:
        model.name_or_path = model.config._name_or_path = source.hub.partition("@")[0]
    model.preftune_dropouts, model.preftune_dtype = dropouts, came_in
    model.preftune_processors = processor_files(source.path) if config.get_text_config() is not config else {}
    return model.eval()


# ---------------------------------------------------------------- reward models


def is_reward_model(source: ModelSource) -> bool:
    """Whether it is a sequence classifier, ours or another tool's. Raises UserError for one whose head has an unknown name."""
    if source.base is not None:
        return adapters.classifies(Path(source.path)) or is_reward_model(source.base)
    if source.gguf:
        return False
    with _loading(source):
        if _is_classifier(read_config(source)):
            return True
    for file in sorted(Path(source.path).glob("*.safetensors")):
        for name, shape in adapters.shapes(file).items():
            if len(shape) == 2 and shape[0] == 1 and ".layers." not in name:
                raise UserError(
                    t(
                        "this looks like a reward model, but transformers does not know its head {name} {shape}",
                        name,
                        shape,
                    ),
                    where=source.name,
                    fix="Name it score.weight and set `architectures` in config.json, for instance to LlamaForSequenceClassification.",
                )
    return False


def scoring_by_config(source: ModelSource) -> Scoring | None:
    """How a saved reward model makes its scores, without loading it; None for any other model."""
    if source.gguf or source.base is not None or not is_reward_model(source):
        return None
    return scoring_of(read_config(source), len(read_config(source).id2label), source.name)


def _is_classifier(config: Any) -> bool:
    return any(name.endswith("ForSequenceClassification") for name in config.architectures or [])


def load_classifier(source: ModelSource, dtype: torch.dtype = torch.float32, label: str | None = None) -> Any:
    """The transformers sequence classifier of a reward model, without dropout; an adapter is merged into its base.

    Of several labels `label` is the one that is wanted. Raises UserError if neither it nor the config says how they make one score.
    """
    if source.base is None:
        _ = source.whole  # downloaded where its progress is seen
        with _loading(source):
            return _classifier(source, dtype, label=label)
    folder, base = Path(source.path), source.base
    if not adapters.classifies(folder) or (base.base is None and is_reward_model(base)):
        model = load_classifier(base, dtype)
    else:  # the base is a language model, and the adapter brings the head
        name, labels = adapters.head(folder)
        if base.gguf or base.base:
            raise UserError("the adapter of a reward model needs a plain model folder as its base", where=source.name)
        if labels != 1:
            raise UserError(t("this classifier has {n} labels, a reward model has one", labels), where=source.name)
        with _loading(base):
            model = _classifier(base, dtype, new_head=name)
    model = adapters.merge(model, folder)
    model.name_or_path = source.name
    return model.eval()


def _classifier(source: ModelSource, dtype: torch.dtype, new_head: str = "", label: str | None = None) -> Any:
    config = read_config(source)
    if label is not None:
        choose_label(config, label, source.name)
    scoring_of(config, 1 if new_head else config.num_labels, source.name)  # before the weights are loaded
    if new_head:
        config.num_labels = 1
    return _load(
        classifier_class(type(config)), source, config, PACKED, dtype, new=(f"{new_head}.weight", f"{new_head}.bias")
    )


def classifier_class(config_class: Any) -> Any:
    """The sequence classifier of an architecture. Where transformers has none, one that is made as transformers makes its own.

    Its saved files look the same too, so a later version of transformers may read them.
    """
    known = MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING.get(config_class, None)
    if known is not None:
        return known
    language_model: Any = (
        MODEL_FOR_CAUSAL_LM_MAPPING.get(config_class, None) or MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING[config_class]
    )
    family = next(
        c for c in reversed(language_model.__mro__) if issubclass(c, PreTrainedModel) and c is not PreTrainedModel
    )
    name = family.__name__.removesuffix("PreTrainedModel") + "ForSequenceClassification"
    return type(
        name,
        (GenericForSequenceClassification, family),
        {"__module__": family.__module__, "config_class": config_class},
    )


def score_head(classifier: Any) -> tuple[str, nn.Linear]:
    """Name and module of a classifier's head: the linear layer outside the backbone with an output for each label."""
    inside, labels = f"{classifier.base_model_prefix}.", classifier.config.num_labels
    linear = (
        (name, m) for name, m in classifier.named_modules() if isinstance(m, nn.Linear) and not name.startswith(inside)
    )
    return next((name, m) for name, m in linear if m.out_features == labels)
