"""Finds out whether a handler's event was erased or deleted, so that no stored error quotes it."""

from bisect import bisect_left
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import msgspec

from allsource.client.consuming.store import ConsumerStore
from allsource.storage.model.deletion.stored_errors import ErrorMetadata
from allsource.storage.model.errors import AccessDenied
from allsource.storage.model.events import Event
from allsource.storage.model.partition import SYSTEM_PREFIX
from allsource.storage.model.stream_names.prefixes import prefix_for


async def was_removed(store: ConsumerStore, events: Sequence[Event]) -> bool:
    """Whether one of the events has been erased or deleted since it was read."""
    by_stream: dict[tuple[int, str], list[int]] = {}
    for event in events:
        if not (event.erased or event.stream.startswith(SYSTEM_PREFIX)):
            by_stream.setdefault((event.partition, event.stream), []).append(event.position)
    for (partition, stream), positions in by_stream.items():
        with suppress(AccessDenied):
            if await _is_any_removed(store, partition, stream, positions):
                return True
    return False


async def _is_any_removed(store: ConsumerStore, partition: int, stream: str, positions: list[int]) -> bool:
    while positions:
        page = await store.read_partition(
            partition,
            from_position=positions[0],
            limit=min(len(positions), 1000),
            prefix=prefix_for(stream),
        )
        erased = {event.position: event.erased for event in page.events}
        count = max(1, bisect_left(positions, page.next_from))
        if any(erased.get(position, page.deleted) for position in positions[:count]):
            return True
        positions = positions[count:]
    return False


async def error_metadata(store: ConsumerStore, event: Event | None) -> Any:
    """The metadata that keeps a stored error about an event which the handler got erased, or None
    (`storage.model.deletion.stored_errors`)."""
    if event is not None and event.erased:
        with suppress(AccessDenied):
            page = await store.read_partition(
                event.partition, from_position=event.position, limit=1, prefix=prefix_for(event.stream)
            )
            if any(each.position == event.position for each in page.events):  # it is not deleted
                return msgspec.to_builtins(ErrorMetadata(page.last_position))
    return None
