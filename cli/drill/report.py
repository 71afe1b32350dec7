"""The output of a drill: a line per round, and the final verdict."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

from allsource.cli.drill.checks import KINDS, Fault
from allsource.cli.drill.filling import Filling
from allsource.cli.drill.history import ACKNOWLEDGED, CONFLICT, REJECTED, UNKNOWN, History
from allsource.cli.drill.repairs import Return
from allsource.cli.drill.rounds import Repair, Round
from allsource.cli.numbers import percentile, show_ms, size
from allsource.storage.model.printable import pluralize

INTERRUPTED = "interrupted"
"""`Report.stopped` after a signal."""

_SHOWN_PER_KIND = 5


@dataclass(slots=True)
class Report:
    """The results of a drill."""

    name: str
    nodes: int
    seed: int
    storage: str = "rocksdb"
    """The nodes' backend."""
    within_ms: float | None = None
    """The longest acceptable write outage after a fault, if set."""
    rounds: list[Round] = field(default_factory=list)
    attempts: dict[str, int] = field(default_factory=dict)
    """How many writes had each outcome."""
    events: int = 0
    """Events read back."""
    replicas: int = 0
    """How many partition logs were compared."""
    faults: list[Fault] = field(default_factory=list)
    remark: str = ""
    """Why the drill differs from the requested one, if it does."""
    stopped: str = ""
    """Why the drill was aborted, if it was."""
    returned: Return | None = None
    filling: Filling | None = None
    """Of `fill-disks`, which has no rounds."""

    def count(self, history: History) -> None:
        """Count the attempts by outcome."""
        self.attempts = {kind: history.count(kind) for kind in (ACKNOWLEDGED, CONFLICT, REJECTED, UNKNOWN)}

    def takeovers(self) -> list[float]:
        """The write outages of partitions whose leader failed, over all rounds, in seconds."""
        return [round_.takeover[p] for round_ in self.rounds for p in round_.owned]

    def other_outages(self) -> list[float]:
        """The write outages of the other partitions, over all rounds."""
        return [s for r in self.rounds for p, s in r.takeover.items() if p not in r.owned]

    def returns(self) -> list[float]:
        """The write outages while partitions returned to their preferred leader, over all rounds."""
        return [r.return_[p] for r in self.rounds for p in r.owned if p in r.return_]

    @property
    def too_slow(self) -> bool:
        """Whether a write outage exceeded `within_ms`."""
        return self.within_ms is not None and max(self.takeovers(), default=0.0) * 1000 > self.within_ms

    @property
    def ok(self) -> bool:
        """Whether the drill passed."""
        return not (self.faults or self.stopped or self.too_slow)


def round_line(round_: Round, rounds: int, past: str) -> str:
    """A one-line summary of a round."""
    outages = [round_.takeover[p] for p in round_.owned]
    return (
        f"round {round_.number}/{rounds}: {', '.join(round_.victims)} {past};"
        f" {pluralize(len(round_.owned), 'partition')} without writes for"
        f" {show_ms(percentile(outages, 50))} ms"
        f" (median), {show_ms(max(outages, default=0.0))} ms (longest);"
        f" {outcome_of(round_)}"
    )


def outcome_of(round_: Round) -> str:
    """How a round ended."""
    if round_.repair is not None:
        return f"{pluralize(round_.repair.replicas, 'replica')} replaced in {round_.repair.took_s:.1f} s"
    return "not started again" if round_.back_s is None else f"healed in {round_.back_s:.1f} s"


def repair_lines(report: Report) -> list[str]:
    """The repairs and the return of lost nodes, if the drill had any."""
    lines = []
    if repairs := [round_.repair for round_ in report.rounds if round_.repair]:
        lines += [f"status: {repair.announcement}" for repair in repairs if repair.announcement]
        lines.append(
            f"repairs: {', '.join(f'{repair.took_s:.1f} s' for repair in repairs)};"
            f" at most {show_ms(max(repair.longest_outage_s for repair in repairs))} ms without writes"
        )
    if back := report.returned:
        lines.append(
            f"return of {', '.join(back.nodes)}: balanced in {back.balanced_s:.1f} s;"
            f" at most {show_ms(back.longest_outage_s)} ms without writes"
        )
        lines.append(f"partitions led: {', '.join(f'{n} by {node}' for node, n in back.leads.items())}")
    return lines


def _filling_lines(filling: Filling) -> list[str]:
    lowest = ", ".join(f"{node} {size(free)}" for node, free in filling.lowest_free_bytes.items())
    lines = [f"without a command: {filling.used:.1%} of the space used, {pluralize(filling.moves, 'move')}"]
    if filling.relieved_s is not None:
        lines.append(
            f"with one more node: {', '.join(filling.tight)} relieved in {filling.relieved_s:.1f} s,"
            f" {pluralize(filling.moves_after_join, 'move')}"
        )
    return [*lines, f"lowest free space: {lowest or 'nothing measured'}"]


