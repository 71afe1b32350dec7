"""The client's ordered scan: an ordered subscription that ends, and keeps bulk appends packed.

A merge holds pages of every partition. As `Event` objects, they would cost the garbage collector and the
CPU's caches more than the scan itself. The events of a chunk share one timestamp, so the merge can order a
single placeholder for them, and the scan unpacks the chunk when it is due.
"""

from collections.abc import AsyncGenerator, Callable, Sequence
from functools import partial
from itertools import groupby

from allsource.client.calls import Call
from allsource.client.feed import ClientFeed
from allsource.client.unpacking import checked, wanted_of
from allsource.cluster.protocol.subscriptions import Page, span_of
from allsource.common.subscriptions.ordered import OrderedSubscription
from allsource.storage.model.events import BINARY, Event
from allsource.storage.model.queries import checked_partition
from allsource.storage.model.reads.pages import ChunkSlice, PartitionPage, ReadPartition
from allsource.storage.model.reads.subscriptions import EventSource, Selection, Span

_PACKED_MIN = 16
"""Slices with fewer events are unpacked at once."""


class _Placeholder(Event):
    """Stands for a slice's events. It has their timestamp, their last position, and the chunk's size."""

    unpack: Callable[[], list[Event]]


class _PackedFeed(ClientFeed):
    """Supplies the events that a scan wants, with placeholders for large slices."""

    def _span_of(self, page: Page, call: Call, first: int, selection: Selection) -> Span:
        assert isinstance(page, PartitionPage)
        counts = [piece.take for piece in page.slices]
        events = wanted_of(page, call) if max(counts, default=0) < _PACKED_MIN else _packed(page, call)
        return span_of(page, events, first, Selection())._replace(omitted=sum(counts) - len(events))


def _packed(page: PartitionPage, call: Call) -> list[Event]:
    events: list[Event] = []
    for is_large, group in groupby(checked(page, call).slices, lambda piece: piece.take >= _PACKED_MIN):
        if is_large:
            events += [_placeholder(page, piece, call) for piece in group]
        else:
            events += wanted_of(page._replace(slices=tuple(group)), call)
    return events


def _placeholder(page: PartitionPage, piece: ChunkSlice, call: Call) -> _Placeholder:
    last = piece.first_position + piece.skip + piece.take - 1
    event = _Placeholder(
        piece.stream, 0, page.partition, last, piece.timestamp_us, b"", "", piece.chunk.data, b"", BINARY
    )
    event.unpack = partial(wanted_of, page._replace(slices=(piece,)), call)
    return event


class OrderedScan(OrderedSubscription):
    """Reads these partitions (None: all) up to their current ends. `read` has the filters and the page
    size."""

    _follows = False

    def __init__(
        self,
        feed: ClientFeed,
        read: ReadPartition,
        partitions: Sequence[int] | None,
        prefetch_bytes: int | None,
    ) -> None:
        selection = Selection(
            prefix=read.prefixes or read.prefix,
            types=read.types,
            not_types=read.not_types,
            ordered=True,
            since_us=read.since_us,
            until_us=read.until_us,
        )
        packed = feed.among(selection.prefix, _PackedFeed)
        super().__init__(packed, selection, page=read.limit, prefetch_bytes=prefetch_bytes)
        self.counts_all_deleted = True  # a scan reports none, so it need not tell them apart
        self._chosen = partitions

    def _select_sources(self) -> list[EventSource]:
        if self._chosen is None:
            return super()._select_sources()
        count = self._partition_count
        return [EventSource("partition", checked_partition(number, count)) for number in self._chosen]

    def _deliverable(self, source: EventSource, span: Span) -> list[Span]:
        return [span]  # the feed has removed the deletion records

    async def events(self) -> AsyncGenerator[Event]:
        """Open the scan, and iterate over its events."""
        async with self:
            while not self.is_caught_up:
                events = (await self._next_delivery()).events
                if self._reader is not None and self.is_caught_up:
                    events = self._reader.merge.without_later(events)
                for event in events:
                    if type(event) is _Placeholder:
                        for unpacked in event.unpack():
                            yield unpacked
                    else:
                        yield event
