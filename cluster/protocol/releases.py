"""Refuses peers that are older than the previous release."""

from __future__ import annotations

from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.incarnations import Start
from allsource.config.version import is_too_old, too_old


class ReleaseCheck:
    """One instance serves all handshakes of a node.

    Every acceptor tells its version, but a dialler before 0.13 does not. So a process that this node has
    found too old as an acceptor is also refused as a dialler.
    """

    def __init__(self) -> None:
        self._refused: dict[str, tuple[Start, str]] = {}
        """By node id, its newest start that was too old, and the reason."""

    def check(self, node_id: str, start: Start, version: str | None) -> None:
        """Raise `ProtocolError` if this start has reported a version that is too old, now or earlier."""
        if is_too_old(version):
            self._refused[node_id] = start, too_old(node_id, version)
        refused, reason = self._refused.get(node_id, (None, ""))
        if refused == start:
            raise ProtocolError("version", reason)
