"""One scavenging run of a repository: retention, forgetting ids, and purging the files.

Any number of processes may run it at once. A truncation is skipped, under its partition's lock, if another
process has made it. Background runs also take turns, so that their cost does not grow with the processes.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from allsource.storage.embedded import scavenging
from allsource.storage.embedded.scavenging import Run, ScavengeResult
from allsource.storage.model.cleanup.retention_plan import is_age_due, is_excess_due
from allsource.storage.model.deletion.deletions import DeletionState
from allsource.storage.model.deletion.retention import Policies, RetentionPolicy, policy_for
from allsource.storage.model.partition import DELETIONS, POLICY_STREAM
from allsource.storage.model.times import as_datetime, as_microseconds
from allsource.storage.postgres import deleting, purging
from allsource.storage.postgres.deleting import STREAM_STATES, state_in
from allsource.storage.postgres.driver import dial, session_settings, watched
from allsource.storage.postgres.failures import connection_errors, explain
from allsource.storage.postgres.lookups import last_until, prefix_end
from allsource.storage.postgres.pool import Pool
from allsource.storage.postgres.target import Target

TRUNCATED_AT_ONCE = 20_000
"""The most events that retention deletes in one transaction, which holds the partition's lock."""
_ROUNDS_MAX = 3
_POLICIES_CHECKED_EVERY = 64

IS_NEEDED = f"""
    SELECT has_table_privilege('events', 'DELETE') AND current_setting('transaction_read_only') = 'off'
       AND (coalesce({deleting.HAS_DELETIONS}, false)
            OR EXISTS (SELECT FROM event_streams WHERE stream_id = '{POLICY_STREAM}'))
"""
"""Whether this session has something to scavenge, and may do so."""
_TAKE_TURN = """
    INSERT INTO meta AS m VALUES ('scavenged at', convert_to(now()::text, 'UTF8'))
    ON CONFLICT (name) DO UPDATE SET value = excluded.value
    WHERE abs(date_part('epoch', now() - convert_from(m.value, 'UTF8')::timestamptz)) >= $1
    RETURNING true
"""
_RECORDS = """
    SELECT (SELECT coalesce(sum(current_version), 0)::bigint FROM (
                SELECT current_version FROM event_streams WHERE stream_id BETWEEN $1 AND $2
                ORDER BY stream_id) AS found),
           (SELECT value FROM meta WHERE name = 'purged')
"""
"""How many deletion records were ever stored, and how many of them are purged."""
_PURGED = "INSERT INTO meta VALUES ('purged', $1) ON CONFLICT (name) DO UPDATE SET value = excluded.value"
_TABLE_SIZE = "SELECT pg_total_relation_size('events')"


class Scavenging:
    """The scavenging function of a repository (`embedded.scavenging`)."""

    def __init__(
        self,
        pool: Pool,
        target: Target,
        policies: Callable[[], Awaitable[Policies]],
        truncate: Callable[[str, int], Awaitable[int]],
    ) -> None:
        """`truncate(stream, before)` returns how many events it deleted, and stores nothing if none."""
        self._pool = pool
        self._target = target
        self._policies = policies
        self._truncate = truncate
        self._planner = Planner(pool.fetch)

    async def run(self, run: Run) -> ScavengeResult:
        """Raises `Overloaded`, `Unavailable`, `DiskFull` or `StorageFault`."""
        try:
            return await self._run(run)
        except connection_errors() as error:
            raise explain(error, self._target) from error

    async def _run(self, run: Run) -> ScavengeResult:
        if not run.is_thorough and not await self._pool.fetch(_TAKE_TURN, scavenging.INTERVAL_S / 2):
            return ScavengeResult(0, 0)
        expired = await self._expire(run)
        ((records, purged),) = await self._pool.fetch(_RECORDS, DELETIONS, prefix_end(DELETIONS))
        if not records:
            return ScavengeResult(expired, 0)
        forget = partial(deleting.forget, until_us=run.forget_until_us, now_us=run.now_us)
        while await self._pool.transaction(forget) == deleting.FORGOTTEN_AT_ONCE:
            await run.pause()
        if not run.is_thorough or records == int(purged or 0):
            return ScavengeResult(expired, 0)
        ((before,),) = await self._pool.fetch(_TABLE_SIZE)
        await self._purge()
        await self._pool.fetch(_PURGED, b"%d" % records)
        ((after,),) = await self._pool.fetch(_TABLE_SIZE)
        return ScavengeResult(expired, max(0, before - after))

    async def _expire(self, run: Run) -> int:
        """Apply the retention policies, and return how many events they deleted."""
        count = streams = 0
        for _ in range(_ROUNDS_MAX):
            with suppress(Overtaken):
                async for stream, before in self._planner.expired(run):
                    if streams % _POLICIES_CHECKED_EVERY == 0 and await self._policies() != run.policies:
                        break
                    streams += 1
                    count += await self._truncate_in_steps(stream, before, run)
                break
        return count

    async def _truncate_in_steps(self, stream: Stream, before: int, run: Run) -> int:
        count, first = 0, stream.state.first_version
        while first < before:
            first = min(before, first + TRUNCATED_AT_ONCE)
            count += await self._truncate(stream.name, first)
            await run.pause()
        return count

    async def _purge(self) -> None:
        """Use a connection of its own, because a purge has no time limit."""
        target = self._target
        connection, is_pooled = await dial(target, session_settings(target), statement_cache_size=0)

        async def purge(connection: Any) -> None:
            await purging.check_may_purge(connection, target)
            await purging.purge_events(connection, target, is_pooled=is_pooled)

        try:
            await watched(target, connection, purge(connection))
        finally:
            connection.terminate()


