"""Names that belong to a consumer group: its streams, its marks, and what their events say.

A group's own stream says that there is the group, and whether it is paused. Beside it the group has a
stream in each partition for events that are set aside: in the same partition as those, so that one append
can put an event there and move the group's mark past it.
"""

from __future__ import annotations

from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.partition import GROUPS, check_name, partition_of

NAME_BYTES_MAX = 64
_MARKS = "group/"
"""What the names of groups' marks begin with."""

CREATED, PAUSED, RESUMED, DELETED = "GroupCreated", "GroupPaused", "GroupResumed", "GroupDeleted"
"""Types of events in a group's own stream; the newest one counts."""
PARKED, REPLAYED, REPLAY_ASKED, REPLAY_BEGUN = "EventParked", "EventReplayed", "ReplayAsked", "ReplayBegun"
"""Types of events in a group's streams for what it has set aside. A replay that was begun and has no end
may have ended its process: it is begun again when somebody asks for it. `DELETED` stands there too."""


_TYPES = frozenset((CREATED, PAUSED, RESUMED, DELETED, PARKED, REPLAYED, REPLAY_ASKED, REPLAY_BEGUN))


def is_group_event(stream: str, event_type: str) -> bool:
    """Whether a consumer group wrote this event about itself. In log format 1, applications could use any
    stream name, so the name alone does not decide it."""
    return stream.startswith(GROUPS) and event_type in _TYPES


def group_exists(newest_type: str) -> bool:
    """Whether a group exists, given the type of the newest event in its own stream. An application's stream
    from log format 1 may have the same name."""
    return newest_type in (CREATED, PAUSED, RESUMED)


def check_group(name: object) -> None:
    """Raise `InvalidRequest` unless a group may have this name."""
    check_name(name, "a group's name")
    assert isinstance(name, str)
    if len(name.encode()) > NAME_BYTES_MAX or "/" in name or "{" in name:
        raise InvalidRequest(
            f"a group's name has at most {NAME_BYTES_MAX} bytes of UTF-8, no slash and no brace: {name!r}"
        )


def stream_of_group(name: str) -> str:
    """The group's own stream."""
    return f"{GROUPS}{name}"


def group_of_stream(stream: str) -> str:
    """Whose own stream it is; empty for any other stream."""
    name = stream.removeprefix(GROUPS)
    return name if len(name) < len(stream) and "/" not in name else ""


def group_behind(stream: str) -> str:
    """The group that a stream belongs to, its own or one for what it has set aside; empty for any other."""
    return stream[len(GROUPS) :].partition("/")[0] if stream.startswith(GROUPS) else ""


def mark_of_group(name: str) -> str:
    """The mark of each partition up to which the group has handled it."""
    return f"{_MARKS}{name}"


def owner_of_mark(mark: str) -> str:
    """The group that moves a mark; of a mark that is no group's, its own name."""
    return mark[len(_MARKS) :].partition("/")[0] if mark.startswith(_MARKS) else mark


def attempts_mark(name: str) -> str:
    """The mark that counts how often events were begun in vain, and where."""
    return f"{_MARKS}{name}/attempts"


def parking_mark(name: str) -> str:
    """The mark that counts what a claim has set aside and replayed. It keeps those from doing so who have
    lost the partition."""
    return f"{_MARKS}{name}/parking"


def claim_mark(name: str) -> str:
    """The mark that each claim sets to position 0 of its generation. A mark cannot be set twice to the same
    value, so only one claim gets a generation."""
    return f"{_MARKS}{name}/claim"


def deleted_mark(name: str) -> str:
    """The mark whose position is the last generation in which the group had no place: it was deleted then,
    or claimed by a member that had still to find out where to begin."""
    return f"{_MARKS}{name}/deleted"


def parked_stream(name: str, partition: int, partitions: int) -> str:
    """The stream of a partition for what the group has set aside: the first of its names that is there."""
    number = 0
    while partition_of(stream := f"{GROUPS}{name}/parked/{number}", partitions) != partition:
        number += 1
    return stream
