"""Decides which deleted events a read model lacks (rule 156).

A *gap* is a stream's deleted events that a read model selects and has not handled. `missed` decides that
for a new, a running, a rebuilt and a restored read model, and for a change of its filter. They differ only
in the positions that they ask about.
"""

from typing import NamedTuple

from msgspec.structs import replace

from allsource.storage.model.deletion.deletions import record_of
from allsource.storage.model.deletion.taken import UNKNOWN, Taken
from allsource.storage.model.events import Event
from allsource.storage.model.partition import SYSTEM_PREFIX
from allsource.storage.model.stream_names.group_filter import GroupFilter
from allsource.storage.model.stream_names.groups import is_bookkeeping
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream


class Baseline(NamedTuple):
    """The removals in one partition that do not stop a read model. Each field is a mark of its group."""

    created: int = 0
    """The version of the newest deletion record when the read model was created or rebuilt."""
    accepted: int = 0
    """A user has accepted the gaps of the deletion records up to this version."""
    passed: int = 0
    """The handler has got the events up to this position, although its table may be before it."""


class Removal(NamedTuple):
    """What a stream has lost, according to one deletion record."""

    stream: str
    record: int
    """The record's version."""
    events: int
    taken: tuple[Taken, ...]

    @classmethod
    def of(cls, record: Event) -> Removal:
        """Snapshots are a cache, so their removal takes nothing. Raises `Corrupt`."""
        command, state = record_of(record.data, record.metadata)
        is_own = command.stream.startswith(SYSTEM_PREFIX) or is_snapshot_stream(command.stream)
        taken = [
            each if each.last else replace(each, last=record.position - 1, last_us=record.timestamp_us)
            for each in (() if is_own else state.taken_in(record.version))
        ]
        return cls(command.stream, record.version, state.first_version - 1, tuple(taken))

    def selected_by(self, wanted: GroupFilter) -> list[Taken]:
        """The events that pass a filter. Those of an unknown type pass every filter by type."""
        prefix = wanted.prefixes or wanted.prefix
        return [
            each
            for each in (self.taken if self.stream.startswith(prefix) else ())
            if each.type == UNKNOWN or wanted.matches_type(each.type)
            if not is_bookkeeping(self.stream, each.type, wanted.types, prefix)
        ]


def missed(
    removal: Removal,
    wanted: GroupFilter,
    baseline: Baseline,
    positions: range,
    *,
    since_us: int = 0,
    former: GroupFilter | None = None,
) -> list[Taken]:
    """The deleted events that a read model needs at these positions, from the time `since_us` on.

    With `former`, the positions are those that it has passed under that filter. Only the events that
    `wanted` adds then count, even if the gaps of `former` were accepted.
    """
    accepted, passed = (baseline.accepted, baseline.passed) if former is None else (0, 0)
    had = [] if former is None else removal.selected_by(former)
    return [
        each
        for each in removal.selected_by(wanted)
        if each not in had
        and not each.erased
        and not 0 < each.deleted_in <= baseline.created
        and each.record > accepted
        and max(each.first, positions.start, passed + 1) <= min(each.last, positions.stop - 1)
        and each.last_us >= since_us
    ]