# -- the events that exceed the retention policies
#
# `model.cleanup.retention_plan` does this for a log. Here a round pages through the streams under each
# prefix, and asks `events` for times and sizes. It writes nothing, and its memory is only a cache of sizes.

STREAMS_AT_ONCE = 256
EVENTS_AT_ONCE = 10_000
_SIZE = """CASE WHEN octet_length(data) + octet_length(metadata_bytes) + encoding > 0
    THEN octet_length(data) + octet_length(metadata_bytes) + octet_length(event_type) + 26 ELSE 0 END"""
"""About what the event takes in a chunk before compression. An erased event does not count."""
_STREAMS = f"""
    SELECT stream_id, partition_id, current_version, state, updated_at, oldest.*
    FROM {STREAM_STATES} LEFT JOIN LATERAL (
        SELECT timestamp, position FROM events WHERE stream_id = s.stream_id
          AND version >= coalesce((convert_from(state, 'UTF8')::jsonb ->> 'first_version')::bigint, 1)
        ORDER BY version LIMIT 1) AS oldest ON true
    WHERE stream_id > $1 AND stream_id >= $2 AND stream_id <= $3 ORDER BY stream_id LIMIT $4
"""
_LAST_EXPIRED = f"SELECT {last_until('stream_id = $1', 'version', '<= $2')}"
_SIZES = f"""
    SELECT w.stream, (
        SELECT coalesce(sum(size), 0)::bigint FROM (
            SELECT {_SIZE} AS size FROM events
            WHERE stream_id = w.stream AND version BETWEEN w.low AND w.high ORDER BY version) AS found)
    FROM unnest($1::text[], $2::bigint[], $3::bigint[]) AS w (stream, low, high)
"""
_OLDEST = f"""
    SELECT version, timestamp, position, {_SIZE} FROM events
    WHERE stream_id = $1 AND version BETWEEN $2 AND $3 ORDER BY version LIMIT $4
"""


class Stream(NamedTuple):
    """A stream that has events. The last two fields belong to its oldest event."""

    name: str
    partition: int
    version: int
    state: DeletionState
    updated_us: int
    oldest_us: int
    position: int


