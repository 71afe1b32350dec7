"""The followers of `eventsourcing` applications, for which retention waits as for consumer groups.

An application's events are in the streams `{Bank}/...`. Its follower `Mailer` tracks them with the mark
`{Mailer}/Bank`, in the partition of its own tag. The mark's position is a notification id, which ends with
the tag number of the last event that the follower has handled.

A node can list only the marks of its own replicas. So in a cluster, a follower also sets a mark of that
name once in the partition of its source. Only the name of that mark counts.
"""

import re
from collections.abc import Collection, Generator
from typing import NamedTuple

from allsource.storage.model.cleanup.pace import UNPACED, Pace
from allsource.storage.model.cleanup.retention_plan import GroupPosition
from allsource.storage.model.cleanup.retention_sizes import RetentionLog
from allsource.storage.model.partition import partition_of_tag
from allsource.storage.model.stream_names.groups import scope_of

MARKS = "{"
"""What the names of followers' marks begin with."""
TAG_NUMBERS = 10**11
"""A notification id modulo this is a tag number."""
_MARK = re.compile(r"\{([^{}]+)\}/([^{}]+)")
_NAMES_AT_ONCE = 128


class Follower(NamedTuple):
    """The application with the tag `tag`, which tracks the one with the tag `source` in `mark`."""

    mark: str
    tag: str
    source: str

    @classmethod
    def of(cls, mark: str) -> Follower | None:
        """None if no follower has a mark of this name."""
        match = _MARK.fullmatch(mark)
        return cls(mark, match[1], match[2]) if match else None

    def at(self, position: int) -> GroupPosition:
        """The follower as a group that has handled its source's partition up to this position."""
        return GroupPosition(self.mark, position, scope_of(f"{{{self.source}}}/"))

    def in_log(self, store: RetentionLog, tracking_id: int) -> GroupPosition:
        """`at` the event with this notification id, or at the last one before it that the log has."""
        partition, number = partition_of_tag(self.source, store.partition_count), tracking_id % TAG_NUMBERS
        rows = (
            store.tag_slices(partition, self.source, number, forward=False, slices_max=1) if number else []
        )
        for row in rows:
            located = store.entries_at(partition, [row.index])[0].located_parts()[row.part]
            return self.at(located.first_position + min(number - row.first_number, row.count - 1))
        return self.at(0)


def followers_in(
    store: RetentionLog, partitions: Collection[int], pace: Pace = UNPACED
) -> Generator[None, None, dict[Follower, int]]:
    """The followers whose marks and sources are in these partitions, each with its source's partition.
    Yields after each short step."""
    found = {}
    for partition in partitions:
        after = ""
        while names := (yield from pace.read(store.mark_names, partition, MARKS, after, _NAMES_AT_ONCE)):
            for follower in filter(None, map(Follower.of, names)):
                home = partition_of_tag(follower.source, store.partition_count)
                if home in partitions and (yield from pace.read(store.tag_head, home, follower.source)):
                    found[follower] = home
            after = names[-1]
            yield
    return found
