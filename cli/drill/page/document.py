"""Renders a drill's results as one HTML page. Pure: the same data gives the same page.

The `TOKENS` of its CSS are those of the console's style.css, and a test compares the two.
"""

import base64
import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from xml.etree.ElementTree import Element, tostring

from allsource.cli.drill.checks import KINDS
from allsource.cli.drill.history import ACKNOWLEDGED
from allsource.cli.drill.page.charts import (
    Child,
    PartitionRow,
    Window,
    colour,
    latency_chart,
    leaders_chart,
    nodes_chart,
    tag,
)
from allsource.cli.drill.report import INTERRUPTED, Report, outcome_of, repair_lines
from allsource.cli.drill.rounds import InjectedFault, Round
from allsource.cli.drill.timeline import DrillTimeline, Injection, Interval
from allsource.cli.numbers import percentile, show_ms
from allsource.storage.model.printable import pluralize, ranges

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

TOKENS = """
  --bg: light-dark(#f6f7f9, #0e1014);
  --surface: light-dark(#ffffff, #16191f);
  --subtle: light-dark(#f1f3f6, #1e222a);
  --border: light-dark(#e1e4ea, #292e38);
  --text: light-dark(#171a21, #e7e9ee);
  --muted: light-dark(#5a6372, #9ba4b3);
  --accent: light-dark(#3150cc, #8fa6ff);
  --ok: light-dark(#08705a, #4fd1ab);
  --warn: light-dark(#8a5600, #f0b84d);
  --bad: light-dark(#b9252f, #ff8f8a);
  --node-0: light-dark(#0072b2, #4aa3e8);
  --node-1: light-dark(#b45fc9, #e2b0f2);
  --node-2: light-dark(#009670, #2fc39b);
  --node-3: light-dark(#3f4652, #b4bac5);
  --node-4: light-dark(#559413, #a8e06c);
  --node-5: light-dark(#5a35b8, #9478f0);
  --node-6: light-dark(#8a1a80, #e055d5);
  --node-7: light-dark(#005c63, #1a9aa6);
  --sans: system-ui, -apple-system, "Segoe UI", Roboto, "Helvetica Neue", Arial, sans-serif;
  --mono: ui-monospace, "SF Mono", "Cascadia Mono", Menlo, Consolas, "DejaVu Sans Mono", monospace;
"""

_RULES = """
* { box-sizing: border-box; print-color-adjust: exact; }
body { margin: 0; background: var(--bg); color: var(--text); font: 14px/1.5 var(--sans);
  font-variant-numeric: tabular-nums; }
h1, h2, h3, p, dl, dd, ul, pre, figure { margin: 0; padding: 0; }
h1 { font-size: 22px; font-weight: 650; line-height: 1.25; letter-spacing: -0.015em; color: var(--tone); }
h2 { margin-bottom: 8px; font-size: 15px; font-weight: 650; }
h3 { font-size: 13px; font-weight: 600; }
h3, p, dd, li, pre { overflow-wrap: anywhere; }
pre, .details { margin-top: 8px; padding: 10px 12px; border-radius: 6px; background: var(--subtle);
  font: 12px/1.5 var(--mono); white-space: pre-wrap; list-style: none; }
.details li + li { margin-top: 6px; }
header, main { padding: 14px max(12px, min(24px, 3vw), 50% - 560px); }
header { display: flex; flex-wrap: wrap; align-items: baseline; gap: 0 16px; background: var(--surface);
  border-bottom: 1px solid var(--border); }
header b { font-size: 15px; font-weight: 650; }
main { padding-block: 24px 48px; }
main > * + * { margin-top: 16px; }

.ok { --tone: var(--ok); }
.warn { --tone: var(--warn); }
.bad { --tone: var(--bad); }
.muted { --tone: var(--muted); color: var(--muted); }
b.bad { color: var(--bad); }
.card, .figures > div { padding: 16px; border: 1px solid var(--border); border-radius: 8px;
  background: var(--surface); }
.card > h3 { margin-top: 14px; }
.card > p, figcaption p { font-size: 13px; }
.chart + p { margin-top: 12px; }
.verdict { display: grid; grid-template-columns: 44px minmax(0, 1fr); gap: 16px;
  border-color: color-mix(in srgb, var(--tone) 40%, var(--surface));
  background: color-mix(in srgb, var(--tone) 7%, var(--surface)); }
.symbol { height: 44px; border-radius: 50%; background: var(--tone); color: var(--surface);
  font: 700 22px/44px var(--sans); text-align: center; }
dl { display: grid; grid-template-columns: repeat(4, minmax(0, 1fr)); gap: 12px 16px; }
dt, th { color: var(--muted); font-size: 12.5px; font-weight: 500; }
dd { font-weight: 600; }
.figures dd { font-size: 22px; }
table { width: 100%; margin-top: 8px; border-collapse: collapse; font-size: 13.5px; }
th, td { padding: 7px 0; text-align: left; vertical-align: baseline; }
td { border-top: 1px solid var(--border); }
tr > :first-child { width: 104px; }
tr > :last-child { padding-left: 12px; text-align: right; }
.badge { display: inline-flex; gap: 5px; padding: 1px 9px; border-radius: 10px; color: var(--tone);
  background: color-mix(in srgb, var(--tone) 11%, transparent); font-size: 12.5px; font-weight: 600;
  white-space: nowrap; }
figure { display: grid; grid-template-columns: repeat(2, minmax(0, 1fr)); align-items: end; gap: 0 16px;
  margin-top: 14px; padding-top: 12px; border-top: 1px solid var(--border); }
figcaption { grid-column: 1 / -1; }

.legend { display: flex; flex-wrap: wrap; gap: 0 16px; margin-top: 4px; color: var(--muted);
  font-size: 12.5px; list-style: none; }
.legend li { display: flex; align-items: center; gap: 6px; }
.legend i { flex: none; width: 14px; height: 10px; background: var(--paint); }
.legend :is(i.slowest, i.median) { height: 2px; }
.legend i.failed { height: 6px; }
.legend i.injected { width: 0; height: 14px; border-left: 1px dashed var(--bad); }
.chart { margin-top: 8px; padding: 0 8px 0 48px; }
.chart > svg, .marker { display: block; overflow: visible; }
path { fill: var(--paint); vector-effect: non-scaling-stroke; }
text { fill: var(--muted); font-size: 11px; }
.label { font-size: 10px; text-anchor: end; }
.tick, .leader { text-anchor: middle; }
.leader { fill: var(--text); font-size: 9px; }
.grid { stroke: var(--border); }
.led { opacity: 0.5; }
.down { --paint: var(--subtle); }
.catching-up { --paint: var(--warn); }
.outage { --paint: var(--bad); }
.failed { --paint: var(--warn); }
.slowest { --paint: var(--accent); }
.median { --paint: var(--muted); opacity: 0.55; }
.heal { --paint: var(--text); }
.fault { stroke: var(--bad); stroke-width: 2; stroke-linecap: round; }
line.injected { stroke: var(--bad); stroke-dasharray: 3 3; }
.line { fill: none; stroke: var(--paint); stroke-width: 1.5; stroke-linecap: round;
  stroke-linejoin: round; }

@media screen and (max-width: 640px) {
  dl { grid-template-columns: repeat(2, minmax(0, 1fr)); }
  figure { display: block; }
}
@media print {
  :root { color-scheme: light; }
  body { background: none; }
  header, main { padding-inline: 0; }
  .chart, figure, tr, .card:not(:has(figure)) { break-inside: avoid; }
  h2, h3, h2 + p, .legend { break-after: avoid; }
}
"""

