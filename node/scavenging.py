"""Serves `/v1/scavenge`: starts a scavenge of this node, and reports what still holds deleted data."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from allsource.cluster.protocol.requests import StreamPage
from allsource.node.checkpoints import Checkpoints
from allsource.node.reconcile.reconciler import NEWEST, map_in
from allsource.node.replica.member import ServingNode
from allsource.node.replica.scavenger import Purged
from allsource.node.requests.internal import call
from allsource.storage.model.errors import NoOwner, NotFound


class Scavenging:
    """`member` returns None until the node has joined its cluster."""

    def __init__(
        self, node_id: str, member: Callable[[], ServingNode | None], checkpoints: Checkpoints
    ) -> None:
        self._node_id = node_id
        self._member = member
        self._checkpoints = checkpoints

    async def start(self) -> dict[str, Any]:
        """Request a scavenge, and return the report."""
        member = self._serving()
        with suppress(NotFound):  # the scavenge must cover the replicas that the newest map assigns here
            member.reconciler.heard(map_in(await call(member.service.submit, NEWEST, StreamPage)))
        await member.scavenger.request()
        return await self.report()

    async def report(self) -> dict[str, Any]:
        """The scavenger's state, and the checkpoints that may hold deleted data, as JSON."""
        scavenger = self._serving().scavenger
        report = scavenger.report()  # first, so that the listing has every copy from before the purge
        checkpoints, others = await self._checkpoints.copies()
        if others and scavenger.may_hold_deleted(Purged()):
            strays = [f"{path} is not a complete checkpoint; remove it yourself" for path in others]
            report["problems"] = [*report["problems"], *strays]
        holding = [one for one, purged in checkpoints if scavenger.may_hold_deleted(purged)]
        return {"node": self._node_id, **report, "checkpoints": holding}

    def _serving(self) -> ServingNode:
        member = self._member()
        if member is None:
            raise NoOwner("this node has not joined its cluster yet")
        return member
