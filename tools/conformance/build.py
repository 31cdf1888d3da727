"""Write a tiny random model of any architecture, with tokenizer and processor, as it would be published on the Hub.

Only transformers is used here, so that any version of Preftune can be checked on the same files.
"""

from __future__ import annotations

import inspect
import json
import re
from pathlib import Path
from typing import Any

import torch
import transformers
from PIL import Image
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers.models.auto.image_processing_auto import IMAGE_PROCESSOR_MAPPING_NAMES
from transformers.models.auto.modeling_auto import (
    MODEL_FOR_CAUSAL_LM_MAPPING_NAMES,
    MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES,
)
from transformers.models.auto.processing_auto import PROCESSOR_MAPPING_NAMES
from transformers.utils import requires_backends

from tools.conformance.configs import make_tiny_config
from tools.conformance.overrides import (
    IMAGE_PROCESSOR_SETTINGS,
    NEEDS_MORE_THAN_TEXT,
    PROCESSOR_RELATIVES,
    PROCESSOR_SETTINGS,
)

ARCHITECTURES: dict[str, str] = {**MODEL_FOR_CAUSAL_LM_MAPPING_NAMES, **MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES}
"""The class of the published models of each type."""
READS_IMAGES = frozenset(MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES)
MAX_PARAMETERS = 30_000_000
MAX_IMAGE_TOKENS = 700
QUESTION, ANSWER = "Which colour?", "A warm one."
TEMPLATE = (
    "{% for m in messages %}{{ '<|' + m['role'] + '|>' }}{% if m['content'] is string %}{{ m['content'] }}{% else %}"
    "{% for p in m['content'] %}{% if p['type'] == 'image' %}IMAGE{% else %}{{ p['text'] }}{% endif %}{% endfor %}"
    "{% endif %}{{ '<|end|>' }}{% endfor %}{% if add_generation_prompt %}{{ '<|assistant|>' }}{% endif %}"
)
_TEXT_TOKEN_NAMES = {f"{name}_token" for name in ("bos", "eos", "pad", "unk", "sep", "add_bos", "add_eos")}
_SPECIAL_TOKENS = ("<pad>", "<s>", "<|end|>", "<|user|>", "<|assistant|>", "<|system|>")


def build_model(model_type: str, folder: Path) -> str:
    """Write the model to `folder`/model. Returns why it has no working processor for images, or "".

    Raises an exception if plain transformers cannot build the model or run it on text.
    """
    torch.manual_seed(0)
    config = make_tiny_config(model_type)
    tokenizer = make_tokenizer()
    processor = None
    problem = ""
    if model_type in READS_IMAGES:
        try:
            processor = _make_processor(config, tokenizer)
        except Exception as error:
            problem = describe_error(error)
    model = _make_model(config, ARCHITECTURES[model_type])
    tokens = torch.arange(10, 80)[None]
    if not getattr(config, "is_encoder_decoder", False) and model_type not in NEEDS_MORE_THAN_TEXT:
        with torch.no_grad():
            if not model(input_ids=tokens, use_cache=False).logits.isfinite().all():
                raise ValueError("the logits are not finite")
    model.save_pretrained(folder / "model")
    tokenizer.save_pretrained(folder / "model")
    if processor is None:
        return problem
    try:
        _save_processor(processor, model, folder)
    except Exception as error:
        return describe_error(error)
    return ""


def describe_error(error: BaseException) -> str:
    """Return an exception's type and message in one short line."""
    return f"{type(error).__name__}: {' '.join(str(error).split())[:240]}"


def make_tokenizer() -> Any:
    """Create a byte-level tokenizer with a chat template."""
    tokens = [*_SPECIAL_TOKENS, *sorted(pre_tokenizers.ByteLevel.alphabet())]
    inner = Tokenizer(models.BPE(vocab={token: index for index, token in enumerate(tokens)}, merges=[]))
    inner.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    inner.decoder = decoders.ByteLevel()
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=inner, pad_token="<pad>", bos_token="<s>", eos_token="<|end|>"
    )
    tokenizer.add_tokens(list(_SPECIAL_TOKENS[3:]), special_tokens=True)
    tokenizer.chat_template = TEMPLATE
    return tokenizer


def _make_model(config: Any, class_name: str) -> Any:
    """Create the model with weights for which every layer matters: default initialisations have gates at zero."""
    model_class = getattr(transformers, class_name)
    with torch.device("meta"):
        model = model_class(config)
    if model.num_parameters() > MAX_PARAMETERS:
        name, largest = max(model.named_parameters(), key=lambda item: item[1].numel())
        raise ValueError(f"{model.num_parameters():,} parameters; {name} is {list(largest.shape)}")
    model = model_class(config).float().eval()
    with torch.no_grad():
        for parameter in model.parameters():
            if parameter.is_floating_point():
                parameter.nan_to_num_(0.0, 0.0, 0.0).clamp_(-10, 10)
                parameter.add_(torch.randn_like(parameter), alpha=0.04)
    return model