_NODES = "".join(f".node-{number} {{ --paint: var(--node-{number}); }}\n" for number in range(8))

STYLE = f"\n:root {{\n  color-scheme: light dark;{TOKENS}}}\n{_NODES}{_RULES}"
_STYLE_HASH = base64.b64encode(hashlib.sha256(STYLE.encode()).digest()).decode()
_POLICY = f"default-src 'none'; style-src 'sha256-{_STYLE_HASH}'; base-uri 'none'; form-action 'none'"


def render(
    report: Report, timeline: DrillTimeline, fault: InjectedFault, parameters: Mapping[str, str]
) -> str:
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
            *(tag("p", "", f"{line[0].upper()}{line[1:]}.") for line in repair_lines(report)),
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


def _charts(report: Report, timeline: DrillTimeline, fault: InjectedFault) -> Iterator[Element]:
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
    if fault.heal is not None or report.returned:
        actions.append(tag("li", "", tag("b", "", "►"), "restarted" if fault.ends else "resumed"))
        actions.append(_key("catching-up", "catching up, until leadership is balanced"))
    remark = f" The chart shows {len(rows)} of the partitions." if len(rows) < timeline.partitions else ""
    yield _card(
        "Timeline",
        tag("h3", "", "Nodes"),
        _legend(actions),
        nodes_chart(timeline, whole, report.rounds),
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


def _chosen_rounds(report: Report, timeline: DrillTimeline) -> list[int]:
    """The numbers of the slowest rounds, in order. An unfinished round counts as the slowest."""
    longest = {round_.number: max(_takeovers(round_), default=0.0) for round_ in report.rounds}
    numbers = range(1, len(timeline.injections) + 1)
    return sorted(sorted(numbers, key=lambda number: -longest.get(number, float("inf")))[:ROUNDS_MAX])


def _round(report: Report, timeline: DrillTimeline, number: int, past: str, gap_min_s: float) -> Element:
    injection = timeline.injections[number - 1]
    if number <= len(report.rounds):
        round_ = report.rounds[number - 1]
        owned, length, takeovers = round_.owned, round_.accept_s, _takeovers(round_)
        text = (
            f"{pluralize(len(owned), 'partition')} without writes for {_ms(percentile(takeovers, 50))}"
            f" (median), {_ms(max(takeovers, default=0.0))} (longest). "
        ) + f"{outcome_of(round_).capitalize()}."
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


def _led_by(timeline: DrillTimeline, injection: Injection) -> tuple[int, ...]:
    """The partitions that the failed nodes led just before the fault."""
    return tuple(
        partition
        for partition in range(timeline.partitions)
        for span in timeline.leaders(partition)
        if span.node in injection.nodes and span.start < injection.injected <= span.end
    )


def _rows(
    report: Report, timeline: DrillTimeline, partitions: Sequence[int], window: Window, gap_min_s: float
) -> list[PartitionRow]:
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
        rows.append(PartitionRow(partition, timeline.leaders(partition), sorted(outages)))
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


def _check(kind: str, verdict: str, text: str, detail: str, details: Element | None = None) -> Element:
    badge = tag("span", f"badge {kind}", tag("span", "", _SYMBOLS[kind], aria_hidden="true"), verdict)
    what = tag("td", "", text[0].upper() + text[1:], details)
    return tag("tr", "", tag("td", "", badge), what, tag("td", "", detail))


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


def _length(span: Interval) -> float:
    return span.end - span.start


def _ms(seconds: float) -> str:
    return f"{show_ms(seconds)} ms"


def _cut(text: str) -> str:
    return text if len(text) <= _TEXT_MAX else f"{text[:_TEXT_MAX]}…"
