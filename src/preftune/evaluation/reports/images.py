"""Before-and-after images for the report of a diffusion model's run."""

from __future__ import annotations

import base64
import io
from collections.abc import Sequence
from pathlib import Path

from pydantic import BaseModel, ConfigDict

from preftune.evaluation.reports.schemas import read_validated_json
from preftune.language import t
from preftune.utils.durable import explain_io_errors

IMAGES_FOLDER = "images"
IMAGES_FILE = "images.json"


class ComparedImages(BaseModel):
    """Two images from the same prompt and noise. Paths are relative to the run; scores are None without a scorer."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    prompt: str
    before: str
    after: str
    score_before: float | None = None
    score_after: float | None = None
    tie: float = 0.0

    @property
    def verdict(self) -> str:
        """The outcome for the trained model: "win", "tie" or "loss". Empty without scores."""
        if self.score_before is None or self.score_after is None:
            return ""
        change = self.score_after - self.score_before
        if abs(change) <= self.tie:
            return "tie"
        return "win" if change > 0 else "loss"


def read_compared_images(run_dir: Path) -> tuple[ComparedImages, ...]:
    """Read a run's image pairs, or none for other kinds of run. Raises UserError for a corrupt file."""
    if not (run_dir / IMAGES_FILE).exists():
        return ()
    return read_validated_json(
        run_dir / IMAGES_FILE, tuple[ComparedImages, ...], "the list of images", "Remove the file."
    )


def describe_image_verdicts(compared: Sequence[ComparedImages]) -> str:
    """Summarize wins, ties and losses in a sentence, or return "" without scores."""
    counts = {name: sum(pair.verdict == name for pair in compared) for name in ("win", "tie", "loss")}
    if not any(counts.values()):
        return ""
    return t("The scorer counts {win} wins, {tie} ties and {loss} losses of the trained model.", **counts)


def image_data_url(run_dir: Path, file: str) -> str:
    """Return an image of the run as a data URL, so that the page is self-contained."""
    return f"data:image/png;base64,{base64.b64encode(read_thumbnail(run_dir, file)).decode()}"


def read_thumbnail(run_dir: Path, file: str) -> bytes:
    """Return an image of the run as PNG, at most 512 pixels wide."""
    from PIL import Image

    path = run_dir / IMAGES_FOLDER / Path(file).name
    with explain_io_errors("reading an image", path), Image.open(path) as image:
        image.thumbnail((512, 512))
        zoom = max(1, 128 // max(image.size))  # tiny images would be blurred
        buffer = io.BytesIO()
        image.resize((image.width * zoom, image.height * zoom), Image.Resampling.NEAREST).save(buffer, format="png")
    return buffer.getvalue()
