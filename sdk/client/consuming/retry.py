"""Calls that are tried until they have an end that waiting does not change."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

from allsource.client.errors import ClientClosed
from allsource.storage.model.errors import OutcomeUnknown, Unavailable

_T = TypeVar("_T")

FIRST_S, MOST_S = 0.05, 2.0


class GivenUp(Exception):
    """The cluster, or a table's database, is away, and nobody waits for it any more: what was to be done is
    the next member's."""


async def persist(call: Callable[[], Awaitable[_T]], given_up: asyncio.Event | None = None) -> _T:
    """What the call returns at last, or raises but for `Unavailable` and `OutcomeUnknown`: then it is made
    again, unless the client is closed. So it must be one that can be repeated.

    Once `given_up` is set nobody waits for better times: then these two are `GivenUp`.
    """
    wait_s = FIRST_S
    while True:
        try:
            return await call()
        except ClientClosed:
            raise
        except (Unavailable, OutcomeUnknown) as away:
            if given_up is None:
                await asyncio.sleep(wait_s)
            elif given_up.is_set():
                raise GivenUp from away
            else:
                await pause(wait_s, given_up)
            wait_s = min(2 * wait_s, MOST_S)


async def pause(wait_s: float, given_up: asyncio.Event) -> None:
    """Wait so long, or until it is given up."""
    with suppress(TimeoutError):
        async with asyncio.timeout(wait_s):
            await given_up.wait()
