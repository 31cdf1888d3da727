"""Format numbers, durations, sizes, percentages and intervals for reports."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from preftune.language import t

DASH = "–"


def format_number(value: float | None, digits: int = 4) -> str:
    """Format with up to `digits` significant digits and spaces between thousands. None and non-finite give a dash."""
    if value is None or not math.isfinite(value):
        return DASH
    magnitude = abs(value)
    if magnitude and not 1e-4 <= magnitude < 1e15:
        mantissa, exponent = f"{value:.{digits - 1}e}".split("e")
        if "." in mantissa:
            mantissa = mantissa.rstrip("0").rstrip(".")
        text = f"{mantissa}e{int(exponent)}"
    elif magnitude >= 10 ** (digits - 1):
        text = f"{value:,.0f}"
    else:
        text = f"{value:.{digits}g}"
    return text.replace("-", "−").replace(",", "\u202f")


def format_fixed(value: float | None, decimals: int = 2) -> str:
    """Format with a fixed number of decimals, for columns of numbers."""
    if value is None or not math.isfinite(value):
        return DASH
    return f"{value:.{decimals}f}".replace("-", "−")


def format_duration(seconds: float | None) -> str:
    """Format seconds as "8.2 s", "4 min 10 s" or "3 h 05 min"."""
    if seconds is None or not math.isfinite(seconds):
        return DASH
    if seconds < 60:
        return t("{n} s", n=format_number(seconds, 2))
    minutes, rest = divmod(round(seconds), 60)
    if minutes < 60:
        return t("{minutes} min {seconds} s", minutes=minutes, seconds=f"{rest:02d}")
    return t("{hours} h {minutes} min", hours=minutes // 60, minutes=f"{minutes % 60:02d}")


def format_bytes(count: float | None) -> str:
    """Format bytes as MB or GB (powers of ten)."""
    if count is None or not math.isfinite(count):
        return DASH
    return f"{count / 1e9:.1f} GB" if count >= 1e9 else f"{count / 1e6:.0f} MB"


def format_percent(value: float | None) -> str:
    """Format a number in [0, 1] as a percentage with one decimal."""
    if value is None or not math.isfinite(value):
        return DASH
    return f"{100 * value:.1f}%"


FORMATTERS_BY_UNIT: dict[str, Callable[[float | None], str]] = {
    "accuracy": format_percent,
    "proportion": format_percent,
    "correlation": format_fixed,
    "seconds": format_duration,
    "bytes": format_bytes,
}


def format_quantity(value: float | None, unit: str = "") -> str:
    """Format a number with its unit. "accuracy" and "proportion" are percentages; "seconds" and "bytes" are scaled."""
    if unit in FORMATTERS_BY_UNIT:
        return FORMATTERS_BY_UNIT[unit](value)
    if value is None or not math.isfinite(value):
        return DASH
    return f"{format_number(value)} {t(unit)}".strip()


def format_interval(low: float | None, high: float | None, unit: str = "") -> str:
    """Format an interval as "1.2 to 3.4". The unit is shown only if it scales the numbers, as in "46% to 80%"."""
    shown_unit = unit if unit in FORMATTERS_BY_UNIT else ""
    ends = [format_quantity(end, shown_unit) for end in (low, high)]
    if DASH in ends:
        return DASH
    return t("{low} to {high}", low=ends[0], high=ends[1])


def shortest_distinct_suffixes(paths: Sequence[Sequence[str]]) -> list[str]:
    """Return the last parts of each path, as many as it takes to tell them apart. The paths must differ."""
    count = next(
        n for n in range(1, max(map(len, paths)) + 1) if len({tuple(path[-n:]) for path in paths}) == len(paths)
    )
    return ["/".join(path[-count:]) for path in paths]


def format_metric_title(metric: str) -> str:
    """Format a metric's name as a heading: "chosen_reward" becomes "Chosen reward"."""
    words = metric.replace("_", " ").replace("/", " ").strip()
    return t(words[:1].upper() + words[1:])
