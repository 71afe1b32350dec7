"""Collects what `allsource status` and `serve` show of a PostgreSQL database."""

import asyncio
from contextlib import suppress
from time import time_ns
from typing import Any

from allsource.cli.database import store_at
from allsource.database.store import Store
from allsource.storage.model.cleanup.retention_plan import Hold, Holds
from allsource.storage.postgres import timers
from allsource.storage.postgres.moving import read_move
from allsource.storage.postgres.scavenging import preview

_SERVER = """
    SELECT split_part(current_setting('server_version'), ' ', 1), pg_total_relation_size('events'),
           sum(pg_total_relation_size(to_regclass(name)))::bigint
    FROM unnest('{events, event_streams, event_labels, deleted_parts, marks, timers}'::text[]) AS name
"""
"""A size waits for its table's lock, so this leaves out the application's tables in the same schema."""


async def database_view(url: str, counting_s: float) -> dict[str, Any]:
    """`store_view` with `retention_holds`, which is None if counting takes too long."""
    async with store_at(url) as store:
        view = {**await store_view(store), "retention_holds": None}
        with suppress(TimeoutError):
            async with asyncio.timeout(counting_s):
                view["retention_holds"] = [hold._asdict() for hold in await retention_holds(store)]
        return view


async def store_view(store: Store) -> dict[str, Any]:
    """The part of the status whose cost does not grow with the store."""
    ((version, events_bytes, stored_bytes),) = await store.fetch(_SERVER)
    stored = await store.stored_policies()
    view = {
        **await store.identity(),
        "server_version": version,
        "events_bytes": events_bytes,
        "stored_bytes": stored_bytes,
        "refuses_writes": await _why_no_writes(store),
        "timers_late_ms": await timers.late_ms(store.fetch),
        "policies_version": stored.version,
    }
    if stored.suspended:
        view["suspended_policies"] = [policy.as_json() for policy in stored.policies]
    return view


async def retention_holds(store: Store) -> list[Hold]:
    """The expired events that consumer groups hold back. It reads every stream under a policy."""
    stored, holds = await store.stored_policies(), Holds()
    for expired in await preview(store, store.fetch, stored.in_effect, time_ns() // 1000):
        holds.add(expired)
    return holds.listed()


async def _why_no_writes(store: Store) -> str:
    if (move := await read_move(store.fetch)) is None:
        return await store.why_read_only()
    return f"`allsource move` {'has taken' if move.stage == 'done' else 'is taking'} it to {move.cluster}"
