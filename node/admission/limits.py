"""How much of a node a user may have: the limits of its entry in the file of users."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, NamedTuple

from allsource.config.values import KIB, TIB, Count, Kind, Size

LimitName = Literal["connections", "inflight", "bytes_per_s", "events_per_s", "tag_bytes"]


class Limits(NamedTuple):
    """What a user may have of each node that it reaches; None: whatever there is."""

    connections: int | None = None
    """Over both ports."""
    inflight: int | None = None
    """Requests under way, over all connections. Further ones wait."""
    bytes_per_s: int | None = None
    """Of events that are appended, and that reads bring."""
    events_per_s: int | None = None
    tag_bytes: int | None = None
    """That it may store under one tag, at all nodes together (`requests.stored`)."""


NO_LIMITS = Limits()

KINDS: Mapping[str, Kind] = {
    "connections": Count(1, 100_000),
    "inflight": Count(1, 100_000),
    "bytes_per_s": Size(KIB, TIB),
    "events_per_s": Count(1, 1_000_000_000),
    "tag_bytes": Size(KIB, 1 << 60),
}
"""What may be written for each."""
