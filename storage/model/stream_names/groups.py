"""The names of a consumer group's streams, marks and event types.

A group's own stream records that the group exists, its filter, and whether it is paused. The group also has
a stream of parked (dead-lettered) events in each partition, so that one atomic append can park an event and
move the group's mark past it.

A *mark* is a named number in a partition: its *position*. It also has a *generation*, a fencing token.
A member *claims* a partition by raising the generation of the group's marks there, which fences the
previous holder. A *link* is a record in a parked stream. An operator can *discard* a parked event, or
*skip* ahead. A read model also keeps its position in a *table* of the application's database.
"""

import zlib
from collections.abc import Collection, Sequence
from functools import lru_cache

from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event
from allsource.storage.model.partition import GROUPS, POLICY_STREAM, SYSTEM_PREFIX, check_name, partition_of
from allsource.storage.model.stream_names.prefixes import Prefix
from allsource.storage.model.stream_names.snapshots import SNAPSHOT, is_unselected_snapshot

NAME_BYTES_MAX = 64
ATTEMPTS_BASE = 1024
"""The attempts mark holds the position times this number, plus the number of attempts."""
DISCARDS_BASE = 1 << 49
"""A `parking_mark` above this value tells the holder that an operator has discarded an event. A claim
starts the mark below half of this value, so parking alone never gets that far."""
HAS_TABLE, READS_NOTICES, KEEPS_ERASED = 1, 2, 3
"""The values of `table_mark`. With `HAS_TABLE`, the group may have passed over notices. With
`READS_NOTICES` it has passed over none. With `KEEPS_ERASED` it needs none."""
_MARKS = "group/"
"""What the names of groups' marks begin with."""

CREATED, PAUSED, RESUMED, DELETED = "GroupCreated", "GroupPaused", "GroupResumed", "GroupDeleted"
"""Types of events in a group's own stream; the newest one counts."""
PARKED, REPLAYED, REPLAY_ASKED, REPLAY_BEGUN = "EventParked", "EventReplayed", "ReplayAsked", "ReplayBegun"
"""Event types in a group's parked streams, which can also contain `DELETED`. A replay that began and never
ended may have crashed its process, so it restarts only on request. A `REPLAYED` with the key `discarded` or
`reset` unparks an event without a replay."""
FAILED = "MemberFailed"
"""The type of the events in a group's streams of failures and of retries."""


_TYPES = frozenset(
    (CREATED, PAUSED, RESUMED, DELETED, PARKED, REPLAYED, REPLAY_ASKED, REPLAY_BEGUN, FAILED)
)


def is_group_event(stream: str, event_type: str) -> bool:
    """Whether a consumer group wrote this event about itself. The name alone does not decide it,
    because old stores (log format 1) did not reserve the names of groups' streams."""
    return stream.startswith(GROUPS) and event_type in _TYPES


def is_bookkeeping(stream: str, event_type: str, types: Collection[str], prefix: Prefix) -> bool:
    """Whether the library wrote this event for itself, so that the handler of a group with these `types`
    and this `prefix` does not expect it."""
    return (
        is_group_event(stream, event_type)
        or (SNAPSHOT in event_type and is_unselected_snapshot(stream, event_type, types, prefix))
        or stream == POLICY_STREAM
    )


def without_bookkeeping(events: list[Event], types: Collection[str], prefix: Prefix) -> list[Event]:
    """The events that are not `is_bookkeeping`."""
    return [
        event
        for event in events
        # The first tests only save the call.
        if (SYSTEM_PREFIX not in event.stream and SNAPSHOT not in event.type)
        or not is_bookkeeping(event.stream, event.type, types, prefix)
    ]


def group_exists(newest_type: str) -> bool:
    """Whether a group exists, given the type of the newest event in its own stream. An application's stream
    may have the same name, if it was created before such names were reserved."""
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
    """The group whose own stream this is, or "" for any other stream."""
    name = stream.removeprefix(GROUPS)
    return name if len(name) < len(stream) and "/" not in name else ""


def group_owning(stream: str) -> str:
    """The group that owns this stream (its own, or one below it), or "" for any other stream."""
    return stream[len(GROUPS) :].partition("/")[0] if stream.startswith(GROUPS) else ""


def mark_of_group(name: str) -> str:
    """The name of the mark that stores the group's position in each partition."""
    return f"{_MARKS}{name}"


def owner_of_mark(mark: str) -> str:
    """The group that moves this mark, or the mark's name if it belongs to no group."""
    return mark[len(_MARKS) :].partition("/")[0] if mark.startswith(_MARKS) else mark


def sets_position(marks: Sequence[Mark]) -> bool:
    """Whether an append with these marks is a claim, reset, skip or deletion of a group. Only those can
    move a position back, so scavenging keeps them for restores (rule 115)."""
    if len(marks) < 2:
        return False
    group, names = owner_of_mark(marks[0].name), {mark.name for mark in marks}
    return mark_of_group(group) in names and (claim_mark(group) in names or skip_mark(group) in names)


def attempts_mark(name: str) -> str:
    """The name of the mark that counts unfinished attempts to handle events, and records where."""
    return f"{_MARKS}{name}/attempts"


def attempted_position(attempts: int) -> int:
    """The first position of the last attempt that the attempts mark records; 0 if there is none."""
    return attempts // ATTEMPTS_BASE


def crashes_mark(name: str) -> str:
    """The name of the mark that counts the crashes during which one event was handled alone."""
    return f"{_MARKS}{name}/crashes"


def table_mark(name: str) -> str:
    """The name of the mark that is 0 unless the last claim kept its position in a table."""
    return f"{_MARKS}{name}/table"


