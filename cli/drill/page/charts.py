"""The charts of the report. Their size depends on their resolution, and not on the length of the drill.

Horizontal positions are percentages, so a chart fills any width while its text keeps its size.
"""

import math
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple
from xml.etree.ElementTree import Element

from allsource.cli.drill.history import REJECTED, UNKNOWN
from allsource.cli.drill.rounds import Round
from allsource.cli.drill.timeline import POLL_S, DrillTimeline, Interval
from allsource.cli.numbers import percentile
from allsource.storage.model.printable import printable_lines

Child = Element | str | None

COLUMNS = 800
"""The horizontal resolution of the bars."""

_COLOURS = 8
_ROW, _NODE_ROW, _AXIS, _PLOT = 12, 20, 22, 150
_MARKERS_MAX = 40
_LABEL_SHARE_MIN = 0.06


def tag(name: str, classes: str = "", /, *children: Child, **attributes: object) -> Element:
    """An element. `None` children are skipped, and `_` in an attribute's name stands for `-`."""
    element = Element(name, {"class": classes} if classes else {})
    for key, value in attributes.items():
        element.set(key.replace("_", "-"), printable_lines(str(value)))
    for child in children:
        if isinstance(child, Element):
            element.append(child)
        elif child is not None and len(element):
            element[-1].tail = (element[-1].tail or "") + printable_lines(child)
        elif child is not None:
            element.text = (element.text or "") + printable_lines(child)
    return element


class Window(NamedTuple):
    """The period that a chart shows. Its axis counts from `origin`."""

    start: float
    end: float
    origin: float = 0.0

    def share(self, time: float) -> float:
        """The position of a time, from 0 to 1."""
        return min(1.0, max(0.0, (time - self.start) / (self.end - self.start)))

    def x(self, time: float) -> str:
        """The position of a time, as an SVG length."""
        return f"{self.share(time):.2%}"

    def columns(self, spans: Iterable[Interval]) -> list[tuple[int, int]]:
        """The columns that ordered spans cover, merged where they touch. No span vanishes."""
        runs: list[tuple[int, int]] = []
        for span in spans:
            if span.end <= self.start or span.start >= self.end:
                continue
            first = min(COLUMNS - 1, round(self.share(span.start) * COLUMNS))
            last = max(first + 1, round(self.share(span.end) * COLUMNS))
            if runs and first <= runs[-1][1]:
                runs[-1] = (runs[-1][0], max(last, runs[-1][1]))
            else:
                runs.append((first, last))
        return runs


class PartitionRow(NamedTuple):
    """One partition in a chart."""

    partition: int
    leaders: Sequence[Interval]
    outages: Sequence[Interval]


def colour(timeline: DrillTimeline, node: str) -> str:
    """The CSS class of a node's colour."""
    return f"node-{sorted(timeline.nodes).index(node) % _COLOURS}"


def _catching_up(timeline: DrillTimeline, rounds: Sequence[Round], node: str) -> Iterator[Interval]:
    """From each restart of a node until it was back, or until the end if its round did not finish."""
    back_s = {round_.number: round_.back_s for round_ in rounds}
    for number, injection in enumerate(timeline.injections, 1):
        if node in injection.nodes and (start := injection.healed) is not None:
            took_s = back_s.get(number)
            yield Interval(start, timeline.end if took_s is None else start + took_s)


def nodes_chart(timeline: DrillTimeline, window: Window, rounds: Sequence[Round] = ()) -> Element:
    """A bar for each node, interrupted from each of its faults until it has caught up."""
    parts: list[Element] = []
    bars: list[Element] = []
    for number, node in enumerate(timeline.nodes):
        y = number * _NODE_ROW
        own = [injection for injection in timeline.injections if node in injection.nodes]
        down = [Interval(injection.injected, injection.healed or timeline.end) for injection in own]
        bars.append(_bars(colour(timeline, node), [(y + 7, [(0, COLUMNS)])], 5))
        bars.append(_bars("down", [(y + 6, window.columns(down))], 7))
        bars.append(
            _bars("catching-up", [(y + 6, window.columns(_catching_up(timeline, rounds, node)))], 7)
        )
        parts.append(_label(node if len(node) <= 7 else f"…{node[-6:]}", y + 13, tag("title", "", node)))
        for marked in own if len(timeline.injections) <= _MARKERS_MAX else ():
            parts.append(_marker("fault", "M-9-4l8 8m0-8l-8 8", window.x(marked.injected), y + 9.5))
            if marked.healed is not None:
                parts.append(_marker("heal", "M2-5l9 5l-9 5z", window.x(marked.healed), y + 9.5))
    height = len(timeline.nodes) * _NODE_ROW
    return _chart("When each node was down", height, _stretched(COLUMNS, height, bars), *parts)


def leaders_chart(timeline: DrillTimeline, window: Window, rows: Sequence[PartitionRow]) -> Element:
    """A bar for each partition in the colours of its leaders, under its times without writes."""
    height = len(rows) * _ROW
    bars = [
        _bars(
            f"led {colour(timeline, node)}",
            [
                (number * _ROW, window.columns(span for span in row.leaders if span.node == node))
                for number, row in enumerate(rows)
            ],
            _ROW - 1,
        )
        for node in timeline.nodes
    ]
    labels: list[Element] = []
    for number, row in enumerate(rows):
        labels.append(_label(str(row.partition), number * _ROW + 9))
        labels += _leader_names(row, window, number * _ROW)
    gaps = [(number * _ROW, window.columns(row.outages)) for number, row in enumerate(rows)]
    return _chart(
        "The leader of each partition, and its times without writes",
        height + _AXIS,
        _stretched(COLUMNS, height, bars),
        *labels,
        _stretched(COLUMNS, height, [_bars("outage", gaps, _ROW - 1)]),
        *_time_axis(window, height),
    )


