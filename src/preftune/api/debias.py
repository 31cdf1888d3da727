"""`preftune.debias`: copy a reward model with a fitted correction for its length bias."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path
from typing import TYPE_CHECKING

from preftune.api.data import Data, read_dataset
from preftune.config.choices import Precision
from preftune.data import formats
from preftune.errors import UserError

if TYPE_CHECKING:
    from collections.abc import Sequence

    import numpy as np

    from preftune.api.models import Model
    from preftune.data.records import Example
    from preftune.judges.judge import LoadedJudge
    from preftune.models.length_bias import LengthCorrection
    from preftune.models.load import ModelSource
    from preftune.models.scoring import Scoring


def debias(
    model: Model,
    data: Data,
    *,
    output: str | Path,
    precision: Precision = "auto",
    tokens_per_microbatch: int = 4096,
    format: str = "auto",
    columns: formats.Columns | None = None,
    on_error: formats.OnError = "auto",
    limit: int | None = None,
) -> LengthCorrection:
    """Fit a reward model's length bias on the responses in `data`, as `preftune debias` does.

    The data needs no labels. The copy in `output` has the same weights, and the fitted curve in its config.json.
    Preftune subtracts the curve wherever the copy scores responses; plain `transformers` gives the original scores.

    output: A new folder for the debiased model.
    """
    from preftune.api.errors import translate_errors
    from preftune.api.settings import build_judge_config
    from preftune.distributed.world import require_one_process
    from preftune.judges.classifier import DecoderRewardJudge, EncoderRewardJudge
    from preftune.judges.judge import open_judge
    from preftune.models.length_bias import fit_length_correction, remove_length_correction, require_debiasable
    from preftune.utils.device import compute_dtype, find_device

    require_one_process("preftune debias")
    name = os.fspath(model)
    folder = Path(output)
    if folder.exists() and not (folder.is_dir() and not any(folder.iterdir())):
        raise UserError("the output exists already", where=str(folder), fix="Choose a new folder.")
    with translate_errors():
        config = build_judge_config(name)
        source = _locate_reward_model(config.use, name)
        dataset = read_dataset(data, format=format, columns=columns, on_error=on_error, limit=limit, images=True)
        device = find_device()
        opened = open_judge(
            config,
            compute=compute_dtype(precision, device),
            device=device,
            tokens_per_microbatch=tokens_per_microbatch,
            any_length=True,
        )
        judge = opened.judge
        assert isinstance(judge, DecoderRewardJudge | EncoderRewardJudge)
        require_debiasable(judge.scoring, dataset.examples, name)
        judge.scoring = remove_length_correction(judge.scoring)  # the new correction replaces an earlier one
        correction = fit_length_correction(judge.scoring, dataset.examples, _score(opened, dataset.examples))
        _copy_with_scoring(Path(source.whole), folder, correction.scoring)
    return correction


def _locate_reward_model(use: str | None, name: str) -> ModelSource:
    """Locate a reward model with a config.json of its own. Raises UserError for any other judge."""
    from preftune.judges.rules import is_non_model_judge
    from preftune.models import load

    if use is None or "://" in use or is_non_model_judge(name):
        raise UserError("only a reward model can be debiased", where=name, fix="Give its folder or its Hub id.")
    source = load.locate_model(use)
    if source.base is not None:
        fix = "Merge it into its base model with `preftune export`, and debias the result."
        raise UserError("an adapter cannot store a length correction", where=name, fix=fix)
    return source


def _score(opened: LoadedJudge, examples: Sequence[Example]) -> list[np.ndarray]:
    """Score all responses, with a progress bar. A response that the model cannot read gets NaN."""
    from preftune.judges.judge import SCORING_CHUNK_SIZE, call_judge
    from preftune.utils.console import progress_console
    from preftune.utils.progress import meter

    scores: list[np.ndarray] = []
    with meter(progress_console(), "records", len(examples)) as progress:
        for start in range(0, len(examples), SCORING_CHUNK_SIZE):
            scores += call_judge(opened.judge, examples[start : start + SCORING_CHUNK_SIZE])
            progress.at(len(scores))
    return scores


def _copy_with_scoring(source: Path, output: Path, scoring: Scoring) -> None:
    """Copy a model's folder atomically, with this scoring in its config.json."""
    from preftune.data.held_out import copy_trained_on
    from preftune.models.scoring import SCORING_CONFIG_KEY
    from preftune.utils.durable import explain_io_errors, write_atomically

    output = output.absolute()
    temporary = output.with_name(f".tmp-{output.name}")
    with explain_io_errors("writing the debiased model", output):
        config = json.loads((source / "config.json").read_bytes())
        config[SCORING_CONFIG_KEY] = scoring.to_config()
        shutil.rmtree(temporary, ignore_errors=True)
        try:
            # The unmerged adapter is left out, because it would score without the correction.
            ignore = shutil.ignore_patterns(".*", "adapter")
            shutil.copytree(source, temporary, ignore=ignore, copy_function=shutil.copyfile)
            temporary.chmod(temporary.stat().st_mode | 0o700)  # the source may be read-only
            write_atomically(temporary / "config.json", json.dumps(config, indent=2).encode())
            copy_trained_on(source, temporary)
            os.replace(temporary, output)
        finally:
            shutil.rmtree(temporary, ignore_errors=True)
