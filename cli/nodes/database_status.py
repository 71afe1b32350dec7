"""Collects what `allsource status` and `serve` show of a standalone store."""

import asyncio
from contextlib import suppress
from typing import Any

from allsource.cli.standalone import Standalone, open_standalone
from allsource.storage.model.cleanup.retention_plan import Hold, Holds


async def database_view(url: str, counting_s: float) -> dict[str, Any]:
    """`store_view` with `retention_holds`, which is None if counting takes too long."""
    async with open_standalone(url) as store:
        view = {**await store_view(store), "retention_holds": None}
        with suppress(TimeoutError):
            async with asyncio.timeout(counting_s):
                view["retention_holds"] = [hold._asdict() for hold in await retention_holds(store)]
        return view


async def store_view(store: Standalone) -> dict[str, Any]:
    """The part of the status whose cost does not grow with the store."""
    view, stored = await store.view(), await store.policies()
    view |= {"refuses_writes": await _why_no_writes(store), "policies_version": stored.version}
    if stored.suspended:
        view["suspended_policies"] = [policy.as_json() for policy in stored.policies]
    return view


async def retention_holds(store: Standalone) -> list[Hold]:
    """The expired events that consumer groups hold back. It reads every stream under a policy."""
    stored, holds = await store.policies(), Holds()
    for expired in await store.expired_under(stored.in_effect):
        holds.add(expired)
    return holds.listed()


async def _why_no_writes(store: Standalone) -> str:
    if (move := await store.move()) is None:
        return await store.why_read_only()
    return f"`allsource move` {'has taken' if move.stage == 'done' else 'is taking'} it to {move.cluster}"