class Planner:
    """Plans the rounds of one repository."""

    def __init__(self, fetch: Callable[..., Awaitable[list[Any]]]) -> None:
        self._fetch = fetch
        self._sizes: dict[str, dict[str, tuple[DeletionState, int, int]]] = {}
        """By prefix and stream: the state and version at which the stream was measured, and its size."""

    async def expired(self, run: Run) -> AsyncIterator[tuple[Stream, int]]:
        """Yield each stream to truncate, with the first version that stays."""
        self._sizes = {
            sized.prefix: self._sizes.get(sized.prefix, {}) for sized in run.policies if sized.size
        }
        for policy in run.policies:
            if policy.age_us or policy.max_count:
                async for stream in self._streams(policy, run):
                    if (before := await self._first_to_keep(stream, policy, run)) is not None:
                        yield stream, before
            if policy.size:
                streams = [stream async for stream in self._streams(policy, run)]
                for cut in await self._cuts(streams, policy, run):
                    yield cut

    async def _streams(self, policy: RetentionPolicy, run: Run) -> AsyncIterator[Stream]:
        prefix, after = policy.prefix, ""
        while rows := await self._fetch(_STREAMS, after, prefix, prefix_end(prefix), STREAMS_AT_ONCE):
            after = rows[-1][0]
            for name, partition, version, state, updated, oldest, position in rows:
                if oldest is not None and policy_for(run.policies, name) is policy:
                    times = as_microseconds(updated), as_microseconds(oldest)
                    yield Stream(name, partition, version, state_in(state), *times, position)
            await run.pause()

    async def _first_to_keep(self, stream: Stream, policy: RetentionPolicy, run: Run) -> int | None:
        first = before = stream.state.first_version
        count, times, is_due = stream.version - first + 1, (stream.oldest_us, stream.updated_us), False
        if policy.max_count and count > policy.max_count:
            before = stream.version + 1 - policy.max_count
            is_due = run.is_thorough or is_excess_due(count, policy.max_count, *times, run.now_us)
        if policy.age_us and stream.oldest_us <= run.now_us - policy.age_us:
            is_due |= run.is_thorough or is_age_due(policy.age_us, *times, run.now_us)
            if is_due:
                rows = await self._fetch(
                    _LAST_EXPIRED, stream.name, as_datetime(run.now_us - policy.age_us)
                )
                before = max(before, rows[0][0] + 1)
        return before if is_due and before > first else None

    async def _cuts(
        self, streams: list[Stream], policy: RetentionPolicy, run: Run
    ) -> list[tuple[Stream, int]]:
        """The truncations that leave the newest events that fit into `max_bytes`."""
        total = await self._measure(streams, policy.prefix, run)
        if total <= policy.size:
            return []
        times = (
            min(candidate.oldest_us for candidate in streams),
            max(candidate.updated_us for candidate in streams),
        )
        if not (run.is_thorough or is_excess_due(total, policy.size, *times, run.now_us)):
            return []
        # Merge the streams by the time of their next event.
        waiting = [
            (candidate.oldest_us, candidate.partition, candidate.position, at)
            for at, candidate in enumerate(streams)
        ]
        heapq.heapify(waiting)
        pages: dict[int, deque[Any]] = {}
        befores: dict[int, int] = {}
        while waiting and total > policy.size:
            *_, at = heapq.heappop(waiting)
            stream = streams[at]
            if not (
                page := pages.pop(at, None) or await self._page(stream, stream.state.first_version, run)
            ):
                continue
            version, _, _, size = page.popleft()
            befores[at], total = version + 1, total - size
            if page := page or await self._page(stream, version + 1, run):
                pages[at] = page
                heapq.heappush(waiting, (as_microseconds(page[0][1]), stream.partition, page[0][2], at))
        return [(streams[at], before) for at, before in befores.items()]

    async def _page(self, stream: Stream, first: int, run: Run) -> deque[Any]:
        if first > stream.version:
            return deque()
        await run.pause()
        limit = min(16 + first - stream.state.first_version, EVENTS_AT_ONCE)
        rows = await self._fetch(_OLDEST, stream.name, first, stream.version, limit)
        if not rows or rows[0][0] != first:  # the measured total is too high now
            raise Overtaken
        return deque(rows)

    async def _measure(self, streams: list[Stream], prefix: str, run: Run) -> int:
        """The size of the streams. Only new events are read, unless a stream had a deletion."""
        known, sizes = self._sizes[prefix], {}
        ranges: list[tuple[str, int, int]] = []
        for name, _, version, state, *_ in streams:
            measured_state, measured, sizes[name] = known.get(name, (None, 0, 0))
            if measured_state != state:
                measured, sizes[name] = state.first_version - 1, 0
            for low in range(measured + 1, version + 1, EVENTS_AT_ONCE):
                ranges.append((name, low, min(version, low + EVENTS_AT_ONCE - 1)))
        while ranges:
            batch, count = [], 0
            while ranges and count < EVENTS_AT_ONCE:
                batch.append(ranges.pop())
                count += batch[-1][2] - batch[-1][1] + 1
            for name, size in await self._fetch(_SIZES, *zip(*batch, strict=True)):
                sizes[name] += size
            await run.pause()
        self._sizes[prefix] = {
            stream.name: (stream.state, stream.version, sizes[stream.name]) for stream in streams
        }
        return sum(sizes.values())


class Overtaken(Exception):
    """Another process has truncated a stream since it was measured. Start the round again."""
