"""The followers of `eventsourcing` applications, for which retention waits as for consumer groups.

An application's events are in the streams `{Bank}/...`. Its follower `Mailer` tracks them with the mark
`{Mailer}/Bank`, in the partition of its own tag. The mark's position is a notification id, which ends with
the tag number of the last event that the follower has handled.

A node can list only the marks of its own replicas. So in a cluster, a follower also sets a mark of that
name once in the partition of its source. Only the name of that mark counts.
"""

import re
from typing import NamedTuple

from allsource.storage.model.cleanup.retention_plan import GroupPosition
from allsource.storage.model.stream_names.groups import scope_of

MARKS = "{"
"""What the names of followers' marks begin with."""
TAG_NUMBERS = 10**11
"""A notification id modulo this is a tag number."""
_MARK = re.compile(r"\{([^{}]+)\}/([^{}]+)")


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

    @property
    def prefix(self) -> str:
        """What the streams of its source begin with."""
        return f"{{{self.source}}}/"

    def at(self, position: int) -> GroupPosition:
        """The follower as a group that has handled its source's partition up to this position."""
        return GroupPosition(self.mark, position, scope_of(self.prefix))