def _failover_lines(report: Report) -> list[str]:
    lines = [_outage_line("time without writes, leader failed", report.takeovers())]
    if not (repairs := repair_lines(report)):
        lines.append(_outage_line("time without writes, leader returned", report.returns()))
    lines.append(_outage_line("time without writes, other partitions", report.other_outages()))
    return lines + repairs


def verdict_lines(report: Report) -> list[str]:
    """The report as text."""
    lines = _filling_lines(report.filling) if report.filling else _failover_lines(report)
    outcomes = ", ".join(f"{number:,} {name}" for name, number in report.attempts.items())
    lines.append(f"writes: {outcomes}")
    copies = pluralize(report.replicas, "copy", "copies")
    lines.append(f"read back: {pluralize(report.events, 'event')}; {copies} of partitions compared")
    counts = Counter(fault.kind for fault in report.faults)
    lines += [
        f"{'FAULT' if counts[kind] else 'none '} {counts[kind]:>6}  {text}" for kind, text in KINDS.items()
    ]
    for kind in counts:
        details = [fault.detail for fault in report.faults if fault.kind == kind][:_SHOWN_PER_KIND]
        lines += [f"  {kind}: {detail}" for detail in details]
    if report.too_slow:
        longest = show_ms(max(report.takeovers()))
        lines.append(f"TOO SLOW: {longest} ms without writes; {report.within_ms:g} ms allowed")
    if report.remark:
        lines.append(f"NOTE: {report.remark}")
    if report.stopped:
        lines.append(f"STOPPED: {report.stopped}")
    rounds = "" if report.filling else f"{pluralize(len(report.rounds), 'round')} of "
    nodes = pluralize(report.nodes, "node")
    done = f"{rounds}{report.name} on {nodes} with {report.storage}, seed {report.seed}"
    lines.append(f"{'PASSED' if report.ok else 'FAILED'}: {done}")
    return lines


def _outage_line(what: str, seconds: Sequence[float]) -> str:
    if not seconds:
        return f"{what}: nothing measured"
    p50, p99 = percentile(seconds, 50), percentile(seconds, 99)
    return f"{what}: p50 {show_ms(p50)} ms, p99 {show_ms(p99)} ms, max {show_ms(max(seconds))} ms"


def report_json(report: Report) -> dict[str, Any]:
    """The report as JSON, with times in milliseconds."""
    return {
        "ok": report.ok,
        "drill": report.name,
        "nodes": report.nodes,
        "storage": report.storage,
        "remark": report.remark or None,
        "seed": report.seed,
        "rounds": [_round_json(round_) for round_ in report.rounds],
        **({"return": _return_json(report.returned)} if report.returned else {}),
        **({"filling": asdict(report.filling)} if report.filling else {}),
        "without_writes_ms": {
            "owner_hurt": _summary(report.takeovers()),
            "given_back": _summary(report.returns()),
            "other_partitions": _summary(report.other_outages()),
        },
        "writes": report.attempts,
        "events": report.events,
        "copies_compared": report.replicas,
        "faults": [fault._asdict() for fault in report.faults],
        "too_slow": report.too_slow,
        "stopped": report.stopped or None,
    }


def _round_json(round_: Round) -> dict[str, Any]:
    return {
        "number": round_.number,
        "victims": round_.victims,
        "partitions": round_.owned,
        "without_writes_ms": _summary([round_.takeover[p] for p in round_.owned]),
        "accept_ms": round(round_.accept_s * 1000, 3),
        "back_ms": None if round_.back_s is None else round(round_.back_s * 1000, 3),
        **({"repair": _repair_json(round_.repair)} if round_.repair else {}),
    }


def _repair_json(repair: Repair) -> dict[str, Any]:
    return {
        "replicas": repair.replicas,
        "took_ms": round(repair.took_s * 1000, 3),
        "without_writes_max_ms": round(repair.longest_outage_s * 1000, 3),
        **({"status": repair.announcement} if repair.announcement else {}),
    }


def _return_json(back: Return) -> dict[str, Any]:
    return {
        "nodes": back.nodes,
        "took_ms": round(back.balanced_s * 1000, 3),
        "without_writes_max_ms": round(back.longest_outage_s * 1000, 3),
        "leads": back.leads,
    }


def _summary(seconds: Sequence[float]) -> dict[str, float]:
    metrics = {
        "p50": percentile(seconds, 50),
        "p99": percentile(seconds, 99),
        "max": max(seconds, default=0.0),
    }
    return {name: round(value * 1000, 3) for name, value in metrics.items()}
