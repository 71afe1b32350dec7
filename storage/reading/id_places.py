"""Locates the append that has an id of a caller, also within a run (`model.id_runs`)."""

from allsource.storage.interface import Storage
from allsource.storage.model.entry import Place
from allsource.storage.model.id_runs import anchors_of, is_later_in_run, length_of_run
from allsource.storage.model.lookups import Lookups

_LENGTHS_MAX = 64


class IdPlaces:
    """The ids of one partition. Call `clear` if its log may have been truncated."""

    __slots__ = ("_lengths", "_log", "_lookups", "_partition")

    def __init__(self, log: Storage, partition: int, lookups: Lookups) -> None:
        self._log, self._partition, self._lookups = log, partition, lookups
        self._lengths: dict[tuple[bytes, Place], int] = {}
        """The last results of `length_of_run`, because neighbouring ids have the same anchors."""

    def place_of(self, event_id: bytes) -> Place | None:
        """The newest append in which the id begins a part or lies in a run. Raises `Corrupt` or
        `LimitReached`."""
        log, partition = self._log, self._partition
        newest = log.place_of_append(partition, event_id)
        for anchor in anchors_of(event_id) if log.has_format_6 else ():
            place = log.place_of_append(partition, anchor)
            if place is None or (newest is not None and place <= newest):
                continue
            if is_later_in_run(anchor, self._length(anchor, place), event_id):
                newest = place
        return newest

    def _length(self, anchor: bytes, place: Place) -> int:
        length = self._lengths.get((anchor, place))
        if length is None:
            if len(self._lengths) >= _LENGTHS_MAX:
                self.clear()
            append = self._lookups.entry(place.index).appends[place.ordinal]
            length = self._lengths[anchor, place] = length_of_run(append, anchor)
        return length

    def clear(self) -> None:
        self._lengths.clear()
