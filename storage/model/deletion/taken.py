"""What the removals of a stream have taken from it, by event type (rule 154).

Scavenging leaves nothing of a deleted event but its position. So each deletion record summarizes the
stream's deleted events, and a read model can tell whether it has missed one (`reads.gaps`).
"""

from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

UNKNOWN = ""
"""The type of events whose types were not recorded. No event has it."""
READING_TYPES = "reading_types"
"""The reason of an `Overloaded` for a truncation by retention that needs another request."""
KINDS_MAX = 64
"""With more summaries than this, the oldest ones lose their types."""


class Taken(msgspec.Struct, frozen=True, array_like=True):
    """A stream's deleted events of one type: either those that were erased, or the others."""

    type: str
    first: int
    """No event has a lower position."""
    last: int
    """No event has a higher position. 0 means that only the record's own position is known to be higher."""
    last_us: int
    """No event is newer, unless `last` is 0."""
    erased: bool = False
    record: int = 0
    """The version of the deletion record that took the last event."""
    deleted_in: int = 0
    """The version of the first record that deleted the whole stream with all these events, or 0."""
    labelled_in: int = 0
    """No record before this version has taken an event with labels. 0 if none of the events had any."""


def unknown(record: int = 0, *, is_deleted: bool = False) -> Taken:
    """The summary of events of which nothing was recorded."""
    return Taken(UNKNOWN, 1, 0, 0, record=record, deleted_in=record if is_deleted else 0, labelled_in=1)


def joined(earlier: Taken, later: Taken) -> Taken:
    """One summary for the events of both. Two different types become `UNKNOWN`."""
    return Taken(
        earlier.type if earlier.type == later.type else UNKNOWN,
        min(earlier.first, later.first),
        earlier.last and later.last and max(earlier.last, later.last),
        max(earlier.last_us, later.last_us),
        earlier.erased and later.erased,
        max(earlier.record, later.record),
        earlier.deleted_in and later.deleted_in and max(earlier.deleted_in, later.deleted_in),
        min(earlier.labelled_in, later.labelled_in) or max(earlier.labelled_in, later.labelled_in),
    )


def combined(summaries: Iterable[Taken]) -> tuple[Taken, ...]:
    """The same events in at most `KINDS_MAX` summaries."""
    by_kind: dict[tuple[str, bool], Taken] = {}
    for each in summaries:
        kind = each.type, each.erased
        by_kind[kind] = joined(by_kind.pop(kind), each) if kind in by_kind else each
    if len(by_kind) <= KINDS_MAX:
        return tuple(by_kind.values())
    ordered, spare = list(by_kind.values()), KINDS_MAX - 2  # for the two kinds of `UNKNOWN`
    return combined([*(replace(each, type=UNKNOWN) for each in ordered[:-spare]), *ordered[-spare:]])


def after_removal(
    before: Iterable[Taken], found: Iterable[Taken], record: int, *, deletes: bool, erases: bool
) -> tuple[Taken, ...]:
    """The summaries in the record with this version. `found` are the events that it takes. It `deletes` or
    `erases` the whole stream, or neither."""
    new = [replace(each, record=record, labelled_in=each.labelled_in and record) for each in found]
    if new and all(each.last for each in new):  # the earlier events precede these
        last, last_us = max(1, min(each.first for each in new) - 1), min(each.last_us for each in new)
        before = [each if each.last else replace(each, last=last, last_us=last_us) for each in before]
    return combined(
        replace(each, erased=erases or each.erased, deleted_in=each.deleted_in or deletes * record)
        for each in (*before, *new)
    )
