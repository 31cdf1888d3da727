"""Charts as inline SVG, rendered by matplotlib: plain lists in, one `<svg>` string out.

The strings are self-contained and safe to embed in a page (all text is escaped). Colours are CSS variables with a
fallback, so one chart serves light and dark themes; text stays text, in the page's font. The output is deterministic.
"""

from __future__ import annotations

import hashlib
import io
import math
import re
import warnings
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from html import escape
from typing import Any

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.backends.backend_svg import FigureCanvasSVG
from matplotlib.figure import Figure
from matplotlib.layout_engine import TightLayoutEngine
from matplotlib.ticker import Formatter, FuncFormatter, MaxNLocator

from preftune.evaluation.reports.formatting import format_number
from preftune.language import t

Numbers = Sequence[float | None]

# matplotlib draws with these colours, which are then replaced by CSS variables. One view box unit is one point.
SERIES_COLORS = ("#2b5fd9", "#c2570c", "#5b4bb2", "#8a6d00", "#b0306a", "#0b6b61", "#6b7a1e", "#7a4a32")
INK, MUTED, GRID = "#191b22", "#686d76", "#e3e5ea"
CSS_VARIABLE_BY_COLOR = {
    INK: "ink",
    MUTED: "muted",
    GRID: "grid",
    **{color: f"series-{i}" for i, color in enumerate(SERIES_COLORS, 1)},
}

STYLE: Any = {
    "svg.fonttype": "none",
    "svg.hashsalt": "preftune",
    "text.parse_math": False,  # a dollar sign in a metric's name is not math
    "font.size": 9.5,
    "axes.edgecolor": GRID,
    "axes.labelcolor": MUTED,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.spines.left": False,
    "axes.unicode_minus": True,
    "axes.axisbelow": True,
    "grid.color": GRID,
    "grid.linewidth": 0.8,
    "xtick.color": MUTED,
    "ytick.color": MUTED,
    "xtick.major.size": 0,
    "ytick.major.size": 0,
    "xtick.minor.size": 0,
    "ytick.minor.size": 0,
    "lines.linewidth": 1.6,
    "lines.solid_capstyle": "round",
    "patch.linewidth": 0,
    "path.simplify_threshold": 0.25,
    "legend.frameon": False,
}

MAX_POINTS = 300  # longer series are drawn as bucket means, with each bucket's range as a band
MAX_MARKED_POINTS = 30
MAX_LABEL_CHARS = 40


@dataclass(frozen=True, slots=True)
class Series:
    """A line with an optional band from `low` to `high`. All have equal length; None, NaN and infinity are gaps."""

    name: str
    x: Sequence[float]
    y: Numbers
    low: Numbers | None = None
    high: Numbers | None = None


@dataclass(frozen=True, slots=True)
class IntervalRow:
    """A point estimate with whiskers, which are omitted if the bounds are not finite."""

    label: str
    value: float
    low: float | None = None
    high: float | None = None


