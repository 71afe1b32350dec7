"""How the PostgreSQL engine scavenges: it plans retention, forgets ids, and purges the files.

Any number of processes may run it at once. A truncation is skipped, under its partition's lock, if another
process has made it, or if a consumer group may need the events again. A background run holds a lease
(`leases`), so that its cost does not grow with the processes, and uses one connection at a time.
The lease also stores how far retention has come, and the next holder continues there.
"""

import asyncio
import heapq
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

from allsource.config.schema import Limits
from allsource.storage.engine import Asking, Engine, Paced
from allsource.storage.model.answers import ScavengeResult
from allsource.storage.model.appends.append import check_append, deletion_request
from allsource.storage.model.cleanup.retention_plan import (
    Expired,
    GroupPosition,
    Progress,
    held_back,
    is_age_due,
    is_excess_due,
    may_need_more,
    slowest_follower,
)
from allsource.storage.model.deletion.deletions import DeletionState, expiry
from allsource.storage.model.deletion.retention import Policies, RetentionPolicy, policy_for
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.events import new_event_id
from allsource.storage.model.partition import DELETIONS, PARTITION_COUNT, POLICY_STREAM
from allsource.storage.model.times import as_datetime, as_microseconds
from allsource.storage.postgres import deleting, group_positions, purging, timers
from allsource.storage.postgres.appending import Appending
from allsource.storage.postgres.deleting import STREAM_STATES, state_in
from allsource.storage.postgres.driver import IS_WRITABLE, Fetch
from allsource.storage.postgres.failures import connection_errors, explain
from allsource.storage.postgres.group_positions import StoredMarks
from allsource.storage.postgres.leases import Lease, Turn
from allsource.storage.postgres.lookups import last_until, prefix_end
from allsource.storage.postgres.pool import Pool
from allsource.storage.postgres.reading import LAST_POSITION
from allsource.storage.postgres.stored_errors import UNPURGED, StoredErrors
from allsource.storage.postgres.target import Target
from allsource.storage.upkeep import scheduler
from allsource.storage.upkeep.holders import Groups, Holders, Positions
from allsource.storage.upkeep.retention import Expiry, Pass, Signal, Steps
from allsource.storage.upkeep.scavenging import Scavenging
from allsource.storage.upkeep.scheduler import Run

TRUNCATED_AT_ONCE = 20_000
"""The most events that retention deletes in one transaction, which holds the partition's lock."""
_ROUNDS_MAX = 3
_IDLE_AFTER, _IDLE_EVERY = 3, 6
"""After the first number of intervals without a new event, a process runs once in the second number."""

MAY_SCAVENGE = "SELECT has_table_privilege('events', 'DELETE')"
HAS_POLICIES = f"""
    SELECT true FROM event_streams WHERE stream_id BETWEEN '{POLICY_STREAM}' AND '{POLICY_STREAM}'
    ORDER BY stream_id LIMIT 1
"""
_EVENTS_IF_NEEDED = f"""
    SELECT sum(last_position)::bigint FROM partitions
    WHERE {IS_WRITABLE} AND ({deleting.HAS_DELETIONS} OR ({HAS_POLICIES}))
"""
"""How many events were ever stored; NULL if the store is read-only, or never had a deletion or a policy."""
_RECORDS = """
    SELECT (SELECT coalesce(sum(current_version), 0)::bigint FROM (
                SELECT current_version FROM event_streams WHERE stream_id BETWEEN $1 AND $2
                ORDER BY stream_id) AS found),
           (SELECT value FROM meta WHERE name = 'purged')
"""
"""How many deletion records were ever stored, and how many of them are purged."""
_ERRORS_PURGED = f"DELETE FROM meta WHERE name = '{UNPURGED}' AND value = $1"
_TABLE_SIZE = "SELECT pg_total_relation_size('events')"
_GET_META = "SELECT (SELECT value FROM meta WHERE name = $1)"
_SET_META = "INSERT INTO meta VALUES ($1, $2) ON CONFLICT (name) DO UPDATE SET value = excluded.value"


async def unpurged(fetch: Fetch) -> int:
    """How many deletions have happened since the last purge."""
    ((records, purged),) = await fetch(_RECORDS, DELETIONS, prefix_end(DELETIONS))
    return int(records) - int(purged or 0)


