"""Tiny vision-language models with random weights, their processors and drawn pictures, made in-process."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from PIL import Image, ImageDraw
from transformers import AutoConfig, AutoModelForImageTextToText

from tests import tiny

PARTS = (
    "{% for m in messages %}{{ '<|' + m['role'] + '|>' }}{% if m['content'] is string %}{{ m['content'] }}{% else %}"
    "{% for p in m['content'] %}{% if p['type'] == 'image' %}IMAGE{% else %}{{ p['text'] }}{% endif %}{% endfor %}{% endif %}"
    "{{ '<|end|>\n' }}{% endfor %}{% if add_generation_prompt %}{{ '<|assistant|>' }}{% endif %}"
)
TEXT = {
    "vocab_size": 340, "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4,
    "num_key_value_heads": 2, "max_position_embeddings": 512, "head_dim": 8, "bos_token_id": 1, "eos_token_id": 2, "pad_token_id": 2,
}  # fmt: skip
SEEN = {
    "hidden_size": 16,
    "intermediate_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "image_size": 32,
    "patch_size": 8,
}


def _llava(tokenizer: Any) -> tuple[dict[str, Any], Any]:
    from transformers import CLIPImageProcessor, LlavaProcessor

    image = tokenizer.convert_tokens_to_ids("<image>")
    size = {"height": 32, "width": 32}
    config = {
        "vision_config": {"model_type": "clip_vision_model", "projection_dim": 16, **SEEN}, "text_config": {"model_type": "llama", **TEXT},
        "image_token_index": image, "image_token_id": image, "vision_feature_layer": -1, "vision_feature_select_strategy": "default",
    }  # fmt: skip
    reader = CLIPImageProcessor(size=size, crop_size=size)
    options = {"patch_size": 8, "vision_feature_select_strategy": "default", "num_additional_image_tokens": 1}
    return config, LlavaProcessor(reader, tokenizer, **options)


def _idefics3(tokenizer: Any) -> tuple[dict[str, Any], Any]:
    from transformers import Idefics3ImageProcessor, Idefics3Processor

    image = tokenizer.convert_tokens_to_ids("<image>")
    config = {
        "vision_config": SEEN,
        "text_config": {"model_type": "llama", **TEXT},
        "image_token_id": image,
        "scale_factor": 2,
    }
    reader = Idefics3ImageProcessor(size={"longest_edge": 64}, max_image_size={"longest_edge": 32})
    return config, Idefics3Processor(reader, tokenizer, image_seq_len=4)


def _gemma3(tokenizer: Any) -> tuple[dict[str, Any], Any]:
    from transformers import Gemma3ImageProcessor, Gemma3Processor

    tokens = {name: tokenizer.convert_tokens_to_ids(token) for name, token in GEMMA.items()}
    text = {
        **TEXT,
        "sliding_window": 8,
        "query_pre_attn_scalar": 8,
        "layer_types": ["sliding_attention", "full_attention"],
    }
    config = {
        "vision_config": SEEN, "text_config": text, "mm_tokens_per_image": 4, "boi_token_index": tokens["boi_token"],
        "eoi_token_index": tokens["eoi_token"], "image_token_index": tokens["image_token"],
    }  # fmt: skip
    return config, Gemma3Processor(
        Gemma3ImageProcessor(size={"height": 32, "width": 32}), tokenizer, image_seq_length=4
    )


def _qwen2_vl(tokenizer: Any) -> tuple[dict[str, Any], Any]:
    from transformers import Qwen2VLImageProcessor

    ids = {
        name: tokenizer.convert_tokens_to_ids(f"<|{name}|>")
        for name in ("image_pad", "video_pad", "vision_start", "vision_end")
    }
    vision = {
        "depth": 2,
        "embed_dim": 16,
        "hidden_size": 32,
        "num_heads": 2,
        "mlp_ratio": 2,
        "patch_size": 4,
        "spatial_merge_size": 2,
    }
    rope = {"rope_type": "default", "mrope_section": [2, 1, 1], "rope_theta": 10000.0}
    config = {
        "vision_config": vision, "text_config": {**TEXT, "rope_parameters": rope}, "image_token_id": ids["image_pad"],
        "video_token_id": ids["video_pad"], "vision_start_token_id": ids["vision_start"], "vision_end_token_id": ids["vision_end"],
    }  # fmt: skip
    reader = Qwen2VLImageProcessor(patch_size=4, merge_size=2, size={"shortest_edge": 256, "longest_edge": 2048})
    return config, reader  # its processor has a part for videos, which needs torchvision


GEMMA = {"boi_token": "<start_of_image>", "eoi_token": "<end_of_image>", "image_token": "<image_soft_token>"}
_OF_IDEFICS = "fake_token_around_image global-img end_of_utterance row_1_col_1 row_1_col_2 row_2_col_1 row_2_col_2"
_OF_QWEN = "vision_start vision_end image_pad video_pad"
FAMILIES = {
    "llava": (_llava, "<image>", ["<image>"]),
    "idefics3": (_idefics3, "<image>", ["<image>", *(f"<{name}>" for name in _OF_IDEFICS.split())]),
    "gemma3": (_gemma3, "<start_of_image>", [*GEMMA.values()]),
    "qwen2_vl": (
        _qwen2_vl,
        "<|vision_start|><|image_pad|><|vision_end|>",
        [f"<|{name}|>" for name in _OF_QWEN.split()],
    ),
}
"""What makes a model of each family, what its chat template writes for an image, and its own tokens."""


def save(path: Path, kind: str = "llava", *, scale: float = 4.0) -> Path:
    """The folder of a model with its processor, as on the Hub."""
    make, written, tokens = FAMILIES[kind]
    tokenizer = tiny.tokenizer(template=PARTS.replace("IMAGE", written))
    tokenizer.add_special_tokens({"additional_special_tokens": tokens}, replace_extra_special_tokens=False)
    if kind == "gemma3":
        tokenizer._set_model_specific_special_tokens(GEMMA)
    torch.manual_seed(0)
    options, processor = make(tokenizer)
    model = AutoModelForImageTextToText.from_config(AutoConfig.for_model(kind, **options)).float().eval()
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            if "mm_input_projection" in name:  # Gemma 3 initialises it to zero, and would not see its images
                parameter.normal_(std=0.02)
            if parameter.ndim >= 2 and "embed" not in name:
                parameter.mul_(scale)
    model.save_pretrained(path)
    processor.save_pretrained(path)
    tokenizer.save_pretrained(path)
    return path


def picture(path: Path, colour: str, size: tuple[int, int] = (32, 32)) -> str:
    """A file with a dot of this colour."""
    image = Image.new("RGB", size, "white")
    ImageDraw.Draw(image).ellipse((size[0] // 4, size[1] // 4, size[0] * 3 // 4, size[1] * 3 // 4), fill=colour)
    image.save(path)
    return str(path)
