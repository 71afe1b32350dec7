"""Records which deletions a requested scavenge has removed from a log's files, for receipts (rule 143)."""

from collections.abc import Awaitable, Callable

import msgspec

from allsource.storage.engine import Engine
from allsource.storage.interface import Storage
from allsource.storage.model.deletion.erasure_receipt import ErasedTimers, summarized
from allsource.storage.model.partition import deletions_stream
from allsource.storage.upkeep.erased_timers import erased_timers

_CONFIRMED, _TIMERS = "confirmed-deletions", "erased-timers"


def confirmed_deletions(storage: Storage) -> int:
    """The number of deletion records when the last scavenge began that left nothing of their data."""
    return int(storage.get_meta(_CONFIRMED) or 0)


def remaining_timers(storage: Storage) -> ErasedTimers:
    """The timers that have kept the last scavenge from confirming the erasures."""
    found = storage.get_meta(_TIMERS)
    return msgspec.json.decode(found, type=ErasedTimers) if found else ErasedTimers()


async def confirming[T](
    engine: Engine, storage: Callable[[], Storage], scavenge: Callable[[], Awaitable[T]]
) -> T:
    """Run a thorough scavenge, and record its outcome. `storage` raises once the engine is closed."""

    async def run(read: Callable[[], list[str]]) -> list[str]:
        storage()
        return read()

    log, partitions = storage(), range(engine.partition_count)
    heads = [log.head(each, deletions_stream(each, len(partitions))) for each in partitions]
    records = sum(head.version for head in heads if head is not None)
    if records <= confirmed_deletions(log):
        return await scavenge()
    left = await summarized(erased_timers(log, partitions, engine, run, None))
    result = await scavenge()
    confirmed = max(confirmed_deletions(storage()), 0 if left.total else records)
    log.put_meta({_CONFIRMED: b"%d" % confirmed, _TIMERS: msgspec.json.encode(left)})
    return result