async def preview(engine: Engine, fetch: Fetch, policies: Policies, now_us: int) -> list[Expired]:
    """What the policies would delete now. It is an upper bound for a policy with both `max_count` and
    `max_bytes`, because a run measures the size after it has applied the count. It also reads a standby."""
    as_it_is = Asking(lambda read: engine.submit(read._replace(local=True)), PARTITION_COUNT, True)
    by_stream: dict[str, Expired] = {}
    run = Run(policies, now_us, 0, True, partial(asyncio.sleep, 0))
    async for step in Planner(fetch, Holders(as_it_is)).steps(run, {}):
        if isinstance(step, Expired):
            by_stream[step.stream] = max(step, by_stream.get(step.stream, step))
    return list(by_stream.values())


class TableScavenging(Scavenging):
    """Scavenges the tables of one schema."""

    def __init__(
        self,
        engine: Engine,
        policies: Callable[[], Awaitable[Policies]],
        pool: Pool,
        target: Target,
        transact: Callable[[Callable[[Any], Awaitable[int]]], Awaitable[int]],
        clock_us: Callable[[], int],
        notify: Callable[[], None],
    ) -> None:
        """`transact` runs an append's transaction, and `notify` wakes the subscriptions after one."""
        super().__init__(engine, policies)
        self._pool, self._target = pool, target
        self._transact, self._clock_us, self._notify = transact, clock_us, notify
        self._planner = Planner(pool.fetch, self.holders)
        self._errors = StoredErrors(pool)
        self._events = self._idle_intervals = 0
        self._lease = Lease(pool.fetch, "scavenging")
        self._has_turn = False

    @asynccontextmanager
    async def turn(self, is_early: bool) -> AsyncIterator[bool]:
        """Yield whether this process makes the background run of this interval."""
        if not (intervals := await self._intervals_between_runs()):
            yield False
            return

        def is_due(last: Turn, age_s: float) -> bool:
            """The last holder goes first, because it has the sizes and the checked errors in memory."""
            wait_s = scheduler.INTERVAL_S * (0.5 if is_early else intervals + 0.5)
            return not last.is_finished or last.holder == self._lease.holder or age_s >= wait_s

        try:
            async with self._lease.taken(is_due) as self._has_turn:
                with suppress(_Replaced):
                    yield self._has_turn
        finally:
            self._has_turn = False

    async def _intervals_between_runs(self) -> int:
        """0 if no run is needed in this interval. Any process can store the first policy or deletion, so
        each keeps asking."""
        ((events,),) = await self._pool.fetch(_EVENTS_IF_NEEDED)
        if events is None:
            return 0
        self._idle_intervals = self._idle_intervals + 1 if events == self._events else 0
        self._events = events
        if self._idle_intervals < _IDLE_AFTER:
            return 1
        return 0 if self._idle_intervals % _IDLE_EVERY else _IDLE_EVERY

    async def run(self, run: Run) -> ScavengeResult:
        """Raises `Overloaded`, `Unavailable`, `DiskFull` or `StorageFault`."""

        async def renewing() -> None:
            await run.pause()
            self._lease.progress = self._planner.progress
            if not await self._lease.renew():
                raise _Replaced

        has_lease = self._has_turn and not run.is_thorough
        try:
            return await super().run(run._replace(pause=renewing) if has_lease else run)
        except connection_errors() as error:
            raise explain(error, self._target) from error
        finally:
            if has_lease:
                self._lease.progress = self._planner.progress

    async def stored(self, key: str) -> bytes:
        ((value,),) = await self._pool.fetch(_GET_META, key)
        return value or b""

    async def store(self, key: str, value: bytes, *, syncs: bool = True) -> None:
        await self._pool.fetch(_SET_META, key, value)

    def interrupted_at(self) -> Progress | None:
        return self._lease.progress if self._has_turn else None

    def erased_timers(self) -> AsyncIterator[tuple[str, str]]:
        return timers.erased_timers(self._pool.fetch, PARTITION_COUNT)

    async def purge(self, run: Run) -> int:
        ((records, purged),) = await self._pool.fetch(_RECORDS, DELETIONS, prefix_end(DELETIONS))
        await self._errors.remove(Paced(self.engine, run.pause), records, is_thorough=run.is_thorough)
        forget = partial(deleting.forget, until_us=run.forget_until_us, now_us=run.now_us)
        while records and await self._pool.transaction(forget) == deleting.FORGOTTEN_AT_ONCE:
            await run.pause()
        if not run.is_thorough:
            return 0
        errors = await self.stored(UNPURGED)
        if records == int(purged or 0) and not errors:
            return 0
        ((before,),) = await self._pool.fetch(_TABLE_SIZE)
        await self._pool.without_time_limit(self._purge)
        await self.store("purged", b"%d" % records)
        await self._pool.fetch(_ERRORS_PURGED, errors)
        ((after,),) = await self._pool.fetch(_TABLE_SIZE)
        return max(0, before - after)

    async def expire(self, run: Run, start: Progress | None) -> int:
        applying = Expiry(self.holders, self.policies, partial(self._truncate_in_steps, run), at_once=1)
        for _ in range(_ROUNDS_MAX):
            with suppress(Overtaken):
                groups: Positions = {}
                await applying.advance(Pass(run.policies, self._planner.steps(run, groups, start), groups))
                break
        self._planner.progress = None
        return applying.deleted_events

    async def _truncate_in_steps(
        self, run: Run, expired: Expired, planned: Sequence[GroupPosition] | None, _: Groups
    ) -> int:
        count, first = 0, expired.before - expired.events
        try:
            while first < expired.before:
                first = min(expired.before, first + TRUNCATED_AT_ONCE)
                count += await self._truncate(expired.partition, expired.stream, first, planned)
                await run.pause()
        except AllsourceError:  # if it keeps failing, the next runs must reach the others
            self._planner.pass_over(expired, run)
            raise
        return count

    async def _truncate(
        self, partition: int, stream: str, before: int, planned: Sequence[GroupPosition] | None
    ) -> int:
        """Returns how many events it deleted. `planned` is None if the policy ignores the groups."""
        request = deletion_request(expiry(stream, before), new_event_id(), PARTITION_COUNT)
        checked = check_append(request, Limits())
        appending = Appending(partition, request, checked, self._clock_us, checks_links=False)

        async def truncate(connection: Any) -> int:
            await connection.execute(f"{LAST_POSITION} FOR NO KEY UPDATE", partition)
            if planned is not None:  # a claim or a reset needs the same lock
                current = await group_positions.under_lock(connection.fetch, partition)
                if may_need_more(stream, planned, current):
                    return 0
            (record,) = await deleting.records(connection, [(partition, stream)])
            count = max(0, before - record.state.first_version)
            if count:
                await appending.run(connection)
            return count

        count = await self._transact(truncate)
        self._notify()
        return count

    async def _purge(self, connection: Any, is_pooled: bool) -> None:
        await purging.check_may_purge(connection, self._target)
        await purging.purge_events(connection, self._target, is_pooled=is_pooled)


