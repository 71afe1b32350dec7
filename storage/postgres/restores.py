"""Notices that a database may have been restored, which suspends retention and timers (rule 132).

A dump is always a restore, and a clean restart never is. A server that has recovered or was promoted counts
as restored, unless it was in use until a short outage. A process that stayed open knows that (`Witness`).
After an outage that no process has survived, the row `in_use` of `meta` shows it.

The row `restore` of `meta` records the newest one, in the transaction of its fork (`histories`). The
repository then appends the suspension to the stream of policies.
"""

from __future__ import annotations

from collections.abc import Sequence
from time import monotonic
from typing import Any

import msgspec

from allsource.storage.model.deletion.retention import StoredPolicies
from allsource.storage.model.partition import POLICY_STREAM, partition_of

OUTAGE_S_MAX = 600.0
"""After a longer outage, a witness confirms nothing: others may have continued without it."""
STARTED = "extract(epoch FROM pg_postmaster_start_time())::text"
WAL_END = f"""CASE WHEN pg_is_in_recovery() THEN ''
    ELSE {STARTED} || ' ' || (pg_current_wal_flush_lsn() - '0/0') END"""
"""What a witness observes: the run of the server, and the end of its durable write-ahead log."""
_RECOVERED_TO = "pg_last_wal_replay_lsn() - '0/0'"
_FLUSHED_TO = "pg_current_wal_flush_lsn() - '0/0'"
CAN_WITNESS = f"concat({STARTED}, {_RECOVERED_TO}, {_FLUSHED_TO})"
"""It fails on a standby, and on a managed server that lacks or forbids one of the functions."""
IN_USE_EVERY_S = 120.0
_IN_USE_S = "(SELECT convert_from(value, 'UTF8')::float8 FROM meta WHERE name = 'in_use')"
_NOW_S = "extract(epoch FROM now())"
MARK_IN_USE = f"""
    INSERT INTO meta SELECT 'in_use', convert_to({_NOW_S}::text, 'UTF8')
    WHERE abs({_NOW_S} - coalesce({_IN_USE_S}, 0)) > {IN_USE_EVERY_S / 2}
    ON CONFLICT (name) DO UPDATE SET value = excluded.value
"""
_IS_PARTIAL_SEGMENT = f"({_RECOVERED_TO}) % pg_size_bytes(current_setting('wal_segment_size')) > 0"
"""The write-ahead log of a base backup or an archive ends with a whole segment."""
_HAS_TARGET = """EXISTS (SELECT FROM pg_settings
    WHERE name ~ '^recovery_target(_time|_lsn|_xid|_name)?$' AND setting <> '')"""
_MAY_READ_TIMERS = "SELECT coalesce(has_table_privilege(to_regclass('timers'), 'SELECT'), false)"
_HAS_TIMERS = "SELECT EXISTS (SELECT FROM timers WHERE queued_us IS NOT NULL)"
_RECORD = """
    INSERT INTO meta VALUES ('restore', $1) ON CONFLICT (name) DO UPDATE SET value = excluded.value
"""


class Restore(msgspec.Struct, frozen=True):
    """What a restore has brought back."""

    position: int
    """The last position in the partition of the policies."""
    has_timers: bool

    def suspends(self, stored: StoredPolicies, position: int) -> bool:
        """Whether the newest policies, whose event has this position or 0, have yet to be suspended."""
        has_work = self.has_timers or bool(stored.policies)
        return has_work and not stored.suspended and position <= self.position


class Witness:
    """How far one process has seen a server get: by its poll for timers, and by its own appends."""

    def __init__(self) -> None:
        self.started = ""
        """The run of the server, or empty before the first observation."""
        self._wal_end = 0
        self._observed_s = 0.0
        self.appended = 0, 0
        """The partition and the last position of this process's newest append."""

    def observe(self, wal_end: str) -> None:
        """Note a value of `WAL_END`."""
        if wal_end:
            started, end = wal_end.split()
            if started != self.started:
                self.appended = 0, 0
            self.started, self._wal_end, self._observed_s = started, int(end), monotonic()

    def forget(self) -> None:
        """Call it when the process continues on another run of a server."""
        self.started = ""

    def saw_end_of(self, started: str) -> bool:
        """Whether it has observed that run of a server until recently."""
        return self.started == started and monotonic() - self._observed_s < OUTAGE_S_MAX

    async def misses_commits(self, connection: Any, ends: Sequence[int]) -> bool:
        """Whether the next run of the server lacks what it saw. `ends` are those of the newest fork."""
        (partition, position), wal_end = self.appended, self._wal_end
        recovered, flushed = await connection.fetchrow(f"SELECT {_RECOVERED_TO}, {_FLUSHED_TO}")
        if recovered is None:  # a clean restart, or an older file copy
            return bool(flushed < wal_end)
        return bool(recovered < wal_end or ends[partition] < position)


def was_in_use(*, is_promoted: bool) -> str:
    """SQL that is null unless the data was in use until a short outage, and is not from a backup. A
    standby has started long before its promotion."""
    outage_s = f"{_NOW_S if is_promoted else f'{STARTED}::float8'} - {_IN_USE_S}"
    return f"""CASE WHEN {outage_s} < {OUTAGE_S_MAX + 1.5 * IN_USE_EVERY_S}
        AND coalesce({_IS_PARTIAL_SEGMENT}, true) AND NOT {_HAS_TARGET} THEN 'yes' END"""


async def restore_at(connection: Any, ends: Sequence[int]) -> Restore:
    """The restore that has left the partitions at these positions."""
    has_timers = await connection.fetchval(_MAY_READ_TIMERS) and await connection.fetchval(_HAS_TIMERS)
    partition = partition_of(POLICY_STREAM, await connection.fetchval("SELECT partitions FROM store"))
    return Restore(ends[partition], has_timers)


async def record_restore(connection: Any, ends: Sequence[int]) -> None:
    """Store `restore_at`."""
    await connection.execute(_RECORD, msgspec.json.encode(await restore_at(connection, ends)))


async def recorded_restore(connection: Any) -> Restore | None:
    """The newest restore, if there was one."""
    stored = await connection.fetchval("SELECT value FROM meta WHERE name = 'restore'")
    return msgspec.json.decode(stored, type=Restore) if stored else None