def _leader_names(row: PartitionRow, window: Window, y: int) -> Iterator[Element]:
    """The names on a row's longer bars, each after the outage with which its bar begins."""
    for span in row.leaders:
        if window.share(span.end) - window.share(span.start) < _LABEL_SHARE_MIN:
            continue
        start = max([span.start, *(gap.end for gap in row.outages if gap.start <= span.start + POLL_S)])
        if (share := window.share(span.end) - window.share(start)) >= _LABEL_SHARE_MIN:
            name = tag("text", "leader", span.node, x="50%", y=9)
            yield tag("svg", "", name, x=window.x(start), y=y, width=f"{share:.2%}", height=_ROW)


def latency_chart(timeline: DrillTimeline, window: Window, buckets: int) -> Element:
    """The median and the slowest append by time of completion, on a logarithmic scale."""
    attempts = timeline.history.attempts
    first, last = (
        bisect_left(attempts, t, key=lambda attempt: attempt.ended) for t in (window.start, window.end)
    )
    latencies: dict[int, list[float]] = {}
    failed: set[int] = set()
    for attempt in attempts[first:last]:
        bucket = min(buckets - 1, int(window.share(attempt.ended) * buckets))
        latencies.setdefault(bucket, []).append(max(0.01, 1000 * (attempt.ended - attempt.started)))
        if attempt.outcome in (REJECTED, UNKNOWN):
            failed.add(bucket)
    medians = {bucket: percentile(values, 50) for bucket, values in latencies.items()}
    slowest = {bucket: max(values) for bucket, values in latencies.items()}
    low = math.floor(math.log10(min(medians.values(), default=1.0)))
    high = max(low + 1, math.ceil(math.log10(max(slowest.values(), default=1.0))))

    def y(ms: float) -> float:
        return round(_PLOT - (_PLOT - 14) * (math.log10(ms) - low) / (high - low), 1)

    parts: list[Element] = []
    for ms in (10.0**power for power in range(low, high + 1)):
        parts.append(tag("line", "grid", x1=0, x2="100%", y1=y(ms), y2=y(ms)))
        parts.append(_label(f"{ms:g} ms" if ms < 1000 else f"{ms / 1000:g} s", y(ms) + 3))
    faults = [
        injection.injected
        for injection in timeline.injections
        if window.start <= injection.injected <= window.end
    ]
    for x in map(window.x, faults if len(faults) <= _MARKERS_MAX else ()):
        parts.append(tag("line", "injected", x1=x, x2=x, y1=0, y2=_PLOT))
    lines = [
        _line(name, {bucket: y(ms) for bucket, ms in values.items()})
        for name, values in (("median", medians), ("slowest", slowest))
    ]
    marks = _bars("failed", [(0, [(bucket, bucket + 1) for bucket in sorted(failed)])], 6)
    return _chart(
        f"Append latency; the slowest took {max(slowest.values(), default=0):.0f} ms",
        _PLOT + _AXIS,
        *parts,
        _stretched(buckets, _PLOT, [*lines, marks]),
        *_time_axis(window, _PLOT),
    )


def _chart(label: str, height: int, *children: Element) -> Element:
    plot = tag("svg", "", *children, width="100%", height=height, role="img", aria_label=label)
    return tag("div", "chart", plot)


def _stretched(width: int, height: int, children: Iterable[Element]) -> Element:
    """A drawing whose `width` units fill the chart."""
    box = f"0 0 {width} {height}"
    return tag("svg", "", *children, width="100%", height=height, viewBox=box, preserveAspectRatio="none")


def _bars(classes: str, rows: Iterable[tuple[int, Sequence[tuple[int, int]]]], height: int) -> Element:
    """One path for the column ranges of several rows, each given with its y."""
    path = "".join(f"M{a} {y}H{b}v{height}H{a}z" for y, runs in rows for a, b in runs)
    return tag("path", classes, d=path)


def _line(classes: str, points: Mapping[int, float]) -> Element:
    """A line through the buckets. It breaks where no append ended for long, and a lone bucket is a dot."""
    path = "".join(
        f"L{bucket}.5 {y}"
        if any(bucket - back in points for back in (1, 2, 3, 4))
        else f"M{bucket}.5 {y}h0"
        for bucket, y in points.items()
    )
    return tag("path", f"line {classes}", d=path)


def _label(text: str, y: float, title: Element | None = None) -> Element:
    return tag("text", "label", text, title, x=-8, y=round(y, 1))


def _marker(classes: str, path: str, x: str, y: float) -> Element:
    return tag("svg", "marker", tag("path", classes, d=path), x=x, y=y)


def _time_axis(window: Window, y: int) -> Iterator[Element]:
    """Ticks at round times, few enough for a narrow window."""
    rough = (window.end - window.start) / 6
    magnitude = 10.0 ** math.floor(math.log10(rough))
    step = next(factor * magnitude for factor in (1, 2, 5, 10) if factor * magnitude >= rough)
    first, last = ((time - window.origin) / step for time in (window.start, window.end))
    for number in range(math.ceil(first), math.floor(last) + 1):
        x = window.x(window.origin + number * step)
        yield tag("line", "grid", x1=x, x2=x, y1=y, y2=y + 5)
        yield tag("text", "tick", f"{number * step:g} s", x=x, y=y + 17)
