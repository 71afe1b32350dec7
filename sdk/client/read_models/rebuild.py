"""Rebuilds a projection that keeps its position in a table.

One transaction empties the application's tables, sets every position to 0 and raises every generation. So
the data and the positions always agree, and a member that has not noticed cannot commit. The group is
paused meanwhile, because an idle member would not notice by itself. An interrupted rebuild leaves the group
paused, and running it again completes it.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from contextlib import aclosing, suppress
from datetime import datetime
from typing import Any, TypeGuard

from allsource.client.consuming.group import ConsumerGroup
from allsource.client.consuming.options import Options, ParkingTable, start_row
from allsource.client.consuming.positions import cannot_rebuild
from allsource.client.consuming.results import as_async, check_has_run, finish, may_be_async
from allsource.client.consuming.store import Access
from allsource.client.errors import PartitionLost
from allsource.client.read_models.blocking_tables import OwnTable
from allsource.client.read_models.declared_clear import DeclaredClear
from allsource.client.read_models.tables import RebuildableTable, SqlTable, rows_of, standard_rows
from allsource.storage.groups.group_control import ABOVE_CLAIMS
from allsource.storage.groups.group_records import read_definition
from allsource.storage.model.arguments import describe_value, is_async
from allsource.storage.model.errors import EventsDeleted, InvalidRequest, NotFound
from allsource.storage.model.history import current_history
from allsource.storage.model.partition import SYSTEM_PREFIX, deletions_stream
from allsource.storage.model.reads.notices import Notice, loss_in
from allsource.storage.model.reads.subscriptions import EventSource
from allsource.storage.model.stream_names.groups import mark_of_group
from allsource.storage.model.stream_names.prefixes import Prefix
from allsource.storage.subscriptions.subscription import OnDeleted, check_on_deleted, first_of

_POLL_S = 0.05
_PAGE = 1000


async def rebuild(
    access: Access,
    options: Options,
    clear: Callable[[Any], Any] | None,
    on_deleted: OnDeleted,
    release_s: float,
) -> None:
    """See `Consumer.rebuild`. Members get `release_s` to finish their events in progress."""
    check_on_deleted(on_deleted)
    name, (table, clear) = options.group, table_and_clear(options, clear)
    partitions = range(access.feed.partition_count)
    if on_deleted == "raise":
        await check_nothing_deleted(access, options)
    group, share = ConsumerGroup(access, name), await access.beat(name)
    stored = await read_definition(access.store, name)
    if share.holders and not stored.admits(options.filter, is_ordered=options.ordered):
        raise InvalidRequest(
            f"group {name!r} has members with the filter ({stored.filter}) and ordered={stored.ordered},"
            " which would rebuild it their way. Nothing was changed. Stop them first",
            reason="filter_conflict",
        )
    before = await table.generation(name)
    await group._begin_pause()
    with suppress(TimeoutError):
        async with asyncio.timeout(release_s):
            while (await access.beat(name)).holders:  # noqa: ASYNC110 (the coordinator sends nothing)
                await asyncio.sleep(_POLL_S)
    marks = await asyncio.gather(
        *[access.store.read_mark(each, mark_of_group(name)) for each in partitions]
    )
    generation = max(before, *[mark.generation for mark in marks]) + ABOVE_CLAIMS
    try:
        await table.rebuild(name, len(partitions), generation, clear)
    except Exception:
        if not share.paused and await table.generation(name) < generation:  # it was rolled back
            await group.resume()
        raise
    if isinstance(options.start, datetime):
        for partition in partitions:
            first = await first_of(access.feed, EventSource("partition", partition), options.start)
            await table.begin(name, partition, generation, first - 1)
            if isinstance(table, SqlTable) and standard_rows(table, "put_row"):
                await table.put_row(name, partition, generation, start_row(name), first - 1)
    await group._forget(above=generation, has_table=True)
    stored = await read_definition(access.store, name)
    if not stored.admits(options.filter, is_ordered=options.ordered):
        await group.reset_filter()
    elif stored.filter is not None and not stored.filter.covers(options.filter):
        # Otherwise old members and waits would pass over the events that only the new filter selects.
        await group._define(stored.widened_to("", options.filter))
    await group.resume()


async def store_progress(access: Access, options: Options) -> None:
    """After a member has stopped, move the table past the events for which it did not call `advance`.
    Otherwise a member with `on_deleted="raise"` would meet deleted ones again."""
    name, table = options.group, options.table
    if not isinstance(table, ParkingTable):
        return
    for partition in range(access.feed.partition_count):
        mark = await access.store.read_mark(partition, mark_of_group(name))
        if await table.position(name, partition) < mark.position:
            with suppress(PartitionLost):
                await table.begin(name, partition, mark.generation, mark.position)


def table_and_clear(options: Options, clear: object) -> tuple[RebuildableTable, Callable[[Any], Any]]:
    """The consumer's table, and what empties it. Raises `InvalidRequest` unless they can rebuild it."""
    table = options.table
    if not _can_rebuild(table):
        raise cannot_rebuild(options.group)
    rows = rows_of(table) if isinstance(table, SqlTable) else None
    is_awaited = rows is not None and rows.driver.is_awaited
    if options.clear is not None and clear in (None, options.clear):
        return table, DeclaredClear(options.clear, is_awaited=is_awaited)
    if clear is None:
        raise InvalidRequest(f"group {options.group!r} declares no `clear`, so pass one to `rebuild`")
    is_known = rows is not None or isinstance(table, OwnTable)  # another class decides how it calls `clear`
    is_of_its_kind = may_be_async(clear) if is_awaited else not is_async(clear)
    if not callable(clear) or (is_known and not is_of_its_kind):
        kind = "an `async def`" if is_awaited else "a plain function"
        raise InvalidRequest(f"clear must be {kind} that takes the connection, not {describe_value(clear)}")
    return table, _checked(as_async(clear, "clear") if is_awaited else clear, may_be_awaited=not is_known)


