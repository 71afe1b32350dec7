"""Caches the last page read from each stream, to speed up the next read of that stream.

An application reads an aggregate's stream before each decision: from the same version as last time, with an
event or two more at the end. Most of the cost is finding each append again, in the index and in its entry.
So a page starts with the slices of the previous page, and looks up only what is new. If nothing is new, the
response also reuses their encoding.

Invariant: the cache does not change a page, unless the page's work limit would have ended it early. Only
committed events of streams without deletions are cached, and they never change. A page is cached only if it
ends at a chunk boundary, where the next slice would start anyway.
"""

from __future__ import annotations

from allsource.storage.model.pages import CachedSlices, ChunkSlice
from allsource.storage.model.recent import Doorkeeper, Recent
from allsource.storage.model.structs import NativeStruct
from allsource.storage.reading.runs import PageBuilder, StreamAxis

BYTES_MAX = 8 << 20
"""Memory for each of the cache's two generations, shared by all streams of a node."""
_PAGE_SHARE = 32
"""A page larger than 1/32 of a generation is not cached."""
_SLICE_BYTES = 900
"""Approximate memory of a slice without its events, assuming the longest possible stream name."""


class _CachedPage(NativeStruct, frozen=True):
    """A cached page: the slices of `count` events from `first_version` on, which take `size` bytes of a
    page."""

    first_version: int
    count: int
    size: int
    slices: CachedSlices
    memory_bytes: int


class Rereads:
    """The last unfiltered forward page of each recently read stream."""

    def __init__(self, bytes_max: int = BYTES_MAX) -> None:
        self._shown: Recent[str, _CachedPage] = Recent(bytes_max, _size_of)
        self._admission: Doorkeeper[str] = Doorkeeper(bytes_max)
        self._page_bytes_max = bytes_max // _PAGE_SHARE

    def exactly(self, stream: str, first: int, count: int) -> CachedSlices | None:
        """The cached slices, if they hold exactly `count` events from version `first` on."""
        shown = self._shown[stream]
        if shown is None or shown.first_version != first or shown.count != count:
            return None
        return shown.slices

    def forward(self, page: PageBuilder, axis: StreamAxis, first: int, last: int) -> int:
        """Like `page.forward`, using the cache. The page must be empty and unfiltered."""
        events_left, bytes_left = page.events_left, page.bytes_left
        shown, known = self._shown[axis.name], 0
        if (
            shown is not None
            and shown.first_version == first
            and first + shown.count - 1 <= last
            and page.take_over(shown.slices, shown.count, shown.size)
        ):
            known = shown.count
        next_from = page.forward(axis, first + known, last)
        count = events_left - page.events_left
        if count > known and not page.deleted and _ends_with_its_chunk(page.slices[-1]):
            size = bytes_left - page.bytes_left
            memory = 2 * size + _SLICE_BYTES * (len(page.slices) + 1)  # the chunks, and their encoding
            if memory <= self._page_bytes_max and (known or self._admission.admits(axis.name, memory)):
                self._shown.put(
                    axis.name, _CachedPage(first, count, size, CachedSlices(page.slices), memory)
                )
        return next_from


def _ends_with_its_chunk(piece: ChunkSlice) -> bool:
    return piece.skip + piece.take == piece.chunk.count


def _size_of(page: _CachedPage) -> int:
    return page.memory_bytes
