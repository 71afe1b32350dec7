"""Collects what `allsource status` shows of a PostgreSQL database."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from time import time_ns
from typing import Any

from allsource.cli.database import store_at
from allsource.database.store import Store
from allsource.storage.model.cleanup.retention_plan import Holds
from allsource.storage.postgres import timers
from allsource.storage.postgres.moving import read_move
from allsource.storage.postgres.scavenging import preview

_SERVER = "SELECT split_part(current_setting('server_version'), ' ', 1), pg_total_relation_size('events')"


async def database_view(url: str, counting_s: float) -> dict[str, Any]:
    """The fields beside those of `Client.cluster`. `retention_holds` is None if counting takes too long."""
    async with store_at(url) as store:
        ((version, size),) = await store.fetch(_SERVER)
        view = {
            "server_version": version,
            "events_bytes": size,
            "refuses_writes": await _why_no_writes(store),
            "timers_late_ms": await timers.late_ms(store.fetch),
            "retention_holds": None,
        }
        stored, holds = await store.stored_policies(), Holds()
        if stored.suspended:
            view["suspended_policies"] = [policy.as_json() for policy in stored.policies]
        with suppress(TimeoutError):
            async with asyncio.timeout(counting_s):
                for expired in await preview(store.fetch, stored.in_effect, time_ns() // 1000):
                    holds.add(expired)
            view["retention_holds"] = [hold._asdict() for hold in holds.listed()]
        return view


async def _why_no_writes(store: Store) -> str:
    if (move := await read_move(store.fetch)) is None:
        return await store.why_read_only()
    return f"`allsource move` {'has taken' if move.stage == 'done' else 'is taking'} it to {move.cluster}"
