"""The model card of a final model, `final/README.md`: what it was trained from, on what, how, and how it did. No torch."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from preftune.config.model_name import hub_name
from preftune.runs.directory import FINAL, RunDirectory
from preftune.runs.durable import replace_file
from preftune.runs.manifest import RunManifest
from preftune.runs.metrics import read_metrics
from preftune.runs.other_programs import (
    HUB,
    IMAGES,
    SCORES,
    TEXT,
    TEXT_OF_IMAGES,
    Way,
    as_markdown,
    name_of,
    score_formula,
    ways,
)

CARD = "README.md"
_HUB_ID = re.compile(r"[\w.-]+/[\w.-]+")
_USE = "## Use it\n\n"
_NOT_RESULTS = {"step", "kind", "seconds", "peak_memory", "records", "compared", "nonfinite"}


def write_card(directory: RunDirectory, step: int | None = None) -> None:
    """Write the card beside the final model, which is that of `step` (None: the last one), if there is one."""
    manifest = directory.manifest()
    if manifest is None or not directory.final.is_dir():
        return
    rows = read_metrics(directory.metrics.path) if directory.metrics.path.exists() else []
    evaluations = [row for row in rows if row["kind"] == "eval" and (step is None or row["step"] <= step)]
    kind, formula = kind_of(directory.final), score_formula(directory.final)
    replace_file(
        directory.final / CARD, card(directory.path.resolve().name, manifest, evaluations[-1:], kind, formula).encode()
    )


def is_ours(model: Path) -> bool:
    """Whether the card in a model's folder says that Preftune trained it."""
    card = model / CARD
    return card.is_file() and "\n- preftune\n" in card.read_text(encoding="utf-8", errors="replace")


def kind_of(model: Path) -> str:
    """What the model in this folder makes, as the Hub calls it."""
    config = _json(model / "config.json")
    if any("ForSequenceClassification" in name for name in config.get("architectures") or []):
        return SCORES
    return IMAGES if (model / "model_index.json").exists() else TEXT_OF_IMAGES if "vision_config" in config else TEXT


def ways_of(folder: Path, model: str, name: str) -> tuple[Way, ...]:
    """Every way to use the final model in `folder`, which the commands call `model` and other programs `name`."""
    return ways(model, name, kind_of(folder), score_formula(folder))


def card(
    name: str, run: RunManifest, evaluations: Sequence[Mapping[str, Any]], kind: str = TEXT, formula: str = "logits[0]"
) -> str:
    """The text of the card. `kind` says what the model makes, as the Hub calls it; `formula` how a reward model makes its score."""
    from huggingface_hub import ModelCardData

    start = str(run.config.get("model", ""))
    base = base_model(start)
    data = ModelCardData(
        base_model=base,
        datasets=list(dict.fromkeys(_data_sets(run.config))) or None,
        library_name="diffusers" if kind == IMAGES else "transformers",
        pipeline_tag=kind,
        tags=["preftune", run.method, *(["reward-model"] if kind == SCORES else [])],
        model_name=None,
    )
    source = f"[{base}](https://huggingface.co/{base})" if base else f"`{_public(start)}`"
    files = "".join(f"| `{_public(file)}` | `{digest}` |\n" for file, digest in run.data.items())
    settings = json.dumps({key: _public(value) for key, value in run.config.items()}, indent=2, ensure_ascii=False)
    versions = ", ".join(f"{package} {number}" for package, number in run.sessions[-1].versions.items())
    parts = [
        f"---\n{data.to_yaml()}\n---\n",
        f"# {name}\n",
        f"{source}, trained with `{run.method}` by Preftune{' to score responses' if kind == SCORES else ''}.\n",
        _use(".", name_of(name), kind, formula),
        *(_results(row) for row in evaluations),
        f"## Data\n\n| file | SHA-256 |\n| --- | --- |\n{files}",
        f"## Settings\n\n<details><summary>All settings</summary>\n\n```json\n{settings}\n```\n\n</details>\n\nVersions: {versions}.\n",
    ]
    return "\n".join(parts)


def _use(model: str, name: str, kind: str, formula: str) -> str:
    """The section with the commands for the model: in its own folder, or by its name on the Hub."""
    shown = [way for way in ways(model, name, kind, formula) if way.name != HUB or model == "."]
    return f"{_USE}{'In the folder of this file:' + chr(10) * 2 if model == '.' else ''}{as_markdown(tuple(shown))}"


def on_the_hub(text: str, repo: str, formula: str = "logits[0]") -> str:
    """The card of a model that is uploaded to `repo`, where its commands name the model by that."""
    before, found, after = text.partition(_USE)
    kind = next((kind for kind in (SCORES, IMAGES, TEXT_OF_IMAGES) if f"pipeline_tag: {kind}" in before), TEXT)
    rest = re.search(r"^## ", after, re.MULTILINE)
    return (
        f"{before}{_use(repo, name_of(repo), kind, formula)}\n{after[rest.start() :] if rest else ''}"
        if found
        else text
    )


def _results(row: Mapping[str, Any]) -> str:
    """The table of one evaluation."""
    lines = []
    for key, value in row.items():
        if key in _NOT_RESULTS or key.endswith(("_low", "_high")) or not isinstance(value, int | float):
            continue
        low, high = row.get(f"{key}_low"), row.get(f"{key}_high")
        lines.append(
            f"| {key} | {value:.4g} | {f'{low:.4g} to {high:.4g}' if low is not None and high is not None else ''} |\n"
        )
    records = f"On {row['records']:.0f} held-out records, after step {row['step']}.\n\n" if "records" in row else ""
    return f"## Evaluation\n\n{records}| metric | value | 95% interval |\n| --- | --- | --- |\n{''.join(lines)}"


def base_model(start: str) -> str | None:
    """The Hub id of the model that training began from, over all stages as their cards say it; None if it was never on the Hub."""
    folder = Path(start).expanduser()
    if folder.exists():
        earlier = folder / CARD
        text = earlier.read_text(encoding="utf-8", errors="replace") if earlier.is_file() else ""
        found = re.match(r"---\n(?:.*\n)*?base_model: *([\w.-]+/[\w.-]+) *\n(?:.*\n)*?---\n", text)
        return found[1] if found else None
    return hub_name(start).partition("@")[0] or None


def _data_sets(config: Mapping[str, Any]) -> Iterator[str]:
    """The Hub ids among the data: `owner/name`, without subset and split."""
    for section in ("data", "eval_data"):
        for path in (config.get(section) or {}).get("path", ()):
            name = "/".join(path.partition(":")[0].split("/")[:2])
            if _HUB_ID.fullmatch(name) and not Path(path).exists() and not Path(path).suffix:
                yield name


def _public(value: Any) -> Any:
    """The value with files by their names alone: a card is made to be shown, and folders tell about a machine and its people."""
    if isinstance(value, Mapping):
        return {key: _public(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_public(inner) for inner in value]
    if isinstance(value, str):
        return ", ".join(Path(part).name if part.startswith(("/", "~", "..")) else part for part in value.split(", "))
    return value


def _json(file: Path) -> dict[str, Any]:
    content: dict[str, Any] = json.loads(file.read_text(encoding="utf-8")) if file.is_file() else {}
    return content


def final_model(folder: Path) -> Path:
    """The folder of the model that `folder` means: itself, or `final/` of a run."""
    return folder / FINAL if (folder / FINAL).is_dir() else folder
