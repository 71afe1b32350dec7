"""What a namespace's size no longer counts, but a replica's log still holds (rule 160).

The bytes are noted under the index of the entry that has made them obsolete, and under what they wait for.
A finished run of scavenging says how far it has come for each of those, and the notes up to there go. Every
note ends that way, so an error in one cannot hold a team back for good.
"""

from itertools import pairwise
from typing import NamedTuple

import msgspec

from allsource.storage.model.deletion.deletions import DeletionState
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream

NOTES_MAX = 16
"""For each of the three causes. Merging notes delays the end of less than a seventh of their bytes."""

type Notes = dict[int, int]
"""Bytes by log index."""


class Scavenged(NamedTuple):
    """The log indexes up to which a run has removed each kind of `WaitingBytes`."""

    for_round: int
    for_backup: int
    for_window: int


class WaitingBytes(msgspec.Struct, array_like=True):
    """Those of one prefix in one replica."""

    for_round: Notes = {}
    """Events that the next round of scavenging clears."""
    for_backup: Notes = {}
    """Events that may have to wait for a backup (rule 117)."""
    for_window: Notes = {}
    """Superseded timer records (rule 125)."""

    def __bool__(self) -> bool:
        return bool(self.for_round or self.for_backup or self.for_window)

    @property
    def total(self) -> int:
        return sum(self.for_round.values()) + sum(self.for_backup.values()) + sum(self.for_window.values())

    def of_events(self, stream: str, cleared: DeletionState, now: DeletionState) -> Notes:
        """The notes for a stream's removed events. They wait for a backup if a user has deleted any since
        the state up to which the stream is `cleared`."""
        by_user = (now.expired_from or now.first_version) > cleared.first_version
        return self.for_backup if by_user and not is_snapshot_stream(stream) else self.for_round

    def release(self, scavenged: Scavenged) -> int:
        """Forget what a run has removed, and return its bytes."""
        kinds = zip(msgspec.structs.astuple(self), scavenged, strict=True)
        return sum([notes.pop(index) for notes, last in kinds for index in list(notes) if index <= last])


def note(notes: Notes, index: int, size: int) -> None:
    """Add bytes. Of too many notes, the two smallest neighbours become one, with the later index."""
    if size > 0:
        notes[index] = notes.get(index, 0) + size
        if len(notes) > NOTES_MAX:
            earlier, later = min(pairwise(sorted(notes)), key=lambda pair: notes[pair[0]] + notes[pair[1]])
            notes[later] += notes.pop(earlier)
