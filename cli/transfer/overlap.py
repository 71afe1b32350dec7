"""Locates an input's rows among the events whose deduplication window has passed. This module is pure.

Scavenging keeps the ids of a stream's first append, and of its last expired one. An input that reaches from
expired events to newer ones therefore has a known id where the expired ones end.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from allsource.cli.transfer.destination import StoredPart
from allsource.storage.model.arguments import NUMBER_MAX


class Overlap(NamedTuple):
    """What the rows with known ids show. Rows are numbered within their stream, from 0."""

    has_expired: bool
    """Whether one is an expired event. If not, the first deleted one takes the place of those."""
    last: int
    """The last row that is an expired event."""
    last_us: int
    """The latest time of such rows, or 0."""
    is_in_order: bool
    """Whether the known rows are in the order of their stream."""
    has_end: bool
    """Whether they reach the stream's last expired event."""

    def ends_before(self, at: int, time_us: int) -> bool:
        """Whether a row follows all of the input's rows that are known to have expired."""
        if time_us and self.last_us and time_us != self.last_us:
            return time_us > self.last_us and (at > self.last or self.has_end)
        return self.is_in_order and at > self.last


def overlap_of(
    times_us: Sequence[int],
    deleted: Mapping[int, StoredPart],
    present: Collection[int],
    expired: int,
    lost: int,
) -> Overlap | None:
    """None unless the stream has `expired` events among its `lost` ones, and a row is deleted. `deleted`
    has the deleted parts by the rows that began them, and `present` the rows that the stream has."""
    if not (expired and deleted):
        return None
    old = [at for at, part in deleted.items() if part.first <= expired]
    starts = old or [min(deleted)]
    ends = [min(at + min(deleted[at].last, lost) - deleted[at].first, len(times_us) - 1) for at in starts]
    versions = [deleted[at].first if at in deleted else NUMBER_MAX for at in sorted({*deleted, *present})]
    return Overlap(
        bool(old),
        max(ends),
        max(times_us[at] for at in (*starts, *ends)),
        versions == sorted(versions),
        any(deleted[at].last >= expired for at in starts),
    )
