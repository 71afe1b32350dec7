"""The interface that keeps a record out of the log until every member can store its format."""

from typing import Protocol

from allsource.storage.model.errors import UpgradeRequired


class UpgradeGate(Protocol):
    """`MemberFormats` implements it. No parameter of this type has a default, because a component that
    allowed everything would write records that a member cannot store."""

    def refusal(self, log_format: int, feature: str) -> UpgradeRequired | None:
        """Why `feature`, which writes a record of this format, must not be used now; None if it may."""
