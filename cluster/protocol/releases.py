"""Refuses nodes that are older than the previous release."""

from allsource.cluster.protocol.frames import ProtocolError
from allsource.config.version import is_too_old, too_old


def check_release(node_id: str, version: str | None) -> None:
    """Raise `ProtocolError` if the node has reported a version that is too old, or none."""
    if is_too_old(version):
        raise ProtocolError("version", too_old(node_id, version))
