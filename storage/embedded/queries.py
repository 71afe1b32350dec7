"""Validated read arguments, so that they mean the same in every backend.

`EventStreamRepository` builds these queries from its callers' arguments, and a backend executes them. A bad
argument raises `InvalidRequest` before it reaches a backend. Reads of events are those of `model.pages`,
but their `limit` applies to the whole result, which may span pages.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from datetime import datetime
from typing import NamedTuple

from allsource.storage.model.arguments import flag, is_deprecated_zero, whole_number
from allsource.storage.model.packing import new_tuple
from allsource.storage.model.pages import ReadPartition, ReadStream, ReadTag, until_of
from allsource.storage.model.partition import EntityId, check_beginning, check_tag
from allsource.storage.model.subscriptions import types_of
from allsource.storage.model.times import as_microseconds

NO_LIMIT = 1 << 62
"""The limit of a query without one."""


def stream_read(
    stream: str, from_version: int | None, limit: int | None, backward: bool, as_of: datetime | None
) -> ReadStream:
    """Validate a caller's arguments and build the query."""
    name, start = EntityId(stream), _start_of("from_version", from_version)
    most, forward = page_size(limit), not flag("backward", backward)
    return new_tuple(ReadStream, (name, start, most, forward, (), (), _until(as_of), False, "", False))


def partition_read(
    partition: int,
    from_position: int | None,
    limit: int | None,
    backward: bool,
    types: Collection[str] | None,
    since: datetime | None,
    until: datetime | None,
) -> ReadPartition:
    """Like `stream_read`. The partition is already validated."""
    start = _start_of("from_position", from_position)
    most, forward, wanted = _selection(limit, backward, types)
    since_us = 0 if since is None else max(0, as_microseconds(since))
    return ReadPartition(partition, start, most, forward, "", wanted, (), since_us, _until(until))


def tag_read(
    tag: str, from_number: int | None, limit: int | None, backward: bool, types: Collection[str] | None
) -> ReadTag:
    """Like `stream_read`."""
    check_tag(tag)
    return ReadTag(tag, _start_of("from_number", from_number), *_selection(limit, backward, types))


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


def _selection(
    limit: int | None, backward: bool, types: Collection[str] | None
) -> tuple[int, bool, tuple[str, ...]]:
    """A read's `limit`, `forward` and `types`. An empty list matches nothing, like a limit of 0."""
    most, forward, wanted = page_size(limit), not flag("backward", backward), checked_types(types)
    return 0 if wanted == () else most, forward, wanted or ()


def _start_of(name: str, value: int | None) -> int:
    return 0 if value is None else whole_number(name, value)


def _until(time: datetime | None) -> int:
    return 0 if time is None else until_of(as_microseconds(time))