def _checked(clear: Callable[[Any], Any], *, may_be_awaited: bool) -> Callable[[Any], Any]:
    """Wrap the function, so that it raises if it leaves its work undone."""

    async def awaited(connection: object) -> None:
        await finish(await clear(connection), "clear")

    def plain(connection: object) -> object:
        result = clear(connection)
        if not (may_be_awaited and inspect.isawaitable(result)):
            check_has_run(result, "clear")
        return result

    return awaited if is_async(clear) else plain


def _can_rebuild(table: object) -> TypeGuard[RebuildableTable]:
    """`isinstance` with a protocol misses the methods that an object forwards."""
    return hasattr(table, "rebuild") and hasattr(table, "generation")


async def check_nothing_deleted(access: Access, options: Options) -> None:
    """Raise `EventsDeleted` if one of the group's streams has lost events."""
    advice = 'pass on_deleted="skip"'
    if options.on_deleted == "raise":
        advice += " to `rebuild` and to the consumer, which would otherwise stop at the deleted events"
    for partition in range(access.feed.partition_count):
        if lost := await first_loss(access, options, partition):
            raise EventsDeleted(
                f"group {options.group!r}: events of stream {lost.stream!r} were deleted, so a rebuild may"
                f" lack their effects. Nothing was changed. To rebuild from the remaining events, {advice}",
                stream=lost.stream,
                partition=partition,
                count=lost.first_version - 1,
            )


async def first_loss(access: Access, options: Options, partition: int, known: Prefix = ()) -> Notice | None:
    """The notice of any of the group's streams in the partition that may have lost events from the group's
    `start` on, and does not begin with `known`."""
    name = deletions_stream(partition, access.feed.partition_count)
    records = access.store.stream(name, backward=True)  # the role `read` allows only this direction
    with suppress(NotFound):
        async with aclosing(records):
            async for record in records:
                if isinstance(options.start, datetime) and record.timestamp < options.start:
                    break
                notice = loss_in(record, options.selection.prefix)  # deleted events have no known types
                if notice and not any(map(notice.stream.startswith, (SYSTEM_PREFIX, known))):
                    return notice if await _has_gap(access, options, partition) else None
    return None


async def _has_gap(access: Access, options: Options, partition: int) -> bool:
    """False if the partition's deleted events all precede a time in `start`, as under retention."""
    if not isinstance(options.start, datetime):
        return True
    feed, source = access.feed, EventSource("partition", partition)
    history, first = (
        current_history(await feed.lineage(source)),
        await first_of(feed, source, options.start),
    )
    while True:
        span = await feed.follow(source, first, options.selection, _PAGE, waits=False, history=history)
        if span.deleted or span.reaches_the_end:
            return span.deleted > 0
        first = span.next
