"""`PostgresEngine`: streams in a database that several processes can use concurrently.

It gives the same guarantees as the other engines, using transactions instead of a log. An append locks
its partition's row, so positions are gapless and become visible in order. It is decided on the state
*after* it got the lock (`appending`).

The outcome of an append after a failure::

    the connection is lost before COMMIT is sent       Unavailable: no effect
    the connection is lost while COMMIT is in flight   OutcomeUnknown: retry with the same event ids
    deadlock or serialization failure                  tried TRIES times, then Overloaded: no effect
    no free connection within `acquire_timeout_s`      Overloaded: no effect
    earlier appends to the partition take that long    Overloaded: no effect
    a statement or lock exceeds `statement_timeout_s`  Overloaded: rolled back
    the server is a standby, or read-only              Unavailable: no effect
    the server's disk is full                          DiskFull: rolled back; reads still work
    the task is cancelled                              the same as a lost connection

A server that is silent for 5 s longer than `statement_timeout_s` counts as a lost connection. A read, or an
append that has not begun, is retried once on another connection if its own was closed. A call whose
connection `liveness` replaces is always repeated.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress
from math import inf
from pathlib import Path
from time import time_ns
from types import TracebackType
from typing import Any, Self

from allsource.config.connection_string import unwrapped
from allsource.config.schema import Limits
from allsource.storage.embedded.append_order import PartitionTurns
from allsource.storage.embedded.feed import require_history
from allsource.storage.embedded.local_engine import LocalEngine
from allsource.storage.model.answers import AppendResult, StreamInfo
from allsource.storage.model.appends.append import (
    AppendRequest,
    deletion_in,
)
from allsource.storage.model.appends.stored_ids import IdsPage, LookupIds
from allsource.storage.model.backoff import backoff_s
from allsource.storage.model.chunks import CheckedEvents
from allsource.storage.model.deletion.retention import SUSPENSION_IN_PYTHON, Policies, StoredPolicies
from allsource.storage.model.errors import (
    AllsourceError,
    CheckpointsUnsupported,
    ConditionFailed,
    InvalidRequest,
    NotFound,
    OutcomeUnknown,
    Overloaded,
    Rejected,
    StorageFault,
    StreamDeleted,
    Unavailable,
    WrongExpectedVersion,
)
from allsource.storage.model.events import Event
from allsource.storage.model.expected import NEVER_MET, show_expected
from allsource.storage.model.history import Lineage
from allsource.storage.model.partition import (
    PARTITION_COUNT,
    POLICY_STREAM,
    SYSTEM_PREFIX,
)
from allsource.storage.model.queries import StreamsRead
from allsource.storage.model.reads.finding import FindEvents, Found, Search
from allsource.storage.model.reads.pages import PageRead, ReadPartition, ReadStream
from allsource.storage.model.reads.subscriptions import EventSource
from allsource.storage.model.reads.whole import OBJECT_BYTES, MemoryBound
from allsource.storage.model.requests import (
    FindEventId,
    LogRead,
    MarkState,
    ReadAllTimers,
    ReadDeleted,
    ReadLag,
    ReadMark,
    ReadStats,
    ReadTimers,
    StatsPage,
)
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream
from allsource.storage.model.times import as_microseconds
from allsource.storage.postgres import listings, pages, timers
from allsource.storage.postgres.appending import Appending, LongSearch, LostRace, has_delay
from allsource.storage.postgres.deleting import IS_LIVE, STREAM_STATES, state_in
from allsource.storage.postgres.driver import IS_WRITABLE, NO_CHECKPOINTS, SILENCE_S
from allsource.storage.postgres.failures import connection_errors, explain, is_transient
from allsource.storage.postgres.freshness import Freshness
from allsource.storage.postgres.histories import Histories
from allsource.storage.postgres.lag import count_lag
from allsource.storage.postgres.leases import MAY_LEASE, Lease
from allsource.storage.postgres.liveness import Replaced, repeating
from allsource.storage.postgres.lookups import prefix_end
from allsource.storage.postgres.migrate import REPOSITORY, SchemaOwner, prepare
from allsource.storage.postgres.moving import MAY_HAVE_MOVED, check_not_moved
from allsource.storage.postgres.pool import Pool
from allsource.storage.postgres.reading import (
    IS_LISTED,
    MERGED_TYPES_MAX,
    SOURCES,
    full_page,
    prefixes_of,
    prepared,
)
from allsource.storage.postgres.restores import Restore, is_retention_waiting, on_same_tables
from allsource.storage.postgres.scavenging import MAY_SCAVENGE, TableScavenging
from allsource.storage.postgres.searching import search_all
from allsource.storage.postgres.server_clock import ServerClock
from allsource.storage.postgres.stored_ids import ids_page
from allsource.storage.postgres.tables import labelled_events_of
from allsource.storage.postgres.target import parse_target
from allsource.storage.reading.timers import NEVER, QueuePage
from allsource.storage.upkeep.scheduler import DEDUPLICATION_WINDOW_S
from allsource.storage.upkeep.suspension import suspend

TRIES = 5
RETRY_AFTER_S = 0.01
"""The delay before the first retry. It doubles for each further one."""
_DUE_SOON_US = 5_000_000

# `lookups` explains the form of the statements.
_INFO = "stream_id, partition_id, current_version, created_at, updated_at, state"
_STREAM = (
    f"FROM {STREAM_STATES} WHERE stream_id BETWEEN $1 AND $1 AND current_version > 0 ORDER BY stream_id"
)
_GAPLESS = f"""
    SELECT current_version, state, found.* FROM (SELECT * {_STREAM}) AS stream, LATERAL (
        SELECT count(*), min(version), max(version)
        FROM (SELECT version FROM events WHERE stream_id = $1 ORDER BY version) AS versions) AS found
