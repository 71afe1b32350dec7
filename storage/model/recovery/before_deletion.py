"""The point just before a user's deletion from one stream, for `restore --before-deletion` (rule 130)."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from allsource.storage.model.deletion.deletions import Deletion, DeletionState, record_in
from allsource.storage.model.entry import EVENTS, Entry, NewAppend, make_entry
from allsource.storage.model.partition import DELETIONS
from allsource.storage.model.recovery.restore_point import Moment
from allsource.storage.model.times import rfc3339


class UserDeletion(NamedTuple):
    """The record of a user's `delete` or `truncate`. Instances sort in the order of the log."""

    timestamp_us: int
    log_index: int
    ordinal: int
    """The number of its append in the log entry."""
    first_version: int
    """The stream's first remaining version after it."""
    operation: str

    @property
    def moment(self) -> Moment:
        """Where its entry is in the log."""
        return Moment(self.timestamp_us, self.log_index)

    def describe(self, stream: str) -> str:
        """What was done, and when."""
        what = "deleted" if self.operation == "delete" else f"truncated before version {self.first_version}"
        return f"{stream!r} was {what} at {rfc3339(self.timestamp_us)}"


def user_deletions(entry: Entry, stream: str) -> Iterator[UserDeletion]:
    """The deletions of a stream's events in a log entry. Raises `Corrupt`."""
    for ordinal, append in enumerate(entry.appends):
        # A deletion record is the first chunk of an append to a deletion stream. It holds the command, and
        # the stream's state after it. A scavenged record has no chunks.
        if append.parts and append.parts[0].stream.startswith(DELETIONS) and append.parts[0].chunks:
            chunks_of_first_part = entry.content(ordinal)[0]
            command, state = record_in(chunks_of_first_part[0])
            if command.stream == stream and is_by_user(command, state):
                yield UserDeletion(
                    entry.timestamp_us, entry.index, ordinal, state.first_version, command.operation
                )


def is_by_user(command: Deletion, state: DeletionState) -> bool:
    """Whether a user has deleted events with this record. A record without an author
    counts as a user's if it may have deleted any (rule 109)."""
    if state.by_user is not None or state.by_retention:
        return bool(state.by_user)
    # A truncation can have deleted events only if the stream now begins exactly where it asked.
    return command.operation == "delete" or (
        command.only_truncates and command.before == state.first_version
    )


def newest_of(deletions: Iterable[UserDeletion]) -> UserDeletion:
    """The newest deletion that has removed events. If several leave the same first version, the later ones
    have removed nothing, so the earliest counts."""
    *earlier, newest = sorted(deletions)
    while earlier and earlier[-1].first_version == newest.first_version:
        newest = earlier.pop()
    return newest


def appends_before(entry: Entry, deletion: UserDeletion, stream: str) -> Entry | None:
    """A copy of the deletion's entry with only the appends before the deletion; None if they have no events
    of the stream. Concurrent appends share an entry, so dropping the whole entry could lose the stream's
    last events. Raises `Corrupt`."""
    appends = entry.appends[: deletion.ordinal]
    if not any(part.stream == stream for append in appends for part in append.parts):
        return None
    return make_entry(
        partition=entry.partition,
        index=entry.index,
        term=entry.term,
        kind=EVENTS,
        first_position=entry.first_position,
        timestamp_us=entry.timestamp_us,
        appends=[
            NewAppend(append, tuple(chunk.data for chunks in entry.content(at) for chunk in chunks))
            for at, append in enumerate(appends)
        ],
        rewritten=True,
    )
