"""The interface that says which features must wait until every member is upgraded."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from allsource.cluster.membership.cluster_map import Member
from allsource.storage.model.errors import UpgradeRequired


class UpgradeGate(Protocol):
    """Each method returns why a feature must not be used now, or None if every member supports it.

    `MemberFormats` implements it. No parameter of this type has a default, because a component that allowed
    everything would write records that an older member cannot read.
    """

    def deletion_refusal(self) -> UpgradeRequired | None:
        """For a record of log format 3."""

    def format_4_refusal(self, feature: str) -> UpgradeRequired | None:
        """For an append with this feature of log format 4."""

    def archive_refusal(self) -> UpgradeRequired | None:
        """For a record of log format 5."""

    def ordering_refusal(self) -> UpgradeRequired | None:
        """For an ordered read."""

    def resize_refusal(self, members: Sequence[Member]) -> UpgradeRequired | None:
        """For growing or draining the cluster to these members."""
