"""Reads by label: the request of `find`, its pages, and their merge across partitions.

A search for `customer:7` asks every partition. One returns events of 10:00 and 10:09, and another says that
its next page has nothing before 10:05. The merge delivers the first event, and holds the second back until
no later page can precede it. A page can state such a bound because a partition's timestamps never decrease.

The order is by timestamp, partition and number: the position, or the tag number if one tag is searched.

A read of a tag with a query (`pages.ReadTag`) uses the same engine, and its pages are unpacked in the same
way (`Found`).
"""

import re
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from operator import itemgetter
from typing import TYPE_CHECKING, NamedTuple, Never

from allsource.storage.model.deletion.erasure_scope import ErasureScope
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event
from allsource.storage.model.labels import Labels, Match
from allsource.storage.model.packing import Natural, new_tuple
from allsource.storage.model.partition import partition_of_tag, tag_of
from allsource.storage.model.reads.matching import matches
from allsource.storage.model.reads.pages import (
    ReadTag,
    SliceLabels,
    Slices,
    TagPage,
    Types,
    events_in,
    of_types,
)

_PAGE_MARGIN = 16
"""The first request to each partition asks for twice its even share of the events, plus this many."""
CURSOR = re.compile(r"([0-9]{1,18})-([0-9]{1,5})-([0-9]{1,18})")


class Scope(NamedTuple):
    """The streams that a user may read: by their names, by their tags, or by prefixes of either."""

    streams: tuple[str, ...]
    stream_prefixes: tuple[str, ...]
    tags: tuple[str, ...]
    tag_prefixes: tuple[str, ...]

    def covers(self, stream: str) -> bool:
        """Whether the user may read the stream's events."""
        if stream.startswith(self.stream_prefixes) or stream in self.streams:
            return True
        tag = tag_of(stream)
        return tag != "" and (tag.startswith(self.tag_prefixes) or tag in self.tags)


class FindEvents(NamedTuple):
    """Read a partition's events that have all the `labels`, by position. With a `tag`, which must be one of
    this partition, read only its events, by tag number.

    The node that authenticates the user sets `scope`, so that events which the user may not read do not
    count towards the limit. A `from_number`, `since_us` or `until_us` of 0 sets no bound. With `local`, any
    replica can respond, once it has the append that the consistency `token` names.
    """

    partition: Natural
    labels: Labels
    tag: str = ""
    from_number: Natural = 0
    limit: Natural = 100
    forward: bool = True
    types: Types = ()
    not_types: Types = ()
    since_us: Natural = 0
    until_us: Natural = 0
    local: bool = False
    token: str = ""
    scope: Scope | None = None

    @property
    def query(self) -> tuple[Match, ...]:
        """What the events must match. Whoever builds or decodes the request validates the names."""
        return (new_tuple(Match, (self.labels, self.types)),)


class FoundPage(NamedTuple):
    """A page of `FindEvents`. `slices` has the packed events, including erased ones and other types.

    `last_number` is the newest committed position or tag number. `next_from` is 0 at the end. Otherwise no
    event of a later page precedes the time `next_us` in reading order. `is_restricted` says that the
    request had a scope. `erasable` is what an erasure by label covers, if not the whole store.
    """

    partition: Natural
    last_number: Natural
    next_from: Natural
    next_us: Natural
    forward: bool
    slices: Slices
    labels: SliceLabels
    is_restricted: bool
    erasable: ErasureScope | None = None

    def events(self) -> list[Event]:
        """The events of its slices in reading order."""
        return events_in(self.slices, self.partition, self.forward, self.labels)


type Search = FindEvents | ReadTag
"""A read by label. A `ReadTag` must have a query."""


class Found(NamedTuple):
    """The matching events of one page of a search. The other fields are as in `FoundPage`."""

    events: list[Event]
    last_number: int
    next_from: int
    next_us: int = 0
    is_restricted: bool = False
    history: int | None = None
    """For a read of a tag, the id of the log's history, which a restore changes."""
    erasable: ErasureScope | None = None

    @classmethod
    def of(cls, search: Search, page: FoundPage | TagPage, events: list[Event]) -> Found:
        """The result of a page that holds these events."""
        wanted = matching_events(search, events)
        if isinstance(page, TagPage):
            return cls(wanted, page.last_number, page.next_from, history=page.history)
        return cls(
            wanted, page.last_number, page.next_from, page.next_us, page.is_restricted, None, page.erasable
        )


def matching_events(search: Search, events: list[Event]) -> list[Event]:
    """Apply a search to a page's events. A page may contain others, because chunks are sent as stored."""
    query = search.query or ()
    return [
        event
        for event in of_types(events, search.types, search.not_types)
        if not event.erased and matches(query, event.labels, event.type)
    ]


def seen_up_to(read: ReadTag, last_number: int, next_from: int) -> int:
    """The highest tag number that a page has covered. A condition with a higher `after` would ignore events
    that the reader has not seen."""
    if read.forward:
        return min(next_from - 1, last_number) if next_from else last_number
    return min(read.from_number or last_number, last_number)


class TagEventList(list[Event]):
    """The events of a repository's `read_tag`. After a read with a query, it also has the attributes of a
    client's `TagEvents`, so that the same code works with both."""

    last_number: int
    """The `after` for a condition. Only a read with a query sets it."""
    history: int | None
    """The `history` for a condition. Only a read with a query sets it."""
    next_from: int
    """Where the next page starts, or 0 at the end. Only a read with a query sets it."""

    @property
    def events(self) -> list[Event]:
        """The list itself."""
        return self

    if not TYPE_CHECKING:  # a type checker would accept any attribute

        def __getattr__(self, name: str) -> Never:
            hint = "; pass query=, which may be Match()" if name in TagEventList.__annotations__ else ""
            raise AttributeError(f"this result of read_tag has no attribute {name!r}{hint}")


