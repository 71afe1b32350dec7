"""Finds the deletion records that a new receipt must cover (rule 163).

Any number of other records can follow them: those of other teams, and those of superseded snapshots. So
marks hold how far a long search has come, and the next one continues there. They are in the partition of
their records, so that no recovery keeps them without those.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from hashlib import blake2b
from typing import NamedTuple

import msgspec

from allsource.common.receipts.read_models import ReceiptStore
from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.appends.append_fields import UNDATED_US
from allsource.storage.model.deletion.deletions import is_supersession, record_of
from allsource.storage.model.deletion.erasure_receipt import ReceiptId
from allsource.storage.model.deletion.erasure_scope import ErasureScope
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import AllsourceError, NotFound
from allsource.storage.model.events import Event
from allsource.storage.model.partition import RECEIPT_MARKS, deletions_stream

PAGE = 200
"""How many of the newest records are tried first, and how many a search reads between two saves."""
MARKS = f"{RECEIPT_MARKS}erasure/"
NUMBER_BYTES = 7
"""What fits into a mark's position or generation."""

Append = Callable[[AppendRequest], Awaitable[object]]


class Newest(NamedTuple):
    """The newest deletion records of a partition."""

    needed: int = 0
    """The version of the newest that is about the scope or is a timer barrier, which all teams share."""
    own_us: int = 0
    barrier_us: int = 0
    """The time of a barrier that is newer than the scope's own records."""

    def after(self, records: Iterable[Event], scope: ErasureScope | None) -> Newest:
        """The result once these records have followed."""
        needed, own_us, barrier_us = self
        for record in records:
            command, state = record_of(record.data, record.metadata)
            if is_supersession(command, state):
                continue
            if scope is None or scope.covers(command.stream):
                needed, own_us, barrier_us = record.version, record.timestamp_us, 0
            elif command.is_timer_barrier:
                needed, barrier_us = record.version, record.timestamp_us
        return Newest(needed, own_us, barrier_us)


async def whole_store_id(store: ReceiptStore, store_id: str, append: Append) -> ReceiptId:
    """The id of a new receipt without a scope. It stays the same until another record is needed."""
    newest = await newest_records(store, store_id, None, append)
    if deletions := await number_covered(store, newest):
        name, needed = f"{MARKS}{store_id}/newest", digest_of(newest)
        last = await store.read_mark(0, name)
        if last.position == needed and last.generation <= deletions:
            deletions = last.generation
        else:
            await _try_to_store(append, 0, [Mark(name, needed, deletions)])
    return ReceiptId(deletions, max(each.own_us for each in newest), store_id)


async def newest_records(
    store: ReceiptStore, store_id: str, scope: ErasureScope | None, append: Append
) -> list[Newest]:
    """The result for each partition. `store_id` is the `store_digest`."""
    name = f"{MARKS}{store_id}/search/{scope.key if scope else 'all'}"
    partitions = range(store.partition_count)
    return await asyncio.gather(*[_newest_in(store, each, scope, name, append) for each in partitions])


async def number_covered(store: ReceiptStore, newest: list[Newest]) -> int:
    """The number of records that a scavenge must confirm. It includes those that are not needed, as a
    scavenge's count does. It is read after the search, so no count that lacks a needed one can reach it."""
    return sum(await record_counts(store)) if any(each.needed for each in newest) else 0


async def record_counts(store: ReceiptStore) -> list[int]:
    """The number of all deletion records in each partition."""

    async def count_in(partition: int) -> int:
        try:
            stream = deletions_stream(partition, store.partition_count)
            return (await store.read_stream(stream, limit=1, backward=True)).current_version
        except NotFound:
            return 0

    return await asyncio.gather(*map(count_in, range(store.partition_count)))


def digest_of(value: object) -> int:
    """A digest that a mark can hold."""
    return int.from_bytes(blake2b(msgspec.json.encode(value), digest_size=NUMBER_BYTES).digest())


def storing(partition: int, marks: Iterable[Mark]) -> AppendRequest:
    """The append of a receipt's marks. It does not advance the partition's time."""
    return AppendRequest((), marks=tuple(marks), partition=partition, timestamp_us=UNDATED_US)


async def _newest_in(
    store: ReceiptStore, partition: int, scope: ErasureScope | None, name: str, append: Append
) -> Newest:
    stream = deletions_stream(partition, store.partition_count)
    try:
        page = await store.read_stream(stream, limit=PAGE, backward=True)
    except NotFound:
        return Newest()
    found = Newest().after(reversed(page.events), scope)
    if found.own_us or not page.next_from:
        return found
    # Another search may move the marks between these reads. Then the first has the lowest generation.
    names = [f"{name}/{field}" for field in Newest._fields]
    stored = [await store.read_mark(partition, each) for each in names]
    found, start = Newest(*(each.position for each in stored)), stored[0].generation + 1
    while start:
        page = await store.read_stream(stream, from_version=start, limit=PAGE)
        found, start = found.after(page.events, scope), page.next_from
        if start:
            marks = [Mark(*each, start - 1) for each in zip(names, found, strict=True)]
            await _try_to_store(append, partition, marks)
    return found


async def _try_to_store(append: Append, partition: int, marks: Iterable[Mark]) -> None:
    """These marks only save work, and a receipt must be possible on a full disk."""
    with suppress(AllsourceError):
        await append(storing(partition, marks))
