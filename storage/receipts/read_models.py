"""Whether each read model has handled the notices of the erasures that a receipt covers.

A *read model* is here any consumer group that has a table, or asks for notices. It is clear once its
positions have passed the notices about its streams, and none of them is parked. Truncations do not count.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import aclosing
from shlex import quote
from typing import Protocol

from allsource.storage.groups.group_records import (
    DeadLetters,
    GroupReader,
    current_failures,
    newest_type,
    read_definition,
)
from allsource.storage.groups.pause_wait import Assignment
from allsource.storage.model.deletion.deletions import TYPES, record_of
from allsource.storage.model.deletion.erasure_receipt import DataCopy
from allsource.storage.model.partition import DELETIONS, deletions_stream
from allsource.storage.model.printable import pluralize
from allsource.storage.model.stream_names.group_filter import EVERYTHING, GroupFilter
from allsource.storage.model.stream_names.groups import (
    group_exists,
    mark_of_group,
    parked_stream,
    table_mark,
)

_KIND = "read_model"
_REMOVALS = (TYPES["erase"], TYPES["delete"])


class ReceiptStore(GroupReader, Protocol):
    """The reads for a receipt, without regard to the grants of its user."""

    @property
    def partition_count(self) -> int: ...

    async def founding_id(self) -> str: ...

    async def groups_in(self, partition: int) -> list[str]: ...

    async def assignment(self, group: str) -> Assignment: ...


async def read_model_copies(
    store: ReceiptStore, partitions: Sequence[int], until_us: int
) -> list[DataCopy]:
    """The state of every read model, for the deletion records up to a time in these partitions."""
    found = await asyncio.gather(*map(store.groups_in, range(store.partition_count)))
    names = sorted(name for names in found for name in names)
    copies = [await _copy_in(store, name, partitions, until_us) for name in names]
    return [copy for copy in copies if copy is not None]


async def _copy_in(
    store: ReceiptStore, group: str, partitions: Sequence[int], until_us: int
) -> DataCopy | None:
    """None unless the group is a read model."""
    if not group_exists(await newest_type(store, group)):
        return None
    wanted = (await read_definition(store, group)).filter or EVERYTHING
    tables = await asyncio.gather(*[store.read_mark(each, table_mark(group)) for each in partitions])
    if not (wanted.notices or any(mark.position for mark in tables)):
        return None
    # The positions come first: one append parks a notice and moves the position past it.
    lags = await asyncio.gather(*[_is_behind(store, group, wanted, each, until_us) for each in partitions])
    parked = sum(await asyncio.gather(*[_parked(store, group, each, until_us) for each in partitions]))
    if parked:
        name = quote(group)
        return DataCopy(
            _KIND,
            group,
            f"it has parked {pluralize(parked, 'notice')}",
            f"make its handler remove the rows of erased events, and run `allsource groups replay {name}`",
        )
    behind = {partition for partition, is_behind in zip(partitions, lags, strict=True) if is_behind}
    return await _lagging(store, group, behind) if behind else DataCopy(_KIND, group)


async def _lagging(store: ReceiptStore, group: str, behind: set[int]) -> DataCopy:
    problem = f"it has not reached the notices in {pluralize(len(behind), 'partition')}"
    share, name = await store.assignment(group), quote(group)
    if share.paused:
        return DataCopy(_KIND, group, f"{problem}, and is paused", f"run `allsource groups resume {name}`")
    if await current_failures(store, group, store.partition_count):
        step = f"resolve the failure that `allsource groups show {name}` shows"
        return DataCopy(_KIND, group, f"{problem}, and is failing", step)
    if not share.holders:
        step = f"start its worker, or drop its tables and run `allsource groups delete {name}`"
        return DataCopy(_KIND, group, f"{problem}, and is stopped", step)
    return DataCopy(_KIND, group, problem)


async def _is_behind(
    store: ReceiptStore, group: str, wanted: GroupFilter, partition: int, until_us: int
) -> bool:
    """Whether the group has yet to handle a notice up to this time. A later one counts too, unless the
    group has passed that time: scavenging removes a record that a later one supersedes (rule 114)."""
    position = (await store.read_mark(partition, mark_of_group(group))).position
    stream = deletions_stream(partition, store.partition_count)
    has_notice = False
    async with aclosing(store.stream(stream, backward=True, types=_REMOVALS, page=100)) as records:
        async for record in records:
            if record.position <= position:
                return has_notice and record.timestamp_us <= until_us
            command, state = record_of(record.data, record.metadata)
            if state.is_notice and command.stream.startswith(wanted.prefixes or wanted.prefix):
                if record.timestamp_us <= until_us:
                    return True
                has_notice = True
    return has_notice


async def _parked(store: ReceiptStore, group: str, partition: int, until_us: int) -> int:
    """How many notices the group has parked in a partition, if the first of them is not after the time."""
    letters = await DeadLetters.read(store, parked_stream(group, partition, store.partition_count))
    notices = sorted(
        event
        for event in letters.parked.values()
        if event.stream.startswith(DELETIONS) and event.type in _REMOVALS
    )
    if not notices:
        return 0
    page = await store.read_stream(notices[0].stream, from_version=notices[0].version, limit=1)
    is_later = any(
        record.version == notices[0].version and record.timestamp_us > until_us for record in page.events
    )
    return 0 if is_later else len(notices)
