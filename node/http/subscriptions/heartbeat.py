"""Keeps a subscription from being silent, and ends it on a node that is cut off.

Clients and proxies take silence for a broken connection. A heartbeat is the cursor alone, which advances
past the events that a filter omits. So only what the client receives postpones it.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from allsource.common.subscriptions.subscription import Subscription
from allsource.node.http.subscriptions.transports import SubscriptionTransport
from allsource.storage.model.errors import Unavailable

HEARTBEAT_S = 10.0
"""It leaves room for delays within the 15 seconds that clients rely on."""


class Heartbeat:
    """The heartbeat of one subscription. `is_cut_off` says whether the node can reach no partition."""

    def __init__(
        self, transport: SubscriptionTransport, events: Subscription, is_cut_off: Callable[[], bool]
    ) -> None:
        self._transport, self._events, self._is_cut_off = transport, events, is_cut_off
        self._now = asyncio.get_running_loop().time
        self.postpone()

    def postpone(self) -> None:
        """The client has just received events."""
        self.due = self._now() + HEARTBEAT_S
        self._was_cut_off = False

    @property
    def is_due(self) -> bool:
        return self._now() >= self.due

    async def send(self) -> None:
        """Send the cursor. Raises `Unavailable` if the node was cut off at two due heartbeats in a row,
        which is longer than an election."""
        if self.is_due:
            is_cut_off = self._is_cut_off()
            if is_cut_off and self._was_cut_off:
                raise Unavailable(
                    "this node is cut off from the cluster; resume the subscription at another"
                )
            self.due, self._was_cut_off = self._now() + HEARTBEAT_S, is_cut_off
        await self._transport.send("cursor", self._events.cursor)

    async def until_granted(self) -> None:
        """Send heartbeats until the client has credit."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(self.due):
                    await self._transport.granted()
                    return
            await self.send()
