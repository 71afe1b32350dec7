"""Lays out an `Overview` as styled lines for a given terminal width. Pure.

Columns that do not fit are omitted, least important first. No column is truncated.
"""

import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from allsource.cli.control.status import ClusterStatus, owner_map
from allsource.cli.launch.overview import ChildState, NodeSample, Overview, up
from allsource.cli.numbers import duration, show_rate, size
from allsource.cluster.membership.liveness import UP
from allsource.cluster.membership.status import NodeView
from allsource.storage.model.printable import pluralize

GOOD, DOUBT, BAD, HEAD, FAINT = "green", "yellow", "bold red", "bold", "dim"

WARNING_S = 30.0
"""How long a running node's warning is shown. The node repeats a warning that still applies."""

_GAP = 2
_OTHER_LINES = 3
"""The headings of the table and of the owner map, and the mark for the lines that are cut off."""
_TIME_AND_LEVEL = re.compile(r"^\S+Z\s+\[\w+\s*\]\s+")
_SHOWN_IN_ORDER = (
    "node",
    "state",
    "pid",
    "leads",
    "copies",
    "events/s",
    "behind",
    "uptime",
    "used",
    "free",
    "http",
    "address",
    "starts",
)
_BY_IMPORTANCE = (
    "node",
    "state",
    "pid",
    "http",
    "leads",
    "events/s",
    "behind",
    "uptime",
    "free",
    "used",
    "copies",
    "address",
    "starts",
)


class StyledText(NamedTuple):
    """Text in one style: a rich style name, or none."""

    text: str
    style: str = ""


Line = list[StyledText]


def lines(overview: Overview, width: int, height: int | None = None) -> list[Line]:
    """The alarms, the node table and the owner map. Only messages can be longer than `width`.

    If the node table would not fit into `height` lines, ready nodes are counted instead of listed.
    """
    result: list[Line] = [[StyledText(f"ALARM: {alarm}", BAD)] for alarm in overview.alarms()]
    if overview.status is not None and overview.status.open_to_others:
        result.append([StyledText(f"INSECURE: {overview.status.open_to_others}", DOUBT)])
    if overview.status is not None and overview.status.transition:
        result.append([StyledText(f"TRANSITIONAL: {overview.status.transition}", DOUBT)])
    if overview.status is not None:
        result += [[StyledText(f"CLOCK: {warning}", DOUBT)] for warning in overview.status.clock_warnings]
    rows = [_cells(overview, node) for node in overview.nodes]
    warnings = [_warning(node) for node in overview.nodes if _still_holds(node)]
    if height is not None and len(rows) > (room := height - len(result) - len(warnings) - _OTHER_LINES):
        result += _short_table(rows, width, room)
    else:
        result += _table(rows, width)
    result += warnings
    if (status := overview.status) is not None:
        result += _map(overview, status, width)
    return result


def fitting(rows: Sequence[Mapping[str, StyledText]], width: int) -> list[str]:
    """The columns that fit into `width` characters, in display order.

    Empty columns are omitted; node and state are always shown.
    """
    chosen: list[str] = []
    room = width + _GAP
    for name in _BY_IMPORTANCE:
        if not any(row[name].text for row in rows):
            continue
        needed = max(len(name), *(len(row[name].text) for row in rows)) + _GAP
        if needed <= room or name in ("node", "state"):
            chosen.append(name)
            room -= needed
    return [name for name in _SHOWN_IN_ORDER if name in chosen]


def _table(rows: Sequence[Mapping[str, StyledText]], width: int) -> list[Line]:
    columns = fitting(rows, width) if rows else []
    widths = {name: max(len(name), *(len(row[name].text) for row in rows)) for name in columns}
    numeric = {name for name in columns if name not in ("node", "state", "http", "address")}

    def placed(name: str, span: StyledText) -> StyledText:
        text = span.text or "-"
        padded = text.rjust(widths[name]) if name in numeric else text.ljust(widths[name])
        return StyledText(padded + " " * _GAP, span.style if span.text else FAINT)

    head = [placed(name, StyledText(name, HEAD)) for name in columns]
    return [head, *([placed(name, row[name]) for name in columns] for row in rows)]


def _short_table(rows: Sequence[Mapping[str, StyledText]], width: int, room: int) -> list[Line]:
    """Every node that needs attention, followed by as many ready ones as fit into `room` lines."""
    ready = [row for row in rows if row["state"].style == GOOD]
    others = [row for row in rows if row["state"].style != GOOD]
    listed = ready[: max(0, room - len(others) - 1)]
    table = _table([*others, *listed], width) if others or listed else []
    if unlisted := len(ready) - len(listed):
        table.append([StyledText(f"{pluralize(unlisted, 'more node is', 'more nodes are')} ready", GOOD)])
    return table


