"""Rebuilds a projection that keeps its position in a table.

One transaction empties the application's tables, sets every position to 0 and raises every generation. So
the data and the positions always agree, and a member that has not noticed cannot commit. The group is
paused meanwhile, because an idle member would not notice by itself. An interrupted rebuild leaves the group
paused, and running it again completes it.
"""

import asyncio
import inspect
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from functools import partial
from itertools import chain
from typing import Any, TypeGuard

from msgspec.structs import replace

from allsource.client.consuming.gap_stop import has_deleted, since_us
from allsource.client.consuming.group import ConsumerGroup
from allsource.client.consuming.options import Options, start_row
from allsource.client.consuming.positions import cannot_rebuild
from allsource.client.consuming.results import as_async, check_has_run, finish, may_be_async
from allsource.client.consuming.store import Access
from allsource.client.read_models.blocking_tables import OwnTable
from allsource.client.read_models.declared_clear import DeclaredClear
from allsource.client.read_models.tables import RebuildableTable, SqlTable, rows_of, standard_rows
from allsource.common.groups.gaps import Found, Gaps, details_of, named
from allsource.common.groups.group_control import ABOVE_CLAIMS
from allsource.common.subscriptions.subscription import OnDeleted, check_on_deleted, first_of
from allsource.storage.groups.group_records import read_definition
from allsource.storage.model.arguments import NUMBER_MAX, describe_value, is_async
from allsource.storage.model.errors import EventsDeleted, InvalidRequest
from allsource.storage.model.reads.gaps import Baseline
from allsource.storage.model.reads.subscriptions import EventSource
from allsource.storage.model.stream_names.group_filter import Definition
from allsource.storage.model.stream_names.groups import mark_of_group

_POLL_S = 0.05


async def rebuild(
    access: Access,
    options: Options,
    clear: Callable[[Any], Any] | None,
    on_deleted: OnDeleted | None,
    release_s: float,
) -> None:
    """See `Consumer.rebuild`. Members get `release_s` to finish their events in progress."""
    check_on_deleted(on_deleted := options.on_deleted if on_deleted is None else on_deleted)
    name, (table, clear) = options.group, table_and_clear(options, clear)
    partitions = range(access.feed.partition_count)
    if on_deleted == "raise":
        await check_no_gaps(access, options, 'pass on_deleted="skip"')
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
    begin = partial(Gaps.begin, writer=access.store, accepts=on_deleted == "skip")
    await asyncio.gather(*[group._retry(partial(begin, gaps)) for gaps in _gaps_of(access, options)])
    await group._forget(above=generation, has_table=True)
    stored = await read_definition(access.store, name)
    if not stored.admits(options.filter, is_ordered=options.ordered):
        await group._define(Definition())
    elif stored.filter is not None and not stored.filter.covers(options.filter):
        # Otherwise old members and waits would pass over the events that only the new filter selects.
        await group._define(stored.widened_to("", options.filter))
    elif stored.narrowings or stored.forgotten:
        await group._define(replace(stored, forgotten=None, narrowings=()))
    await group.resume()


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


def _gaps_of(access: Access, options: Options) -> list[Gaps]:
    count = access.feed.partition_count
    return [Gaps(access.store, options.group, partition, count) for partition in range(count)]


async def check_no_gaps(access: Access, options: Options, way_out: str) -> None:
    """Raise `EventsDeleted` if the read model would stop after a rebuild."""

    async def gaps_in(gaps: Gaps) -> list[Found]:
        source = EventSource("partition", gaps.partition)
        first = await first_of(access.feed, source, options.start) if since_us(options) else 1
        positions, baseline = range(first, NUMBER_MAX), Baseline(created=NUMBER_MAX)
        found = await gaps.find(options.filter, positions, since_us=since_us(options), baseline=baseline)
        is_sure = first == 1 and any(each.gap.types for each in found)
        return found if is_sure or (found and await has_deleted(access, options, source, positions)) else []

    by_partition = await asyncio.gather(*map(gaps_in, _gaps_of(access, options)))
    if found := list(chain(*by_partition)):
        raise EventsDeleted(
            f"group {options.group!r}: events that it selects were deleted from {named(found)}, so a"
            " rebuild would lack their effects. Nothing was changed. To rebuild from the remaining events,"
            f" {way_out}",
            count=found[0].removal.events,
            **details_of(found),
        )
