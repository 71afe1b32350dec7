"""The cluster as `import` uses it. Each call is repeated until the cluster responds."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, ParamSpec, TypeVar

import msgspec

from allsource.cli.output import note
from allsource.cli.records import Place
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.records import DeletionRecords, read_records, read_timer_record
from allsource.client import (
    AccessDenied,
    AppendResult,
    Client,
    Event,
    EventIdConflict,
    InvalidRequest,
    Mark,
    MarkRefused,
    NewEvent,
    NotFound,
    OutcomeUnknown,
    PendingTimer,
    StreamDeleted,
    Unavailable,
    WrongExpectedVersion,
)
from allsource.config.schema import ScavengeSettings
from allsource.storage.model.answers import removals_of
from allsource.storage.model.append import AppendRequest, append_part, deletion_request
from allsource.storage.model.append_fields import UNDATED_US
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deleted_parts import Remembered
from allsource.storage.model.deletions import Deletion
from allsource.storage.model.errors import Rejected, UpgradeRequired
from allsource.storage.model.events import new_event_id
from allsource.storage.model.expected import EXISTS, NEVER_MET
from allsource.storage.model.partition import partition_of
from allsource.storage.model.timer_state.timer_records import may_be_timer_id

CALL_S = 30.0
"""The client's timeout. A slow disk needs several seconds for 32 concurrent large appends."""
_PAUSE_S = 0.5
_PAGE = 1000
_IDS_NOT_KEPT = (
    "allsource: a node may run a release before 0.5, so the cluster will forget the ids of these events"
    " once they are deleted and the deduplication window has passed"
)

_Answer = TypeVar("_Answer")
_Arguments = ParamSpec("_Arguments")


class StreamMismatch(InvalidRequest):
    """A stream has other events than the file."""


def at_line(place: Place, error: Rejected) -> Rejected:
    """The same error with the line that caused it."""
    kind = StreamMismatch if isinstance(error, StreamDeleted) else type(error)
    return kind(f"{place}: {error.message}", **error.details, line=place.line)


class Head(NamedTuple):
    """A stream's metadata, also if it is deleted or has never existed."""

    version: int
    first_version: int
    deleted_at: int = 0
    """The version, if the stream is deleted now."""
    is_truncated: bool = False
    erased: int = 0

    @property
    def has_events(self) -> bool:
        return self.first_version <= self.version


class StoredPart(NamedTuple):
    """The versions and the time of the events that one append has added to a stream."""

    first: int
    last: int
    timestamp_us: int
    is_exact: bool = True
    """False if later parts of the append may be included, whose ids were not asked for."""