def committed_mark(name: str) -> str:
    """The name of the mark that mirrors the position in the group's table, for `allsource move` and to
    notice a restore. The group's own mark can be further, if the last events did not change the table."""
    return f"{_MARKS}{name}/committed"


def baseline_mark(name: str, field: str) -> str:
    """The name of the mark that stores a field of a read model's `Baseline`."""
    return f"{_MARKS}{name}/baseline/{field}"


def emptied_mark(name: str) -> str:
    """The name of the mark in partition 0 that stores when a read model was created or last rebuilt."""
    return f"{_MARKS}{name}/emptied"


def own_table_mark(name: str) -> str:
    """The name of the mark that says that the group has a custom class of table, whose positions `allsource
    move` cannot convert."""
    return f"{_MARKS}{name}/own-table"


def scope_mark(name: str) -> str:
    """The name of the mark that stores which streams a claim follows (`scope_of`), for retention. Of
    several prefixes, it stores what they have in common."""
    return f"{_MARKS}{name}/scope"


def prefix_mark(name: str, number: int) -> str:
    """The name of the mark that stores one of a claim's several prefixes (`scope_of`), counted from 0."""
    return f"{_MARKS}{name}/prefix/{number}"


def scope_of(prefix: str) -> int:
    """A stream prefix as a number that fits into a mark: its length and checksum. 0 means all streams."""
    return len(prefix) << 32 | zlib.crc32(prefix.encode())


def is_in_scope(stream: str, scope: int) -> bool:
    """Whether a stream begins with the prefix of this scope. A checksum collision errs towards True."""
    return scope_of(stream[: scope >> 32]) == scope


def cut_mark(name: str, partition: int, history: int) -> str:
    """The name of the mark in partition 0 that stores an ordered group's position in `partition`. The name
    includes the id of the log's history, which a restore changes, because the position may then not exist.
    """
    return f"{_MARKS}{name}/cut/{partition}/{history}"


def restored_mark(name: str, history: int) -> str:
    """The name of the mark that the first claim after a restore or a forced recovery sets. That claim
    jumps past the generations that the log may have lost."""
    return f"{_MARKS}{name}/restored/{history}"


def skip_mark(name: str) -> str:
    """The name of the mark that stores a skip until a member has applied it to its table and to its
    parked events."""
    return f"{_MARKS}{name}/skip"


def skipped_marks(name: str) -> tuple[str, str]:
    """The names of the marks that store the positions before and at the end of the last skipped range."""
    return f"{_MARKS}{name}/skipped/after", f"{_MARKS}{name}/skipped/last"


def parking_mark(name: str) -> str:
    """The name of the mark that counts a claim's parked and replayed events. It fences members that have
    lost the partition."""
    return f"{_MARKS}{name}/parking"


def retries_mark(name: str) -> str:
    """The name of the mark that counts a claim's records of retries, and fences those of earlier claims."""
    return f"{_MARKS}{name}/retries"


def confirmed_mark(name: str) -> str:
    """The name of the mark that stores a version of the partition's deletion stream. No member starts a
    call with data that the records up to there have erased."""
    return f"{_MARKS}{name}/confirmed"


def probe_mark(name: str) -> str:
    """The name of the mark that a member moves to find out whether a partition accepts writes."""
    return f"{_MARKS}{name}/probe"


def is_probe_mark(mark: str) -> bool:
    """Whether this is the `probe_mark` of a group."""
    return mark.startswith(_MARKS) and mark.endswith("/probe")


def claim_mark(name: str) -> str:
    """The mark that each claim sets to position 0 of its generation. A mark cannot be set twice to the same
    value, so only one claim gets a generation."""
    return f"{_MARKS}{name}/claim"


def discarding(name: str, position: int, generation: int) -> Mark:
    """The move of the parking mark that tells a partition's holder about a discard. The holder moves that
    mark with each link, so its next link is rejected. The mark jumps by 2**24, to stay ahead of any links
    that the holder has written since `position` was read."""
    return Mark(parking_mark(name), max(position, DISCARDS_BASE) + (1 << 24), generation)


def deleted_mark(name: str) -> str:
    """The name of the mark that stores the last generation in which the group had no position: it was
    deleted, or claimed by a member that had not yet determined where to start."""
    return f"{_MARKS}{name}/deleted"


def failures_stream(name: str) -> str:
    """The stream that records why the group's members stopped."""
    return f"{GROUPS}{name}/failures"


def parked_stream(name: str, partition: int, partitions: int) -> str:
    """The group's parked stream in a partition."""
    return _streams_by_partition(f"{GROUPS}{name}/parked/", partitions)[partition]


def retries_stream(name: str, partition: int, partitions: int) -> str:
    """The stream that records the retries of the member that holds a partition."""
    return _streams_by_partition(f"{GROUPS}{name}/retries/", partitions)[partition]


def has_failures(stream: str) -> bool:
    """Whether this is a group's stream of failures, or one of its streams of retries."""
    name = group_owning(stream)
    return stream == failures_stream(name) or stream.startswith(f"{GROUPS}{name}/retries/")


@lru_cache(maxsize=512)
def _streams_by_partition(prefix: str, partitions: int) -> dict[int, str]:
    """For each partition, the first of the names `<prefix>0`, `<prefix>1`, ... that hashes to it."""
    streams: dict[int, str] = {}
    number = 0
    while len(streams) < partitions:
        streams.setdefault(partition_of(f"{prefix}{number}", partitions), f"{prefix}{number}")
        number += 1
    return streams
