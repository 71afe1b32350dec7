"""Finds the events of a partition that have a given id.

The index of ids exists to recognize a retry, so it holds only the first id of each part. `ids_page` asks
only that index. `IdLookup` finds any other event by a scan, newest first, of which each page does a bounded
share. The scan compares a part's first id in its head, and searches a chunk's bytes before it decodes them.

A match does not end a page. The reader may not be allowed to see it, and must not learn its position.
"""

from collections.abc import Iterator

from allsource.storage.interface import Storage
from allsource.storage.model.appends.stored_ids import IdsPage, IdsPageBuilder, LookupIds
from allsource.storage.model.chunks import PLAIN, unpack_chunk
from allsource.storage.model.deletion.views import DeletionRecords
from allsource.storage.model.entry import GAP, Entry, LocatedPart, Place, StoredAppend
from allsource.storage.model.lookups import STEP_WORK
from allsource.storage.model.timer_state.timer_scan import finished
from allsource.storage.reading.committed import began_with_kept_ids, was_deleted_by
from allsource.storage.reading.entries import RecentEntries
from allsource.storage.reading.runs import PageBuilder
from allsource.storage.reading.timers import timers_at

WORK_BYTES = 4 << 20
"""The entry memory and unpacked chunks that one page examines. That takes about 10 ms."""
FIRST_PAGES_WORK_BYTES = 8 << 20
"""The same for the first pages of all partitions together, because a search asks for them at once."""
_ENTRIES_AT_ONCE = 256


def ids_page(
    log: Storage,
    entries: RecentEntries,
    request: LookupIds,
    partition: int,
    bound: int,
    window_start_us: int,
) -> IdsPage:
    """The response as of the committed log index `bound`, for as many ids as one step allows. Its indexes
    lack their history. Raises `Corrupt`."""
    page, records = IdsPageBuilder(request, partition), DeletionRecords(log, partition)
    appends: dict[Place, StoredAppend | None] = {}
    fetched: dict[int, Entry] = {}
    for event_id in request.ids:
        place = log.place_of_append(partition, event_id)
        if place is None or place.index > bound:
            page.add(None)
            continue
        if place not in appends:
            if page.is_full or records.lookups.work > STEP_WORK:
                break
            if place.index not in fetched:
                [fetched[place.index]] = entries.at(partition, [place.index])
                records.lookups.charge(fetched[place.index].memory_bytes)
            expiry = was_deleted_by(log, partition, place, window_start_us, records, request.keeps_ids)
            appends[place] = None if finished(expiry) else fetched[place.index].stored(place.ordinal)
        page.add(appends[place])
    has_lost = request.keeps_ids and records.state_at(request.stream, bound)[0].first_version > 1
    found = page.page(has_lost and began_with_kept_ids(log, partition, request.stream, records.lookups))
    if found.may_be_command(request):
        return found.with_command(request, timers_at(log, partition, request.stream, bound)[0].commands)
    return found


class IdLookup:
    """Fills one `page` with the events that have this id, as of the committed log index `bound`. Raises
    `Corrupt`."""

    def __init__(self, log: Storage, page: PageBuilder, partition: int, bound: int, id_: bytes) -> None:
        self._log, self._page, self._partition, self._bound, self._id = log, page, partition, bound, id_
        self._work_left = WORK_BYTES
        self._added: set[int] = set()
        """The positions that the page has, because the scan also meets the event that the index found."""

    def first_page(self, last: int) -> int:
        """Ask the index, and scan the newest events up to position `last`. Returns the same as `scan`."""
        place = self._log.place_of_append(self._partition, self._id)
        if place is not None and place.index <= self._bound:
            [entry] = self._log.entries_at(self._partition, [place.index])
            for located in entry.located_parts():
                if located.part.first_id == self._id and located.part.chunks:
                    self._add(entry, located, 0)
        self._work_left = min(WORK_BYTES, FIRST_PAGES_WORK_BYTES // self._log.partition_count)
        return self.scan(last)

    def scan(self, position: int) -> int:
        """Scan backward from `position`. Returns the next position to examine, or 0 at the beginning."""
        index = self._log.index_of_position(self._partition, position) if position else None
        if index is None:
            return 0
        while position and not self._page.is_full:
            for entry in self._page.fetch(range(index, max(0, index - _ENTRIES_AT_ONCE), -1)):
                position = self._scan_entry(entry, position)
                self._work_left -= entry.memory_bytes  # afterwards, so that a huge entry is examined at all
                if not position or position >= entry.first_position or self._work_left <= 0:
                    return position
                index = entry.first_index - 1
                if entry.kind == GAP:
                    break
        return position

    def _scan_entry(self, entry: Entry, position: int) -> int:
        for located in reversed(entry.located_parts()):
            first = located.first_position
            if first > position or not located.part.chunks:
                continue
            if self._work_left <= 0:
                return position
            for offset in self._offsets(entry, located):
                if first + offset <= position and not self._add(entry, located, offset):
                    return first + offset
            position = first - 1
        return min(position, entry.first_position - 1)

    def _offsets(self, entry: Entry, located: LocatedPart) -> Iterator[int]:
        """The offsets of the part's events with the id, highest first."""
        part = located.part
        if part.count == 1:
            if part.first_id == self._id:
                yield 0
            return
        end = part.count
        for chunk in reversed(entry.chunks(located)):
            end -= chunk.count
            if chunk.codec != PLAIN or self._id in chunk.data:
                self._work_left -= chunk.raw_size
                events = unpack_chunk(chunk)
                yield from (end + at for at in reversed(range(chunk.count)) if events[at][0] == self._id)

    def _add(self, entry: Entry, located: LocatedPart, offset: int) -> bool:
        """Add an event unless it is deleted. False if the page is full."""
        position = located.first_position + offset
        if position not in self._added and not self._page.add(entry, located, offset, offset):
            return False
        self._added.add(position)
        return True
