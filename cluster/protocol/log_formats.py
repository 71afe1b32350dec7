"""Tells peers which log format each member can store.

In a handshake, each peer sends what it knows about every member, so that a node also learns about members
that are down. A peer that reports nothing about itself counts as storing only format 2.
`node.bootstrap.member_formats` stores the reports.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple, Protocol

from allsource.cluster.protocol.incarnations import Start


class FormatReport(NamedTuple):
    """The newest log format that a data directory's process could read in one of its starts."""

    incarnation: int
    log_format: int


Reports = Mapping[str, FormatReport]
"""By replica id."""


def read_reports(value: Any) -> dict[str, FormatReport]:
    """Decode untrusted reports. Anything else is ignored, and so counts as not reported."""
    reports = {}
    for replica_id, report in value.items() if type(value) is dict else ():
        match replica_id, report:
            case str(), [int(incarnation), int(log_format), *_]:
                reports[replica_id] = FormatReport(incarnation, log_format)
    return reports


class FormatCheck(Protocol):
    """What a node's handshakes need to exchange log formats."""

    def reports(self) -> Reports:
        """What this node knows about the members, itself included."""
        ...

    def check(self, peer: str, start: Start, reports: Reports) -> None:
        """Raise `ProtocolError` if the peer cannot read this node's log."""
        ...

    def learn(self, start: Start, reports: Reports) -> None:
        """Store the reports of an accepted peer."""
        ...


class NoFormatCheck:
    """A `FormatCheck` that reports nothing and accepts every peer."""

    def reports(self) -> Reports:
        return {}

    def check(self, peer: str, start: Start, reports: Reports) -> None:
        pass

    def learn(self, start: Start, reports: Reports) -> None:
        pass
