"""Records why a group's members have stopped or wait, so that the group's state can show it.

A failure is an event in a separate stream of the group. Nothing is written when its cause is gone: the
partition's marks show whether it still applies (`storage.groups.group_records`).
"""

import asyncio

from allsource.client.consuming.log import LOG
from allsource.client.consuming.parking import storable
from allsource.client.consuming.removals import error_metadata, was_removed
from allsource.client.consuming.store import ConsumerStore
from allsource.client.errors import HandlerFailed
from allsource.storage.model.deletion.stored_errors import REMOVED
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.events import Event, NewEvent
from allsource.storage.model.reads.notices import subject_of
from allsource.storage.model.stream_names.groups import FAILED, failures_stream, mark_of_group

RECORDING_S = 5.0
"""The timeout for recording a failure."""


async def record_failure(
    store: ConsumerStore,
    group: str,
    partition: int,
    failure: AllsourceError,
    quoted: Event | None = None,
    *,
    member: str = "",
) -> bool:
    """Store a failure. If the cluster does not accept it, log that and return False. Its message may quote
    an event that was removed while the member finished its other work. `member` waits at a gap."""
    event, message = {}, failure.message
    if isinstance(failure, HandlerFailed):
        event, message = failure.details, failure.stored_message or message
    try:
        async with asyncio.timeout(RECORDING_S):
            mark = await store.read_mark(partition, mark_of_group(group))
            if quoted is not None and await was_removed(store, [quoted]):
                message = REMOVED
            record = {
                "partition": partition,
                "position": event.get("position", 0),
                "stream": event.get("stream", ""),
                "error": storable(message.removeprefix(f"group {group!r}: ")),
                "generation": mark.generation,
            }
            if quoted is not None and (subject := subject_of(quoted)):
                record["subject"] = subject
            if member:
                record["member"] = member
            metadata = await error_metadata(store, quoted)
            await store.append(failures_stream(group), NewEvent.json(FAILED, record, metadata))
    except (AllsourceError, TimeoutError) as error:
        LOG.get().warning("group %s: the failure was not recorded in the store: %r", group, error)
        return False
    return True
