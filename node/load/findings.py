"""States what stands out in a report, so that the command and the console say the same.

The limits are lower than those of `activity.slowness`, because the reader is already looking for a cause.
"""

from collections.abc import Iterator, Mapping, Sequence

from allsource.cluster.membership.status import WARN, StatusCondition
from allsource.node.load.report import ClusterLoad, LoadRow, NodeLoad
from allsource.storage.model.printable import printable

_BUSY_LOOP = 0.8
_LATE_LOOP_MS = 50
_SLOW_SYNC_MS = 20
_SLOW_LINK_MS = 50
_WAITS_FOR_LOOP = 4
"""A late event loop also sees late syncs and echoes, so this multiple of its delay is deducted."""
_IDLE_WORK = 20
"""Below this `LoadRates.work`, a large share means nothing."""
_IDLE_APPENDED = 5
"""The same for the events appended per second."""
_MOST = 0.5


def findings_in(load: ClusterLoad, states: Mapping[str, Sequence[StatusCondition]]) -> list[str]:
    """The findings about the nodes, and then those about their callers. `states` has each node's
    `conditions`."""
    found = [finding for node in load.nodes for finding in _of_node(node, states.get(node.id, ()))]
    return list(map(printable, [*found, *_of_links(load.nodes), *_of_callers(load)]))


def _of_node(node: NodeLoad, conditions: Sequence[StatusCondition]) -> Iterator[str]:
    if node.error:
        yield f"{node.id} and its clients are not counted: {node.error}."
    problems = [each for each in conditions[1:] if each.level == WARN]  # the first says whether it runs
    yield from (f"{each.reason}." for each in problems)
    is_stalled = any(each.kind in ("outage", "disk_hangs") for each in problems)
    delay_ms, sync_ms = node.loop_delay_ms or 0, node.sync_now_ms or node.sync_p50_ms or 0
    if not is_stalled and sync_ms >= _SLOW_SYNC_MS + _WAITS_FOR_LOOP * delay_ms:
        yield f"{node.id} has a slow disk: a sync takes {sync_ms:,.0f} ms."
    if (node.loop_load or 0) >= _BUSY_LOOP:
        yield f"{node.id} is busy: its event loop uses {node.loop_load:.0%} of a core."
    elif delay_ms >= _LATE_LOOP_MS:
        yield f"{node.id} pauses or lacks CPU time: its event loop runs {delay_ms:,.0f} ms late."


def _of_links(nodes: list[NodeLoad]) -> Iterator[str]:
    """Only the slowest link, because one distant node has a slow link to every other."""
    delays = {node.id: node.loop_delay_ms or 0 for node in nodes}
    slow = [
        (ms, *sorted((node.id, peer)))
        for node in nodes
        for peer, ms in node.round_trips_ms.items()
        if ms >= _SLOW_LINK_MS + _WAITS_FOR_LOOP * (delays[node.id] + delays.get(peer, 0))
    ]
    if slow:
        ms, one, other = max(slow)
        yield f"{one} and {other} have a slow link: a round trip takes {ms:,.0f} ms."


def _of_callers(load: ClusterLoad) -> Iterator[str]:
    if load.per_s.work < _IDLE_WORK:
        return
    appended = load.per_s.events_appended
    for row, subject in _subjects(load):
        if row.share > _MOST:
            yield f"{subject} {row.share:.0%} of the load."
        elif row.per_s.events_appended > max(_IDLE_APPENDED, _MOST * appended):
            # Every consumer reads each new event, so their source has only a small share.
            yield f"{subject} {row.per_s.events_appended / appended:.0%} of the appended events."


def _subjects(load: ClusterLoad) -> Iterator[tuple[LoadRow, str]]:
    """The rows that a finding can name, each with the beginning of its sentence."""
    for row in load.users:
        if _has_listed_user(row):
            yield row, f"User {row.user} causes"
    for row in load.clients:
        unnamed = f"An unnamed client of {row.user}" if _has_listed_user(row) else "An unnamed client"
        who = f"Client {row.client}" if row.client else unnamed
        yield row, f"{who} at {row.address} causes"
    for row in load.streams:
        what = f"Stream {row.stream}" if row.stream else "One stream"
        yield row, f"{what} in partition {row.partition} gets"


def _has_listed_user(row: LoadRow) -> bool:
    """Whether its user is in the users file."""
    return not (row.user or "(").startswith("(")
