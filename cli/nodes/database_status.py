"""Collects what `allsource status` shows of a PostgreSQL database."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from time import time_ns
from typing import Any

import msgspec

from allsource.cli.database import store_at
from allsource.database.store import Store
from allsource.storage.model.cleanup.retention_plan import Holds
from allsource.storage.postgres import timers
from allsource.storage.postgres.moving import Move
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
            "timers_late_ms": await _timers_late_ms(store),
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


async def _timers_late_ms(store: Store) -> int:
    """For how long the oldest pending timer has been due."""
    if not (await store.fetch(timers.EVER_USED))[0][0]:
        return 0
    due_us = await timers.earliest(store.fetch)
    return max(0, time_ns() // 1000 - due_us) // 1000


async def _why_no_writes(store: Store) -> str:
    """A move is the only reason, because a store does not open on a read-only server."""
    rows = await store.fetch("SELECT value FROM meta WHERE name = 'move'")
    if not rows:
        return ""
    move = msgspec.json.decode(rows[0][0], type=Move)
    return f"`allsource move` {'has taken' if move.stage == 'done' else 'is taking'} it to {move.cluster}"
