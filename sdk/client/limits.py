"""The size limits of a cluster, for the command line, which bounds its input by them."""

from __future__ import annotations

from allsource.client.client import Client
from allsource.cluster.protocol.handshake_frames import WireLimits


async def limits_of(client: Client) -> WireLimits:
    """The limits that a connected node announced in its handshake."""
    while True:
        for connection in client._open_dispatcher().routes.open.values():
            if connection.welcome is not None:
                return connection.welcome.limits
        await client.cluster()  # waits for a connection, or raises `Unavailable`
