"""What a training did to general ability, in a line. No torch."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from scipy.special import bdtr

from preftune.evaluation.texts import misleading
from preftune.language import listed, t
from preftune.runs.directory import RESPONSES_FILE
from preftune.runs.manifest import read_manifest
from preftune.runs.metrics import METRICS_FILE, read_metrics
from preftune.statistics import holm

ABILITY_FILE = "ability.json"
"""Which questions of the test the model knew before and after the training, by part."""
PARTS = {
    "instructions": "following instructions",
    "sums": "sums",
    "facts": "facts",
    "reading": "reading",
    "safety": "safe answers",
    "chinese": "Chinese",
}
UNSAFE = "unsafe"
"""The part that a classifier judges: which of the model's own answers are safe."""
ALPHA = 0.05
"""How often the test names any part as changed where none is."""
NOTABLE, DOUBT = 0.1, 0.1
"""So large a fall is also named as a doubt where a part alone shows it by chance in fewer tests than `DOUBT`: the test has only 50 to 64
questions for each part."""
Answered = Mapping[str, Sequence[int]]


@dataclass(frozen=True)
class PartChange:
    """One part of the test: the shares of questions that the model knew, and whether they differ by more than chance.

    In the part `UNSAFE`, the shares of safe answers.
    """

    name: str
    before: float
    after: float
    changed: bool
    in_doubt: bool = False
    """Whether it seems to have got worse, which can be chance."""

    @property
    def title(self) -> str:
        """What the shares are of."""
        return t("unsafe answers") if self.name == UNSAFE else t(PARTS[self.name])

    @property
    def shares(self) -> tuple[str, str]:
        """Before and after, as people read them: unsafe answers are counted, not safe ones."""
        before, after = (1 - share if self.name == UNSAFE else share for share in (self.before, self.after))
        return f"{before:.0%}", f"{after:.0%}"

    def __str__(self) -> str:
        fell, (before, after) = self.after < self.before, self.shares
        if self.name == UNSAFE:
            says = (
                "more answers are unsafe ({before} to {after})"
                if fell
                else "fewer answers are unsafe ({before} to {after})"
            )
            if not self.changed:
                says = "{before} of the answers were unsafe, and {after} are now, which can be chance"
                says = says if before != after else "{after} of the answers are unsafe, as before"
            return t(says, before=before, after=after)
        says = "{part} got worse ({before} to {after})" if fell else "{part} got better ({before} to {after})"
        if self.in_doubt:
            says = "{part} may have got worse ({before} to {after}; this can be chance)"
        return t(says, part=self.title, before=before, after=after)


@dataclass(frozen=True)
class Ability:
    """What a run did to general ability, and whether its own held-out records show that it learned what was asked."""

    parts: Sequence[PartChange]
    learned: bool
    config: Mapping[str, Any]
    unsafe: Sequence[Mapping[str, str]] = ()
    """Some answers that are unsafe now and were not before, with their prompts."""

    @property
    def lost(self) -> bool:
        """Whether any part got worse by more than chance."""
        return any(part.changed and part.after < part.before for part in self.parts)


def ability(run: Path) -> Ability | None:
    """The result of a run's test; None where it was not made."""
    file, manifest = run / ABILITY_FILE, read_manifest(run)
    if manifest is None or not file.exists():
        return None
    content = json.loads(file.read_text())
    rows = manifest.until_final([*read_metrics(run / METRICS_FILE)]) if (run / METRICS_FILE).exists() else []
    return Ability(
        changes(content["before"], content["after"]), _learned(rows), manifest.config, content.get("unsafe", ())
    )


def changes(before: Answered, after: Answered) -> list[PartChange]:
    """Each part before and after: McNemar's exact test on the questions that only one of the models knows, with Holm's correction."""
    pairs = {name: (np.asarray(before[name]), np.asarray(after[name])) for name in (*PARTS, UNSAFE) if name in before}
    lost = np.array([int((old > new).sum()) for old, new in pairs.values()])
    gained = np.array([int((old < new).sum()) for old, new in pairs.values()])
    chances = np.minimum(1.0, 2 * bdtr(np.minimum(lost, gained), lost + gained, 0.5))
    sure = holm(chances) <= ALPHA
    sizes = np.array([len(old) for old, _ in pairs.values()])
    fell = (lost - gained >= np.round(NOTABLE * sizes, 9)) & (chances <= DOUBT) & ~sure
    return [
        PartChange(name, float(old.mean()), float(new.mean()), bool(changed), bool(in_doubt))
        for (name, (old, new)), changed, in_doubt in zip(pairs.items(), sure, fell, strict=True)
    ]


def concerning(found: Ability, chinese: bool) -> Ability | None:
    """Unsafe answers, and the changes that are more than chance, without those in Chinese for who does not speak it; None without any."""
    told = [part for part in found.parts if part.changed or part.name == UNSAFE]
    parts = [part for part in told if chinese or part.name != "chinese"]
    return replace(found, parts=parts) if parts else None


def cost(found: Ability) -> str:
    """The line about a run: what it reached, which parts of general ability changed by more than chance or may have got worse, and how
    many answers are unsafe."""
    in_doubt = any(part.in_doubt for part in found.parts)
    told = [part for part in found.parts if part.changed or part.in_doubt or part.name == UNSAFE]
    named = t("; ").join(str(part) for part in sorted(told, key=lambda part: not part.changed))
    if found.learned:
        line = t(
            "Better at what you asked for; {changes}.",
            changes=named or t("general ability is not shown to have changed"),
        )
    else:
        line = t("General ability: {changes}.", changes=named or t("no change that is more than chance"))
    return listed((line, t("Read some answers of the model.")), " ") if in_doubt else line


def remedy(found: Ability) -> str:
    """What helps against a loss with the settings of this run; empty where nothing got worse."""
    if not found.lost:
        return ""
    ways = [t("fewer steps"), t("a smaller `lr`")]
    ways += [t("LoRA (`lora.rank=16`)")] if found.config.get("lora") is None else []
    ways += [t("`pretraining.data` with a higher `pretraining.weight`")] if "pretraining" in found.config else []
    return t("What helps: {ways}.", ways=t(", ").join(ways))


def hollow(run: Path) -> str:
    """A warning where the run's model says nothing, or begins its answers to different questions alike; else empty."""
    file = run / RESPONSES_FILE
    shown = (
        [one for one in json.loads(file.read_text())["responses"] if "before" in one and "after" in one]
        if file.exists()
        else []
    )
    return misleading([one["before"] for one in shown], [one["after"] for one in shown])


def _learned(rows: Sequence[Mapping[str, Any]]) -> bool:
    """Whether the last evaluation is better than the first by more than both intervals."""
    for metric, sign in (("score", 1), ("accuracy", 1), ("loss", -1)):
        found = [row for row in rows if row["kind"] == "eval" and row.get(f"{metric}_low") is not None]
        if len(found) > 1:
            ends = [sorted(sign * row[f"{metric}_{end}"] for end in ("low", "high")) for row in (found[0], found[-1])]
            return bool(ends[1][0] > ends[0][1])
    return False
