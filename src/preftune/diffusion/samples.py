"""Generate images before and after training from the same prompts and noise, and compute a scorer's win rate."""

from __future__ import annotations

import inspect
import json
import math
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch
from PIL import Image

from preftune.diffusion.methods import SamplesConfig
from preftune.diffusion.pairs import ImagePair
from preftune.diffusion.pipeline import ImageModel
from preftune.errors import UserError
from preftune.evaluation.reports.images import IMAGES_FILE, IMAGES_FOLDER, ComparedImages, describe_image_verdicts
from preftune.judges.rules import load_custom_rule
from preftune.language import t
from preftune.utils.durable import explain_io_errors, write_atomically

ImageScorer = Callable[[str, Any], float]
"""(prompt, PIL image) -> score; higher is better."""


def load_image_scorer(name: str | None) -> ImageScorer | None:
    """Load a custom scorer. Raises UserError if it does not exist, or does not accept a prompt and an image."""
    if name is None:
        return None
    scorer = load_custom_rule(name)
    try:
        inspect.signature(scorer).bind("a prompt", None)
    except TypeError as error:
        raise UserError(
            t("the scorer cannot be called with a prompt and an image: {error}", error), where=name
        ) from None
    return scorer


def select_sample_prompts(pairs: Sequence[ImagePair], held_out: Sequence[ImagePair], count: int) -> list[str]:
    """Select distinct prompts, evenly spaced over the held-out rows and, if those are too few, the training rows."""
    chosen = list[str]()
    for rows in (held_out, pairs):
        distinct = dict.fromkeys(pair.prompt for pair in rows)
        prompts = [prompt for prompt in distinct if prompt not in chosen]
        needed = min(count - len(chosen), len(prompts))
        chosen += [prompts[index * len(prompts) // needed] for index in range(needed)]
    return chosen


def generate_image(images: ImageModel, prompt: str, seed: int, config: SamplesConfig) -> Image.Image:
    """Generate one image for a prompt, with initial noise from `seed`."""
    options: dict[str, Any] = {
        "height": images.resolution,
        "width": images.resolution,
        "num_inference_steps": config.steps,
    }
    if config.guidance is not None:
        options["guidance_scale"] = config.guidance
    generator = torch.Generator().manual_seed(seed)
    with torch.no_grad(), images.autocast():
        image: Image.Image = images.pipeline(prompt=prompt, generator=generator, **options).images[0]
    return image


def write_sample_images(
    images: ImageModel,
    prompts: Sequence[str],
    config: SamplesConfig,
    output: Path,
    when: str,
    say: Callable[[int], None],
) -> None:
    """Save one image per prompt. `when` is "before" (existing images are kept) or "after". `say` gets the progress."""
    folder = output / IMAGES_FOLDER
    images.denoiser.eval()
    for number, prompt in enumerate(prompts):
        file = folder / f"{when}-{number}.png"
        if when == "after" or not file.exists():
            with explain_io_errors("writing an image", file):
                folder.mkdir(exist_ok=True)
                temporary = file.with_name(f".tmp-{file.name}")
                generate_image(images, prompt, number, config).save(temporary, format="png")
                temporary.replace(file)
        say(number + 1)


def compare_sample_images(prompts: Sequence[str], scorer: ImageScorer | None, tie: float, output: Path) -> str:
    """Write `images.json` for the report. With a scorer, return the trained model's wins, ties and losses as text."""
    compared = []
    for number, prompt in enumerate(prompts):
        files = [f"{IMAGES_FOLDER}/{when}-{number}.png" for when in ("before", "after")]
        scores = [None if scorer is None else _score_image(scorer, prompt, output / file) for file in files]
        compared.append(
            ComparedImages(
                prompt=prompt, before=files[0], after=files[1], score_before=scores[0], score_after=scores[1], tie=tie
            )
        )
    content = json.dumps([comparison.model_dump() for comparison in compared], ensure_ascii=False, indent=1)
    write_atomically(output / IMAGES_FILE, content.encode())
    return describe_image_verdicts(compared)


def _score_image(scorer: ImageScorer, prompt: str, file: Path) -> float:
    try:
        with Image.open(file) as image:
            score = float(scorer(prompt, image.convert("RGB")))
    except Exception as error:  # the user's function may raise anything
        raise UserError(
            t("the scorer fails on {file}: {kind}: {error}", file, type(error).__name__, error), where="samples.scorer"
        ) from error
    if not math.isfinite(score):
        raise UserError(
            t("the scorer gives {score} for {file}", score, file), where="samples.scorer", fix="Return a finite number."
        )
    return score