class Destination:
    """A cluster with this number of `partitions`."""

    def __init__(self, client: Client, partitions: int) -> None:
        self.client = client
        self.partitions = partitions
        self.keeps_ids = self.finds_kept_ids = False
        """Whether appends, and lookups, use the ids that outlast the deduplication window (`kept_ids`)."""
        self.with_kept_ids: set[str] = set()
        """The streams that began with such ids, as far as lookups have shown."""
        self._waits = self._has_warned = False

    async def append(self, request: AppendRequest, *, is_lookup: bool = False) -> AppendResult:
        """Send an append or a lookup, with `keeps_ids` if the cluster supports that."""
        send = self.client._append_reserved
        if self.finds_kept_ids if is_lookup else self.keeps_ids:
            with suppress(UpgradeRequired):
                return await self.retrying(send, request._replace(keeps_ids=True), CALL_S)
        done = await self.retrying(send, request, CALL_S)
        if self.keeps_ids and not (self._has_warned or done.duplicate):
            self._has_warned = True
            note(_IDS_NOT_KEPT)
        return done

    async def head(self, stream: str) -> Head | None:
        """None if the stream is deleted forever."""
        try:
            info = await self.retrying(self.client.stream_info, stream, timeout_s=CALL_S)
        except StreamDeleted:
            return None
        except NotFound as error:
            version = error.details.get("deleted_at", 0)
            return Head(version, version + 1, version)
        first_version, is_truncated, erased = removals_of(info)
        return Head(info.current_version, first_version, 0, is_truncated, erased)

    async def read(self, stream: str, first: int, limit: int) -> tuple[list[Event], int]:
        """Events of a stream from a version on, and its newest version, which is 0 if it is deleted."""
        try:
            page = await self.retrying(
                self.client.read_stream, stream, from_version=first, limit=limit, timeout_s=CALL_S
            )
        except (NotFound, StreamDeleted):
            return [], 0
        return page.events, page.current_version

    async def events(self, stream: str, first: int, last: int) -> AsyncGenerator[Event, None]:
        """The events that a stream has between these versions, inclusive."""
        while first <= last:
            page, _ = await self.read(stream, first, min(_PAGE, last + 1 - first))
            first = page[-1].version + 1 if page else last + 1
            for event in page:
                if event.version <= last:
                    yield event

    async def records(self, partition: int, first: int = 1, until_us: int = NUMBER_MAX) -> DeletionRecords:
        """See `read_records`."""
        return await self.retrying(read_records, self.client, partition, self.partitions, first, until_us)

    async def window_start_us(self) -> int:
        """When the deduplication window began. Release 0.4 does not report its length."""
        view = await self.retrying(self.client.cluster)
        default_ms = ScavengeSettings().deduplication_window_ms
        window_ms: int = view.get("deduplication_window_ms", default_ms)
        return time.time_ns() // 1000 - 1000 * window_ms

    async def lost_until(self, partition: int, time_us: int) -> dict[str, int]:
        """How many events each stream had lost at this time, if any. The time must not precede the
        `window_start_us`, because scavenging removes superseded records."""
        records = (await self.records(partition, until_us=time_us)).records
        return {each.stream: lost for each in records if (lost := each.state.first_version - 1)}

    async def timers(self, stream: str) -> dict[str, PendingTimer]:
        """A stream's pending timers by name, if the user may read them."""
        with suppress(AccessDenied, UpgradeRequired):
            return {timer.name: timer for timer in await self.retrying(self.client.timers, stream)}
        return {}

    async def may_have_fired(self, stream: str, event_id: bytes) -> bool:
        """Whether a timer can have stored the stream's event with this id."""
        if not may_be_timer_id(event_id):
            return False
        with suppress(AccessDenied, UpgradeRequired):
            return bool(
                (await self.retrying(read_timer_record, self.client, stream, self.partitions)).fired
            )
        return False

    async def parts_from(self, items: Sequence[Stored]) -> dict[bytes, StoredPart]:
        """By id, the parts that these events of one stream have begun, even deleted ones."""
        found: dict[bytes, StoredPart] = {}
        left, size = list({item.event.id: None for item in reversed(items)}), _PAGE
        while asked := left[-size:]:
            try:
                conflict = await self._conflict(items[0].stream, asked)
            except (InvalidRequest, AccessDenied):  # the cluster's limits may be lower
                if not (size := len(asked) // 2):
                    break  # the real append reports an error with its line
                continue
            if conflict is None:
                left[-size:], size = [], min(2 * size, _PAGE)
                continue
            if not (begun := {asked[at]: versions for at, *versions in conflict.get("begun", ())}):
                return await self._appends_from(items)
            found |= {
                event_id: StoredPart(first, last, conflict["timestamp_us"])
                for event_id, (first, last) in begun.items()
                if first
            }
            # A response covers one stored append, and the next one is probably of a similar size.
            left[-size:], size = [each for each in asked if each not in begun], min(2 * len(begun), _PAGE)
        return found

    async def _appends_from(self, items: Sequence[Stored]) -> dict[bytes, StoredPart]:
        """A node of release 0.4 answers for one event at a time, and counts to the end of its append."""
        found, at = {}, 0
        while at < len(items):
            if (part := await self.part_from(items[at])) is not None:
                has_version = bool(items[at].version)  # without one, each row may begin a part
                found[items[at].event.id] = part._replace(is_exact=has_version)
                at += part.last - part.first if has_version else 0
            at += 1
        return found

    async def part_from(self, item: Stored) -> StoredPart | None:
        """Ask by an append that cannot succeed whether this event began an append, even a deleted one."""
        try:
            done = await self.retrying(
                self.client.append, item.stream, item.event, NEVER_MET, labels=item.labels, timeout_s=CALL_S
            )
        except EventIdConflict as conflict:
            details = conflict.details
            if "last_version" not in details:
                return None
            first = details.get("first_version") or details["stored"][0][1]
            return StoredPart(first, details["last_version"], details["timestamp_us"])
        except (WrongExpectedVersion, StreamDeleted, InvalidRequest, AccessDenied):
            return None  # the real append reports an error with its line
        return StoredPart(done.streams[0].first_version, done.streams[0].last_version, done.timestamp_us)

    async def append_with(self, stream: str, event_id: bytes) -> int | None:
        """The first position of the append in which this id began a part, even a deleted one. The append
        is in the stream's partition."""
        with suppress(InvalidRequest, AccessDenied):
            return (await self._conflict(stream, [event_id]) or {}).get("first_position")
        return None

    async def is_deleted_id(self, stream: str, event_id: bytes) -> bool:
        """Whether the stream's partition knows this id only as that of a deleted event."""
        if (position := await self.append_with(stream, event_id)) is None:
            return False
        partition, times = partition_of(stream, self.partitions), set[int]()
        read = partial(self.client.read_partition, partition, limit=_PAGE, timeout_s=CALL_S)
        with suppress(AccessDenied):
            while len(times) < 2:  # an append has one time
                page = await self.retrying(read, from_position=position)
                if any(event.id == event_id or not any(event.id) for event in page.events):  # or is hidden
                    return False
                if not position < page.next_from <= page.last_position:
                    break
                position = page.next_from
                times.update(event.timestamp_us for event in page.events)
            return True
        return False

    async def streams(self, prefix: str, narrower: Iterable[str] = ()) -> AsyncGenerator[str, None]:
        """The names with this prefix. If the user may not list them, those with each `narrower` one that
        the user may list."""
        after, listed = "", partial(self.client.list_streams, prefix=prefix, limit=_PAGE, timeout_s=CALL_S)
        try:
            while page := await self.retrying(listed, after=after):
                after = page[-1].stream
                for info in page:
                    yield info.stream
        except AccessDenied:
            for each in narrower:
                async for stream in self.streams(each):
                    yield stream

    async def mark(self, partition: int, name: str) -> Mark:
        mark = await self.retrying(self.client.read_mark, partition, name, timeout_s=CALL_S)
        return Mark(name, mark.position, mark.generation)

    async def move_marks(self, partition: int, marks: tuple[Mark, ...], *, keep_times: bool) -> None:
        """The partition keeps its time if its leader allows that, so that it can still take history."""
        append, request = self.client._append_reserved, AppendRequest((), marks=marks, partition=partition)
        with suppress(MarkRefused):  # a lost attempt has moved them
            try:
                await self.retrying(append, request._replace(timestamp_us=UNDATED_US), CALL_S)
            except (AccessDenied, InvalidRequest):
                if keep_times:
                    raise
                await self.retrying(append, request, CALL_S)

    async def first_known(self, stream: str, ids: Sequence[bytes]) -> int | None:
        """The index of the first of these distinct ids that began an append, even a deleted one."""
        for start in range(0, len(ids), _PAGE):
            end = min(start + _PAGE, len(ids))
            if await self._knows_one(stream, ids[start:end]):
                while (middle := (start + end) // 2) > start:
                    is_before = await self._knows_one(stream, ids[start:middle])
                    start, end = (start, middle) if is_before else (middle, end)
                return start
        return None

    async def _conflict(self, stream: str, ids: Sequence[bytes]) -> dict[str, Any] | None:
        """The details about the earliest append in which one of these distinct ids began a part."""
        parts = tuple(append_part(stream, NewEvent("?", b"0", id=each), NEVER_MET) for each in ids)
        try:
            await self.append(AppendRequest(parts), is_lookup=True)
        except EventIdConflict as conflict:
            return conflict.details
        except (WrongExpectedVersion, StreamDeleted) as unknown:
            if unknown.details.get("keeps_ids"):
                self.with_kept_ids.add(stream)
            return None
        return {}

    async def _knows_one(self, stream: str, ids: Sequence[bytes]) -> bool:
        try:
            return await self._conflict(stream, ids) is not None
        except InvalidRequest:  # the cluster's limits are lower
            if not (half := len(ids) // 2):
                return False
            return await self._knows_one(stream, ids[:half]) or await self._knows_one(stream, ids[half:])

    async def remove(
        self, command: Deletion, head: Head, timestamp_us: int, remembered: Remembered | None = None
    ) -> None:
        """Run a command on a stream that is still at this head, or raise `WrongExpectedVersion`. A command
        for existing versions also runs if the stream has grown, because a busy one always has."""
        try:
            await self._remove(command, 0 if head.deleted_at else head.version, timestamp_us, remembered)
        except WrongExpectedVersion as conflict:
            names_versions = command.operation == "truncate" or command.versions
            if command.skip_to or not names_versions or conflict.details["actual"] <= head.version:
                raise
            await self._remove(command, EXISTS, timestamp_us, remembered)

    async def _remove(
        self, command: Deletion, expected: int, timestamp_us: int, remembered: Remembered | None
    ) -> None:
        command = msgspec.structs.replace(command, expected=expected)
        request = deletion_request(command, new_event_id(), self.partitions)
        request = request._replace(timestamp_us=timestamp_us or None, remembered=remembered)
        if remembered is not None and remembered.parts:
            await self.append(request)
        else:
            await self.retrying(self.client._append_reserved, request, CALL_S)

    async def retrying(
        self,
        call: Callable[_Arguments, Awaitable[_Answer]],
        *given: _Arguments.args,
        **named: _Arguments.kwargs,
    ) -> _Answer:
        """Retry until the cluster responds. An append with an unknown outcome is sent again."""
        while True:
            try:
                answer = await call(*given, **named)
            except (Unavailable, OutcomeUnknown) as error:
                if not self._waits:
                    self._waits = True
                    note(f"allsource: the cluster is unavailable, retrying: {error.message}")
                await asyncio.sleep(_PAUSE_S)
                continue
            self._waits = False
            return answer
