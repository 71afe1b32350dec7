"""What a node with an empty data directory tells the members, and what they know of such nodes (rule 58).

That node sends no heartbeats, because every member rejects it. But they keep dialling its address, and it
describes itself in each handshake before the rejection.
"""

from collections.abc import Callable
from contextlib import suppress

from allsource.cluster.membership.decisions import EmptyDisk
from allsource.cluster.membership.space import Space
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.incarnations import NOT_A_MEMBER
from allsource.cluster.protocol.origin import EmptyDirectory
from allsource.storage.interface import OnLocalDisk, Storage

KNOWN_FOR_US = 5_000_000
"""How long a handshake counts. A node that hangs or is cut off fails the next ones without a result."""


class EmptyDisks:
    """Both sides of that report."""

    def __init__(self, storage: Storage, reserve: int, steady_us: Callable[[], int]) -> None:
        """`reserve` is `limits.disk_free_bytes_min`."""
        self._storage = storage
        self._reserve = reserve
        self._steady_us = steady_us
        self._started_at = steady_us()
        self._peers: dict[str, tuple[int, EmptyDisk]] = {}
        """With the time of the handshake."""
        self._unjoined_at: dict[str, int] = {}

    def own(self, can_join: bool | None) -> EmptyDirectory:
        """This node's report, for as long as its directory is empty."""
        free = None
        if isinstance(self._storage, OnLocalDisk):
            free = 0
            with suppress(OSError):  # nothing fits on a disk that has failed
                free = self._storage.disk_space()[0]
        return EmptyDirectory(self._steady_us() - self._started_at, free, self._reserve, can_join)

    def dialled(self, peer: str, error: Exception | None) -> None:
        """Record the outcome of an attempt to connect to a peer."""
        self._unjoined_at.pop(peer, None)
        if isinstance(error, ProtocolError) and (error.empty_peer or error.code == NOT_A_MEMBER):
            self._unjoined_at[peer] = self._steady_us()
        if not isinstance(error, ProtocolError) or error.empty_peer is None:
            self._peers.pop(peer, None)
            return
        replica_id, (running_us, free, reserve, can_join) = error.empty_peer
        space = None if free is None else Space(free, reserve, stored=0)
        self._peers[peer] = self._steady_us(), EmptyDisk(replica_id, running_us, can_join, space)

    def of_peers(self) -> dict[str, EmptyDisk]:
        """The peers that run on an empty directory now."""
        oldest = self._steady_us() - KNOWN_FOR_US
        return {peer: disk for peer, (at, disk) in self._peers.items() if at >= oldest}

    def unjoined(self) -> list[str]:
        """Those peers, and the ones that run but fail the handshake because a node has yet to join."""
        oldest = self._steady_us() - KNOWN_FOR_US
        return [peer for peer, at in self._unjoined_at.items() if at >= oldest]