def _make_processor(config: Any, tokenizer: Any) -> Any:
    """Create the default processor, and give the tokenizer and the config the special tokens that it uses."""
    model_type = config.model_type
    relative = PROCESSOR_RELATIVES.get(model_type, model_type)
    processor_class = getattr(transformers, PROCESSOR_MAPPING_NAMES[relative])
    requires_backends(processor_class, getattr(processor_class, "_backends", ()))
    source = inspect.getsource(inspect.getmodule(processor_class) or processor_class)
    literals = re.findall(r"""["'](<[\w|/:-]+>|\[[A-Z_]+\])["']""", source)
    tokenizer.add_tokens(list(dict.fromkeys(literals)), special_tokens=True)
    names = set(re.findall(r"""tokenizer(?:\.|, ")(\w+_token)(?:_id)?\b""", source))
    named = {name: f"<{name}>" for name in sorted(names - _TEXT_TOKEN_NAMES)}
    tokenizer.add_tokens(list(named.values()), special_tokens=True)
    tokenizer._set_model_specific_special_tokens(named)

    backends = IMAGE_PROCESSOR_MAPPING_NAMES[relative]
    image_processor_class = getattr(transformers, backends.get("pil") or backends["torchvision"])
    patches = _read_patch_sizes(config)
    image_settings = {
        name: size for name, size in patches.items() if type(getattr(image_processor_class, name, None)) is int
    }
    image_settings |= _read_image_sizes(config, image_processor_class)
    image_processor = image_processor_class(**image_settings | IMAGE_PROCESSOR_SETTINGS.get(model_type, {}))
    parts = dict.fromkeys(processor_class.get_attributes())
    parts |= {"image_processor": image_processor, "tokenizer": tokenizer}
    without_checks = {"check_argument_for_proper_class": lambda *arguments: None}  # it has no part for video or audio
    lenient_class = type(processor_class.__name__, (processor_class,), without_checks)
    processor = lenient_class(**parts, **PROCESSOR_SETTINGS.get(model_type, {}))

    _set_token_ids(config, processor)
    placeholder = processor.boi_token if model_type in ("gemma3", "shieldgemma2") else str(processor.image_token)
    if "<|vision_start|>" in literals:
        placeholder = f"<|vision_start|>{placeholder}<|vision_end|>"
    tokenizer.chat_template = TEMPLATE.replace("IMAGE", placeholder)
    return processor


def _read_patch_sizes(config: Any) -> dict[str, int]:
    """Return the vision encoder's patch sizes, under the names that image processors use."""
    names = {
        "patch_size": "patch_size",
        "temporal_patch_size": "temporal_patch_size",
        "merge_size": "spatial_merge_size",
    }
    vision = getattr(config, "vision_config", None)
    return {name: getattr(vision, own) for name, own in names.items() if type(getattr(vision, own, None)) is int}


def _read_image_sizes(config: Any, image_processor_class: Any) -> dict[str, Any]:
    """Return the settings that make an image processor of a fixed size produce what the vision encoder reads."""
    side = getattr(getattr(config, "vision_config", None), "image_size", None)
    if type(side) is not int:
        return {}
    sizes: dict[str, Any] = {}
    for name in ("size", "crop_size"):
        default = getattr(image_processor_class, name, None) or {}
        if set(default) in ({"height", "width"}, {"shortest_edge"}):
            sizes[name] = dict.fromkeys(default, side)
    if hasattr(config, "image_grid_pinpoints"):
        config.image_grid_pinpoints = sizes["image_grid_pinpoints"] = [[side, side], [side, 2 * side]]
    return sizes


def _set_token_ids(config: Any, processor: Any) -> None:
    """Set the config's ids of image tokens to those of the processor."""
    for name in config.to_dict():
        match = re.fullmatch(r"(\w+_token)_(id|index)", name)
        if match is None or match[1] in _TEXT_TOKEN_NAMES:
            continue
        token_id = getattr(processor.tokenizer, f"{match[1]}_id", None) or getattr(processor, f"{match[1]}_id", None)
        token = getattr(processor, match[1], None)
        if token_id is None and token is not None:
            token_id = processor.tokenizer.convert_tokens_to_ids(str(token))
        if token_id is not None:
            setattr(config, name, token_id)


def save_images(folder: Path) -> None:
    """Write a red and a blue image of different sizes."""
    for colour, size in (("red", (64, 64)), ("blue", (96, 64))):
        Image.new("RGB", size, colour).save(folder / f"{colour}.png")


def _save_processor(processor: Any, model: Any, folder: Path) -> None:
    """Save the processor and two images. Raises an exception if plain transformers cannot read an image with it."""
    save_images(folder)
    question = {"role": "user", "content": [{"type": "image"}, {"type": "text", "text": QUESTION}]}
    turns = [question, {"role": "assistant", "content": ANSWER}]
    text = processor.tokenizer.apply_chat_template(turns, tokenize=False)
    inputs = processor(text=[text], images=[[Image.open(folder / "red.png")]], return_tensors="pt")
    tensors = {name: value for name, value in inputs.items() if isinstance(value, torch.Tensor)}
    if tensors["input_ids"].shape[1] > MAX_IMAGE_TOKENS:
        raise ValueError(f"an image has {tensors['input_ids'].shape[1]} tokens")
    with torch.no_grad():
        model(**tensors, use_cache=False)
    processor.image_processor.save_pretrained(folder / "model")
    settings = {"processor_class": type(processor).__name__, **PROCESSOR_SETTINGS.get(model.config.model_type, {})}
    (folder / "model" / "processor_config.json").write_text(json.dumps(settings))