class FindCursor(NamedTuple):
    """A place in the order of `find`. A search resumes at it, inclusively."""

    time_us: int
    partition: int
    number: int

    def __str__(self) -> str:
        return f"{self.time_us}-{self.partition}-{self.number}"

    @classmethod
    def parse(cls, text: str) -> FindCursor:
        """Read the result of `str`. Raises `InvalidRequest`."""
        match = CURSOR.fullmatch(text)
        if match is None:
            raise InvalidRequest(f"cursor {text[:60]!r} is not one that a search by label returned")
        return cls(int(match[1]), int(match[2]), int(match[3]))


type _Key = tuple[int, int, int]
"""A `FindCursor`, negated for a backward search, so that keys always ascend."""


class MergedFind:
    """One `find` in progress. Send all of `questions`, pass each result to `answered`, and call `take`.

    `first` is the template of the requests. Its `limit` is the most events to deliver, and `page` the most
    to request at once. A partition is read up to the end that its first page reported.
    """

    def __init__(
        self, first: FindEvents, partition_count: int, page: int, cursor: FindCursor | None = None
    ) -> None:
        self.is_restricted = False
        """Whether the user's grants have excluded streams from the search."""
        self.erasable: set[ErasureScope | None] = set()
        """That of each page. They differ if the grants have changed during the search."""
        self._remaining = first.limit
        self._page = page
        self._sign = 1 if first.forward else -1
        self._has_tag = first.tag != ""
        self._start = None if cursor is None else self._key(*cursor)
        partitions: Sequence[int] = range(partition_count)
        if first.tag:
            partitions = [partition_of_tag(first.tag, partition_count)]
        wanted = min(first.limit, page)
        share = min(wanted, 2 * wanted // len(partitions) + _PAGE_MARGIN)
        self._next = {
            partition: _resumed(first._replace(partition=partition, limit=share), cursor)
            for partition in partitions
        }
        """The next request for each partition that may have more events."""
        self._bounds: dict[int, _Key] = {}
        """For each unfinished partition that has responded, the lowest key that its later pages can
        have."""
        self._ends: dict[int, int] = {}
        """For each partition, the `last_number` of its first page."""
        self._waiting: list[tuple[_Key, Event]] = []
        """Fetched events that an event of a later page may precede."""
        self._waiting_counts = dict.fromkeys(partitions, 0)

    def questions(self) -> list[FindEvents]:
        """The requests to send now; empty when the search is complete or has reached its limit."""
        if not self._remaining:
            return []
        # A partition is asked again only once all its fetched events are delivered.
        return [read for partition, read in self._next.items() if not self._waiting_counts[partition]]

    def answered(self, read: FindEvents, found: Found) -> None:
        """Add the result of one of the `questions`."""
        partition = read.partition
        self.is_restricted |= found.is_restricted
        self.erasable.add(found.erasable)
        for event in found.events:
            key = self._key(event.timestamp_us, partition, self._number_of(event))
            if self._start is None or key >= self._start:
                self._waiting.append((key, event))
                self._waiting_counts[partition] += 1
        end = self._ends.setdefault(partition, found.last_number)
        if 0 < found.next_from <= end:
            limit = min(2 * read.limit, self._page, self._remaining)
            self._next[partition] = read._replace(from_number=found.next_from, limit=limit)
            self._bounds[partition] = self._key(found.next_us, partition, found.next_from)
        else:
            del self._next[partition]
            self._bounds.pop(partition, None)

    def take(self) -> list[Event]:
        """Remove and return the events that come next. All `questions` must have been answered."""
        waiting = self._waiting
        waiting.sort(key=itemgetter(0))
        bound = min(self._bounds.values(), default=None)
        count = len(waiting) if bound is None else bisect_left(waiting, bound, key=itemgetter(0))
        events = [event for _, event in waiting[: min(count, self._remaining)]]
        del waiting[: len(events)]
        self._remaining -= len(events)
        for event in events:
            self._waiting_counts[event.partition] -= 1
        return events

    @property
    def cursor(self) -> FindCursor | None:
        """Where another search continues after the last `take`. None if no event is left."""
        keys: Iterable[_Key] = [*self._bounds.values(), *(key for key, _ in self._waiting[:1])]
        key = min(keys, default=None)
        if key is None:
            return None
        if self._start is not None:
            key = max(key, self._start)
        return FindCursor(*self._key(*key))  # applying `_key` again undoes its negation

    def _number_of(self, event: Event) -> int:
        return event.tag_number if self._has_tag else event.position

    def _key(self, time_us: int, partition: int, number: int) -> _Key:
        return self._sign * time_us, self._sign * partition, self._sign * number


def _resumed(read: FindEvents, cursor: FindCursor | None) -> FindEvents:
    """The read of one partition from the cursor on."""
    if cursor is None:
        return read
    time_us, partition, number = cursor
    if read.partition == partition:
        return read._replace(from_number=number)
    # Equal times are ordered by partition, so the partitions that come earlier are past the cursor's time.
    if read.forward:
        since_us = time_us + 1 if read.partition < partition else time_us
        return read._replace(since_us=max(read.since_us, since_us))
    until_us = max(1, time_us - 1 if read.partition > partition else time_us)  # 0 would mean no bound
    return read._replace(until_us=min(read.until_us or until_us, until_us))
