"""Validated read arguments, so that they mean the same in every backend.

`EventStreamRepository` builds these queries from its callers' arguments, and a backend executes them. A bad
argument raises `InvalidRequest` before it reaches a backend. Times are microseconds since 1970.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from datetime import datetime
from typing import NamedTuple

from allsource.storage.model.arguments import flag, is_deprecated_zero, whole_number
from allsource.storage.model.partition import (
    EntityId,
    check_beginning,
    check_tag,
    partition_of,
    partition_of_tag,
)
from allsource.storage.model.subscriptions import types_of
from allsource.storage.model.times import as_microseconds

NO_LIMIT = 1 << 62
"""The value of `most` in a query without a limit."""


class StreamRead(NamedTuple):
    """A query for up to `most` events of a stream. It raises `NotFound` if the stream does not exist."""

    stream: str
    partition: int
    start: int | None
    """The version to start at. None means the first, or the newest if `backward`."""
    most: int
    backward: bool
    until_us: int | None
    """Only events of this time or earlier."""

    @classmethod
    def of(
        cls,
        entity_id: str,
        partition_count: int,
        from_version: int | None,
        limit: int | None,
        backward: bool,
        as_of: datetime | None,
    ) -> StreamRead:
        """Validate a caller's arguments and build the query."""
        stream = EntityId(entity_id)
        return cls(
            stream,
            partition_of(stream, partition_count),
            _start_of("from_version", from_version),
            page_size(limit),
            flag("backward", backward),
            _moment(as_of),
        )


class PartitionRead(NamedTuple):
    """Up to `most` events of a partition, by position."""

    partition: int
    start: int | None
    """The position to start at. None means the first, or the newest if `backward`."""
    most: int
    backward: bool
    types: tuple[str, ...] | None
    """Only events of these types. None means all types."""
    since_us: int | None
    """Only events of this time or later."""
    until_us: int | None
    """Only events of this time or earlier."""
    records: bool = False
    """Whether deletion records count as events, as they do for subscriptions."""

    @classmethod
    def of(
        cls,
        partition: int,
        partition_count: int,
        from_position: int | None,
        limit: int | None,
        backward: bool,
        types: Collection[str] | None,
        since: datetime | None,
        until: datetime | None,
    ) -> PartitionRead:
        """Validate a caller's arguments and build the query."""
        return cls(
            checked_partition(partition, partition_count),
            _start_of("from_position", from_position),
            page_size(limit),
            flag("backward", backward),
            checked_types(types),
            _moment(since),
            _moment(until),
        )


class TagRead(NamedTuple):
    """A query for up to `most` events of all streams with a `{tag}`, ordered by tag number."""

    tag: str
    partition: int
    start: int | None
    """The tag number to start at. None means the first, or the newest if `backward`."""
    most: int
    backward: bool
    types: tuple[str, ...] | None
    """Only events of these types. None means all types."""

    @classmethod
    def of(
        cls,
        tag: str,
        partition_count: int,
        from_number: int | None,
        limit: int | None,
        backward: bool,
        types: Collection[str] | None,
    ) -> TagRead:
        """Validate a caller's arguments and build the query."""
        check_tag(tag)
        return cls(
            tag,
            partition_of_tag(tag, partition_count),
            _start_of("from_number", from_number),
            page_size(limit),
            flag("backward", backward),
            checked_types(types),
        )


class StreamsRead(NamedTuple):
    """A query for the metadata of up to `most` streams, in UTF-8 byte order of their names."""

    partition: int | None
    """None merges the streams of all partitions into one order."""
    prefix: str
    after: str
    """Only streams that sort after this name."""
    most: int

    @classmethod
    def of(cls, partition: int | None, prefix: str, after: str, limit: int | None) -> StreamsRead:
        """Validate a caller's arguments and build the query. The partition is already validated."""
        check_beginning(prefix, "prefix")
        check_beginning(after, "after")
        return cls(partition, prefix, after, page_size(limit))


def checked_partition(partition: int, partition_count: int) -> int:
    """Return `partition`. Raises `InvalidRequest` if it is out of range."""
    return whole_number("partition", partition, 0, partition_count - 1)


def checked_types(types: Iterable[str] | None) -> tuple[str, ...] | None:
    """Validate a filter of event types. None matches all types, and an empty list matches none."""
    return None if types is None else types_of("types", types)


def page_size(limit: int | None) -> int:
    """Validate a page size. None means no limit. Raises `InvalidRequest` below 1."""
    if limit is None or is_deprecated_zero(limit, "limit_zero"):
        return NO_LIMIT
    return whole_number("limit", limit)


def _start_of(name: str, value: int | None) -> int | None:
    return None if value is None else whole_number(name, value)


def _moment(time: datetime | None) -> int | None:
    return None if time is None else as_microseconds(time)
