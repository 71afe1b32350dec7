"""Renders a drill's results as one HTML page. Pure: the same data gives the same page."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from xml.etree.ElementTree import Element, tostring

from allsource.cli.drill.checks import KINDS
from allsource.cli.drill.history import ACKNOWLEDGED
from allsource.cli.drill.page.charts import Row, Window, colour, latency_chart, leaders_chart, nodes_chart
from allsource.cli.drill.page.markup import Child, tag
from allsource.cli.drill.page.style import STYLE
from allsource.cli.drill.report import INTERRUPTED, Report
from allsource.cli.drill.rounds import InjectedFault, Round
from allsource.cli.drill.timeline import Injection, Span, Timeline
from allsource.cli.numbers import percentile, ranges, show_ms
from allsource.storage.model.printable import pluralize

ROUNDS_MAX = 10
"""How many rounds get charts of their own."""
PARTITIONS_MAX = 64
"""How many partitions a chart shows."""
DETAILS_MAX = 20
"""How many violations of each check are listed."""
OUTAGE_MIN_S = 0.1
"""Shorter gaps between acknowledgements may be the writers' own pauses."""
OUTAGE_MIN_LATENCIES = 10
"""On a slow cluster, a gap must also last this many median latencies to count as an outage."""

_TEXT_MAX = 2000
_SYMBOLS = {"ok": "✓", "bad": "✕", "warn": "!", "muted": "○"}
_STYLE_HASH = base64.b64encode(hashlib.sha256(STYLE.encode()).digest()).decode()
_POLICY = f"default-src 'none'; style-src 'sha256-{_STYLE_HASH}'; base-uri 'none'; form-action 'none'"


def render(report: Report, timeline: Timeline, fault: InjectedFault, parameters: Mapping[str, str]) -> str:
    """The page. `parameters` describe the drill, by label."""
    kind, word, reason = _verdict(report)
    head = tag(
        "head",
        "",
        tag("meta", charset="utf-8"),
        tag("meta", http_equiv="Content-Security-Policy", content=_POLICY),
        tag("meta", name="viewport", content="width=device-width, initial-scale=1"),
        tag("title", "", f"{word}: drill {report.name} - allsource"),
        tag("style", "", STYLE),
    )
    verdict = tag(
        "section",
        f"card verdict {kind}",
        tag("span", "symbol", _SYMBOLS[kind], aria_hidden="true"),
        tag(
            "div",
            "",
            tag("h1", "", word),
            tag("p", "", reason),
            tag("pre", "", _cut(report.stopped)) if report.stopped not in ("", INTERRUPTED) else None,
            tag("p", "muted", f"Note: {report.remark}.") if report.remark else None,
        ),
    )
    nodes = pluralize(report.nodes, "node")
    summary = f"drill {report.name} · {nodes} · {report.storage} · seed {report.seed}"
    charts, checks = [*_charts(report, timeline, fault)] if timeline.end > 0 else [], _checks(report)
    main = tag(
        "main",
        "",
        verdict,
        _figures(report),
        *([checks, *charts] if report.faults else [*charts, checks]),
        _card("Parameters", _definitions("parameters", parameters.items())),
    )
    body = tag(
        "body", "", tag("header", "", tag("b", "", "allsource"), tag("span", "muted", summary)), main
    )
    return (
        f"<!doctype html>\n{tostring(tag('html', '', head, body, lang='en'), 'unicode', method='html')}\n"
    )


def _verdict(report: Report) -> tuple[str, str, str]:
    """The verdict's CSS class, its word and its reason."""
    rounds = pluralize(len(report.rounds), "round")
    if report.ok:
        return "ok", "Passed", f"In {rounds}, no acknowledged write was lost, and every check passed."
    reasons = []
    if report.faults:
        reasons.append(f"The checks found {pluralize(len(report.faults), 'violation')}.")
    if report.too_slow:
        longest = _ms(max(report.takeovers()))
        reasons.append(f"A partition took no writes for {longest}; the limit is {report.within_ms:g} ms.")
    if report.stopped:
        how = "was interrupted" if report.stopped == INTERRUPTED else "stopped with an error"
        reasons.append(f"The drill {how} after {rounds}, so it proves nothing about the stored events.")
    if report.stopped == INTERRUPTED and len(reasons) == 1:
        return "warn", "Interrupted", reasons[0]
    return "bad", "Failed", " ".join(reasons)