def render_line_chart(
    series: Sequence[Series],
    *,
    title: str,
    x_label: str = "",
    y_label: str = "",
    log_y: bool = False,
    root_x: bool = False,
    mark: tuple[float, str] | None = None,
) -> str:
    """Render lines over a shared x axis, which has a square-root scale with `root_x`.

    With `log_y`, non-positive values are gaps. `x_label` defaults to "step". `mark` is a vertical line, as (x, label).
    """
    x_label = x_label or t("step")

    def draw(axes: Axes) -> None:
        if not any(np.isfinite(_to_array_with_gaps(line.y)).any() for line in series):
            return _plot_empty_notice(axes)
        for color, line in zip(_colors(len(series)), series):
            _plot_series(axes, _downsample(line), color, log_y)
        axes.grid(axis="y")
        axes.set_xlabel(_sanitize_label(x_label))
        axes.set_ylabel(_sanitize_label(y_label))
        axes.margins(x=0.02)
        if root_x:
            axes.set_xscale("function", functions=(lambda x: np.sqrt(np.maximum(x, 0)), np.square))
            axes.set_xlim(0, 1.04 * max(max(line.x) for line in series))
        if mark is not None:
            _plot_vertical_marker(axes, *mark)
        axes.xaxis.set_major_locator(MaxNLocator(5, integer=not root_x))
        axes.xaxis.set_major_formatter(FuncFormatter(lambda x, _: format_number(x)))
        if log_y:
            axes.set_yscale("log")
        else:
            axes.yaxis.set_major_locator(MaxNLocator(5, steps=[1, 2, 2.5, 5, 10], min_n_ticks=4))
        axes.yaxis.set_major_formatter(_DistinctTickFormatter())
        if len(series) > 1:
            _add_legend(axes, columns)

    names = [_sanitize_label(line.name) for line in series]
    columns = min(len(names), 3, max(1, 50 // (max(map(len, names), default=0) + 5)))
    extra_legend_rows = -(-len(names) // columns) - 1 if columns else 0
    description = [t("Line chart of {title} by {x}.", title=title, x=x_label), *map(_describe_series, series)]
    return _render_svg(draw, title, " ".join(description), width=350, height=205 + 15 * extra_legend_rows)


def render_sweep_chart(
    series: Sequence[Series], choices: Sequence[str], *, title: str, x_label: str, y_label: str = ""
) -> str:
    """Render lines over the evenly spaced values of a setting, with whiskers. Each x is an index into `choices`."""

    def draw(axes: Axes) -> None:
        for index, (color, line) in enumerate(zip(_colors(len(series)), series)):
            offset = 0.06 * (index - (len(series) - 1) / 2)  # keeps whiskers from hiding each other
            x = np.asarray(line.x, dtype=float) + offset
            axes.plot(
                x, _to_array_with_gaps(line.y), color=color, label=_sanitize_label(line.name), marker="o", markersize=5
            )
            if line.low is not None and line.high is not None:
                axes.vlines(
                    x,
                    _to_array_with_gaps(line.low),
                    _to_array_with_gaps(line.high),
                    color=color,
                    alpha=0.32,
                    linewidth=5,
                )
        axes.grid(axis="y")
        axes.set_xlabel(_sanitize_label(x_label))
        axes.set_ylabel(_sanitize_label(y_label))
        axes.set_xlim(-0.4, len(choices) - 0.6)
        axes.set_xticks(range(len(choices)), [_sanitize_label(choice) for choice in choices])
        axes.yaxis.set_major_locator(MaxNLocator(5, steps=[1, 2, 2.5, 5, 10], min_n_ticks=4))
        axes.yaxis.set_major_formatter(_DistinctTickFormatter())
        if len(series) > 1:
            _add_legend(axes, 2)

    about = [t("Line chart of {title} by {x}.", title=title, x=x_label), *map(_describe_series, series)]
    return _render_svg(draw, title, " ".join(about), width=480, height=235 + 15 * (-(-len(series) // 2)))


def render_interval_chart(rows: Sequence[IntervalRow], *, title: str, chance: float | None = None) -> str:
    """Render one row per proportion in [0, 1], with its label, point estimate, interval and a mark at `chance`."""

    def format_tick(x: float, _position: int) -> str:
        if chance is not None and math.isclose(x, chance):
            return f"{x:.0%}" + t(" (chance)")
        return f"{x:.0%}"

    def draw(axes: Axes) -> None:
        left, right = _axis_range(rows, chance)
        across = axes.get_yaxis_transform()
        for place, row in enumerate(rows):
            y = -place
            low, high = _whiskers(row)
            axes.plot([left, right], [y, y], color=GRID, linewidth=1)
            if chance is not None:
                axes.plot([chance, chance], [y - 0.2, y + 0.2], color=MUTED, linewidth=1.2)
            axes.plot([low, high], [y, y], color=SERIES_COLORS[0], linewidth=6, alpha=0.32, solid_capstyle="round")
            axes.plot([row.value], [y], "o", color=SERIES_COLORS[0], markersize=8)
            axes.text(0, y + 0.4, _sanitize_label(row.label), transform=across, color=INK, size=10.5, va="center")
            axes.text(
                1,
                y + 0.4,
                f"{row.value:.1%}",
                transform=across,
                color=INK,
                size=10.5,
                va="center",
                ha="right",
                weight="bold",
            )
        axes.set_xlim(left, right)
        axes.set_ylim(-len(rows) + 0.6, 0.6)
        axes.set_yticks([])
        axes.spines["bottom"].set_visible(False)
        axes.xaxis.set_major_locator(MaxNLocator(6, steps=[1, 2, 5, 10]))
        axes.xaxis.set_major_formatter(FuncFormatter(format_tick))

    text = "{name}: {value} (interval {low} to {high})."
    description = [t("Estimates with intervals.")]
    for row in rows:
        low, high = _whiskers(row)
        description.append(t(text, name=row.label, value=f"{row.value:.1%}", low=f"{low:.1%}", high=f"{high:.1%}"))
    if chance is not None:
        description.append(t("Chance is {share}.", share=f"{chance:.0%}"))
    return _render_svg(draw, title, " ".join(description), width=360, height=34 + 48 * len(rows))


def render_paired_chart(groups: Sequence[tuple[str, Sequence[IntervalRow]]], *, title: str) -> str:
    """Render proportions of one or two models as bars with whiskers. Each group is a model's name and its rows."""
    labels = [row.label for row in groups[0][1]]
    bar_height = 0.72 / len(groups)

    def draw(axes: Axes) -> None:
        for index, (color, (name, rows)) in enumerate(zip((SERIES_COLORS[0], MUTED), groups, strict=False)):
            y = np.arange(len(rows)) + (index - (len(groups) - 1) / 2) * bar_height
            values = [row.value for row in rows]
            lows, highs = zip(*map(_whiskers, rows), strict=True)
            axes.barh(y, values, 0.88 * bar_height, color=color, alpha=0.75, label=_sanitize_label(name))
            axes.hlines(y, lows, highs, color=INK, linewidth=1)
            for place, value in zip(y, values, strict=True):
                axes.text(1.14, place, f"{value:.1%}", color=color, size=8.5, va="center", ha="right")
        axes.set_xlim(0, 1.14)
        axes.set_ylim(len(labels) - 0.5, -0.5)
        axes.set_yticks(range(len(labels)), [_sanitize_label(label) for label in labels], color=INK)
        axes.set_xticks([0, 0.25, 0.5, 0.75, 1], ["0%", "25%", "50%", "75%", "100%"])
        axes.grid(axis="x")
        _add_legend(axes, 1)

    description = [t("Estimates with intervals.")]
    for name, rows in groups:
        description.append(f"{name}: " + ", ".join(f"{row.label} {row.value:.1%}" for row in rows) + ".")
    height = 30 + 15 * len(groups) + (8 + 11 * len(groups)) * len(labels)
    return _render_svg(draw, title, " ".join(description), width=480, height=height)


class _DistinctTickFormatter(Formatter):
    """Formats ticks with at least four significant digits, and as many as it takes to tell them apart."""

    def __call__(self, x: float, pos: int | None = None) -> str:
        return format_number(x)

    def format_ticks(self, values: Sequence[float]) -> list[str]:
        """Return the labels of all ticks."""
        for digits in range(4, 11):
            labels = [format_number(value, digits) for value in values]
            if len(set(labels)) == len(labels):
                return labels
        return [format_number(value) for value in values]


def _plot_series(axes: Axes, line: Series, color: str, log_y: bool) -> None:
    x = np.asarray(line.x, dtype=float)
    y = _to_array_with_gaps(line.y)
    if log_y:
        y = np.where(y > 0, y, np.nan)
    present = ~np.isnan(y)
    # A point between two gaps has no line segment, so it needs a marker.
    isolated = present & ~np.concatenate([[False], present[:-1]]) & ~np.concatenate([present[1:], [False]])
    few = present.sum() <= MAX_MARKED_POINTS
    if not few:  # per-step values are noisy: smooth them, and keep the raw values as a thin line or as the band
        if line.low is None:
            axes.plot(x, y, color=color, linewidth=0.8, alpha=0.35)
        y = _moving_average(y)
    marked = np.flatnonzero(present if few else isolated).tolist()
    axes.plot(
        x, y, color=color, label=_sanitize_label(line.name), linewidth=1.8, marker="o", markersize=3.4, markevery=marked
    )
    if line.low is not None and line.high is not None:
        low, high = _to_array_with_gaps(line.low), _to_array_with_gaps(line.high)
        axes.fill_between(x, low, high, color=color, alpha=0.16, linewidth=0)
        # The band has no width at an isolated point.
        axes.vlines(x[isolated], low[isolated], high[isolated], color=color, alpha=0.32, linewidth=5)


def _moving_average(y: np.ndarray) -> np.ndarray:
    """Return a centered moving average. The window shrinks toward the ends to keep straight lines; gaps stay gaps."""
    present = ~np.isnan(y)
    index = np.arange(len(y))
    radius = np.minimum(max(1, len(y) // 30), np.minimum(index, index[::-1]))

    def window_sums(values: np.ndarray) -> np.ndarray:
        cumulative = np.concatenate([[0.0], np.cumsum(values)])
        sums: np.ndarray = cumulative[index + radius + 1] - cumulative[index - radius]
        return sums

    return np.where(present, window_sums(np.where(present, y, 0.0)) / np.maximum(window_sums(present), 1), math.nan)


def _plot_vertical_marker(axes: Axes, x: float, name: str) -> None:
    """Plot a dashed vertical line, labelled on the side with more room."""
    axes.axvline(x, color=MUTED, linewidth=1, linestyle=(0, (4, 3)))
    right = axes.transData.transform((x, 0))[0] < axes.transAxes.transform((0.6, 0))[0]
    side, shift = ("left", 4) if right else ("right", -4)
    axes.annotate(
        _sanitize_label(name),
        (x, 0),
        (shift, 5),
        xycoords=axes.get_xaxis_transform(),
        textcoords="offset points",
        color=INK,
        ha=side,
    )


def _plot_empty_notice(axes: Axes) -> None:
    axes.set_axis_off()
    axes.text(0.5, 0.5, t("no finite values"), transform=axes.transAxes, color=MUTED, ha="center", va="center")


def _downsample(line: Series) -> Series:
    """Reduce a series to at most `MAX_POINTS` bucket means, with each bucket's range as the band."""
    if len(line.x) <= MAX_POINTS or line.low is not None:
        return line
    size = -(-len(line.x) // MAX_POINTS)

    def to_buckets(values: np.ndarray) -> np.ndarray:
        return np.pad(values, (0, -len(values) % size), constant_values=math.nan).reshape(-1, size)

    x = to_buckets(np.asarray(line.x, dtype=float))
    y = to_buckets(_to_array_with_gaps(line.y))
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", RuntimeWarning)  # an all-NaN bucket is a gap
        mean, low, high = (reduce(y, axis=1).tolist() for reduce in (np.nanmean, np.nanmin, np.nanmax))
    return Series(line.name, np.nanmean(x, axis=1).tolist(), mean, low, high)


def _describe_series(line: Series) -> str:
    y = _to_array_with_gaps(line.y)
    y = y[~np.isnan(y)]
    if not y.size:
        return t("{name}: no finite values.", name=line.name)
    values = {"first": y[0], "last": y[-1], "lowest": y.min(), "highest": y.max()}
    text = "{name}: {n} points, first {first}, last {last}, lowest {lowest}, highest {highest}."
    return t(text, name=line.name, n=y.size, **{key: format_number(value) for key, value in values.items()})


def _axis_range(rows: Sequence[IntervalRow], chance: float | None) -> tuple[float, float]:
    """Return the range, in tenths of [0, 1], that covers every interval and `chance` with some padding."""
    ends = [end for row in rows for end in _whiskers(row)]
    if chance is not None:
        ends.append(chance)
    return max(0.0, math.floor(10 * min(ends) - 0.3) / 10), min(1.0, math.ceil(10 * max(ends) + 0.3) / 10)


def _whiskers(row: IntervalRow) -> tuple[float, float]:
    if row.low is None or row.high is None or not (math.isfinite(row.low) and math.isfinite(row.high)):
        return row.value, row.value
    return row.low, row.high


def _to_array_with_gaps(values: Numbers) -> np.ndarray:
    flat = np.array([math.nan if v is None else v for v in values], dtype=float)
    return np.where(np.isfinite(flat), flat, math.nan)


def _colors(count: int) -> list[str]:
    return [SERIES_COLORS[i % len(SERIES_COLORS)] for i in range(count)]


def _add_legend(axes: Axes, columns: int) -> None:
    axes.legend(
        loc="lower left",
        bbox_to_anchor=(-0.012, 0.99),
        ncols=columns,
        handlelength=1.2,
        handletextpad=0.5,
        columnspacing=3,
        borderaxespad=0,
        labelcolor=MUTED,
    )


def _render_svg(draw: Callable[[Axes], None], title: str, description: str, *, width: float, height: float) -> str:
    with mpl.rc_context(STYLE), warnings.catch_warnings():
        warnings.filterwarnings("ignore", message="Glyph .* missing from font")  # the browser has the glyph
        figure = Figure(figsize=(width / 72, height / 72), dpi=72, layout=TightLayoutEngine(pad=0.3))
        figure.patch.set_visible(False)
        axes = figure.subplots()
        axes.patch.set_visible(False)
        draw(axes)
        file = io.StringIO()
        no_metadata = dict.fromkeys(("Date", "Creator", "Format", "Type"))
        FigureCanvasSVG(figure).print_svg(file, metadata=no_metadata)  # `savefig` would draw twice
    return _prepare_inline_svg(file.getvalue(), title, description)


def _prepare_inline_svg(svg: str, title: str, description: str) -> str:
    """Prepare matplotlib's SVG for embedding in a page.

    Makes ids unique, drops the style sheet and metadata, takes colours and font from the page, and shortens numbers.
    """
    name = "chart-" + hashlib.sha256(f"{title}\0{description}\0{svg}".encode()).hexdigest()[:10]

    def rewrite_tag(match: re.Match[str]) -> str:
        text = re.sub(r'^<g id="[^"]*"', "<g", match[0])  # nothing refers to groups
        text = re.sub(r'(\bid="|url\(#|href="#)', rf"\g<1>{name}-", text.replace("xlink:href", "href"))
        text = re.sub(r" ?font-family: [^;]*;", "", text)
        text = re.sub(
            "|".join(CSS_VARIABLE_BY_COLOR), lambda color: f"var(--{CSS_VARIABLE_BY_COLOR[color[0]]}, {color[0]})", text
        )
        return re.sub(r"\d+\.\d{3,}", lambda number: f"{float(number[0]):.2f}".rstrip("0").rstrip("."), text)

    box = re.findall(r'viewBox="([^"]*)"', svg)[0]
    body = svg[svg.index(">", svg.index("<svg")) + 1 :]
    body = re.sub(r"<metadata>.*?</metadata>|<defs>\s*<style.*?</defs>", "", body, flags=re.DOTALL)
    body = re.sub(r">\s+<", "><", re.sub(r"<[^!][^>]*>", rewrite_tag, body)).strip()
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" class="chart" viewBox="{box}" role="img" '
        f'aria-labelledby="{name}-t {name}-d" '
        f'font-family="system-ui, sans-serif" stroke-linejoin="round">'
        f'<title id="{name}-t">{escape(title)}</title><desc id="{name}-d">{escape(description)}</desc>{body}'
    )


def _sanitize_label(text: str) -> str:
    """Truncate a label to `MAX_LABEL_CHARS`, and replace the characters that XML cannot hold."""
    text = "".join(letter if letter.isprintable() else " " for letter in text)
    return text if len(text) <= MAX_LABEL_CHARS else text[: MAX_LABEL_CHARS - 1] + "…"
