"""Numbers as short text with their unit."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from preftune.language import t

DASH = "–"


def number(value: float | None, digits: int = 4) -> str:
    """At most `digits` significant digits, with a space between thousands; a dash for None, NaN and infinity."""
    if value is None or not math.isfinite(value):
        return DASH
    size = abs(value)
    if size and not 1e-4 <= size < 1e15:
        mantissa, exponent = f"{value:.{digits - 1}e}".split("e")
        text = f"{mantissa.rstrip('0').rstrip('.') if '.' in mantissa else mantissa}e{int(exponent)}"
    elif size >= 10 ** (digits - 1):
        text = f"{value:,.0f}"
    else:
        text = f"{value:.{digits}g}"
    return text.replace("-", "−").replace(",", "\u202f")


def fixed(value: float | None, decimals: int = 2) -> str:
    """With a fixed number of decimals, for columns of numbers."""
    return DASH if value is None or not math.isfinite(value) else f"{value:.{decimals}f}".replace("-", "−")


def duration(seconds: float | None) -> str:
    """Seconds as "8.2 s", "4 min 10 s" or "3 h 05 min"."""
    if seconds is None or not math.isfinite(seconds):
        return DASH
    if seconds < 60:
        return t("{n} s", n=number(seconds, 2))
    minutes, rest = divmod(round(seconds), 60)
    if minutes < 60:
        return t("{minutes} min {seconds} s", minutes=minutes, seconds=f"{rest:02d}")
    return t("{hours} h {minutes} min", hours=minutes // 60, minutes=f"{minutes % 60:02d}")


def size(count: float | None) -> str:
    """Bytes as MB or GB (powers of ten)."""
    if count is None or not math.isfinite(count):
        return DASH
    return f"{count / 1e9:.1f} GB" if count >= 1e9 else f"{count / 1e6:.0f} MB"


def share(value: float | None) -> str:
    """A number in [0, 1] as a percentage with one decimal."""
    return DASH if value is None or not math.isfinite(value) else f"{100 * value:.1f}%"


SCALED: dict[str, Callable[[float | None], str]] = {
    "accuracy": share,
    "proportion": share,
    "seconds": duration,
    "bytes": size,
}


def quantity(value: float | None, unit: str = "") -> str:
    """A number with its unit. "accuracy" and "proportion" become percentages; "seconds" and "bytes" are scaled."""
    if unit in SCALED:
        return SCALED[unit](value)
    return f"{number(value)} {t(unit)}".strip() if value is not None and math.isfinite(value) else DASH


def interval(low: float | None, high: float | None, unit: str = "") -> str:
    """ "1.2 to 3.4"; the unit is only repeated where the numbers are scaled to it, as in "46% to 80%"."""
    ends = [quantity(end, unit if unit in SCALED else "") for end in (low, high)]
    return DASH if DASH in ends else t("{low} to {high}", low=ends[0], high=ends[1])


def shortest(paths: Sequence[Sequence[str]]) -> list[str]:
    """The last parts of each path, as many as it takes to tell the paths apart. They must differ."""
    count = next(
        n for n in range(1, max(map(len, paths)) + 1) if len({tuple(path[-n:]) for path in paths}) == len(paths)
    )
    return ["/".join(path[-count:]) for path in paths]


def title_of(metric: str) -> str:
    """A metric's name as a heading: "chosen_reward" is "Chosen reward"."""
    words = metric.replace("_", " ").replace("/", " ").strip()
    return t(words[:1].upper() + words[1:])
