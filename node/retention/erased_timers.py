"""Finds the pending timers that may have been set together with erased events (rule 146) on a node."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress

from allsource.cluster.protocol.group_reads import GroupReads
from allsource.cluster.protocol.requests import Request
from allsource.node.requests.background import Background
from allsource.node.requests.internal import SubmitSystem, call
from allsource.storage.interface import Storage
from allsource.storage.model.deletion.deletions import TYPES, record_of
from allsource.storage.model.deletion.erasure_scope import ErasureScope
from allsource.storage.model.deletion.views import state_at
from allsource.storage.model.errors import NotFound
from allsource.storage.model.partition import SYSTEM_PREFIX, deletions_stream
from allsource.storage.model.timer_state.timer_labels import by_append
from allsource.storage.reading.timers import append_at, timers_at


async def erased_timers(
    log: Storage,
    partitions: Iterable[int],
    submit: SubmitSystem,
    background: Background,
    scope: ErasureScope | None,
) -> AsyncIterator[tuple[str, str]]:
    """The stream and the name of each in these replicas, within the scope. Raises the errors of a read."""

    async def ask(request: Request) -> object:
        await asyncio.sleep(0)  # the service may respond at once
        return await call(submit, request, object)

    reads = GroupReads(ask, log.partition_count, local=True)
    for partition in partitions if log.has_format_4 else ():
        records, erased_at = deletions_stream(partition, log.partition_count), dict[str, int]()
        with suppress(NotFound):
            async for record in reads.stream(records, types=[TYPES["erase"]]):
                erased_at[record_of(record.data, record.metadata)[0].stream] = record.position
        for stream, position in erased_at.items():
            if scope is not None and not scope.covers(stream):
                continue
            for name in await background.run(_names_in, log, partition, stream, position):
                yield stream, name


def _names_in(log: Storage, partition: int, stream: str, erased_at: int) -> list[str]:
    names = []
    for place, timers in by_append(*timers_at(log, partition, stream)).items():
        entry, append = append_at(log, partition, place)
        state, _ = state_at(log, partition, stream)
        # Scavenging turns the parts of deleted events into fillers, and then their entry into a gap.
        parts = [part for part in append.parts if part.stream in (stream, SYSTEM_PREFIX)] if append else []
        own = [part for part in parts if part.stream == stream]
        is_gone = all(state.blanks_all(part.first_version, part.last_version) for part in own)
        may_have_had_events = entry.count > 0 if append is None else bool(parts)
        if entry.first_position <= erased_at and may_have_had_events and is_gone:
            names += [timer.name for timer in timers]
    return names
