"""Keeps a frozen member from blocking its successor in PostgreSQL.

A member that hangs or is cut off keeps its sessions, and their transactions keep their locks. So a claim
waits only briefly for its row, which leaves the threads and connections to the other partitions. It then
ends the transactions of former members that have been open for `FROZEN_S`, and handles their events.

Each statement that writes a partition's row also takes a shared advisory lock. That lock blocks nobody. It
tells a member's transaction from that of an operator, a restore or a rebuild, which are never ended.

PostgreSQL lets a role see and end the sessions that have logged in as that role. After `SET ROLE`, the
current role is another one, so the claim also tries as the role with which it has logged in.

The claim needs a connection, and the successor's own handlers may hold all of them while they wait for the
frozen member's locks. So an advance bounds the lock waits of its transaction. The bound is short while a
claim is in progress, because all waiting handlers can be before it in the pool's queue. A lock timeout
does not count as an attempt.
"""

import asyncio
import json
import time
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
BRIEF_WAITS = "set_config('lock_timeout', '100ms', true)"
"""Replaces the application's own timeout."""
WAITS_BRIEFLY = f"{BRIEF_WAITS} IS NOT NULL"
"""For a WHERE clause."""

_HOLDERS = """
SELECT CAST(json_agg(json_build_array(pid, virtualtransaction, usename)) AS text)
FROM pg_locks JOIN pg_stat_activity USING (pid)
WHERE locktype = 'advisory' AND objsubid = 2 AND datname = current_database()
AND classid = '{table}'::regclass AND objid IN (hashtext($1) # $2, hashtext($1) # -1)
AND NOT EXISTS (SELECT 1 FROM {table} WHERE name = $1 AND partition = $2 AND generation > $3)"""
"""The subquery keeps a member that is outdated itself from ending its successor's transaction."""
_END = """
SELECT CASE WHEN set_config('role', {role}, true) IS NOT NULL THEN (
    SELECT pg_terminate_backend(pid) FROM pg_locks JOIN pg_stat_activity USING (pid)
    WHERE pid = $1 AND virtualxid = $2 AND granted
    AND coalesce(xact_start < clock_timestamp() - interval '{seconds} seconds', $3)
) END"""
"""The role lasts until the statement's transaction ends. `$3` counts if the role may not see the age."""
_ROLES = "current_setting('role')", "'none'"
_NOT_PERMITTED = "42501"
_DENIED = object()

Run = Callable[..., Awaitable[Any]]


class NotPermittedToEndFrozenWorker(Exception):
    """A claim has timed out behind a session that its role may not end. The group's state shows this name,
    and the cause is the lock timeout."""


async def claim_despite_locks(run: Run, table: str, claim: tuple[Any, ...]) -> int | None:
    """Run a claim that `WAITS_BRIEFLY` until it has the row, and return its first value. `claim` has the
    SQL, the row's name, its partition and the generation."""
    _, name, partition, generation = claim
    former, polls = _FormerMembers(run, table, name.partition("/")[0], partition, generation), 0
    while True:
        try:
            position: int | None = await run(*claim)
            return position
        except Exception as error:  # whatever the database's library raises
            if sqlstate_of(error) != LOCK_NOT_AVAILABLE:
                raise
            if (polls := polls + 1) > POLLS_MAX:
                if former.refusal:
                    raise NotPermittedToEndFrozenWorker(former.refusal) from error
                raise
        if not await former.end_frozen():
            await asyncio.sleep(POLL_S)


class _FormerMembers:
    """The transactions of other members that keep one claim waiting."""

    def __init__(self, run: Run, table: str, group: str, partition: int, generation: int) -> None:
        self._run, self._group, self._partition = run, group, partition
        self._holders = _HOLDERS.format(table=table), group, partition, generation
        self._first_seen: dict[tuple[int, str], float] = {}
        self.refusal = ""
        """Why a frozen transaction was not ended at the last poll; empty if there was none."""

    async def end_frozen(self) -> bool:
        """End the sessions of those that are old enough, and return whether there were any."""
        has_ended, logged, self.refusal = False, self.refusal, ""
        holders = await self._unless_denied(*self._holders)
        if holders is _DENIED:
            self.refusal = (
                "this member's role may not read pg_locks and pg_stat_activity to find its session"
            )
        for pid, transaction, user in json.loads(holders) if isinstance(holders, str) else ():
            has_ended |= await self._end(pid, transaction, user)
        if self.refusal and not logged:
            LOG.get().warning(
                "group %s: partition %d is locked, and waits for the lock's holder, because %s",
                *(self._group, self._partition, self.refusal),
            )
        return has_ended

    async def _end(self, pid: int, transaction: str, user: str) -> bool:
        now = time.monotonic()
        is_old = now - self._first_seen.setdefault((pid, transaction), now) >= FROZEN_S
        is_denied = False
        for role in _ROLES:
            end = _END.format(role=role, seconds=FROZEN_S)
            outcome = await self._unless_denied(end, pid, transaction, is_old)
            if outcome is True:
                LOG.get().warning(
                    "group %s: a former member has kept partition %d locked, so this member has ended its"
                    " database session (process %d)",
                    *(self._group, self._partition, pid),
                )
                return True
            is_denied |= outcome is _DENIED
        if is_denied:
            self.refusal = (
                f"this member may not end the session of a former member, which has logged in as {user}."
                f" Have an administrator run SELECT pg_terminate_backend({pid}). To avoid this, let all"
                " workers log in as one role, or grant them pg_signal_backend"
            )
        return False

    async def _unless_denied(self, *statement: Any) -> Any:
        try:
            return await self._run(*statement)
        except Exception as error:
            if sqlstate_of(error) != _NOT_PERMITTED:
                raise
            return _DENIED
