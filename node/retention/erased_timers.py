"""Finds the pending timers that were set together with erased events (rule 146), in a node's replicas."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping

from allsource.node.requests.background import Background
from allsource.storage.interface import Storage
from allsource.storage.model.deletion.views import state_at
from allsource.storage.model.partition import deletions_stream
from allsource.storage.model.timer_state.timer_labels import by_append
from allsource.storage.reading.timers import RecordsAhead, TimersAsOf, parts_at, timer_page, timers_at


async def erased_timers(
    log: Storage, commits: Mapping[int, int], background: Background
) -> AsyncIterator[tuple[str, str]]:
    """The stream and the name of each. `commits` has each replica's commit index. Raises `Corrupt`."""
    ahead = RecordsAhead()

    def streams_after(partition: int, after: str) -> tuple[list[str], str]:
        if log.head(partition, deletions_stream(partition, log.partition_count)) is None:
            return [], ""
        page, after = timer_page(log, partition, TimersAsOf(commits[partition]), after, ahead=ahead)
        return [timers.stream for timers, _, _ in page], after

    for partition in commits:
        after = ""
        while True:
            streams, after = await background.run(streams_after, partition, after)
            for stream in streams:
                for name in await background.run(_names_in, log, partition, stream):
                    yield stream, name
            if not after:
                break


def _names_in(log: Storage, partition: int, stream: str) -> list[str]:
    state, _ = state_at(log, partition, stream)
    if not state.removals.erased:
        return []
    names = []
    for place, timers in by_append(*timers_at(log, partition, stream)).items():
        parts = parts_at(log, partition, stream, place)
        kept = [part for part in parts if part.last_version >= state.first_version]
        if kept and all(state.blanks_all(part.first_version, part.last_version) for part in kept):
            names += [timer.name for timer in timers]
    return names
