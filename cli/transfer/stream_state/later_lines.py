"""Looks ahead in an import's input, because a later line can change how an earlier one must be stored.

- An event is stored without its data if a later line erases it. Otherwise subscribers would get the data
  before the erasure is imported.
- For `--undelete`, an event also counts as erased if an undeleted copy of it is erased.
- A deletion must not cancel the timers that are listed after it, which an earlier import may already have
  set.
"""

import re
from bisect import bisect_right, insort
from collections.abc import Iterable, Iterator
from contextlib import suppress

from allsource.cli.event_text.records import Place, Record
from allsource.cli.transfer.export_format.lines import Stored, deletion_in_line, event_key_in, header_in
from allsource.cli.transfer.stream_state.deleted_copies import COPY_KEY_BYTES, may_be_copy
from allsource.cli.transfer.stream_state.deletions import Removal, copy_key
from allsource.cli.transfer.stream_state.timers import timer_in
from allsource.storage.model.deletion.deletions import INTACT, DeletionState
from allsource.storage.model.errors import InvalidRequest

_KEY_WITHIN = 128
"""The key that shows a line's kind, such as "deletion", lies within this many bytes, even after `jq`."""
_is_noted = re.compile(rb'"(?:allsource_export"|deletion":|timer":)').search
_StreamKey = tuple[int, str]
"""The number of an export within the input, and a stream."""


class LaterLines:
    """Pass the input through `noting`, at least once, and then the items to store through `applied`.

    An input may have several exports, and a line affects only its own. With `notes_events`, event lines are
    searched for undeleted copies.
    """

    def __init__(self, *, notes_events: bool) -> None:
        self._notes_events = notes_events
        self._last_versions: dict[_StreamKey, int] = {}
        self._copies: dict[_StreamKey, dict[bytes, set[tuple[int, bytes]]]] = {}
        """By export, stream and `copy_key`: the version and id of each undeleted copy."""
        self._headers: list[Place] = []
        self._erased: dict[_StreamKey, tuple[Place, DeletionState]] = {}
        """By export and stream: the last deletion line, and what all of them erase."""
        self._timers: dict[_StreamKey, dict[bytes, Place]] = {}
        """For the streams in `_erased`, the last line of each timer, by the id of its event."""

    def noting(self, records: Iterable[Record]) -> Iterator[Record]:
        """Yield the records unchanged, and remember what they say. Invalid ones are left to the caller."""
        for record in records:
            if not record.text.startswith(b'{"id":'):  # `export` begins each event's line this way
                if _is_noted(record.text, 0, _KEY_WITHIN):
                    with suppress(InvalidRequest):
                        self._note(record)
            elif self._notes_events and (event := event_key_in(record.text)):
                self._note_event(record.place, *event)
            yield record

    def _note_event(self, place: Place, stream: str, version: int, event_id: bytes) -> None:
        key = self._key(stream, place)
        self._last_versions[key] = max(version, self._last_versions.get(key, 0))
        if may_be_copy(event_id, version):
            copies = self._copies.setdefault(key, {})
            copies.setdefault(event_id[:COPY_KEY_BYTES], set()).add((version, event_id))

    def has_erased_copy(self, item: Stored, erased: DeletionState) -> bool:
        """Whether the export has an undeleted copy of this event, or a copy of a copy, at an `erased`
        version."""
        copies = self._copies.get(self._key(item.stream, item.place))
        pending = {(item.version, item.event.id)}
        while copies and pending:
            oldest_version, oldest_id = min(pending)
            pending.remove((oldest_version, oldest_id))
            # Follow the later copies of this event and, if it is a copy itself, those of its original.
            for key in (copy_key(item.stream, oldest_id), oldest_id[:COPY_KEY_BYTES]):
                pending.update((at, id_) for at, id_ in copies.get(key, ()) if at > oldest_version)
            # `blanks(low, high)` says whether a version in that range is erased or deleted.
            if any(erased.blanks(version, version) for version, _ in pending):
                return True
        return False

    def last_version(self, item: Stored) -> int:
        """The last version of the event's stream that its export is known to have."""
        return self._last_versions.get(self._key(item.stream, item.place), item.version)

    def _note(self, record: Record) -> None:
        """Remember a header, a deletion or a timer."""
        text, place = record.text, record.place
        start = text[:_KEY_WITHIN]
        if b'"allsource_export"' in start and place not in self._headers and header_in(text):
            insort(self._headers, place)
        elif b'"deletion":' in start:
            line = deletion_in_line(text)
            key = self._key(line.stream, place)
            last_deletion, erased = self._erased.get(key, (place, INTACT))
            self._erased[key] = max(last_deletion, place), erased.with_erased(line.erased)
        elif b'"timer":' in start and self._erased:
            timer = timer_in(record)
            if (key := self._key(timer.stream, place)) in self._erased:
                places = self._timers.setdefault(key, {})
                places[timer.event.id] = max(place, places.get(timer.event.id, place))

    def _key(self, stream: str, place: Place) -> _StreamKey:
        return bisect_right(self._headers, place), stream

    def applied(self, items: list[Stored | Removal]) -> list[Stored | Removal]:
        """The items to store: events without erased data, and deletions with the timers that they must
        spare."""
        return list(map(self._applied, items)) if self._erased else items

    def _applied(self, item: Stored | Removal) -> Stored | Removal:
        key = self._key(item.stream, item.place)
        if isinstance(item, Removal):
            timers = self._timers.get(key, {})
            return item._replace(later_timers=frozenset(id_ for id_ in timers if timers[id_] > item.place))
        last_deletion, erased = self._erased.get(key, (item.place, INTACT))
        # Does a later line erase the event? Its version is 0 if its own line has none.
        if item.version and item.place < last_deletion and erased.blanks(item.version, item.version):
            return item.erased()
        return item.erased() if self.has_erased_copy(item, erased) else item
