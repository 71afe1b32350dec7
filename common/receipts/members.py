"""Finds the members of a group that may still start a call with data which they fetched before its erasure
(rule 155). `client.consuming.erasure_watch` is their side."""

import asyncio
from collections.abc import Callable, Collection, Sequence
from contextlib import aclosing, suppress

from allsource.common.groups.pause_wait import Assignment
from allsource.storage.groups.group_records import DeadLetters, GroupReader, read_definition
from allsource.storage.model.deletion.deletions import record_of
from allsource.storage.model.deletion.erasure_scope import ErasureScope
from allsource.storage.model.errors import NotFound
from allsource.storage.model.events import Event
from allsource.storage.model.partition import deletions_stream
from allsource.storage.model.stream_names.group_filter import EVERYTHING
from allsource.storage.model.stream_names.groups import confirmed_mark, mark_of_group, parked_stream


async def may_start_with_erased(
    store: GroupReader,
    group: str,
    share: Assignment,
    partition_count: int,
    partitions: Sequence[int],
    *,
    types: Collection[str],
    until_us: int,
    scope: ErasureScope | None,
) -> bool:
    """Whether one of these partitions has a holder that has neither passed nor confirmed a deletion record
    of these types up to a time. A new coordinator may not know a holder yet."""
    held = [each for each in partitions if share.is_settling or each in dict(share.holders)]
    if not held:
        return False
    wanted = (await read_definition(store, group)).filter or EVERYTHING

    def counts(record: Event) -> bool:
        command, state = record_of(record.data, record.metadata)
        is_selected = state.is_notice and command.stream.startswith(wanted.prefixes or wanted.prefix)
        is_within = scope is None or scope.covers(command.stream)
        return record.type in types and record.timestamp_us <= until_us and is_selected and is_within

    return any(
        await asyncio.gather(*[_is_awaited(store, group, each, partition_count, counts) for each in held])
    )


async def _is_awaited(
    store: GroupReader, group: str, partition: int, partition_count: int, counts: Callable[[Event], bool]
) -> bool:
    passed = (await store.read_mark(partition, mark_of_group(group))).position
    confirmed = (await store.read_mark(partition, confirmed_mark(group))).position
    # A replay that begins later reads its event again.
    letters = await DeadLetters.read(store, parked_stream(group, partition, partition_count))
    passed = min([passed, *(at for stream in letters.begun for at in letters.by_stream.get(stream, ()))])
    with suppress(NotFound):
        records = store.stream(deletions_stream(partition, partition_count), backward=True, page=100)
        async with aclosing(records):
            async for record in records:
                if record.position <= passed or record.version <= confirmed:
                    break
                if counts(record):
                    return True
    return False