"""
_STATISTICS = f"""
    SELECT count(*), sum(events)::bigint, max(events), min(updated_at), max(updated_at)
    FROM {STREAM_STATES}, LATERAL (
        SELECT current_version + 1
            - coalesce((convert_from(state, 'UTF8')::jsonb ->> 'first_version')::bigint, 1)
    ) AS live (events)
    WHERE partition_id = $1 AND {IS_LIVE} AND {IS_LISTED} GROUP BY partition_id
"""
_MARKS = """
    SELECT coalesce(position, 0), coalesce(generation, 0), coalesce(append_position, 0)
    FROM unnest($1::integer[], $2::text[]) WITH ORDINALITY AS w (partition, name, number)
    LEFT JOIN LATERAL (
        SELECT * FROM marks WHERE partition_id = w.partition AND name = w.name LIMIT 1) AS mark ON true
    ORDER BY number
"""
_NOW = "SELECT clock_timestamp()"
_SUSPENDED = "%s was restored or copied: %s"
_log = logging.getLogger("allsource.storage")


def system_us() -> int:
    """The system's time, which the server's clock bounds."""
    return time_ns() // 1000


class PostgresEngine(LocalEngine):
    """A store in PostgreSQL that several processes can share."""

    poll_every_s = 0.25
    _pool_class = Pool
    _only_reads = False
    _frozen_s: float = SILENCE_S
    """How long a process that is frozen during a write may hold its partition's lock."""

    def __init__(
        self,
        url: str,
        *,
        schema: str | None = None,
        pool_size: int = 10,
        acquire_timeout_s: float = 5.0,
        statement_timeout_s: float = 30.0,
        durability: str = "fsync",
        limits: Limits | None = None,
        clock_us: Callable[[], int] = system_us,
        deduplication_window_s: float = DEDUPLICATION_WINDOW_S,
    ) -> None:
        """The arguments are those of `PostgresEventStreamRepository`."""
        self._server_clock = ServerClock(lambda: self._server_us())
        self._is_clock_bounded = clock_us is system_us
        if self._is_clock_bounded:
            clock_us = self._bounded_us
        super().__init__(limits=limits, clock_us=clock_us, deduplication_window_s=deduplication_window_s)
        if not isinstance(given := unwrapped(url), str):  # its value may have a password
            raise InvalidRequest(
                f"url must be a string, not a {type(given).__name__}: pass the database's address, as in"
                " postgresql://user:password@host/database. The repository opens a pool of its own, with"
                " up to pool_size connections"
            )
        url = given
        self.target = parse_target(url, schema)
        self._pool = self._pool_class(
            self.target,
            size=int(self.target.parameters.get("pool_size", pool_size)),
            acquire_timeout_s=acquire_timeout_s,
            statement_timeout_s=statement_timeout_s,
            durability=durability,
            frozen_s=self._frozen_s,
            only_reads=self._only_reads,
        )
        self.freshness = Freshness(self._pool, self.target)
        self._scavenging = scavenging = TableScavenging(
            self, self._policies, self._pool, self.target, self._transact, clock_us, self._appends.notify
        )
        self._scavenger.turn = scavenging.turn
        self._firing_lease: Lease | None = None
        """None for a role that may not write `meta`."""
        self._histories_without_wait: Histories | None = None
        self._turns, self._turn_timeout_s = PartitionTurns(), acquire_timeout_s
        """Connections reach a partition's lock in any order, so this process's appends queue here."""
        self._next_timer_us = 0
        """The earliest due time at the start of this round of firing. An idle round asks for no more."""
        self._opened_read_only = False
        self._noticed: Restore | None = None

    async def __aenter__(self) -> Self:
        """Make or update the schema, then connect."""
        is_needed = may_fire = False

        async def open_schema(connection: Any) -> None:
            nonlocal is_needed, may_fire
            await self._prepare(connection)
            is_needed = await connection.fetchval(MAY_SCAVENGE)
            may_fire, may_lease = await connection.fetchrow(f"SELECT {timers.MAY_FIRE}, {MAY_LEASE}")
            self._firing_lease = Lease(self._pool.fetch, "timers") if may_lease else None
            self.may_lag = await connection.fetchval("SELECT pg_is_in_recovery()")
            self._opened_read_only = not await connection.fetchval(f"SELECT {IS_WRITABLE}")
            self._server_clock.set(as_microseconds(await connection.fetchval(_NOW)))

        await self._pool.open(open_schema)
        self.may_lag |= self._pool.histories.is_replica
        try:
            with suppress(AllsourceError):  # the next use of the policies tries again
                await self._notice_restore()
        except BaseException:
            await self._pool.close()
            raise
        self._scavenger.open(is_needed=is_needed)
        self._firing.open(is_needed=may_fire)  # another process may set timers at any time
        return self

    async def migrate(self) -> None:
        """Create or upgrade the schema. The engine need not be open."""
        await self._pool.set_up(self._prepare)

    async def _prepare(self, connection: Any) -> None:
        await prepare(
            connection, self.target, SchemaOwner(REPOSITORY, PARTITION_COUNT), only_reads=self._only_reads
        )

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            await self._pool.drain()
            await self._stop_background_work()
        finally:
            await self._pool.close()

    @property
    def partition_count(self) -> int:
        return PARTITION_COUNT

    # -- time

    def _bounded_us(self) -> int:
        return self._server_clock.bounded(system_us())

    async def _verify_clock(self) -> None:
        if self._is_clock_bounded:
            await self._server_clock.verify(system_us(), "this machine's clock")

    async def _server_us(self) -> int:
        ((moment,),) = await self._pool.fetch(_NOW)
        return as_microseconds(moment)

    # -- appending

    async def _append(
        self, partition: int, request: AppendRequest, checked: Sequence[CheckedEvents]
    ) -> AppendResult:
        if (command := deletion_in(request)) is not None and command.only_checks_grant:
            # A lock would need a session that may write.
            rows = await self._pool.fetch(f"SELECT current_version, {IS_LIVE} {_STREAM}", command.stream)
            version = next((version for version, is_live in rows if is_live), 0)
            raise WrongExpectedVersion(command.stream, show_expected(NEVER_MET), version)
        async with self._turn(partition):
            return await self._append_in_turn(partition, request, checked)

    @asynccontextmanager
    async def _turn(self, partition: int) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(self._turn_timeout_s) as waiting, self._turns.take(partition):
                waiting.reschedule(None)
                yield
        except TimeoutError:
            if not waiting.expired():
                raise
            raise Overloaded(
                f"{self.target.description}: the earlier appends to partition {partition} did not finish"
                f" within {self._turn_timeout_s:g} s"
            ) from None

    async def _append_in_turn(
        self, partition: int, request: AppendRequest, checked: Sequence[CheckedEvents]
    ) -> AppendResult:
        if self._opened_read_only or self._pool.histories.is_replica:
            await self._admit_on_replica(request)
        await self._verify_clock()
        appending = Appending(
            partition, request, checked, self._clock_us, self._scavenger.window_start_us()
        )
        if has_delay(request):
            appending.server_us = await self._server_us()
        appended = await self._commit_once(appending)
        self._note_stored(request)
        return appended

    async def _commit_once(self, appending: Appending) -> AppendResult:
        """Repeat the append if its connection is replaced during COMMIT. The repetition waits for the
        partition's lock, and then sees whether that commit has happened."""
        has_written = False
        unknown: OutcomeUnknown | None = None

        async def run(connection: Any) -> AppendResult:
            nonlocal has_written
            if appending.history != self.history:
                appending.history, appending.checked_to = self.history, 0
            result = await appending.run(connection)
            has_written |= not result.duplicate
            return result

        async def attempt() -> AppendResult:
            nonlocal unknown
            while True:
                try:
                    return await self._transact(run, is_idempotent=True)
                except LongSearch:
                    await appending.catch_up(self._pool)
                except OutcomeUnknown as error:
                    if not isinstance(error.__cause__, Replaced):
                        raise
                    unknown, appending.decides_first = error, True
                    raise Replaced from error

        try:
            result = await repeating(attempt)
        except AllsourceError as error:
            # `decide` finds these conflicts only after it has looked for the ids.
            if unknown is None or isinstance(error, WrongExpectedVersion | ConditionFailed):
                raise
            raise unknown from error
        return result._replace(duplicate=False) if unknown and has_written else result

    def _note_stored(self, stored: AppendRequest) -> None:
        """The next poll finds a later timer in time, so only one that is due soon needs a statement now."""
        for timer in stored.timers:
            if timer.due_us - (0 if timer.is_delay else self._clock_us()) < _DUE_SOON_US:
                self._firing.wake()
                return

    async def _admit_on_replica(self, request: AppendRequest) -> None:
        """Refuse an append to a logical replica, where it would take the numbers of events that still
        arrive. Loading a state appends a snapshot, and must not wait for retries after `Unavailable`."""
        is_snapshot = len(request.parts) == 1 and is_snapshot_stream(request.parts[0].stream)
        if is_snapshot and not await self._pool.fetch(f"SELECT WHERE {IS_WRITABLE}"):
            raise StorageFault(f"{self.target.description} is a replica or read-only; nothing was written")
        if self._pool.histories.is_replica:
            await self._pool.fetch("SELECT")  # which updates the histories
        if self._pool.histories.is_replica:
            raise Unavailable(
                f"{self.target.description} is a logical replica; nothing was written. To switch over,"
                " run ALTER SUBSCRIPTION ... DISABLE there"
            )

    async def _transact[T](self, work: Callable[[Any], Awaitable[T]], *, is_idempotent: bool = False) -> T:
        """Run an append in a transaction, with retries. The module docstring lists the outcomes."""
        for left in reversed(range(TRIES)):
            try:
                return await self._pool.transaction(work, is_idempotent=is_idempotent)
            except LostRace as error:
                if left == 0:
                    raise Overloaded(
                        f"{self.target.description}: its streams are being changed by hand, without the"
                        " partition lock; try again"
                    ) from error
            except connection_errors() as error:
                if left == 0 or not is_transient(error):
                    raise explain(error, self.target) from error
            await asyncio.sleep(backoff_s(TRIES - left, RETRY_AFTER_S, inf))
        raise AssertionError("the last attempt returns or raises")

    # -- timers

    async def _timer_time_us(self) -> int:
        """Any process fires the timers of all, so its clock counts only as far as the server's agrees."""
        await self._verify_clock()
        ((earliest_us,),) = await self._pool.fetch(on_same_tables(f"SELECT ({timers.EARLIEST})"))
        await self._notice_restore()
        self._next_timer_us, now_us = earliest_us or NEVER, self._clock_us()
        if self._pool.histories.is_replica:
            self._next_timer_us = NEVER
        return now_us if now_us < self._next_timer_us else min(await self._server_us(), now_us)

    async def _due_timers(self, now_us: int) -> AsyncGenerator[QueuePage]:
        """The holder of the lease looks for timers again after its release. It then finds those that the
        other processes have seen, so these can rest until their next poll."""
        if now_us < self._next_timer_us:
            yield QueuePage([], "", self._next_timer_us)
        else:
            lease = self._firing_lease
            async with lease.taken() if lease else nullcontext(True) as is_held:
                if is_held:
                    async for page in timers.due(self._pool.fetch, now_us):
                        if lease and not await lease.renew():
                            return
                        yield page
                        await asyncio.sleep(0)
                    yield QueuePage([], "", now_us)

    # -- scavenging

    async def _policies(self) -> Policies:
        await self._verify_clock()  # a run reads the time next
        return await super()._policies()

    # -- after a restore

    async def _is_retention_waiting(self) -> bool:
        """A wait begins only with other histories, so an idle process does not ask again."""
        histories = self._pool.histories
        if self._firing_lease is None or histories == self._histories_without_wait:
            return False
        if not (is_waiting := await is_retention_waiting(self._pool.fetch)):
            self._histories_without_wait = histories
        return is_waiting

    def lacks_suspension(self, stored: StoredPolicies, position: int) -> bool:
        """Whether the newest policies are suspended, although their event at this position does not say
        so. The position is 0 without one."""
        restore = self._pool.histories.restore
        return restore is not None and restore.suspends(stored, position)

    async def _stored_policies(self) -> StoredPolicies:
        """The first process that may write stores a suspension that is due."""
        stored, position = await self._newest_policies()
        if not self.lacks_suspension(stored, position):
            return stored
        if not await self._pool.fetch(f"SELECT WHERE {IS_WRITABLE}"):
            return stored._replace(suspended=True)
        try:
            stored = await suspend(self, stored)
        except WrongExpectedVersion:
            return await self._stored_policies()
        except Unavailable:
            raise
        except StorageFault, Rejected:  # the role may not write, or the store has moved
            return stored._replace(suspended=True)
        _log.warning(_SUSPENDED, self.target.description, SUSPENSION_IN_PYTHON)
        return stored

    async def _newest_policies(self) -> tuple[StoredPolicies, int]:
        """The policies as they are stored, and the position of their event or 0."""
        try:
            if newest := await self.events(ReadStream(POLICY_STREAM, limit=1, forward=False)):
                return StoredPolicies.of(newest[0]), newest[0].position
            return StoredPolicies(version=await self.newest(self.source_of(ReadStream(POLICY_STREAM)))), 0
        except NotFound:
            return StoredPolicies(), 0

    async def _notice_restore(self) -> None:
        """Store a suspension at once, so that every client and the alert report it."""
        if (restore := self._pool.histories.restore) != self._noticed:
            await self._stored_policies()
            self._noticed = restore

    # -- reading

    @property
    def history(self) -> int:
        """The current history. It is up to date with every statement that the pool has completed."""
        return self._pool.histories.current

    def history_of(self, source: EventSource) -> int:
        return self.history

    def _last_index(self, partition: int) -> int:
        return 0

    async def fetch(self, query: str, *arguments: Any) -> list[Any]:
        """Run one statement, and return its rows."""
        return await self._pool.fetch(query, *arguments)

    async def check_history(self, read: PageRead) -> None:
        """Raise `HistoryChanged` if the read names another history than the current one."""
        if read.history is not None:
            await require_history(self.source_of(read), read.history, self.history, self.lineage_of)

    async def _answer(self, read: LogRead) -> Any:
        async with nullcontext() if read.local else self.freshness:
            if isinstance(read, ReadMark):
                return (await self.marks([(read.partition, read.name)]))[0]
            if not isinstance(read, PageRead):
                return await _READS[type(read)](self, read)
            if isinstance(read, ReadStream) and read.stream == POLICY_STREAM:
                await self._stored_policies()
            return await pages.answer(self, read)

    async def check_not_moved(self) -> None:
        if (await self._pool.fetch(f"SELECT {MAY_HAVE_MOVED}"))[0][0]:
            await check_not_moved(self._pool.fetch, self.target.description)

    async def refresh_history(self) -> None:
        await self._pool.fetch(on_same_tables("SELECT"))

    async def lineage_of(self, source: EventSource) -> Lineage:
        """The forks of a source up to `history`, by its own numbers."""
        while True:
            histories = self._pool.histories
            lineage = await histories.lineage(source, self._pool.fetch, self.newest)
            if histories.current == self.history:
                return lineage

    async def newest(self, source: EventSource, *, is_local: bool = True) -> int:
        if not is_local:  # a partition that seems empty is not read, so this checks too
            async with self.freshness:
                return await self.newest(source)
        query = on_same_tables(f"SELECT *, $1::integer FROM ({SOURCES[source.kind].head}) AS head")
        ((newest, _, _, state, _),) = await self._pool.fetch(query, source.partition, source.name)
        if newest and state_in(state).forever:
            raise StreamDeleted(source.name)
        return int(newest or 0)

    async def events(
        self, read: PageRead, *, records: bool = False, bound: MemoryBound | None = None
    ) -> list[Event]:
        """The store reads its own policies on a standby too."""
        if read.token:
            self.check_token(read.token, self.partition_of(read))
        if read.local or (isinstance(read, ReadStream) and read.stream == POLICY_STREAM):
            return await self._select(read, records, bound)
        async with self.freshness:
            return await self._select(read, records, bound)

    async def _select(self, read: PageRead, records: bool, bound: MemoryBound | None) -> list[Event]:
        """Read with one statement, which filters in the database. Raises `Unavailable` or `Overloaded`."""
        by_type = only_listed = False
        if isinstance(read, ReadPartition):
            read = read._replace(notices=False)
            by_type = 0 < len(read.types) <= MERGED_TYPES_MAX
            only_listed = not records and read.prefix[:1] != SYSTEM_PREFIX
        if bound is not None:
            read = read._replace(limit=bound.bytes_max // OBJECT_BYTES + 1)
        within, arguments = prepared(read, self.source_of(read))
        takes_all = (by_type or not read.types) and not read.not_types and "" in prefixes_of(read)
        statement = full_page(
            within,
            takes_all=takes_all,
            by_type=by_type,
            only_listed=only_listed,
            bytes_max=bound and bound.bytes_max,
        )
        rows = await self._pool.fetch(on_same_tables(statement), *arguments)
        if not rows and isinstance(read, ReadStream):
            await pages.answer(self, ReadStream(read.stream, limit=0))  # it raises unless the stream exists
        events = labelled_events_of(rows)
        if bound is not None:
            bound.add(events)
        return self._seen(events)

    async def search(self, read: Search) -> Found:
        self.check_token(read.token, self.partition_of(read))
        return (await self.search_each([read]))[0]

    async def search_each(self, reads: Sequence[Search]) -> list[Found]:
        """A page of each read by label, as `searching.search_all` returns them."""
        history = self.history
        results = await search_all(self._pool, reads)
        if history != self.history:  # its statements may have read different histories
            return await self.search_each(reads)
        if not all(read.local for read in reads):
            await self.freshness.check()
        for found in results:
            self._seen(found.events)
        return [found._replace(history=history) for found in results]

    async def ids_page(self, request: LookupIds) -> IdsPage:
        """What is stored under the ids."""
        partition = self.partition_of(request)
        await self._verify_clock()
        page = await ids_page(self._pool.fetch, request, partition, self._scavenger.window_start_us())
        if not page.may_be_command(request):
            return page
        records = await timers.records_of(self._pool.fetch, [request.stream])
        return page.with_command(request, b"".join([each.commands for each, _ in records.values()]))

    async def marks(self, keys: list[tuple[int, str]]) -> list[MarkState]:
        """The marks with these partitions and names. A position takes the place of the log index."""
        rows = await self.fetch(_MARKS, *zip(*keys, strict=True))
        return [MarkState(*key, *row) for key, row in zip(keys, rows, strict=True)]

    # -- checkpoints

    async def checkpoint(self, path: Path | str) -> None:
        """Raises `CheckpointsUnsupported`, which says what to do instead."""
        raise CheckpointsUnsupported(
            f"a repository in PostgreSQL does not support checkpoints: {NO_CHECKPOINTS}"
        )

    # -- stream metadata

    async def is_gapless(self, stream: str) -> bool:
        """Counts the stream's rows, like the SQL function `verify_stream_gapless`."""
        rows = await self._pool.fetch(_GAPLESS, stream)
        if not rows:
            return False
        version, state, *actual = rows[0]
        first = state_in(state).first_version
        wanted = [version - first + 1, first, version] if first <= version else [0, None, None]
        return bool(actual == wanted)

    async def streams(self, wanted: StreamsRead) -> list[StreamInfo]:
        where, order = f"{IS_LIVE} AND stream_id > $1 AND stream_id BETWEEN $2 AND $3", "stream_id"
        arguments: list[Any] = [wanted.after, wanted.prefix, prefix_end(wanted.prefix), wanted.limit]
        if wanted.prefix[:1] != SYSTEM_PREFIX:
            where += f" AND {IS_LISTED}"
        if wanted.partition is not None:
            where, order = f"{where} AND partition_id = ANY (ARRAY[$5::integer])", "partition_id, stream_id"
            arguments.append(wanted.partition)
        rows = await self._pool.fetch(
            f"SELECT {_INFO} FROM {STREAM_STATES} WHERE {where} ORDER BY {order} LIMIT $4", *arguments
        )
        if not wanted.local:
            await self.freshness.check()
        return [_info(row) for row in rows]

    async def count_streams(self) -> int:
        """How many streams there are."""
        rows = await self._pool.fetch(
            f"SELECT count(*) FROM {STREAM_STATES} WHERE {IS_LIVE} AND {IS_LISTED}"
        )
        await self.freshness.check()
        return int(rows[0][0])

    async def stats_page(self, read: ReadStats) -> StatsPage:
        """Like the view `partition_stats`, for all listed streams of a partition."""
        rows = await self._pool.fetch(_STATISTICS, read.partition)
        if not rows:
            return StatsPage(read.partition, 0, 0, 0, 0, 0, "")
        streams, events, largest, oldest, newest = rows[0]
        return StatsPage(
            read.partition, streams, events, largest, as_microseconds(oldest), as_microseconds(newest), ""
        )


_READS: dict[type, Callable[[PostgresEngine, Any], Awaitable[Any]]] = {
    FindEventId: listings.events_with_id,
    FindEvents: pages.found_page,
    LookupIds: PostgresEngine.ids_page,
    ReadAllTimers: listings.timers_page,
    ReadDeleted: listings.deleted_page,
    ReadLag: count_lag,
    ReadStats: PostgresEngine.stats_page,
    ReadTimers: listings.timers_page,
}


def _info(row: Any) -> StreamInfo:
    stream, partition, version, created_at, updated_at, state = row
    info = StreamInfo(stream, partition, version, as_microseconds(created_at), as_microseconds(updated_at))
    return info if state is None else state_in(state).described(info)
