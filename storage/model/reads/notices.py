"""Deletion records as readers see them: hidden by default, or delivered as notices."""

from dataclasses import dataclass
from operator import attrgetter
from typing import Literal

from allsource.storage.model.deletion.deletions import record_of
from allsource.storage.model.events import Event
from allsource.storage.model.partition import DELETIONS, POLICY_STREAM, deletions_stream
from allsource.storage.model.stream_names.prefixes import Prefix
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream

_stream_of = attrgetter("stream")


@dataclass(frozen=True, slots=True)
class Notice:
    """A truncation, deletion or erasure, as a subscription with `notices=True` reports it.

    It describes everything that was removed from the stream so far, so applying it twice is harmless, and
    the newest notice of a stream replaces all earlier ones. The exception is a stream that has had more
    than 1,000 separate ranges of erased versions: `erased` then omits some that earlier notices list.
    """

    operation: Literal["truncate", "delete", "erase"]
    stream: str
    first_version: int
    """The events below this version are deleted."""
    erased: tuple[range, ...]
    """The versions from `first_version` on whose data and metadata are erased."""
    forever: bool
    """Whether the stream can never be reopened."""

    @classmethod
    def of(cls, event: Event) -> Notice | None:
        """The notice that an event holds, or None for an ordinary event."""
        if not is_record(event):
            return None
        command, state = record_of(event.data, event.metadata)
        erased = tuple(range(low, high + 1) for low, high in state.erased)
        return cls(command.operation, command.stream, state.first_version, erased, state.forever)

    def removes(self, version: int) -> bool:
        """Whether the stream's event with this version is deleted or erased."""
        return version < self.first_version or any(version in versions for versions in self.erased)


def subject_of(event: Event) -> str:
    """The stream that a notice is about; empty for an ordinary event."""
    notice = Notice.of(event)
    return "" if notice is None else notice.stream


def is_record(event: Event) -> bool:
    """Whether the event is a deletion record."""
    return event.stream.startswith(DELETIONS)


def loss_in(record: Event, prefix: Prefix) -> Notice | None:
    """The record's notice, if it says that a stream with this prefix has lost events. Snapshots are a
    cache, so their removal is not a loss."""
    notice = Notice.of(record)
    # A stream that still begins at version 1 has all its events, even if some are erased.
    if notice is None or notice.first_version == 1 or not notice.stream.startswith(prefix):
        return None
    return None if is_snapshot_stream(notice.stream) else notice


def only_notices(events: list[Event]) -> list[Event]:
    """Keep ordinary events and notices. Drop the deletion records that concern no user's stream: timer
    barriers (rule 126), and erasures of a group's stored errors (rule 107)."""
    return [
        event
        for event in events
        if not is_record(event) or record_of(event.data, event.metadata)[1].is_notice
    ]


def without_records(events: list[Event], partition: int, partition_count: int) -> list[Event]:
    """A partition's events without deletion records and policies, or `events` itself if it has none."""
    # The control partition is numbered after the data partitions, and has no deletion stream.
    if partition >= partition_count:
        return events
    records = deletions_stream(partition, partition_count)
    hidden = {records, POLICY_STREAM}
    if hidden.isdisjoint(map(_stream_of, events)):
        return events
    return [event for event in events if event.stream not in hidden]
