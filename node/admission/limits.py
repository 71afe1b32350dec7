"""The per-user limits that the users file can set."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, NamedTuple

from allsource.config.values import KIB, TIB, Count, Kind, Size

LimitName = Literal["connections", "inflight", "bytes_per_s", "events_per_s", "tag_bytes"]


class Limits(NamedTuple):
    """A user's limits on each node. None means unlimited."""

    connections: int | None = None
    """Connections to both ports together."""
    inflight: int | None = None
    """Requests in flight, over all connections. Further ones wait."""
    bytes_per_s: int | None = None
    """Bytes of events appended and read."""
    events_per_s: int | None = None
    tag_bytes: int | None = None
    """Bytes stored under one tag, across the whole cluster."""


NO_LIMITS = Limits()

KINDS: Mapping[str, Kind] = {
    "connections": Count(1, 100_000),
    "inflight": Count(1, 100_000),
    "bytes_per_s": Size(KIB, TIB),
    "events_per_s": Count(1, 1_000_000_000),
    "tag_bytes": Size(KIB, 1 << 60),
}
"""The syntax and range of each limit."""