def _cells(overview: Overview, node: NodeSample) -> dict[str, StyledText]:
    status = overview.status
    state = _state(overview, node)
    leads = node.status.owned_by(node.id) if node.status is not None else []
    owned = status.owned_by(node.id) if status is not None else []
    holds = sum(node.id in part.replicas for part in status.partitions) if status is not None else 0
    behind = overview.behind(node)
    copies = str(holds) if node.id not in overview.missing() else f"{holds} off"
    return {
        "node": StyledText(node.id, HEAD),
        "state": state,
        "pid": StyledText(str(node.pid) if node.pid is not None else ""),
        "leads": StyledText(str(len(leads)) if node.status is not None else ""),
        "copies": StyledText(copies if status is not None else "", BAD if copies.endswith("off") else ""),
        "events/s": StyledText(
            show_rate(sum(overview.rates.get(p, 0.0) for p in owned)) if overview.rates else ""
        ),
        "behind": StyledText("" if behind is None else str(behind)),
        "uptime": StyledText("" if node.uptime_s is None else duration(node.uptime_s)),
        "used": StyledText("" if node.disk_used is None else size(node.disk_used)),
        "free": StyledText("" if node.disk_free is None else size(node.disk_free)),
        "http": StyledText(node.http.partition("://")[2]),
        "address": StyledText(node.address),
        "starts": StyledText("" if node.state is ChildState.UNLAUNCHED else str(node.starts)),
    }


_SHOWN_CONDITIONS = ("disk_full", "outage", "damaged")


def _state(overview: Overview, node: NodeSample) -> StyledText:
    """A node's state in a word or two."""
    if node.status is not None:
        word = "ready" if node.is_ready else "running"
        if node.by_hand:
            word += " (by hand)"
        if (verdict := overview.verdict(node.id)) not in ("", UP):
            return StyledText(f"{word}, {verdict} to others", DOUBT)
        about = [
            each for view in _node_statuses(overview) if view.id == node.id for each in view.conditions
        ]
        if problems := [each.label.partition(":")[0] for each in about if each.kind in _SHOWN_CONDITIONS]:
            return StyledText(f"{word}, {problems[-1]}", DOUBT)
        if (membership := overview.membership(node.id)) != "member":
            return StyledText(f"{word}, {membership or 'asks to join'}", DOUBT)
        return StyledText(word, GOOD if node.is_ready else DOUBT)
    return _state_without_status(overview, node)


def _state_without_status(overview: Overview, node: NodeSample) -> StyledText:
    if node.refusal:
        return StyledText(f"refuses: {node.refusal}", BAD)
    if node.state is ChildState.UNLAUNCHED:
        verdict = overview.verdict(node.id)
        return (
            StyledText("silent, up to others", DOUBT)
            if verdict == UP
            else StyledText(verdict or "silent", BAD)
        )
    if node.given_up:
        return StyledText("given up", BAD)
    if node.exit_signal:
        return StyledText("killed" if node.state is ChildState.ENDED else "killed, restarting", BAD)
    if node.state is ChildState.WAITING:
        return StyledText("restarting", DOUBT)
    if node.state is ChildState.ENDED:
        return StyledText("ended", BAD)
    if node.state is ChildState.STARTING:
        return StyledText("starting", DOUBT)
    return StyledText("silent", BAD)  # the process exists but does not respond


def _node_statuses(overview: Overview) -> tuple[NodeView, ...]:
    return overview.status.nodes if overview.status is not None else ()


def _still_holds(node: NodeSample) -> bool:
    """Whether a node's last warning or exit message should still be shown."""
    if node.status is None or not node.warning:
        return bool(node.warning)
    return not node.by_hand and (not node.is_ready or node.warning_age_s <= WARNING_S)


def _warning(node: NodeSample) -> Line:
    return [
        StyledText(f"{node.id}: ", HEAD),
        StyledText(brief(node.warning, node.id), DOUBT if node.status is not None else BAD),
    ]


def brief(line: str, node_id: str) -> str:
    """A log line without its time, level, padding and node id."""
    words = _TIME_AND_LEVEL.sub("", line).split()
    return " ".join(word for word in words if word != f"node={node_id}")


def _map(overview: Overview, status: ClusterStatus, width: int) -> list[Line]:
    """Each partition's owner. `!` marks a replica on a node that is not up; `-` means no owner."""
    missing = overview.missing()
    marked = [
        (part.owner or "-") + ("!" if up(part.replicas, missing) < len(part.replicas) else "")
        for part in status.partitions
    ]
    short = sum(cell.endswith("!") for cell in marked)
    legend = (
        f"; !: fewer replicas than {max(len(part.replicas) for part in status.partitions)}" if short else ""
    )
    if status.moves:
        legend += f"; {len(status.moves)} moving, {pluralize(status.lacking, 'entry', 'entries')} missing"
    total = f", {show_rate(sum(overview.rates.values()))} events/s" if overview.rates else ""
    head = [StyledText(f"owners by partition{legend}", HEAD), StyledText(total, FAINT)]
    return [
        head,
        *(
            [StyledText(line, DOUBT if "!" in line or " -" in line else "")]
            for line in owner_map(marked, width)
        ),
    ]
