"""The guard with which `allsource move` makes a repository read-only, and the record of its progress.

Every append updates its row of `partitions`, so one trigger there stops events, marks, deletions and the
firing of timers, in the processes of any release. Creating the trigger waits for the appends in progress.
The trigger and the record exist together, and a dump has both. Each function needs a transaction.
"""

from __future__ import annotations

from typing import Any, Literal

import msgspec

from allsource.storage.postgres.failures import MOVED

_ROW = "move"
_FUNCTION = f"""
    CREATE OR REPLACE FUNCTION refuse_after_move() RETURNS trigger LANGUAGE plpgsql AS $$
    BEGIN
        RAISE 'the store is read-only, because `allsource move` takes it to %. Nothing was written.'
              ' Once that command has succeeded, use the address of the cluster', TG_ARGV[0]
        USING ERRCODE = '{MOVED}';
    END $$
"""
_TRIGGER = "CREATE TRIGGER moved BEFORE UPDATE ON partitions EXECUTE FUNCTION refuse_after_move(%L)"


class Move(msgspec.Struct, frozen=True):
    """A move that has begun."""

    id: str
    """Tells it from an abandoned one, whose command may still run."""
    founding_id: str
    cluster: str
    """The cluster's name and addresses, for messages."""
    marks: str | None
    """What the user has chosen for the application's marks."""
    stage: Literal["checking", "copying", "starting", "done"] = "checking"
    """From `starting` on, timers can fire and groups can run on the cluster."""
    ends: tuple[int, ...] = ()
    """From `starting` on, the last copied position of each partition of the cluster."""


async def read_move(connection: Any) -> Move | None:
    """The stored move, which stays locked."""
    value = await connection.fetchval("SELECT value FROM meta WHERE name = $1 FOR UPDATE", _ROW)
    return None if value is None else msgspec.json.decode(value, type=Move)


async def replace_move(connection: Any, old: Move | None, new: Move | None) -> bool:
    """Begin, advance or abandon a move. Returns False if `old` is not the stored one."""
    await connection.execute("LOCK partitions IN EXCLUSIVE MODE")
    if await read_move(connection) != old:
        return False
    await connection.execute("DELETE FROM meta WHERE name = $1", _ROW)
    if new is None:
        await connection.execute("DROP FUNCTION IF EXISTS refuse_after_move CASCADE")
        return True
    await connection.execute("INSERT INTO meta VALUES ($1, $2)", _ROW, msgspec.json.encode(new))
    if old is None:
        trigger = await connection.fetchval("SELECT format($1, $2::text)", _TRIGGER, new.cluster)
        await connection.execute(f"{_FUNCTION}; {trigger}")
    return True
