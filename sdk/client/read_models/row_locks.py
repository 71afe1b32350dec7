"""Keeps a frozen member from blocking its successor in PostgreSQL.

A member that hangs or is cut off keeps its sessions, and their transactions keep their locks. So a claim
waits only briefly for its row, which leaves the threads and connections to the other partitions. It then
ends the transactions of former members that have been open for `FROZEN_S`, and handles their events.

Each statement that writes a partition's row also takes a shared advisory lock. That lock blocks nobody. It
tells a member's transaction from that of an operator, a restore or a rebuild, which are never ended.

The claim needs a connection, and the successor's own handlers may hold all of them while they wait for the
frozen member's locks. So an advance bounds the lock waits of its transaction. The bound is short while a
claim is in progress, because all waiting handlers can be before it in the pool's queue. A lock timeout is
no attempt.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from allsource.client.consuming.database_errors import LOCK_NOT_AVAILABLE, sqlstate_of
from allsource.client.consuming.log import LOG

FROZEN_S = 10.0
POLL_S, POLLS_MAX = 0.5, 30
"""After these polls, the claim fails as a conflict, so that the group's state shows the wait."""

_LOCK = (
    "pg_try_advisory_xact_lock_shared(CAST(tableoid AS integer), hashtext(split_part(name, '/', 1)) # {})"
)
OF_PARTITION, OF_ALL_PARTITIONS = _LOCK.format("partition"), _LOCK.format("-1")
"""For a RETURNING clause. A batch of an ordered group takes one lock, because the server has few."""
_BOUND = "CASE current_setting('lock_timeout') WHEN '0' THEN set_config('lock_timeout', '{}', true) END"
BOUNDS_WAITS, YIELDS_TO_CLAIMS = _BOUND.format("3s"), _BOUND.format("100ms")
"""For a RETURNING clause. The application's own timeout stays."""
WAITS_BRIEFLY = "set_config('lock_timeout', '100ms', true) IS NOT NULL"
"""For a WHERE clause."""

_END = """
SELECT pid, pg_terminate_backend(pid) FROM pg_locks JOIN pg_stat_activity USING (pid)
WHERE locktype = 'advisory' AND objsubid = 2 AND datname = current_database()
AND classid = '{table}'::regclass AND objid IN (hashtext($1) # $2, hashtext($1) # -1)
AND xact_start < clock_timestamp() - interval '{seconds} seconds'
AND NOT EXISTS (SELECT 1 FROM {table} WHERE name = $1 AND partition = $2 AND generation > $3)"""
"""The subquery keeps a member that is outdated itself from ending its successor's transaction."""
_NOT_PERMITTED = "42501"


async def claim_despite_locks(
    run: Callable[..., Awaitable[Any]], table: str, claim: tuple[Any, ...]
) -> int | None:
    """Run a claim that `WAITS_BRIEFLY` until it has the row, and return its first value. `claim` has the
    SQL, the row's name, its partition and the generation."""
    _, name, partition, generation = claim
    group, polls = name.partition("/")[0], 0
    while True:
        try:
            position: int | None = await run(*claim)
            return position
        except Exception as error:  # whatever the database's library raises
            if sqlstate_of(error) != LOCK_NOT_AVAILABLE or (polls := polls + 1) > POLLS_MAX:
                raise
        try:
            pid = await run(_END.format(table=table, seconds=FROZEN_S), group, partition, generation)
        except Exception as error:
            if sqlstate_of(error) != _NOT_PERMITTED:
                raise
            pid = None
        if pid is None:
            await asyncio.sleep(POLL_S)
        else:
            LOG.get().warning(
                "group %s: a former member has kept partition %d locked, so this member has ended its"
                " database session (process %d)",
                *(group, partition, pid),
            )
