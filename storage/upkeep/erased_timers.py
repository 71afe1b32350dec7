"""Finds the pending timers that may have been set together with erased events (rule 146) in a log."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial

from allsource.storage.engine import Engine, Paced, events
from allsource.storage.interface import Storage
from allsource.storage.model.deletion.deletions import TYPES, record_of
from allsource.storage.model.deletion.erasure_scope import ErasureScope
from allsource.storage.model.deletion.views import state_at
from allsource.storage.model.errors import NotFound
from allsource.storage.model.partition import SYSTEM_PREFIX, deletions_stream
from allsource.storage.model.reads.pages import ReadStream
from allsource.storage.model.timer_state.timer_labels import by_append
from allsource.storage.reading.timers import append_at, timers_at


async def erased_timers(
    log: Storage,
    partitions: Iterable[int],
    engine: Engine,
    run: Callable[[Callable[[], list[str]]], Awaitable[list[str]]],
    scope: ErasureScope | None,
) -> AsyncIterator[tuple[str, str]]:
    """The stream and the name of each in these replicas, within the scope. `run` makes a call that
    reads the log. Raises the errors of a read."""
    engine = Paced(engine, partial(asyncio.sleep, 0))  # it may respond at once
    for partition in partitions if log.has_format_4 else ():
        records, erased_at = deletions_stream(partition, log.partition_count), dict[str, int]()
        with suppress(NotFound):
            async for record in events(engine, ReadStream(records, types=(TYPES["erase"],), local=True)):
                erased_at[record_of(record.data, record.metadata)[0].stream] = record.position
        for stream, position in erased_at.items():
            if scope is not None and not scope.covers(stream):
                continue
            for name in await run(partial(_names_in, log, partition, stream, position)):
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
