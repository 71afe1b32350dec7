"""An `UpgradeGate` for the tests that build a node's components without its handshakes."""

from __future__ import annotations

from collections.abc import Sequence

from allsource.cluster.membership.cluster_map import Member


class AllUpgraded:
    """Every member runs this release."""

    def deletion_refusal(self) -> None:
        return None

    def format_4_refusal(self, feature: str) -> None:
        return None

    def archive_refusal(self) -> None:
        return None

    def ordering_refusal(self) -> None:
        return None

    def resize_refusal(self, members: Sequence[Member]) -> None:
        return None
