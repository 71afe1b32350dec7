"""The results of reads: a page of events, and where the next page starts."""

from __future__ import annotations

from dataclasses import dataclass

from allsource.storage.model.answers import StreamInfo
from allsource.storage.model.events import Event


@dataclass(frozen=True, slots=True)
class StreamEvents:
    """A page of a stream, in reading order. `next_from` is 0 if there is no next page. `deleted` counts
    the deleted events that the page passed over."""

    info: StreamInfo
    events: list[Event]
    next_from: int
    deleted: int = 0

    @property
    def first_version(self) -> int:
        """The version at which the stream began when it was read."""
        return self.info.first_version

    @property
    def current_version(self) -> int:
        """The stream's version when it was read."""
        return self.info.current_version


@dataclass(frozen=True, slots=True)
class TagEvents:
    """A page of a tag, in reading order. `last_number` is the tag's newest number at the time of the read,
    for `expected_tag`. `next_from` is 0 if there is no next page. `deleted` is as in `StreamEvents`."""

    tag: str
    partition: int
    events: list[Event]
    last_number: int
    next_from: int
    deleted: int = 0


@dataclass(frozen=True, slots=True)
class PartitionEvents:
    """A page of a partition, by position. At the end, `next_from` is `last_position` + 1. Reading backward,
    it is 0 at the beginning. `deleted` is as in `StreamEvents`."""

    partition: int
    events: list[Event]
    last_position: int
    next_from: int
    deleted: int = 0
