"""Retries cluster calls until they succeed or fail permanently."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf

from allsource.client.consuming.log import LOG
from allsource.client.errors import ClientClosed
from allsource.storage.model.backoff import backoff_s
from allsource.storage.model.errors import OutcomeUnknown, Unavailable

FIRST_S, MOST_S = 0.05, 2.0


class RetryAbandoned(Exception):
    """The cluster or a table's database is unreachable while the partition is being released. The remaining
    work is left to the next member."""


async def persist[T](call: Callable[[], Awaitable[T]], given_up: asyncio.Event | None = None) -> T:
    """Make an idempotent call, and retry it after `Unavailable` and `OutcomeUnknown` unless the client is
    closed.

    Once `given_up` is set, these two errors raise `RetryAbandoned` instead.
    """
    failures = 0
    while True:
        try:
            return await call()
        except ClientClosed:
            raise
        except (Unavailable, OutcomeUnknown) as away:
            failures += 1
            wait_s = backoff_s(failures, FIRST_S, MOST_S)
            if given_up is None:
                await asyncio.sleep(wait_s)
            elif given_up.is_set():
                raise RetryAbandoned from away
            else:
                await pause(wait_s, given_up)


async def persist_for[T](limit_s: float, call: Callable[[], Awaitable[T]]) -> T:
    """Like `persist`, but no attempt begins later than `limit_s` after the first failure. It then raises
    the last error, or `OutcomeUnknown` if any attempt may have had an effect."""
    now = asyncio.get_running_loop().time
    failures, deadline = 0, inf
    unknown: OutcomeUnknown | None = None
    while True:
        try:
            return await call()
        except ClientClosed:
            raise
        except (Unavailable, OutcomeUnknown) as error:
            unknown = error if isinstance(error, OutcomeUnknown) else unknown
            failures, deadline = failures + 1, min(deadline, now() + limit_s)
            wait_s = backoff_s(failures, FIRST_S, MOST_S)
            if now() + wait_s > deadline:
                if unknown is None or unknown is error:
                    raise
                raise OutcomeUnknown(f"{unknown.message}; a retry has failed: {error.message}") from error
            if failures == 1 and limit_s == inf:
                LOG.get().warning("the store is unavailable, retrying: %s", error.message)
        await asyncio.sleep(wait_s)


async def unless_given_up[T](waiting: Awaitable[T], given_up: asyncio.Event) -> T | None:
    """The result of a wait that is safe to cancel, or None once `given_up` is set."""
    coming = asyncio.ensure_future(waiting)
    enough = asyncio.ensure_future(given_up.wait())
    try:
        await asyncio.wait((coming, enough), return_when=asyncio.FIRST_COMPLETED)
        return None if given_up.is_set() else coming.result()
    finally:
        coming.cancel()
        enough.cancel()


async def pause(wait_s: float, given_up: asyncio.Event) -> None:
    """Wait for `wait_s`, or until `given_up` is set."""
    if not given_up.is_set():
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await given_up.wait()


def aligned(period_s: float) -> float:
    """Shorten a period, by a second at most, so that it ends at the same moment for all members of the
    process. Their requests can then share a round trip."""
    step_s = min(period_s, 1.0)
    early_s = step_s / 100  # a timer can fire just before its time
    return period_s + early_s - (asyncio.get_running_loop().time() + early_s) % step_s
