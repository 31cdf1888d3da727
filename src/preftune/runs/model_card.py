"""The model card `final/README.md`: base model, data, settings and evaluation results. Does not import torch."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from preftune.config.model_name import resolve_hub_id
from preftune.runs.directory import FINAL, RunDirectory
from preftune.runs.manifest import RunManifest
from preftune.runs.metrics import read_metrics
from preftune.runs.usage_examples import (
    HUB_PROGRAM_NAME,
    IMAGE_TEXT_TO_TEXT,
    TEXT_CLASSIFICATION,
    TEXT_GENERATION,
    TEXT_TO_IMAGE,
    UsageExample,
    build_usage_examples,
    portable_model_name,
    read_score_formula,
    reads_text_pairs,
    usage_examples_to_markdown,
)
from preftune.utils.durable import write_atomically

CARD_FILE = "README.md"
_HUB_ID = re.compile(r"[\w.-]+/[\w.-]+")
_USAGE_HEADING = "## Use it\n\n"
_NOT_RESULTS = {"step", "kind", "seconds", "peak_memory", "records", "compared", "nonfinite"}


def write_model_card(directory: RunDirectory, step: int | None = None) -> None:
    """Write the card next to the final model, if there is one. `step` is that model's step (None: the last)."""
    manifest = directory.manifest()
    if manifest is None or not directory.final.is_dir():
        return
    evaluations = []
    if directory.metrics.path.exists():
        evaluations = [row for row in read_metrics(directory.metrics.path) if row["kind"] == "eval"]
    if step is not None:
        evaluations = [row for row in evaluations if row["step"] <= step]
    kind = detect_pipeline_tag(directory.final)
    formula = read_score_formula(directory.final)
    text_pairs = reads_text_pairs(directory.path / FINAL)
    text = render_model_card(directory.path.resolve().name, manifest, evaluations[-1:], kind, formula, text_pairs)
    write_atomically(directory.final / CARD_FILE, text.encode())


def is_trained_by_preftune(model: Path) -> bool:
    """Return whether the card in a model's folder says that Preftune trained it."""
    card = model / CARD_FILE
    return card.is_file() and "\n- preftune\n" in card.read_text(encoding="utf-8", errors="replace")


def detect_pipeline_tag(model: Path) -> str:
    """Return the Hugging Face pipeline tag of the model in this folder."""
    config = _read_json_if_present(model / "config.json")
    if any("ForSequenceClassification" in name for name in config.get("architectures") or []):
        return TEXT_CLASSIFICATION
    if (model / "model_index.json").exists():
        return TEXT_TO_IMAGE
    if "vision_config" in config:
        return IMAGE_TEXT_TO_TEXT
    return TEXT_GENERATION


def usage_examples_for_folder(folder: Path, model: str, name: str) -> tuple[UsageExample, ...]:
    """Return usage examples for the model in `folder`, called `model` in commands and `name` in other programs."""
    kind = detect_pipeline_tag(folder)
    return build_usage_examples(model, name, kind, read_score_formula(folder), text_pairs=reads_text_pairs(folder))


def render_model_card(
    name: str,
    run: RunManifest,
    evaluations: Sequence[Mapping[str, Any]],
    kind: str = TEXT_GENERATION,
    formula: str = "logits[0]",
    text_pairs: bool = False,
) -> str:
    """Render the card. `kind` is the pipeline tag, and `formula` how a reward model computes its score."""
    from huggingface_hub import ModelCardData

    start = str(run.config.get("model", ""))
    base = find_base_model(start)
    tags = ["preftune", run.method]
    purpose = ""
    if kind == TEXT_CLASSIFICATION:
        tags.append("reward-model")
        purpose = " to score responses"
    data = ModelCardData(
        base_model=base,
        datasets=list(dict.fromkeys(_hub_dataset_ids(run.config))) or None,
        library_name="diffusers" if kind == TEXT_TO_IMAGE else "transformers",
        pipeline_tag=kind,
        tags=tags,
        model_name=None,
    )
    if base:
        source = f"[{base}](https://huggingface.co/{base})"
    else:
        source = f"`{_strip_directories(start)}`"
    files = "".join(f"| `{_strip_directories(file)}` | `{digest}` |\n" for file, digest in run.data.items())
    settings = json.dumps(
        {key: _strip_directories(value) for key, value in run.config.items()}, indent=2, ensure_ascii=False
    )
    versions = ", ".join(f"{package} {number}" for package, number in run.sessions[-1].versions.items())
    parts = [
        f"---\n{data.to_yaml()}\n---\n",
        f"# {name}\n",
        f"{source}, trained with `{run.method}` by Preftune{purpose}.\n",
        _render_usage_section(".", portable_model_name(name), kind, formula, text_pairs),
        *(_render_results_table(row) for row in evaluations),
        f"## Data\n\n| file | SHA-256 |\n| --- | --- |\n{files}",
        f"## Settings\n\n<details><summary>All settings</summary>\n\n```json\n{settings}\n```\n\n</details>\n\n"
        f"Versions: {versions}.\n",
    ]
    return "\n".join(parts)


