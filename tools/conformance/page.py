"""Write the page of supported models from the results of a sweep."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

import peft
import transformers

from tools.conformance.build import READS_IMAGES
from tools.conformance.results import Result, count_outcomes
from tools.template_sweep import format_table, sweep_templates

PAGE = Path("docs/reference/models.md")

_TEXT = """\
# Supported models

<!-- Written by `python -m tools.conformance --again --page`: change tools/conformance/page.py, not this page. -->

Look up your model by the `model_type` in its `config.json`. The tables cover all {total} causal and vision-language
architectures of transformers {transformers}, with peft {peft}, on a CPU in fp32.

{counts}

**Each architecture was tested as a tiny model with random weights**, and only a few also with
[real checkpoints](../use-a-model.md#model-families). See also [templates, hybrids and experts](model-families.md).

## What is checked

| check | passes if |
| --- | --- |
| tokens | The trained tokens are those of `apply_chat_template`. |
| training | Log-probabilities (±0.001) and gradients (±0.5%) equal transformers', also beyond the attention window. |
| sampling | The sampler's log-probabilities equal the trainer's. |
| images | A red and a blue image give different losses, and training and sampling pass with images. |
| saving | The trained model keeps its class and tensors, and gives the same log-probabilities in transformers. |
| our adapter | A trained LoRA adapter gives the same log-probabilities when merged, and in plain peft. |
| peft adapter | An adapter that peft trained gives the same log-probabilities in Preftune. |

"Padded" models give the same numbers, but compute a prompt once per response, which takes longer. Images are "untested"
if the sweep could not build a processor for the tiny model. Every run with images first verifies on one prompt that
they change the model's outputs and that these equal those of transformers, and stops otherwise.

## Architectures that work

{working}

## Refused

Opening one of these ends with an error before training starts.

{refused}
{failing}
## Not built

The sweep could not build these as tiny models, so they are untested.

{not_built}

## Chat templates

The templates that TRL ships, each with a plain answer, with reasoning, and with tool calls.

{templates}
"""

_REASONS = {
    "encoder-decoder model": "encoder-decoder model",
    "both directions|reads later tokens": "reads text in both directions",
    "output head is not supported": "its output head is not supported",
    "cannot be run as a language model": "does not run on plain text in training mode",
    "could not be loaded|the files have no": "the auto classes of transformers cannot load it",
    "peft cannot reload": "plain peft skips parts of any adapter, even its own: use the merged model",
    "peft cannot adapt": "adapters from peft are untested (its `all-linear` fails)",
    "shares its weight": "adapters on its shared layers are refused",
    "requires the timm library": "needs timm",
}
"""A short reason for each kind of message, so that architectures can be grouped."""


def write_page(results: Sequence[Result]) -> None:
    """Write the page, with the results of the chat template sweep."""
    counts = count_outcomes(results)
    working = [result for result in results if result.outcome.startswith("works")]
    failing = [result for result in results if result.outcome in ("crashed", "silently wrong")]
    failures = [(f"`{result.model_type}`", "; ".join(result.problems)) for result in failing]
    text = _TEXT.format(
        total=len(results),
        transformers=transformers.__version__,
        peft=peft.__version__,
        counts=_format_table(list(counts), [list(map(str, counts.values()))]),
        working=_format_table(("type", "rows", "images", "limits"), list(map(_describe_working, working))),
        refused=_format_by_reason(results, "refused", ""),
        failing=f"\n## Known faults\n\n{_format_table(('type', 'fault'), failures)}\n" if failures else "",
        not_built=_format_by_reason(results, "not built", "no valid tiny config was found"),
        templates=format_table(sweep_templates()).strip(),
    )
    PAGE.write_text(text, encoding="utf-8")


def _format_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines)


def _describe_working(result: Result) -> list[str]:
    limits = []
    for name, verdict in result.checks.items():
        if name != "images" and verdict != "ok":
            limits.append(_shorten_reason(verdict, f"{name} {verdict}"))
    rows = "packed" if result.outcome == "works" else "padded"
    return [f"`{result.model_type}`", rows, _describe_images(result), "; ".join(limits)]


def _describe_images(result: Result) -> str:
    if result.model_type not in READS_IMAGES:
        return ""
    verdict = result.checks.get("images", "untested").partition(":")[0]
    if verdict == "ok":
        return "packed" if result.checked["images_packed"] else "padded"
    return "untested; needs torchvision" if "Torchvision" in result.built["images"] else verdict


def _shorten_reason(message: str, default: str) -> str:
    return next((reason for pattern, reason in _REASONS.items() if re.search(pattern, message)), default)


def _format_by_reason(results: Sequence[Result], outcome: str, default: str) -> str:
    by_reason: dict[str, list[str]] = {}
    for result in results:
        if result.outcome == outcome:
            message = result.problems[0].removeprefix("open: refused: ")
            by_reason.setdefault(_shorten_reason(message, default or message), []).append(f"`{result.model_type}`")
    return _format_table(("reason", "types"), [(reason, ", ".join(types)) for reason, types in by_reason.items()])
