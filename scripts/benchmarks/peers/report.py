"""Formats the results as a Markdown section and an SVG chart."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from html import escape
from statistics import median

from allsource.cli.output import markdown_table
from scripts.benchmarks.manual.tables import shown
from scripts.benchmarks.peers.workloads import WORKLOADS

BLOCK = "peers"
CHART = "peers.svg"
MAJORITY = "These systems acknowledge an append after an fsync on a majority:"
WEAKER = "These systems have a weaker guarantee, because they do not wait for a replica's fsync:"
_FOOTNOTE = "* A weaker guarantee: it does not wait for a replica's fsync."
_UNFINISHED = "A rate of 0 is no measurement: no request finished in time. Raise `--seconds`."

_PANEL_WIDTH, _LABEL_WIDTH, _BAR_WIDTH, _ROW_HEIGHT, _MARGIN = 400, 125, 195, 20, 16
# The chart has its own background, because the theme of a page can differ from the reader's preference.
# Every bar has a name and a value, so colour only adds emphasis.
_STYLE = """
text { font: 12px system-ui, sans-serif; fill: #1f2328 }
.title { font-size: 13px; font-weight: 600 } .unit { font-weight: 400; fill: #59636e }
.page { fill: #ffffff } .first { fill: #0b62c4 } .other { fill: #8f969e }
@media (prefers-color-scheme: dark) {
  text { fill: #e6edf3 } .unit { fill: #9ea7b1 }
  .page { fill: #14181d } .first { fill: #6cb2ff } .other { fill: #666f79 }
}
"""


@dataclass
class Results:
    """What one system achieved."""

    name: str
    description: str
    figures: dict[str, list[float]] = field(default_factory=dict)
    """For each workload, the figure of each round."""
    failures: list[str] = field(default_factory=list)
    syncs_on_majority: bool = True
    caveat: str = ""


def _measured(results: Sequence[Results]) -> list[str]:
    return [key for key in WORKLOADS if any(key in one.figures for one in results)]


def _caveats(results: Sequence[Results]) -> list[str]:
    return list(dict.fromkeys(one.caveat for one in results if one.caveat))


def table(results: Sequence[Results]) -> str:
    """The median of each system in each workload, with the range of its rounds."""

    def cell(rounds: Sequence[float]) -> str:
        if len(rounds) < 2:
            return shown(rounds[0]) if rounds else "-"
        return f"**{shown(median(rounds))}** ({shown(min(rounds))} to {shown(max(rounds))})"

    rows = [
        [
            f"{WORKLOADS[key].title} ({WORKLOADS[key].unit})",
            *(cell(one.figures.get(key, ())) for one in results),
        ]
        for key in _measured(results)
    ]
    return markdown_table(["workload", *(one.name for one in results)], rows)


def tables(results: Sequence[Results]) -> str:
    """A table of the systems that fsync on a majority, and then one of the others."""
    groups = {
        MAJORITY: [one for one in results if one.syncs_on_majority],
        WEAKER: [one for one in results if not one.syncs_on_majority],
    }
    parts = [f"{title}\n\n{table(group)}" for title, group in groups.items() if group]
    return "\n\n".join([*parts, *_caveats(results)])


def section(results: Sequence[Results], command: str) -> str:
    """The generated part of the page."""
    systems = markdown_table(["system", "setup and guarantees"], [[r.name, r.description] for r in results])
    return "\n\n".join(
        [
            f"![A bar chart of the tables below]({CHART})",
            f"`{command}`: the median, and the range of the rounds.",
            tables(results),
            *(f"{one.name} failed in {failure}" for one in results for failure in one.failures),
            *([_UNFINISHED] if any(0 in some for one in results for some in one.figures.values()) else []),
            systems,
        ]
    )


def chart(results: Sequence[Results]) -> str:
    """A panel of bars for each workload, in two columns. Each panel has its own linear scale from zero."""
    keys, panel_height = _measured(results), _ROW_HEIGHT * (len(results) + 2)
    width = _MARGIN + 2 * _PANEL_WIDTH
    footnotes = ([] if all(one.syncs_on_majority for one in results) else [_FOOTNOTE]) + _caveats(results)
    height = _MARGIN + panel_height * math.ceil(len(keys) / 2) + _ROW_HEIGHT * len(footnotes)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}"'
        f' viewBox="0 0 {width} {height}" role="img">',
        f"<title>{escape('Medians of ' + '; '.join(one.name for one in results))}</title>",
        f"<style>{_STYLE}</style>",
        f'<rect class="page" width="{width}" height="{height}" rx="6"/>',
    ]
    for number, key in enumerate(keys):
        x, y = _MARGIN + number % 2 * _PANEL_WIDTH, _MARGIN + number // 2 * panel_height
        lines += [f'<g transform="translate({x} {y})">', *_panel(key, results), "</g>"]
    for row, footnote in enumerate(reversed(footnotes)):
        y = height - _MARGIN - row * _ROW_HEIGHT
        lines.append(f'<text class="unit" x="{_MARGIN}" y="{y}">{escape(footnote)}</text>')
    return "\n".join([*lines, "</svg>", ""])


def _panel(key: str, results: Sequence[Results]) -> Iterator[str]:
    title, unit = WORKLOADS[key].title, WORKLOADS[key].unit
    medians = {one.name: median(one.figures[key]) for one in results if key in one.figures}
    yield f'<text class="title" y="12">{title} <tspan class="unit">({unit})</tspan></text>'
    for row, one in enumerate(results, 1):
        y = row * _ROW_HEIGHT + 2
        yield f'<text y="{y + 11}">{escape(one.name)}{"" if one.syncs_on_majority else "*"}</text>'
        if one.name not in medians:
            yield f'<text class="unit" x="{_LABEL_WIDTH}" y="{y + 11}">not measured</text>'
            continue
        length = _BAR_WIDTH * medians[one.name] / (max(medians.values()) or 1)
        kind = "first" if row == 1 else "other"
        yield f'<rect class="{kind}" x="{_LABEL_WIDTH}" y="{y}" width="{length:.1f}" height="14"/>'
        yield f'<text x="{_LABEL_WIDTH + length + 5:.1f}" y="{y + 11}">{shown(medians[one.name])}</text>'