def _render_usage_section(model: str, name: str, kind: str, formula: str, text_pairs: bool) -> str:
    """Render the usage section, for the model's folder (`model` is ".") or for its name on the Hub."""
    examples = build_usage_examples(model, name, kind, formula, text_pairs=text_pairs)
    if model == ".":
        return f"{_USAGE_HEADING}In the folder of this file:\n\n{usage_examples_to_markdown(examples)}"
    return _USAGE_HEADING + usage_examples_to_markdown(
        tuple(example for example in examples if example.name != HUB_PROGRAM_NAME)
    )


def adapt_card_for_hub(text: str, repo: str, formula: str = "logits[0]") -> str:
    """Rewrite a card's usage section to refer to the Hub repository `repo`."""
    before, heading, after = text.partition(_USAGE_HEADING)
    if not heading:
        return text
    kind = next(
        (
            kind
            for kind in (TEXT_CLASSIFICATION, TEXT_TO_IMAGE, IMAGE_TEXT_TO_TEXT)
            if f"pipeline_tag: {kind}" in before
        ),
        TEXT_GENERATION,
    )
    next_heading = re.search(r"^## ", after, re.MULTILINE)
    rest = after[next_heading.start() :] if next_heading else ""
    text_pairs = 'truncation="only_first"' in after
    return f"{before}{_render_usage_section(repo, portable_model_name(repo), kind, formula, text_pairs)}\n{rest}"


def _render_results_table(row: Mapping[str, Any]) -> str:
    """Render one evaluation as a Markdown table."""
    lines = []
    for key, value in row.items():
        if key in _NOT_RESULTS or key.endswith(("_low", "_high")) or not isinstance(value, int | float):
            continue
        low, high = row.get(f"{key}_low"), row.get(f"{key}_high")
        interval = ""
        if low is not None and high is not None:
            interval = f"{low:.4g} to {high:.4g}"
        lines.append(f"| {key} | {value:.4g} | {interval} |\n")
    records = ""
    if "records" in row:
        records = f"On {row['records']:.0f} held-out records, after step {row['step']}.\n\n"
    return f"## Evaluation\n\n{records}| metric | value | 95% interval |\n| --- | --- | --- |\n{''.join(lines)}"


def find_base_model(start: str) -> str | None:
    """Return the Hub id of the original base model, following earlier stages' cards, or None if it has none."""
    folder = Path(start).expanduser()
    if folder.exists():
        card_file = folder / CARD_FILE
        if not card_file.is_file():
            return None
        text = card_file.read_text(encoding="utf-8", errors="replace")
        match = re.match(r"---\n(?:.*\n)*?base_model: *([\w.-]+/[\w.-]+) *\n(?:.*\n)*?---\n", text)
        return match[1] if match else None
    return resolve_hub_id(start).partition("@")[0] or None


def _hub_dataset_ids(config: Mapping[str, Any]) -> Iterator[str]:
    """Yield the Hub ids of the datasets as `owner/name`, without subset and split."""
    for section in ("data", "eval_data"):
        for path in (config.get(section) or {}).get("path", ()):
            name = "/".join(path.partition(":")[0].split("/")[:2])
            if _HUB_ID.fullmatch(name) and not Path(path).exists() and not Path(path).suffix:
                yield name


def _strip_directories(value: Any) -> Any:
    """Reduce paths to file names: a card is public, and directories reveal details of a machine and its users."""
    if isinstance(value, Mapping):
        return {key: _strip_directories(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_strip_directories(inner) for inner in value]
    if isinstance(value, str):
        return ", ".join(Path(part).name if part.startswith(("/", "~", "..")) else part for part in value.split(", "))
    return value


def _read_json_if_present(file: Path) -> dict[str, Any]:
    content: dict[str, Any] = json.loads(file.read_text(encoding="utf-8")) if file.is_file() else {}
    return content


def resolve_final_model(folder: Path) -> Path:
    """Return `final/` if `folder` is a run, otherwise `folder` itself."""
    return folder / FINAL if (folder / FINAL).is_dir() else folder