class _Replaced(Exception):
    """The lease has expired, and another process continues the run."""


# -- the events that exceed the retention policies
#
# `model.cleanup.retention_plan` does this for a log. Here a round pages through the streams under each
# prefix, and asks `events` for times and sizes. It writes nothing, and its memory is only a cache of sizes.

STREAMS_AT_ONCE = 256
EVENTS_AT_ONCE = 10_000
_SIZE = f"""CASE WHEN {deleting.HAS_CONTENT}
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
_FIRST_TIMESTAMP = "SELECT timestamp FROM events ORDER BY timestamp LIMIT 1"
_LAST_EXPIRED = f"SELECT {last_until('stream_id = $1', 'version', '<= $2')}"
_LAST_HANDLED = f"SELECT {last_until('stream_id = $1', 'version', '<= $2', 'position')}"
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

    def __init__(self, fetch: Fetch, holders: Holders) -> None:
        self.progress: Progress | None = None
        """The caller of `steps` has handled everything before this. Its partition is always 0."""
        self._fetch, self._holders = fetch, holders
        self._groups: Positions = {}
        self._sizes: dict[str, dict[str, tuple[DeletionState, int, int]]] = {}
        """By prefix and stream: the state and version at which the stream was measured, and its size."""

    async def steps(self, run: Run, groups: Positions, start: Progress | None = None) -> Steps:
        """Yield what has expired. A stream comes again if it also exceeds `max_bytes`. Only a thorough run
        reports the streams of which groups hold back all events. It fills in `groups` on demand."""
        self._groups, self.progress = groups, start
        self._sizes = {
            sized.prefix: self._sizes.get(sized.prefix, {}) for sized in run.policies if sized.size
        }
        for number, policy in enumerate(run.policies):
            if start is not None and number < start.policy:
                continue
            self.progress = first = max(start or Progress(0), Progress(number))
            if policy.max_count or await self._has_old_events(policy, run):
                async for last, page in self._pages(policy, run, first.after):
                    for stream in page:
                        if (before := await self._first_to_keep(stream, policy, run)) is not None:
                            yield await self._allowed(stream, before, policy, run)
                    yield Signal.COMMIT
                    self.progress = Progress(number, after=last)
            # Sizes are only in memory. If each run measured them again, none might reach the next policy.
            self.progress = Progress(number + 1)
            if policy.size:
                streams = [stream async for _, page in self._pages(policy, run) for stream in page]
                for stream, before in await self._cuts(streams, policy, run):
                    yield await self._allowed(stream, before, policy, run)
                yield Signal.COMMIT

    def pass_over(self, expired: Expired, run: Run) -> None:
        """Move `progress` past a stream that the caller could not truncate."""
        number = [policy.prefix for policy in run.policies].index(expired.prefix)
        self.progress = max(self.progress or Progress(0), Progress(number, after=expired.stream))

    async def _groups_in(self, partition: int, run: Run) -> list[GroupPosition]:
        """The groups on which this round's plan is based. They are read when an event has expired."""
        if not self._groups:
            marks = await group_positions.marks_of_groups(self._fetch, range(PARTITION_COUNT))
            self._groups |= await self._holders.positions(StoredMarks(self._fetch, run.pause, marks))
        return self._groups[partition]

    async def _allowed(self, stream: Stream, before: int, policy: RetentionPolicy, run: Run) -> Expired:
        """As much of a truncation as the groups allow."""
        first = stream.state.first_version
        groups = await self._groups_in(stream.partition, run) if policy.wait_for_groups else []
        slowest, unhandled = slowest_follower(groups, stream.name), before
        if slowest and slowest.position < stream.position:
            unhandled = first
        elif slowest and before > first + 1:
            ((handled,),) = await self._fetch(_LAST_HANDLED, stream.name, slowest.position)
            unhandled = max(first, handled + 1)
        return held_back(
            Expired(stream.partition, stream.name, policy.prefix, before, before - first), groups, unhandled
        )

    async def _is_held(self, stream: Stream, policy: RetentionPolicy, run: Run) -> bool:
        """Whether a background run can pass over the stream, because a group needs its oldest event. That
        takes no statement, so a stopped group does not make the runs expensive."""
        oldest_only = stream.state.first_version + 1
        return not run.is_thorough and not (await self._allowed(stream, oldest_only, policy, run)).events

    async def _has_old_events(self, policy: RetentionPolicy, run: Run) -> bool:
        """Whether any event of the store exceeds `max_age`. Until then, the streams need not be read."""
        rows = await self._fetch(_FIRST_TIMESTAMP) if policy.age_us else []
        return any(policy.age_us <= run.now_us - as_microseconds(first) for (first,) in rows)

    async def _pages(
        self, policy: RetentionPolicy, run: Run, after: str = ""
    ) -> AsyncIterator[tuple[str, list[Stream]]]:
        """Yield the last name of each page, and those of its streams that have events under the policy."""
        prefix = policy.prefix
        while rows := await self._fetch(_STREAMS, after, prefix, prefix_end(prefix), STREAMS_AT_ONCE):
            after, page = rows[-1][0], []
            for name, partition, version, state, updated, oldest, position in rows:
                if oldest is not None and policy_for(run.policies, name) is policy:
                    times = as_microseconds(updated), as_microseconds(oldest)
                    page.append(Stream(name, partition, version, state_in(state), *times, position))
            yield after, page
            await run.pause()
            if len(rows) < STREAMS_AT_ONCE:
                return

    async def _first_to_keep(self, stream: Stream, policy: RetentionPolicy, run: Run) -> int | None:
        first = before = stream.state.first_version
        count, times, is_due = stream.version - first + 1, (stream.oldest_us, stream.updated_us), False
        if policy.max_count and count > policy.max_count:
            before = stream.version + 1 - policy.max_count
            is_due = run.is_thorough or is_excess_due(count, policy.max_count, *times, run.now_us)
        is_old = 0 < policy.age_us <= run.now_us - stream.oldest_us
        is_due |= is_old and (run.is_thorough or is_age_due(policy.age_us, *times, run.now_us))
        if not is_due or await self._is_held(stream, policy, run):
            return None
        if is_old:
            rows = await self._fetch(_LAST_EXPIRED, stream.name, as_datetime(run.now_us - policy.age_us))
            before = max(before, rows[0][0] + 1)
        return before if before > first else None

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
        if all([await self._is_held(stream, policy, run) for stream in streams]):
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
