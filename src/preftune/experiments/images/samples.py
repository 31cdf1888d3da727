"""Images from before and after the training, from the same prompts and the same noise, and how often a scorer prefers the new ones."""

from __future__ import annotations

import inspect
import json
import math
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch
from PIL import Image

from preftune.errors import UserError
from preftune.evaluation.reports.drawings import FOLDER, IMAGES_FILE, ComparedImages, verdicts
from preftune.experiments.images.methods import SamplesConfig
from preftune.experiments.images.pairs import Pair
from preftune.experiments.images.pipeline import ImageModel
from preftune.judges.rules import own
from preftune.language import t
from preftune.runs.durable import explained, replace_file

Scorer = Callable[[str, Any], float]
"""(prompt, PIL image) -> score; higher is better."""


def open_scorer(name: str | None) -> Scorer | None:
    """The user's function. Raises UserError if there is none, or if it does not take a prompt and an image."""
    if name is None:
        return None
    scorer = own(name)
    try:
        inspect.signature(scorer).bind("a prompt", None)
    except TypeError as error:
        raise UserError(
            t("the scorer cannot be called with a prompt and an image: {error}", error), where=name
        ) from None
    return scorer


def prompts_to_draw(pairs: Sequence[Pair], held_out: Sequence[Pair], count: int) -> list[str]:
    """Different prompts, evenly spread over the held-out rows; where these have too few, also over those to learn from."""
    chosen = list[str]()
    for rows in (held_out, pairs):
        prompts = [prompt for prompt in dict.fromkeys(pair.prompt for pair in rows) if prompt not in chosen]
        wanted = min(count - len(chosen), len(prompts))
        chosen += [prompts[n * len(prompts) // wanted] for n in range(wanted)]
    return chosen


def draw(images: ImageModel, prompt: str, seed: int, config: SamplesConfig) -> Image.Image:
    """The image that the pipeline makes of a prompt and the noise of a seed."""
    wanted = {
        "height": images.resolution,
        "width": images.resolution,
        "num_inference_steps": config.steps,
        **({} if config.guidance is None else {"guidance_scale": config.guidance}),
    }
    with torch.no_grad(), images.autocast():
        drawn: Image.Image = images.pipeline(
            prompt=prompt, generator=torch.Generator().manual_seed(seed), **wanted
        ).images[0]
    return drawn


def write(
    images: ImageModel,
    prompts: Sequence[str],
    config: SamplesConfig,
    output: Path,
    when: str,
    say: Callable[[int], None],
) -> None:
    """Write one image for each prompt, unless it is there already. `when` is before or after; `say` gets the number that is done."""
    folder = output / FOLDER
    images.denoiser.eval()
    for number, prompt in enumerate(prompts):
        file = folder / f"{when}-{number}.png"
        if when == "after" or not file.exists():
            with explained("writing an image", file):
                folder.mkdir(exist_ok=True)
                temporary = file.with_name(f".tmp-{file.name}")
                draw(images, prompt, number, config).save(temporary, format="png")
                temporary.replace(file)
        say(number + 1)


def compare(prompts: Sequence[str], scorer: Scorer | None, tie: float, output: Path) -> str:
    """Write `images.json` for the report; with a scorer, returns wins, ties and losses of the trained model as text."""
    compared = []
    for number, prompt in enumerate(prompts):
        files = [f"{FOLDER}/{when}-{number}.png" for when in ("before", "after")]
        scores = [None if scorer is None else _score(scorer, prompt, output / file) for file in files]
        compared.append(
            ComparedImages(
                prompt=prompt, before=files[0], after=files[1], score_before=scores[0], score_after=scores[1], tie=tie
            )
        )
    content = json.dumps([one.model_dump() for one in compared], ensure_ascii=False, indent=1)
    replace_file(output / IMAGES_FILE, content.encode())
    return verdicts(compared)


def _score(scorer: Scorer, prompt: str, file: Path) -> float:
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
