"""`EventStream`: one stream as an aggregate, independent of storage.

Versions count from 1 without gaps. `current_version` is the newest version in this object, and `watermark`
the newest that is durably stored. The events between them are `pending`. A repository's `save_stream`
appends them with the watermark as the expected version, so a stale object is rejected, never merged.

A stream that was truncated, or deleted and reopened, holds the events from `first_version` on. An object
that reopens a deleted stream counts from 1 until it is saved, and then takes the stored versions.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from allsource.storage.model.arguments import whole_number
from allsource.storage.model.errors import InvalidRequest, WrongExpectedVersion
from allsource.storage.model.events import Event, NewEvent
from allsource.storage.model.expected import ExpectedVersion, is_met, parse_expected, show_expected
from allsource.storage.model.partition import PARTITION_COUNT, EntityId, PartitionKey
from allsource.storage.model.printable import pluralize


class VersionedEvent(NamedTuple):
    """An event and its version. `stored` is the stored event, or None while it is pending."""

    version: int
    event: NewEvent
    stored: Event | None


class EventStream:
    """A stream's stored and pending events. Each task or thread must load its own instance."""

    def __init__(self, entity_id: str, *, partition_count: int = PARTITION_COUNT) -> None:
        """Create an empty stream. Raises `InvalidRequest` for an invalid id."""
        self._entity_id = EntityId(entity_id)
        self._partition_key = PartitionKey.from_entity_id(self._entity_id, partition_count)
        self._events: list[VersionedEvent] = []
        self._deleted = 0
        """The number of versions before the first of `_events`."""
        self._watermark = 0
        self._expected: ExpectedVersion | None = None

    @classmethod
    def reconstruct(
        cls,
        entity_id: str,
        events: Sequence[Event],
        *,
        current_version: int,
        watermark: int,
        expected_version: str | int | None = None,
        partition_count: int = PARTITION_COUNT,
        first_version: int = 1,
    ) -> EventStream:
        """Rebuild a stream from stored events, and validate them.

        Raises `InvalidRequest` if the watermark exceeds the version, the number of events differs from the
        version, the versions do not count up from `first_version`, or an event belongs to another stream.
        """
        stream = cls(entity_id, partition_count=partition_count)
        stream._deleted = deleted = whole_number("first_version", first_version) - 1
        if not deleted <= watermark <= current_version:
            raise InvalidRequest(
                f"watermark {watermark} is not between {deleted} and the version {current_version}"
            )
        if len(events) != current_version - deleted:
            raise InvalidRequest(
                f"{pluralize(len(events), 'event')} for a stream at version {current_version}"
            )
        for version, event in enumerate(events, first_version):
            if event.version != version or event.stream != entity_id:
                raise InvalidRequest(
                    f"event {version} of stream {entity_id!r} claims to be {event.stream!r}/{event.version}"
                )
            stored = event if version <= watermark else None
            stream._events.append(VersionedEvent(version, NewEvent.again(event), stored))
        stream._watermark = watermark
        if expected_version is not None:
            stream.expect_version(expected_version)
        return stream

    # -- state

    @property
    def entity_id(self) -> EntityId:
        return self._entity_id

    @property
    def partition_key(self) -> PartitionKey:
        return self._partition_key

    @property
    def first_version(self) -> int:
        """The version at which the stream begins. The events below it are deleted."""
        return self._deleted + 1

    @property
    def current_version(self) -> int:
        """The version of the newest event, pending ones included; 0 if it never had one."""
        return self._deleted + len(self._events)

    @property
    def watermark(self) -> int:
        """The version up to which all events are durably stored."""
        return self._watermark

    @property
    def pending(self) -> list[NewEvent]:
        """The events after the watermark, in order."""
        return [item.event for item in self._events[self._watermark - self._deleted :]]

    def events_from(self, version: int) -> list[VersionedEvent]:
        """The remaining events from this version on; none for 0 or for a version past the end."""
        return self._events[max(0, version - self.first_version) :] if version >= 1 else []

    def is_gapless(self) -> bool:
        """Whether the versions are consecutive, and everything up to the watermark is stored."""
        return all(
            item.version == version and (item.stored is not None) == (version <= self._watermark)
            for version, item in enumerate(self._events, self.first_version)
        )

    # -- changes

    @property
    def expected_version(self) -> str | int | None:
        """What the next append expects, None if nothing."""
        return None if self._expected is None else show_expected(self._expected)

    def expect_version(self, expected: str | int) -> None:
        """Set the expected version of the *next* append: "any", "no_stream", "exists" or a number.

        A successful append clears the expectation. A failed one keeps it.
        """
        self._expected = parse_expected(expected)

    def clear_expected_version(self) -> None:
        """Expect nothing."""
        self._expected = None

    def append_event(self, event: NewEvent) -> int:
        """Add a pending event and return its version; raises `WrongExpectedVersion`."""
        if self._expected is not None and not is_met(self._expected, self.current_version):
            raise WrongExpectedVersion(self._entity_id, show_expected(self._expected), self.current_version)
        self._expected = None
        version = self.current_version + 1
        self._events.append(VersionedEvent(version, event, None))
        return version

    def committed(self, stored: Iterable[Event]) -> None:
        """Advance the watermark past `stored`, which must be the oldest pending events.

        Raises `InvalidRequest` and changes nothing if they are not.
        """
        confirmed = []
        for version, event in enumerate(stored, self._watermark + 1):
            if version > self.current_version or event.version != version:
                raise InvalidRequest(
                    f"stream {self._entity_id!r}: version {event.version} was stored, but the watermark"
                    f" is {self._watermark} and the newest version {self.current_version}"
                )
            own = self._events[version - self.first_version].event
            if own.id != event.id:
                raise InvalidRequest(
                    f"stream {self._entity_id!r}: another event was stored at version {version}"
                )
            confirmed.append(VersionedEvent(version, own, event))
        at = self._watermark - self._deleted
        self._events[at : at + len(confirmed)] = confirmed
        self._watermark += len(confirmed)

    def saved(self, first: int, last: int, stored: Sequence[Event]) -> None:
        """Like `committed`, for the oldest pending events, which received the versions `first` to `last`.

        They may have reopened a deleted stream. `stored` lacks those that were deleted since.
        """
        # The first save has reopened a deleted stream, so renumber the events from `first`.
        if not self._watermark and first > 1:
            self._events = [item._replace(version=at) for at, item in enumerate(self._events, first)]
            self._deleted = self._watermark = first - 1
        # `stored` ends at version `last`. Drop any saved events before it, which are already deleted.
        deleted = last - len(stored)
        if deleted >= first:
            del self._events[: deleted - self._deleted]
            self._deleted = self._watermark = deleted
        self.committed(stored)

    def __len__(self) -> int:
        return len(self._events)

    def __repr__(self) -> str:
        return (
            f"<EventStream {self._entity_id!r} {self._partition_key}"
            f" version {self.current_version}, watermark {self._watermark}>"
        )