def _figures(report: Report) -> Element:
    takeovers = report.takeovers()
    missing = sum(fault.kind == "missing" for fault in report.faults)
    metrics = {
        "Writes acknowledged": f"{report.attempts.get(ACKNOWLEDGED, 0):,}",
        "Events lost": "unknown" if report.stopped and not missing else f"{missing:,}",
        "Median failover": _ms(percentile(takeovers, 50)) if takeovers else "unknown",
        "Longest failover": _ms(max(takeovers)) if takeovers else "unknown",
    }
    return _definitions("figures", metrics.items())


def _charts(report: Report, timeline: Timeline, fault: InjectedFault) -> Iterator[Element]:
    """The whole drill, and then the moments around each fault."""
    whole = Window(0.0, timeline.end)
    median_s = percentile([attempt.ended - attempt.started for attempt in timeline.history.attempts], 50)
    gap_min_s = max(OUTAGE_MIN_S, OUTAGE_MIN_LATENCIES * median_s)
    rows = _rows(report, timeline, range(timeline.partitions), whole, gap_min_s)
    nodes = [_key(f"led {colour(timeline, node)}", node) for node in timeline.nodes]
    outage = _key("outage", "no writes")
    lines = [_key("slowest", "slowest append"), _key("median", "median"), _key("injected", "fault")]
    lines.append(_key("failed", "rejected, or outcome unknown"))
    actions = [tag("li", "", tag("b", "bad", "✕"), f"node {fault.past}")]
    if fault.heal is not None:
        actions.append(tag("li", "", tag("b", "", "►"), "restarted" if fault.ends else "resumed"))
    remark = f" The chart shows {len(rows)} of the partitions." if len(rows) < timeline.partitions else ""
    yield _card(
        "Timeline",
        tag("h3", "", "Nodes"),
        _legend(actions),
        nodes_chart(timeline, whole),
        tag("h3", "", "Leader of each partition"),
        _legend([*nodes, outage]),
        leaders_chart(timeline, whole, rows),
        tag("h3", "", "Append latency"),
        _legend(lines),
        latency_chart(timeline, whole, buckets=min(300, max(60, round(timeline.end / 0.03)))),
        tag(
            "p",
            "muted",
            f"“No writes” marks each failover, and every other gap of {_ms(gap_min_s)} or more between"
            f" a partition's acknowledgements. Latency is plotted at the time an append ended.{remark}",
        ),
    )
    numbers = _chosen_rounds(report, timeline)
    if not numbers:
        return
    which = ""
    if len(numbers) < len(timeline.injections):
        which = f" These are the {len(numbers)} slowest of {len(timeline.injections):,} rounds."
    yield _card(
        "Through each fault",
        tag(
            "p", "muted", f"The latency of all appends, and the partitions that the failed node led.{which}"
        ),
        _legend([*lines, outage]),
        *(_round(report, timeline, number, fault.past, gap_min_s) for number in numbers),
    )


def _chosen_rounds(report: Report, timeline: Timeline) -> list[int]:
    """The numbers of the slowest rounds, in order. An unfinished round counts as the slowest."""
    longest = {round_.number: max(_takeovers(round_), default=0.0) for round_ in report.rounds}
    numbers = range(1, len(timeline.injections) + 1)
    return sorted(sorted(numbers, key=lambda number: -longest.get(number, float("inf")))[:ROUNDS_MAX])


def _round(report: Report, timeline: Timeline, number: int, past: str, gap_min_s: float) -> Element:
    injection = timeline.injections[number - 1]
    if number <= len(report.rounds):
        round_ = report.rounds[number - 1]
        owned, length, takeovers = round_.owned, round_.accept_s, _takeovers(round_)
        text = (
            f"{pluralize(len(owned), 'partition')} without writes for {_ms(percentile(takeovers, 50))}"
            f" (median), {_ms(max(takeovers, default=0.0))} (longest). "
        ) + ("Not restarted." if round_.back_s is None else f"Healed in {round_.back_s:.1f} s.")
    else:
        owned, length = _led_by(timeline, injection), timeline.end - injection.injected
        text = f"This round did not finish. Partitions of the failed leader: {ranges(owned)}."
    margin = max(0.25, length / 2)
    end = min(timeline.end, injection.injected + length + 2 * margin)
    window = Window(max(0.0, injection.injected - margin), end, injection.injected)
    return tag(
        "figure",
        "",
        tag(
            "figcaption",
            "",
            tag("h3", "", f"Round {number}: {', '.join(injection.nodes)} {past}"),
            tag("p", "muted", text),
        ),
        latency_chart(timeline, window, buckets=60),
        leaders_chart(timeline, window, _rows(report, timeline, owned, window, gap_min_s))
        if owned
        else None,
    )


