"""All that allsource uses of asyncpg's private members.

A release of asyncpg may remove any of them. The functions here then log one warning, and their callers
continue with timeouts and polling.
"""

import asyncio
import logging
from collections.abc import Callable
from functools import cache
from typing import Any

from allsource.storage.postgres.failures import driver

_TRANSPORT, _POOLED_CONNECTION, _ON_NOTIFICATION = "_transport", "_con", "_process_notification"
_log = logging.getLogger("allsource.storage")


def transport_of(connection: Any) -> asyncio.Transport | None:
    """The transport of an open connection, or None if the driver does not show it."""
    transport: asyncio.Transport | None = getattr(connection, _TRANSPORT, None)
    if transport is None and not connection.is_closed():
        _warn_once(
            _TRANSPORT, "the keepalive parameters are ignored, and only timeouts end a dead connection"
        )
    return transport


def receive_notifications(pooled: Any, receive: Callable[[str], None]) -> bool:
    """Pass the payloads that a pool's connection gets to `receive`, and return whether that is possible.
    With `add_listener`, the driver would warn each time the connection returns to the pool."""
    connection = getattr(pooled, _POOLED_CONNECTION, None)
    if not hasattr(connection, _ON_NOTIFICATION):
        _warn_once(_ON_NOTIFICATION, "subscriptions find new events only by polling")
        return False
    setattr(connection, _ON_NOTIFICATION, lambda _pid, _channel, payload: receive(payload))
    return True


@cache
def _warn_once(member: str, consequence: str) -> None:
    _log.warning(
        "asyncpg %s does not provide %s, so %s; upgrade allsource, or install an earlier asyncpg",
        driver().__version__,
        member,
        consequence,
    )
