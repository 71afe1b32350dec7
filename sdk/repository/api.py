"""`EventStreamRepository`: the API for appending to streams and reading them, on any backend.

A repository gives the cluster's guarantees with a single replica. An append is atomic, is checked against
the expected version, and returns when it is durable. A retry with the same event ids is idempotent, until
the events have been deleted for the deduplication window. A read never returns events that a power loss
could undo.

A stream exists from its first event on, even if truncation leaves it empty. Every method of every backend
raises `NotFound` for a missing or deleted stream, and `StreamDeleted` for one that was deleted forever.

A call that `Client` has too takes the same arguments with the same meaning. A read of events differs: it
returns a list that is shorter than `limit` only at the end. A repository also accepts `prefetch_bytes` in a
`scan` without `ordered`.

A repository belongs to one event loop. Other threads must call it through
`asyncio.run_coroutine_threadsafe`. `addresses` opens one by URL. It validates the arguments of a call,
and passes it to its engine.
"""

from collections.abc import AsyncGenerator, Awaitable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from datetime import datetime
from functools import partial
from itertools import takewhile
from pathlib import Path
from types import TracebackType
from typing import Any, Self
from uuid import UUID

from msgspec import UNSET, UnsetType

from allsource.common import label_erasure
from allsource.common.appending.contexts import CONTEXT
from allsource.common.appending.outputs import is_output
from allsource.common.appending.reused_events import append_timers
from allsource.common.appending.sending import append_in_context
from allsource.common.label_erasure import LabelErasure
from allsource.common.subscriptions import searches
from allsource.common.subscriptions.ordered import subscription_of
from allsource.common.subscriptions.subscription import (
    Feed,
    OnDeleted,
    Start,
    Subscription,
    prefetch_bytes_of,
)
from allsource.repository.engine import RepositoryEngine
from allsource.storage import engine as engines
from allsource.storage.concurrency.tasks import gather_all
from allsource.storage.embedded.append_order import PartitionTurns
from allsource.storage.embedded.local_engine import LocalEngine
from allsource.storage.model import queries
from allsource.storage.model.answers import (
    AppendResult,
    PartitionStats,
    ScavengeResult,
    StreamAppend,
    StreamInfo,
)
from allsource.storage.model.appends.append import (
    AppendRequest,
    policy_request,
    with_parts,
)
from allsource.storage.model.appends.stored_ids import StoredPart, look_up
from allsource.storage.model.arguments import describe_value, flag, text, whole_number
from allsource.storage.model.batches import pack_rows
from allsource.storage.model.chunks import PackedEvent
from allsource.storage.model.deletion import deletions
from allsource.storage.model.deletion.retention import (
    RESUMED,
    PolicyArguments,
    RetentionPolicy,
    policies_of,
    replace_policies,
)
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import (
    EventIdConflict,
    InvalidRequest,
    NotFound,
    OutcomeUnknown,
    StreamDeleted,
    Unavailable,
)
from allsource.storage.model.events import Event, Events, new_event_id
from allsource.storage.model.expected import Expectation
from allsource.storage.model.labels import Condition, Match
from allsource.storage.model.packing import new_tuple
from allsource.storage.model.partition import (
    PartitionKey,
    check_name,
    check_stream_id,
    number_of,
    partition_of,
)
from allsource.storage.model.queries import (
    Comparison,
    Consistency,
    checked_partition,
)
from allsource.storage.model.reads.finding import TagEventList
from allsource.storage.model.reads.pages import PageRead, StreamPage
from allsource.storage.model.reads.subscriptions import EventSource, Types, selection_of, stated
from allsource.storage.model.reads.whole import ALL, MemoryBound, bound_of, list_whole
from allsource.storage.model.requests import (
    LogRead,
    MarkState,
    ReadMark,
    ReadStats,
    ReadTimers,
    StatsPage,
    TimersPage,
    total_of,
)
from allsource.storage.model.stream_names.prefixes import given_prefix, limiting_prefixes
from allsource.storage.model.streams import EventStream
from allsource.storage.model.timers import PendingTimer, Timer

_PAGE_EVENTS = 100
"""The default page size of iterators. `scan` holds up to two pages for each partition."""
_NO_OPTIONS = nullcontext()