def _led_by(timeline: Timeline, injection: Injection) -> tuple[int, ...]:
    """The partitions that the failed nodes led just before the fault."""
    return tuple(
        partition
        for partition in range(timeline.partitions)
        for span in timeline.leaders(partition)
        if span.node in injection.nodes and span.start < injection.injected <= span.end
    )


def _rows(
    report: Report, timeline: Timeline, partitions: Sequence[int], window: Window, gap_min_s: float
) -> list[Row]:
    """The rows of these partitions, grouped by their first leader."""
    start, end = window.start, window.end
    rows = []
    for partition in partitions[:PARTITIONS_MAX]:
        gaps = timeline.outages(partition, max(0.0, start - gap_min_s), end)
        outages = [gap for gap in gaps if gap.end - gap.start >= gap_min_s]
        for round_, injection in zip(report.rounds, timeline.injections, strict=False):
            if partition in round_.owned and start <= injection.injected <= end:
                failover = timeline.outages(
                    partition, injection.injected, injection.injected + round_.accept_s
                )
                outages.append(max(failover, key=_length))
        rows.append(Row(partition, timeline.leaders(partition), sorted(outages)))
    return sorted(rows, key=lambda row: row.leaders[0].node if row.leaders else "")


def _checks(report: Report) -> Element:
    """One row for each check. A check that did not run has not passed."""
    rows = []
    for kind, text in KINDS.items():
        details = [fault.detail for fault in report.faults if fault.kind == kind]
        if details:
            listed = [tag("li", "", _cut(detail)) for detail in details[:DETAILS_MAX]]
            if more := len(details) - len(listed):
                listed.append(tag("li", "muted", f"and {more:,} more, which --json lists"))
            rows.append(_check("bad", "Failed", text, f"{len(details):,}", tag("ul", "details", *listed)))
        elif report.stopped:
            rows.append(_check("muted", "Not run", text, ""))
        else:
            rows.append(_check("ok", "Passed", text, "0"))
    if report.within_ms is not None:
        slow = sum(seconds * 1000 > report.within_ms for seconds in report.takeovers())
        state = ("bad", "Failed") if slow else ("ok", "Passed") if report.rounds else ("muted", "Not run")
        rows.append(_check(*state, f"failovers longer than {report.within_ms:g} ms", f"{slow:,}"))
    outcomes = ", ".join(f"{number:,} {name}" for name, number in report.attempts.items()) or "none"
    compared = (
        f" Read back: {pluralize(report.events, 'event')}; {pluralize(report.replicas, 'log')} compared."
    )
    heads = (tag("th", "", text, scope="col") for text in ("Verdict", "Checked for", "Found"))
    return _card(
        "Checks",
        tag("p", "muted", f"Outcomes of the writes: {outcomes}.", compared if report.replicas else None),
        tag("table", "", tag("thead", "", tag("tr", "", *heads)), tag("tbody", "", *rows)),
    )


def _check(kind: str, verdict: str, text: str, found: str, details: Element | None = None) -> Element:
    badge = tag("span", f"badge {kind}", tag("span", "", _SYMBOLS[kind], aria_hidden="true"), verdict)
    what = tag("td", "", text[0].upper() + text[1:], details)
    return tag("tr", "", tag("td", "", badge), what, tag("td", "", found))


def _card(title: str, *children: Child) -> Element:
    return tag("section", "card", tag("h2", "", title), *children)


def _definitions(classes: str, items: Iterable[tuple[str, str]]) -> Element:
    return tag("dl", classes, *(tag("div", "", tag("dt", "", a), tag("dd", "", b)) for a, b in items))


def _legend(keys: Iterable[Element]) -> Element:
    return tag("ul", "legend", *keys)


def _key(classes: str, text: str) -> Element:
    return tag("li", "", tag("i", classes), text)


def _takeovers(round_: Round) -> list[float]:
    return [round_.takeover[partition] for partition in round_.owned]


def _length(span: Span) -> float:
    return span.end - span.start


def _ms(seconds: float) -> str:
    return f"{show_ms(seconds)} ms"


def _cut(text: str) -> str:
    return text if len(text) <= _TEXT_MAX else f"{text[:_TEXT_MAX]}…"
