"""Small pipelines of several families, with random weights."""

from __future__ import annotations

from typing import Any

import diffusers
import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import CLIPTextConfig, CLIPTextModelWithProjection, PreTrainedTokenizerFast, T5Config, T5EncoderModel

from recipes import shapes


def stable_diffusion(predicts: str = "epsilon") -> Any:
    """Stable Diffusion 1 and 2."""
    made = shapes.pipeline(0, widths=(8, 16))
    made.scheduler = diffusers.PNDMScheduler(prediction_type=predicts, skip_prk_steps=True, steps_offset=1)
    return made


def xl() -> Any:
    """Stable Diffusion XL: two text encoders and image sizes."""
    words, encoder = shapes.text_encoder()
    unet = diffusers.UNet2DConditionModel(
        sample_size=8, in_channels=3, out_channels=3, layers_per_block=1, block_out_channels=(8, 16), norm_num_groups=8,
        down_block_types=("DownBlock2D", "DownBlock2D"), up_block_types=("UpBlock2D", "UpBlock2D"), cross_attention_dim=64,
        attention_head_dim=8, addition_embed_type="text_time", addition_time_embed_dim=8, projection_class_embeddings_input_dim=32 + 6 * 8,
    )  # fmt: skip
    return diffusers.StableDiffusionXLPipeline(
        vae=shapes.identity(), text_encoder=encoder, text_encoder_2=_projecting(), tokenizer=words, tokenizer_2=words, unet=unet,
        scheduler=diffusers.EulerDiscreteScheduler(), add_watermarker=False,
    )  # fmt: skip


def three() -> Any:
    """Stable Diffusion 3: a transformer that predicts a flow."""
    words, _ = shapes.text_encoder()
    transformer = diffusers.SD3Transformer2DModel(
        sample_size=8, patch_size=2, in_channels=3, out_channels=3, num_layers=1, attention_head_dim=8, num_attention_heads=2,
        joint_attention_dim=64, caption_projection_dim=16, pooled_projection_dim=64, pos_embed_max_size=8,
    )  # fmt: skip
    return diffusers.StableDiffusion3Pipeline(
        vae=shapes.identity(), text_encoder=_projecting(), text_encoder_2=_projecting(), text_encoder_3=None, tokenizer=words,
        tokenizer_2=words, tokenizer_3=None, transformer=transformer, scheduler=diffusers.FlowMatchEulerDiscreteScheduler(shift=3.0),
    )  # fmt: skip


def flux() -> Any:
    """Flux: latents in patches, time from 0 to 1, a guidance embedding."""
    words, encoder = shapes.text_encoder()
    transformer = diffusers.FluxTransformer2DModel(
        patch_size=1, in_channels=12, num_layers=1, num_single_layers=1, attention_head_dim=16, num_attention_heads=2,
        joint_attention_dim=32, pooled_projection_dim=32, axes_dims_rope=(4, 4, 8), guidance_embeds=True,
    )  # fmt: skip
    return diffusers.FluxPipeline(
        vae=shapes.identity(), text_encoder=encoder, tokenizer=words, text_encoder_2=_t5(), tokenizer_2=_words(), transformer=transformer,
        scheduler=diffusers.FlowMatchEulerDiscreteScheduler(use_dynamic_shifting=True),
    )  # fmt: skip


def pixart() -> Any:
    """PixArt: a transformer that predicts noise and its variance."""
    transformer = diffusers.PixArtTransformer2DModel(
        sample_size=8, patch_size=2, in_channels=3, out_channels=6, num_layers=1, attention_head_dim=8, num_attention_heads=2,
        cross_attention_dim=16, caption_channels=32, use_additional_conditions=False, norm_num_groups=1,
    )  # fmt: skip
    return diffusers.PixArtSigmaPipeline(
        vae=shapes.identity(),
        text_encoder=_t5(),
        tokenizer=_words(),
        transformer=transformer,
        scheduler=diffusers.DPMSolverMultistepScheduler(),
    )


def _projecting() -> Any:
    config = CLIPTextConfig(
        vocab_size=54, hidden_size=32, intermediate_size=64, num_hidden_layers=1, num_attention_heads=2, max_position_embeddings=12,
        bos_token_id=0, eos_token_id=1, pad_token_id=1, projection_dim=32,
    )  # fmt: skip
    return CLIPTextModelWithProjection(config).eval()


def _t5() -> Any:
    torch.manual_seed(0)
    return T5EncoderModel(T5Config(vocab_size=4, d_model=32, d_kv=8, d_ff=32, num_layers=1, num_heads=2)).eval()


def _words() -> Any:
    inner = Tokenizer(models.WordLevel({"<pad>": 0, "a": 1, "square": 2, "<unk>": 3}, unk_token="<unk>"))
    inner.pre_tokenizer = pre_tokenizers.Whitespace()
    return PreTrainedTokenizerFast(tokenizer_object=inner, pad_token="<pad>", unk_token="<unk>", model_max_length=12)


FAMILIES = {
    "Stable Diffusion 1": stable_diffusion,
    "Stable Diffusion 2, v": lambda: stable_diffusion("v_prediction"),
    "Stable Diffusion XL": xl,
    "Stable Diffusion 3": three,
    "PixArt": pixart,
    "Flux": flux,
}
