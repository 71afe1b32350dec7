"""One scavenging run of a repository: retention, forgetting ids, and purging the files.

Any number of processes may run it at once. A truncation is skipped, under its partition's lock, if another
process has made it. Background runs also take turns, so that their cost does not grow with the processes.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

from allsource.storage.embedded import scavenging
from allsource.storage.embedded.scavenging import Run, ScavengeResult
from allsource.storage.model.partition import DELETIONS, POLICY_STREAM
from allsource.storage.model.retention import Policies
from allsource.storage.postgres import deleting, purging
from allsource.storage.postgres.driver import Target, dial, session_settings, watched
from allsource.storage.postgres.failures import connection_errors, explain
from allsource.storage.postgres.lookups import prefix_end
from allsource.storage.postgres.pool import Pool
from allsource.storage.postgres.retention import Overtaken, Planner, Stream

TRUNCATED_AT_ONCE = 20_000
"""The most events that retention deletes in one transaction, which holds the partition's lock."""
_ROUNDS_MAX = 3
_POLICIES_CHECKED_EVERY = 64

IS_NEEDED = f"""
    SELECT has_table_privilege('events', 'DELETE') AND current_setting('transaction_read_only') = 'off'
       AND (coalesce({deleting.HAS_DELETIONS}, false)
            OR EXISTS (SELECT FROM event_streams WHERE stream_id = '{POLICY_STREAM}'))
"""
"""Whether this session has something to scavenge, and may do so."""
_TAKE_TURN = """
    INSERT INTO meta AS m VALUES ('scavenged at', convert_to(now()::text, 'UTF8'))
    ON CONFLICT (name) DO UPDATE SET value = excluded.value
    WHERE abs(date_part('epoch', now() - convert_from(m.value, 'UTF8')::timestamptz)) >= $1
    RETURNING true
"""
_RECORDS = """
    SELECT (SELECT coalesce(sum(current_version), 0)::bigint FROM (
                SELECT current_version FROM event_streams WHERE stream_id BETWEEN $1 AND $2
                ORDER BY stream_id) AS found),
           (SELECT value FROM meta WHERE name = 'purged')
"""
"""How many deletion records were ever stored, and how many of them are purged."""
_PURGED = "INSERT INTO meta VALUES ('purged', $1) ON CONFLICT (name) DO UPDATE SET value = excluded.value"
_SIZE = "SELECT pg_total_relation_size('events')"


class Scavenging:
    """The scavenging function of a repository (`embedded.scavenging`)."""

    def __init__(
        self,
        pool: Pool,
        target: Target,
        policies: Callable[[], Awaitable[Policies]],
        truncate: Callable[[str, int], Awaitable[int]],
    ) -> None:
        """`truncate(stream, before)` returns how many events it deleted, and stores nothing if none."""
        self._pool = pool
        self._target = target
        self._policies = policies
        self._truncate = truncate
        self._planner = Planner(pool.fetch)

    async def run(self, run: Run) -> ScavengeResult:
        """Raises `Overloaded`, `Unavailable`, `DiskFull` or `StorageFault`."""
        try:
            return await self._run(run)
        except connection_errors() as error:
            raise explain(error, self._target) from error

    async def _run(self, run: Run) -> ScavengeResult:
        if not run.is_thorough and not await self._pool.fetch(_TAKE_TURN, scavenging.INTERVAL_S / 2):
            return ScavengeResult(0, 0)
        expired = await self._expire(run)
        ((records, purged),) = await self._pool.fetch(_RECORDS, DELETIONS, prefix_end(DELETIONS))
        if not records:
            return ScavengeResult(expired, 0)
        forget = partial(deleting.forget, until_us=run.forget_until_us, now_us=run.now_us)
        while await self._pool.transaction(forget) == deleting.FORGOTTEN_AT_ONCE:
            await run.pause()
        if not run.is_thorough or records == int(purged or 0):
            return ScavengeResult(expired, 0)
        ((before,),) = await self._pool.fetch(_SIZE)
        await self._purge()
        await self._pool.fetch(_PURGED, b"%d" % records)
        ((after,),) = await self._pool.fetch(_SIZE)
        return ScavengeResult(expired, max(0, before - after))

    async def _expire(self, run: Run) -> int:
        """Apply the retention policies, and return how many events they deleted."""
        count = streams = 0
        for _ in range(_ROUNDS_MAX):
            with suppress(Overtaken):
                async for stream, before in self._planner.expired(run):
                    if streams % _POLICIES_CHECKED_EVERY == 0 and await self._policies() != run.policies:
                        break
                    streams += 1
                    count += await self._truncate_in_steps(stream, before, run)
                break
        return count

    async def _truncate_in_steps(self, stream: Stream, before: int, run: Run) -> int:
        count, first = 0, stream.state.first_version
        while first < before:
            first = min(before, first + TRUNCATED_AT_ONCE)
            count += await self._truncate(stream.name, first)
            await run.pause()
        return count

    async def _purge(self) -> None:
        """Use a connection of its own, because a purge has no time limit."""
        target = self._target
        connection, is_pooled = await dial(target, session_settings(target), statement_cache_size=0)

        async def purge(connection: Any) -> None:
            await purging.check_may_purge(connection, target)
            await purging.purge_events(connection, target, is_pooled=is_pooled)

        try:
            await watched(target, connection, purge(connection))
        finally:
            connection.terminate()