class EventStreamRepository:
    """An event store with atomic, durable, idempotent appends. It belongs to one event loop. Use it in
    `async with`.

    A call with `timeout_s` raises `Unavailable` when that time is up, or `OutcomeUnknown` if it writes. By
    default, the calls of an embedded store have no timeout. Every read sees the append that returned
    `token`. `consistency` matters only on a PostgreSQL standby, where only a `"local"` read works.
    """

    def __init__(self, engine: RepositoryEngine) -> None:
        """Applications call `open_repository`, or construct a subclass."""
        self._engine = engine
        self._policy_turns = PartitionTurns()
        """Keeps the changes of policies in call order, although each reads the policies first."""

    async def __aenter__(self) -> Self:
        """Open the repository. Raises `StorageFault` or a subclass."""
        await self._engine.__aenter__()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Wait for operations in flight, then close the repository."""
        await self._engine.__aexit__(kind, error, trace)

    @property
    def partition_count(self) -> int:
        """The number of partitions over which streams are distributed."""
        return self._engine.partition_count

    def _call(self, timeout_s: float | None, *, writes: bool = False) -> AbstractAsyncContextManager[None]:
        """Validate the timeout of a call, and apply it inside the block."""
        if timeout_s is None:
            return _NO_OPTIONS
        return self._engine.within(queries.timeout_of(timeout_s), writes=writes)

    def _submit(self, read: LogRead, timeout_s: float | None) -> Awaitable[Any]:
        return self._engine.submit(read) if timeout_s is None else self._submit_within(read, timeout_s)

    async def _submit_within(self, read: LogRead, timeout_s: float) -> Any:
        async with self._call(timeout_s):
            return await self._engine.submit(read)

    # -- aggregates

    async def get_or_create_stream(self, entity_id: str) -> EventStream:
        """Load the stream, or return an empty one. Nothing is stored until its first event is saved."""
        try:
            return await self.load_stream(entity_id)
        except NotFound:
            return EventStream(entity_id, partition_count=self.partition_count)

    async def load_stream(self, entity_id: str, *, as_of: datetime | None = None) -> EventStream:
        """Load the whole stream, or its state at the time `as_of`. Raises `NotFound`.

        A past state is for reading: saving it fails if the stream has later events. A truncated stream has
        only the events from its `first_version` on.
        """
        while not (events := await self.read_stream(entity_id, limit=None, as_of=as_of)):
            if as_of is not None:
                raise NotFound(f"stream {entity_id!r} has no events from that time", stream=entity_id)
            info = await self.get_stream_info(entity_id)
            if info.first_version > info.current_version:  # otherwise, it has just received an event
                break
        version = events[-1].version if events else info.current_version
        return EventStream.reconstruct(
            entity_id,
            events,
            current_version=version,
            watermark=version,
            partition_count=self.partition_count,
            first_version=events[0].version if events else version + 1,
        )

    async def save_stream(self, stream: EventStream) -> AppendResult | None:
        """Store the stream's pending events. Returns None if there are none.

        Raises `WrongExpectedVersion` if the stream has changed since this object was loaded: load it and
        decide again. After `OutcomeUnknown` it is safe to save the same object again, even with more
        events.
        """
        pending = stream.pending
        if not pending:
            return None
        try:
            appended = await self.append_to_stream(stream.entity_id, pending, stream.watermark)
        except EventIdConflict:
            if not await self._has_first_of(stream):
                raise
            return await self.save_stream(stream)  # save the remaining events
        _, first, last = appended.streams[0]
        try:
            stored = await self.read_stream(stream.entity_id, from_version=first, limit=len(pending))
        except NotFound, StreamDeleted:
            stored = []
        except Unavailable as error:  # `Unavailable` would tell the caller that nothing was written
            raise OutcomeUnknown(
                f"the events of {stream.entity_id!r} are stored but could not be read back; save the"
                " same stream object again"
            ) from error
        stream.saved(first, last, [event for event in stored if event.version <= last])
        return appended

    async def _has_first_of(self, stream: EventStream) -> bool:
        """Whether an earlier save with an unknown outcome stored the first pending events. If so, mark them
        as committed."""
        pending = stream.pending
        try:
            stored = await self.read_stream(
                stream.entity_id, from_version=stream.watermark + 1, limit=len(pending)
            )
        except NotFound:
            return False
        pairs = zip(stored, pending, strict=False)
        own = [event for event, _ in takewhile(lambda pair: pair[0].id == pair[1].id, pairs)]
        if own:
            stream.saved(own[0].version, own[-1].version, own)
        return bool(own)

    # -- appending

    async def append_to_stream(
        self, entity_id: str, events: Events, expected_version: Expectation = "any"
    ) -> AppendResult:
        """Prefer `append`, which takes these arguments too."""
        return await self.append(new_tuple(StreamAppend, (entity_id, events, expected_version)))

    async def append(
        self,
        *appends: StreamAppend | str | Events | Expectation,
        stream: str | None = None,
        events: Events | None = None,
        expected_version: Expectation = "any",
        expected_tag: int | None = None,
        marks: Iterable[tuple[str, int, int]] = (),
        labels: Iterable[str] = (),
        fail_if: Condition | None = None,
        timers: Iterable[Timer] = (),
        cancel_timers: Iterable[str] = (),
        compare: Comparison = "all",
        timeout_s: float | None = None,
    ) -> AppendResult:
        """Append atomically, and return when the append is durable. The arguments are either `stream,
        events, expected_version`, by position or by name as for a client, or a `StreamAppend` for each
        stream of one partition.

        `expected_tag` is the number of the newest event under the streams' `{tag}`, or 0 for none. `marks`
        move atomically with the append. `labels`, `fail_if`, `timers`, `cancel_timers` and `compare` are
        as in `Client.append`. Appending the same event ids again returns the original result.

        A `Rejected` error, such as `WrongExpectedVersion` or `DiskFull`, means that nothing was written.
        After `OutcomeUnknown`, reopen the repository and retry with the same ids.
        """
        parts: Sequence[Any] = appends
        is_named = stream is not None or events is not None or expected_version != "any"
        has_options = labels != () or timers != () or cancel_timers != ()
        if is_named or has_options or not appends or type(appends[0]) is not StreamAppend:
            parts = queries.stream_appends(
                appends, stream, events, expected_version, labels, timers, cancel_timers
            )
        if timeout_s is None:
            return await self._append_parts("appends", parts, expected_tag, marks, fail_if, compare)
        async with self._call(timeout_s, writes=True):
            return await self._append_parts("appends", parts, expected_tag, marks, fail_if, compare)

    async def append_many(
        self,
        parts: Iterable[tuple[str, Events, Expectation]],
        *,
        expected_tag: int | None = None,
        marks: Iterable[tuple[str, int, int]] = (),
        fail_if: Condition | None = None,
        timestamp: datetime | None = None,
        compare: Comparison = "all",
        timeout_s: float | None = None,
    ) -> AppendResult:
        """Append `(stream, events, expected_version)` to several streams atomically; see `append`.

        `timestamp` replaces the store's time, to import history. It must lie between the partition's newest
        timestamp and now. A cluster requires the role `admin` for it.
        """
        if not isinstance(parts, Iterable):
            raise InvalidRequest(f"parts must be a list of StreamAppend, not {describe_value(parts)}")
        async with self._call(timeout_s, writes=True):
            return await self._append_parts(
                "parts", list(parts), expected_tag, marks, fail_if, compare, timestamp
            )

    def _append_parts(
        self,
        argument: str,
        parts: Sequence[Any],
        expected_tag: int | None,
        marks: Iterable[tuple[str, int, int]],
        fail_if: Condition | None,
        compare: Comparison,
        timestamp: datetime | None = None,
    ) -> Awaitable[AppendResult]:
        """This step and the next ones return an awaitable, because a wake-up resumes every coroutine."""
        rows: list[Sequence[PackedEvent]] = []
        given: list[Timer] = []
        request = queries.append_request(
            argument,
            parts,
            expected_tag,
            marks,
            fail_if,
            compress=self._engine.compresses,
            rows=rows,
            packed_max=self._engine.packed_max,
            given_timers=given,
        )
        if timestamp is not None:
            request = queries.with_timestamp(request, timestamp)
        if compare != "all":
            request = queries.with_comparison(request, compare)
        if given:
            return append_timers(request, given, partial(self._append, rows=rows))
        return self._append(request, rows)

    def _append(
        self, request: AppendRequest, rows: Sequence[Sequence[PackedEvent]]
    ) -> Awaitable[AppendResult]:
        engine, current = self._engine, CONTEXT.get()
        if current is None and not is_output(request):
            return engine.append(request, rows)
        if not all(part.chunks for part in request.parts):
            request = _packed(request, rows)

        def send(rest: AppendRequest) -> Awaitable[AppendResult]:
            return engine.append(rest, rows if rest is request else ())

        return append_in_context(request, current, send, compress=engine.compresses)

    async def move_marks(
        self, partition: int, marks: Iterable[tuple[str, int, int]], *, timeout_s: float | None = None
    ) -> AppendResult:
        """Move marks of a partition atomically and durably. Raises `MarkRefused`."""
        request = queries.marks_alone(partition, marks, self.partition_count)
        async with self._call(timeout_s, writes=True):
            return await self._append(request, ())

    def observe(self, event: Event | AppendResult) -> None:
        """Order this repository's later appends after an event, or the result of an append, that another
        repository or client has seen. What it reads or writes itself needs no such call."""
        self._engine.observe(event)

    async def lookup[Id: bytes | UUID](
        self, stream: str, ids: Iterable[Id], *, timeout_s: float | None = None
    ) -> dict[Id, StoredPart]:
        """Return what appends have stored in the stream under these event ids; see `Client.lookup`."""
        async with self._call(timeout_s):
            return await look_up(stream, ids, self._engine.submit)

    # -- timers

    async def timers(
        self,
        stream: str,
        *,
        consistency: Consistency = "linearizable",
        token: str = "",
        timeout_s: float | None = None,
    ) -> list[PendingTimer]:
        """Return the stream's pending timers, the earliest first. The stream need not have events."""
        check_stream_id(stream)
        request = self._timers_read(
            str.__str__(stream), queries.is_local(consistency), text("token", token)
        )
        page: TimersPage = await self._submit(request, timeout_s)
        return page.timers()

    def _timers_read(self, stream: str, local: bool = False, token: str = "") -> ReadTimers:
        return ReadTimers(partition_of(stream, self.partition_count), stream, "", False, local, token)

    async def _timers_set_with(self, stream: str, labels: tuple[str, ...]) -> list[PendingTimer]:
        page: TimersPage = await self._engine.submit(self._timers_read(stream)._replace(set_with=labels))
        return page.timers()

    def scan_timers(self, *, prefix: str | Iterable[str] = "") -> AsyncGenerator[PendingTimer]:
        """Iterate over the pending timers of all streams with the `prefix`; see `Client.scan_timers`."""
        wanted = given_prefix(prefix)

        async def matching() -> AsyncGenerator[PendingTimer]:
            async for timer in engines.timers(self._engine):
                if timer.stream.startswith(wanted):
                    yield timer

        return matching()

    # -- deleting

    async def truncate(
        self,
        stream: str,
        before: int,
        *,
        expected_version: Expectation = "any",
        timeout_s: float | None = None,
    ) -> AppendResult:
        """Delete the stream's events below version `before`; see `Client.truncate`."""
        return await self._remove(deletions.truncation(stream, before, expected_version), timeout_s)

    async def delete(
        self,
        stream: str,
        *,
        forever: bool = False,
        expected_version: Expectation = "any",
        timeout_s: float | None = None,
    ) -> AppendResult:
        """Delete all events of the stream; see `Client.delete`."""
        return await self._remove(deletions.deletion(stream, forever, expected_version), timeout_s)

    async def erase(
        self,
        stream: str,
        versions: Iterable[int] | None = None,
        *,
        expected_version: Expectation = "any",
        timeout_s: float | None = None,
    ) -> AppendResult:
        """Remove the data and metadata of these versions, or of all; see `Client.erase`."""
        return await self._remove(deletions.erasure(stream, versions, expected_version), timeout_s)

    async def erase_by_label(
        self, labels: Iterable[str], *, dry_run: bool = False, prefix: str | Iterable[str] | None = None
    ) -> LabelErasure:
        """Erase all events that have all the `labels`; see `Client.erase_by_label`."""
        return await label_erasure.erase_by_label(
            queries.find_read(labels),
            self.partition_count,
            self._engine.search,
            self.scan_timers(),
            self._remove,
            set_with=self._timers_set_with,
            dry_run=flag("dry_run", dry_run),
            append=self._engine.submit,
            prefixes=limiting_prefixes(prefix),
        )

    async def _remove(self, command: deletions.Deletion, timeout_s: float | None = None) -> AppendResult:
        async with self._call(timeout_s, writes=True):
            return await engines.remove(self._engine, command)

    async def retention(self, *, timeout_s: float | None = None) -> list[RetentionPolicy]:
        """Return the retention policies."""
        async with self._call(timeout_s):
            return list((await engines.read_policies(self._engine)).policies)

    async def is_retention_suspended(self, *, timeout_s: float | None = None) -> bool:
        """Whether a restore has suspended the policies and the timers, until `resume_retention`."""
        async with self._call(timeout_s):
            return (await engines.read_policies(self._engine)).suspended

    async def resume_retention(
        self, *, expected: PolicyArguments | None = None, timeout_s: float | None = None
    ) -> None:
        """Apply the policies and fire the timers again; see `Client.resume_retention`."""
        known = None if expected is None else policies_of(expected)
        async with self._call(timeout_s, writes=True), self._policy_turns.take(0):
            policies, version, suspended = stored = await engines.read_policies(self._engine)
            stored.check(known)
            if suspended:
                await self._engine.submit(policy_request(policies, new_event_id(), version, RESUMED))

    async def set_retention(
        self,
        policies: PolicyArguments,
        *,
        replacing: PolicyArguments | None = None,
        timeout_s: float | None = None,
    ) -> None:
        """Set the list of all retention policies, as `Client.set_retention` does. They take effect in the
        background, or at the next `scavenge`."""
        new, known = policies_of(policies), None if replacing is None else policies_of(replacing)
        async with self._call(timeout_s, writes=True), self._policy_turns.take(0):
            await replace_policies(
                new,
                known,
                partial(engines.read_policies, self._engine),
                lambda version: self._engine.submit(policy_request(new, new_event_id(), version)),
                rewrites=self._engine.has_inherited_policies(),
            )

    async def scavenge(self) -> ScavengeResult:
        """Apply the retention policies, and remove all deleted and erased data from the store's files.

        Appends and reads continue meanwhile, except while PostgreSQL rewrites its table. Checkpoints and
        backups keep their copies.
        """
        return await self._engine.scavenge()

    # -- reading

    async def read_stream(
        self,
        stream: str = "",
        *,
        from_version: int | None = None,
        limit: int | None = ALL,
        backward: bool = False,
        types: Types = (),
        not_types: Types = (),
        as_of: datetime | None = None,
        consistency: Consistency = "linearizable",
        token: str = "",
        timeout_s: float | None = None,
        entity_id: str | None = None,
    ) -> list[Event]:
        """Read a stream's events from `from_version` on, in descending order if `backward`.

        Versions start at 1. By default the read starts at the first event, or at the newest if `backward`.
        `types` selects event types and `not_types` excludes them; None means no filter.
        `as_of` excludes later events. Raises `NotFound` if the stream does not exist.

        Without a `limit`, it returns all events, or raises `TooLarge` if they need over 256 MiB of memory.
        `limit=None` lifts that bound.

        The keyword `entity_id` is another name for `stream`, as in `load_stream`.
        """
        if entity_id is not None:
            if stream != "":
                raise InvalidRequest("give stream or its other name entity_id, not both")
            stream = entity_id
        read = queries.stream_read(
            stream,
            from_version,
            queries.limit_of(limit),
            backward,
            types,
            not_types,
            as_of,
            consistency,
            token,
        )
        return await self._execute(read, timeout_s, limit is ALL)

    def stream(
        self,
        stream: str,
        *,
        from_version: int | None = None,
        backward: bool = False,
        types: Types = (),
        not_types: Types = (),
        as_of: datetime | None = None,
        consistency: Consistency = "linearizable",
        token: str = "",
        page: int = _PAGE_EVENTS,
    ) -> AsyncGenerator[Event]:
        """Iterate over a stream's events, up to its current end. The arguments are as in `read_stream`.

        `page` events are fetched at a time. Raises `EventsDeleted` if events are deleted before the
        iteration reaches them.
        """
        size = whole_number("page", page)
        return self._engine.whole_stream(
            queries.stream_read(
                stream, from_version, size, backward, types, not_types, as_of, consistency, token
            )
        )

    async def _execute(self, read: PageRead, timeout_s: float | None, is_bounded: bool) -> list[Event]:
        bound = MemoryBound(type(read)) if is_bounded else None
        if timeout_s is None:  # the common case
            return await self._engine.events(read, bound=bound)
        async with self._call(timeout_s):
            return await self._engine.events(read, bound=bound)

    async def read_partition(
        self,
        partition: int,
        *,
        from_position: int | None = None,
        limit: int | None = ALL,
        backward: bool = False,
        prefix: str | Iterable[str] = "",
        types: Types = (),
        not_types: Types = (),
        since: datetime | None = None,
        until: datetime | None = None,
        consistency: Consistency = "linearizable",
        token: str = "",
        timeout_s: float | None = None,
    ) -> list[Event]:
        """Read the events of a partition by position, descending if `backward`.

        Positions start at 1. By default the read starts at the first event, or at the newest if `backward`.
        The stream `prefix` (one, or a list of which any may match), `types` and `not_types` (as in
        `read_stream`), and `since` and `until` (both inclusive) filter the events. `limit` is as in
        `read_stream`. The next page starts at the last event's position plus 1, or minus 1 if `backward`.
        """
        partition, size = checked_partition(partition, self.partition_count), queries.limit_of(limit)
        read = queries.partition_read(
            partition,
            from_position,
            size,
            backward,
            prefix,
            types,
            not_types,
            since,
            until,
            consistency,
            token,
        )
        return await self._execute(read, timeout_s, limit is ALL)

    async def read_tag(
        self,
        tag: str,
        *,
        from_number: int | None = None,
        limit: int | None = ALL,
        query: Match | Iterable[Match] | None = None,
        backward: bool = False,
        types: Types = (),
        not_types: Types = (),
        consistency: Consistency = "linearizable",
        token: str = "",
        timeout_s: float | None = None,
    ) -> TagEventList:
        """Read the events of all streams with this `{tag}`, by `Event.tag_number`.

        Tag numbers start at 1. By default the read starts at the first event, or at the newest if
        `backward`. The other arguments are as in `read_stream`. An unused tag gives an empty list.

        A `query` is as in `Client.read_tag`. The list then also has the attributes `events`, `last_number`,
        `history` and `next_from` of that result.
        """
        size = queries.limit_of(limit)
        read = queries.tag_read(
            tag, from_number, size, backward, types, not_types, consistency, token, query
        )
        if query is None:
            return TagEventList(await self._execute(read, timeout_s, limit is ALL))
        async with self._call(timeout_s):
            return await searches.read_matching(read, self._engine.search, bound_of(limit, read))

    def find(
        self,
        labels: Iterable[str],
        *,
        types: Types = (),
        not_types: Types = (),
        tag: str | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
        backward: bool = False,
        limit: int | None = None,
        consistency: Consistency = "linearizable",
        page: int = searches.PAGE_EVENTS,
    ) -> AsyncGenerator[Event]:
        """Iterate over the events that have all the `labels`, in timestamp order; see `Client.find`."""
        first = queries.find_read(
            labels, queries.limit_of(limit), backward, types, not_types, tag, since, until, consistency
        )
        return searches.find(
            first, lambda: self.partition_count, whole_number("page", page), self._engine.search
        )

    async def get_mark(self, partition: int, name: str) -> Mark | None:
        """Prefer `read_mark`. This form returns None for a mark that was never set."""
        mark = await self._mark(partition, name, "linearizable", "", None)
        return new_tuple(Mark, (name, mark.position, mark.generation)) if mark.index else None

    async def read_mark(
        self,
        partition: int,
        name: str,
        *,
        consistency: Consistency = "linearizable",
        token: str = "",
        timeout_s: float | None = None,
    ) -> Mark:
        """Return a mark of a partition, with position and generation 0 if it was never set."""
        mark = await self._mark(partition, name, consistency, token, timeout_s)
        return new_tuple(Mark, (name, mark.position, mark.generation))

    def _mark(
        self, partition: int, name: str, consistency: Consistency, token: str, timeout_s: float | None
    ) -> Awaitable[MarkState]:
        check_name(name, "a mark")
        partition = checked_partition(partition, self.partition_count)
        return self._submit(
            ReadMark(partition, name, queries.is_local(consistency), text("token", token)), timeout_s
        )

    def subscribe(
        self,
        *,
        stream: str | UnsetType | None = UNSET,
        tag: str | UnsetType | None = UNSET,
        partition: int | UnsetType | None = UNSET,
        prefix: str | Iterable[str] | UnsetType | None = UNSET,
        types: Types = (),
        not_types: Types = (),
        after: str = "",
        start: Start = "beginning",
        on_deleted: OnDeleted = "skip",
        notices: bool = False,
        ordered: bool = False,
        prefetch_bytes: int | None = None,
    ) -> Subscription:
        """Subscribe to stored events, and then to new ones as they are appended::

            async with events.subscribe(prefix="order-", types=["Paid"], after=cursor) as subscription:
                async for event in subscription: ...

        A subscription covers one `stream`, one `tag`, one `partition`, the streams with a `prefix`, or
        everything. `types` and `not_types` filter the events. It starts after the cursor `after`
        (`Subscription.cursor`, `Batch.cursor`), or else at `start`: `"beginning"`, `"end"` or a `datetime`.

        `Batch.deleted` counts the deleted events that it passes; `on_deleted="raise"` makes them an error.
        With `notices`, it also delivers deletion records (`Notice.of`).

        With `ordered`, the partitions are merged as in `scan`, and the cursors stay the same.
        `prefetch_bytes` is the memory for events that are fetched and not delivered, by default 16 MiB.
        """
        selection = selection_of(
            *stated(stream, tag, partition, prefix),
            types,
            not_types,
            types_max=None,
            notices=notices,
            ordered=ordered,
        )
        feed = self._engine.feed(selection.prefix)
        return subscription_of(
            feed, selection, after=after, start=start, on_deleted=on_deleted, prefetch_bytes=prefetch_bytes
        )

    def read_all(
        self, *, types: Types = (), since: datetime | None = None, until: datetime | None = None
    ) -> AsyncGenerator[Event]:
        """Prefer `scan`, which takes these arguments too."""
        return self.scan(types=types, since=since, until=until)

    def scan(
        self,
        partitions: Iterable[int] | None = None,
        *,
        prefix: str | Iterable[str] = "",
        types: Types = (),
        not_types: Types = (),
        since: datetime | None = None,
        until: datetime | None = None,
        consistency: Consistency = "linearizable",
        page: int = _PAGE_EVENTS,
        ordered: bool = False,
        prefetch_bytes: int | None = None,
    ) -> AsyncGenerator[Event]:
        """Iterate over the events of these partitions (by default all) by time, and within a partition by
        position. The filters are as in `read_partition`.

        `page` events of a partition are fetched at a time, up to its current end. A few events that are
        appended during the iteration may be included. The scan holds about `prefetch_bytes` of events, by
        default 16 MiB.

        `ordered` is as in `Client.scan`. An embedded store keeps causes before their effects without it
        too.
        """
        size = whole_number("page", page)
        first = queries.partition_read(
            0, 1, size, False, prefix, types, not_types, since, until, consistency
        )
        first = first._replace(ordered=queries.is_ordered(ordered, first))
        return self._engine.scan(
            first, queries.partition_numbers(partitions), prefetch_bytes_of(prefetch_bytes)
        )

    # -- checkpoints

    async def checkpoint(self, path: Path | str) -> None:
        """Create `path`, which must not exist, as a consistent copy of everything appended before this
        call.

        Appends and reads continue meanwhile. When this returns, the copy is a complete, durable directory
        that a repository can open. On the same file system it shares files with the store, and initially
        takes almost no space, so copy it to another disk for a backup. If the task is cancelled, the copy
        still completes, and leaving the `async with` waits for it.

        Raises `CheckpointExists`, `CheckpointFailed`, `DiskFull`, `Overloaded` (another checkpoint is in
        progress) or `InvalidRequest`, and leaves no partial copy. Backends other than RocksDB raise
        `CheckpointsUnsupported`, which says what to do instead.
        """
        await self._engine.checkpoint(path)

    # -- stream metadata

    async def get_stream_info(self, entity_id: str) -> StreamInfo:
        """Prefer `stream_info`, which returns the same."""
        return await self.stream_info(entity_id)

    async def stream_info(
        self,
        stream: str,
        *,
        consistency: Consistency = "linearizable",
        token: str = "",
        timeout_s: float | None = None,
    ) -> StreamInfo:
        """Return a stream's metadata. Raises `NotFound`."""
        page: StreamPage = await self._submit(
            queries.stream_info_read(stream, consistency, token), timeout_s
        )
        return page.info()

    async def get_watermark(self, entity_id: str) -> int:
        """Prefer `stream_info`. This form returns only its `current_version`."""
        return (await self.stream_info(entity_id)).current_version

    async def verify_gapless(self, entity_id: str) -> bool:
        """Whether the stream has exactly the versions from its first to its newest; raises `NotFound`."""
        while True:
            info = await self.get_stream_info(entity_id)
            wanted = list(range(info.first_version, info.current_version + 1))
            events = await self.read_stream(entity_id, limit=len(wanted)) if wanted else []
            if [event.version for event in events] == wanted:
                return True
            if (await self.get_stream_info(entity_id)).first_version == info.first_version:
                return False  # no concurrent truncation explains the difference

    async def get_streams_by_partition(
        self, partition: int | PartitionKey, *, prefix: str = "", after: str = "", limit: int | None = ALL
    ) -> list[StreamInfo]:
        """Prefer `list_streams`, which takes these arguments too, with the partition's number."""
        partition = checked_partition(number_of(partition), self.partition_count)
        return await self.list_streams(partition=partition, prefix=prefix, after=after, limit=limit)

    async def list_streams(
        self,
        *,
        partition: int | None = None,
        prefix: str = "",
        after: str = "",
        limit: int | None = ALL,
        consistency: Consistency = "linearizable",
        timeout_s: float | None = None,
        complete: bool = False,
    ) -> list[StreamInfo]:
        """List the streams with this `prefix` that sort after `after`, of one partition or of all. They
        are ordered by the UTF-8 bytes of their names. `limit` is as in `read_stream`, and `complete` as in
        `Client.list_streams`."""
        wanted = queries.streams_read(
            partition, prefix, after, queries.limit_of(limit), self.partition_count
        )._replace(complete=flag("complete", complete), local=queries.is_local(consistency))
        async with self._call(timeout_s):
            if limit is ALL:
                return await list_whole(lambda most: self._engine.streams(wanted._replace(limit=most)))
            return await self._engine.streams(wanted)

    async def count_streams(self) -> int:
        """How many streams there are."""
        stats = await gather_all(map(self.partition_stats, range(self.partition_count)))
        return sum(partition_stats.stream_count for partition_stats in stats)

    async def partition_stats(
        self, partition: int, *, consistency: Consistency = "linearizable", timeout_s: float | None = None
    ) -> PartitionStats:
        """Return statistics of a partition and its streams."""
        read = ReadStats(
            checked_partition(partition, self.partition_count), local=queries.is_local(consistency)
        )
        async with self._call(timeout_s):
            pages: list[StatsPage] = [await self._engine.submit(read)]
            while after := pages[-1].next_after:
                pages.append(await self._engine.submit(read._replace(after=after)))
        return total_of(read.partition, pages)


def _packed(request: AppendRequest, rows: Sequence[Sequence[PackedEvent]]) -> AppendRequest:
    """The request with the chunks that it had left to the engine."""
    parts = [
        part._replace(chunks=part.chunks or pack_rows(own, 0, len(own), compress=False))
        for part, own in zip(request.parts, rows, strict=True)
    ]
    return with_parts(request, parts)


def history_after(events: EventStreamRepository, appended: AppendResult) -> int:
    """The history of an append that has just returned. Without a log, its result does not name one."""
    if appended.index or not isinstance(events._engine, LocalEngine):
        return appended.history
    return events._engine.history_of(EventSource("partition", appended.partition))


def feed_of(events: EventStreamRepository) -> Feed:
    """The source of a repository's subscriptions, for the packages that build on repositories."""
    return events._engine.feed("")
