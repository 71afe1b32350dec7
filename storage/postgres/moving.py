"""The guard with which `allsource move` makes a repository read-only, and the record of its progress.

Every append updates its row of `partitions`, so one trigger there stops events, marks, deletions and the
firing of timers, in every process. Creating the trigger waits for the appends in progress.
The trigger is enabled while the record exists, and a dump has both. A `connection` needs a transaction.
"""

from typing import Any

import msgspec

from allsource.storage.embedded.move_record import MOVE_KEY, Move
from allsource.storage.postgres.driver import Fetch, literal
from allsource.storage.postgres.failures import MOVED

_REFUSAL = f"""
    BEGIN
        RAISE 'the store is read-only, because `allsource move` takes it to %. Nothing was written.'
              ' Once that command has succeeded, use the address of the cluster', {{cluster}}
        USING ERRCODE = '{MOVED}';
    END
"""
_ADD_GUARD = """
    CREATE OR REPLACE FUNCTION refuse_after_move() RETURNS trigger LANGUAGE plpgsql AS {body};
    DO $$ BEGIN
        CREATE TRIGGER moved BEFORE UPDATE ON partitions EXECUTE FUNCTION refuse_after_move();
    EXCEPTION WHEN duplicate_object THEN
        ALTER TABLE partitions ENABLE TRIGGER moved;
    END $$
"""
_REMOVE_GUARD = """
    SET LOCAL lock_timeout = '500ms';
    DO $$ BEGIN
        DROP FUNCTION IF EXISTS refuse_after_move CASCADE;
    EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
        ALTER TABLE partitions DISABLE TRIGGER moved;
    END $$
"""
"""Dropping a trigger waits for every reader of its table, such as pg_dump. Disabling it does not."""
MAY_HAVE_MOVED = """(
    SELECT to_regprocedure('refuse_after_move()') IS NOT NULL AND has_table_privilege('meta', 'SELECT'))"""
"""Whether to call `check_not_moved`. Any role can evaluate this as a part of another statement."""


async def read_move(fetch: Fetch) -> Move | None:
    """The stored move."""
    rows = await fetch("SELECT value FROM meta WHERE name = $1", MOVE_KEY)
    return msgspec.json.decode(rows[0][0], type=Move) if rows else None


async def check_not_moved(fetch: Fetch, where: str) -> None:
    """Raise `Rejected` if a move is complete. An unfinished one may still be abandoned."""
    if (move := await read_move(fetch)) and move.stage == "done":
        raise move.refusal(where)


async def replace_move(connection: Any, old: Move | None, new: Move | None) -> bool:
    """Begin, advance or abandon a move. Returns False if `old` is not the stored one."""
    await connection.execute("LOCK partitions IN EXCLUSIVE MODE")
    if await read_move(connection.fetch) != old:
        return False
    await connection.execute("DELETE FROM meta WHERE name = $1", MOVE_KEY)
    if new is None:
        await connection.execute(_REMOVE_GUARD)
        return True
    await connection.execute("INSERT INTO meta VALUES ($1, $2)", MOVE_KEY, msgspec.json.encode(new))
    if old is None:
        body = _REFUSAL.format(cluster=literal(new.cluster))
        await connection.execute(_ADD_GUARD.format(body=literal(body)))
    return True
