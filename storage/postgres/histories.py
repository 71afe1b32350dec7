"""Starts a new history (`model.history`) when a repository's database may have lost commits.

A row of `meta` records the identity of the data: which tables hold it, and which run of which server. A
process compares that identity before it uses a connection. After a failover, a restore or a crash, the
first process records a fork at the partitions' ends. It needs no lock on them, because every process waits
for that record before it appends. It does so after a clean restart too, because SQL cannot tell one from
the start of an older file copy. A fork that has lost nothing rejects no position.

A connection that cannot write the record stays in the recorded history. That is correct until another
process records the fork, so such a connection compares the record again with every call.

A logical replica accepts writes, but a fork there would lie before the events that still arrive, and any
other row could conflict with theirs. Its connections are therefore read-only until the switchover, when the
subscription is disabled.
"""

import logging
from collections.abc import Awaitable, Callable
from hashlib import sha256
from typing import Any, Literal, NamedTuple
from uuid import uuid4

import msgspec

from allsource.storage.model.errors import Corrupt, Unavailable
from allsource.storage.model.history import (
    CONTINUED,
    Fork,
    Lineage,
    current_history,
    history_id,
    unused_history,
)
from allsource.storage.model.reads.subscriptions import EventSource
from allsource.storage.model.recovery.copies import RESTART_FORKS_MAX
from allsource.storage.model.recovery.restores import Facts, Server, Site, continuity
from allsource.storage.postgres.driver import IS_WRITABLE, Fetch, is_subscribed, literal, quoted
from allsource.storage.postgres.lookups import last_until
from allsource.storage.postgres.migrate import repository_lineage
from allsource.storage.postgres.restores import (
    DATABASE,
    STARTED,
    Restore,
    facts_of,
    if_revealed,
    record_interruption,
    record_restore,
    recorded_restore,
    restore_at,
)
from allsource.storage.postgres.target import Target

_log = logging.getLogger("allsource.storage")
_UNDETECTED = "%s works, but this role cannot detect lost commits; grant it %s"

Intent = Literal["read", "write"]
"""What a connection is for. `read` records no fork."""

_ROW = "forks"
_RECOVERED = "extract(epoch FROM (pg_stat_get_archiver()).stats_reset)::text"
_TIMELINE = "left(pg_walfile_name(pg_current_wal_lsn()), 8)"
_ENDS = """
    SELECT ends
    FROM store, (SELECT ARRAY(SELECT last_position FROM partitions ORDER BY partition_id)) AS p (ends)
    WHERE cardinality(ends) >= store.partitions
"""
_REPLACE = f"""
    INSERT INTO meta AS m VALUES ('{_ROW}', $2)
    ON CONFLICT (name) DO UPDATE SET value = CASE WHEN m.value = $1 THEN $2 ELSE m.value END RETURNING value
"""
"""Replaces the record unless another process was first, and returns the one that is stored."""


class DataIdentity(msgspec.Struct, frozen=True):
    """Tells copies of a schema apart. A value is empty if the server does not reveal it."""

    tables: str
    """The object ids of the database and of one table. A restore from a dump creates new objects."""
    started: str
    """When the server started."""
    recovered: str
    """When its statistics were reset. Crash recovery does that, as does the start from a base backup."""
    timeline: str
    """A promotion starts a new one."""
    system: str = ""
    catalog: str = ""

    @property
    def facts(self) -> Facts:
        """Its part that `continuity` compares."""
        database, _, table = self.tables.partition("/")
        return Facts(Site(table, self.started), Server(database, self.system, self.catalog))

    def is_copy_of(self, earlier: DataIdentity) -> bool:
        """Whether there is proof of a restore or a copy since `earlier`."""
        return continuity(earlier.facts, self.facts) == "copied"

    def is_in_place_of(self, earlier: DataIdentity) -> bool:
        """Whether these are known to be the same tables, or a physical copy of them."""
        return self.tables == earlier.tables and self.system == earlier.system != ""

    def continues(self, earlier: DataIdentity) -> bool:
        """Whether the server has restarted cleanly since `earlier`, or a cold copy of it has."""
        return (
            self.tables == earlier.tables
            and self.recovered == earlier.recovered != ""
            and self.timeline == earlier.timeline
        )


class RecordedFork(msgspec.Struct, frozen=True):
    """A history, and for each partition the position after which it begins."""

    history: int
    ends: tuple[int, ...]
    is_from_dump: bool = False
    """Only release 0.13 reads it."""
    is_restart: bool = False
    """Whether the server had stopped cleanly."""


class _Record(msgspec.Struct, frozen=True):
    identity: DataIdentity
    forks: tuple[RecordedFork, ...] = ()


class Histories(NamedTuple):
    """The histories of a schema, as one connection has found them."""

    founding: Lineage = ()
    forks: tuple[RecordedFork, ...] = ()
    condition: str = "true"
    """SQL that is true while they are up to date. It does not depend on the session's settings."""
    is_final: bool = True
    """Whether they stay up to date for as long as the server's session lasts."""
    is_replica: bool = False
    """Whether the schema is a logical replica before its switchover."""
    restore: Restore | None = None
    """The newest restore, also if no process has recorded it yet."""

    @property
    def current(self) -> int:
        """The id of the history in which the schema continues."""
        return self.forks[-1].history if self.forks else current_history(self.founding)

    async def lineage(
        self,
        source: EventSource,
        fetch: Fetch,
        newest: Callable[[EventSource], Awaitable[int]],
    ) -> Lineage:
        """The forks of a source, by its own numbers. Deleted events have no position any more, so those
        next to a fork of a stream or tag count as before it."""
        ends = [fork.ends[source.partition] for fork in self.forks]
        if ends and source.kind != "partition":
            last = await newest(source)
            key, number = (
                ("tag = $1", "tag_number") if source.kind == "tag" else ("stream_id = $1", "version")
            )
            query = f"""
                SELECT (SELECT {number} - 1 FROM events
                        WHERE {key} AND {number} > {last_until(key, number, "<= fork.last", "position")}
                        ORDER BY {number} LIMIT 1)
                FROM unnest($2::bigint[]) WITH ORDINALITY AS fork (last, place) ORDER BY place"""
            ends = [last if end is None else end for (end,) in await fetch(query, source.name, ends)]
        forks = zip(ends, self.forks, strict=True)
        return (
            *self.founding,
            # A deletion's record is in the transaction that removes its events.
            *[Fork(end, fork.history, CONTINUED, fork.is_restart, is_complete=True) for end, fork in forks],
        )


async def load_histories(connection: Any, target: Target, intent: Intent) -> Histories:
    """Read the histories in the open transaction, and record a fork if one is due. They are valid once the
    transaction has committed."""
    if not await connection.fetchval("SELECT has_table_privilege('meta', 'SELECT')"):
        _log.warning(_UNDETECTED, target.description, "SELECT, INSERT and UPDATE on the table meta")
        return Histories()
    meta = f"{quoted(target.schema)}.meta"
    record_sql = f"coalesce((SELECT value FROM {meta} WHERE name = '{_ROW}'), '')"
    tables_sql = f"{DATABASE} || '/' || {literal(meta)}::regclass::oid"
    may_record_sql = " AND ".join(
        [IS_WRITABLE, *[f"has_table_privilege({literal(meta)}, '{each}')" for each in ("INSERT", "UPDATE")]]
    )
    founding, started = await repository_lineage(connection), await if_revealed(connection, STARTED)
    stored, tables, may_record, has_subscription = await connection.fetchrow(
        f"SELECT {record_sql}, {tables_sql}, {may_record_sql}, {is_subscribed(target)}"
    )
    record = _decode(stored, target)
    is_final = record is not None and (record.identity.tables, record.identity.started) == (tables, started)
    is_replica, restore = False, None
    if started and not is_final:
        _, system, catalog = (await facts_of(connection)).server
        recovered, timeline = [await if_revealed(connection, sql) for sql in (_RECOVERED, _TIMELINE)]
        identity = DataIdentity(tables, started, recovered, timeline, system, catalog)
        has_switched = record is not None and identity.is_in_place_of(record.identity)
        if has_subscription and not has_switched:
            is_replica = True
        elif may_record and intent != "read":
            stored = await _replace(stored, identity, connection, target)
            record, is_final = _decode(stored, target), True
        elif record and identity.is_copy_of(record.identity):
            restore = await restore_at(connection, await _ends(connection, target))
        if intent == "read":
            await _ends(connection, target)
    restore = restore or await recorded_restore(connection)
    condition = f"encode(sha256({record_sql}), 'hex') = '{sha256(stored).hexdigest()}'"
    if is_final:
        condition = f"{tables_sql} = '{tables}' AND {STARTED} = '{started}'"
    elif is_replica:
        condition += f" AND {is_subscribed(target)}"
    elif not started:
        _log.warning(_UNDETECTED, target.description, "EXECUTE on pg_postmaster_start_time()")
    elif intent != "read":
        condition += f" AND NOT ({may_record_sql})"  # a session outlasts its server's promotion
    return Histories(founding, record.forks if record else (), condition, is_final, is_replica, restore)


async def _replace(stored: bytes, identity: DataIdentity, connection: Any, target: Target) -> bytes:
    """Record a new identity unless another process is first, and return the record that is stored."""
    record, ends = _decode(stored, target), await _ends(connection, target)
    updated = msgspec.json.encode(_updated(record, identity, history_id(uuid4().bytes), ends))
    stored = await connection.fetchval(_REPLACE, stored, updated)
    if record and stored == updated:
        if identity.is_copy_of(record.identity):
            await record_restore(connection, ends)
        else:
            await record_interruption(connection)
    return bytes(stored)


async def _ends(connection: Any, target: Target) -> tuple[int, ...]:
    """The last position of each partition. Raises `Unavailable` if a partition is missing."""
    if (ends := await connection.fetchval(_ENDS)) is None:
        raise Unavailable(f"{target.description} is incomplete, as during a restore; nothing happened")
    return tuple(ends)


def _updated(
    record: _Record | None, identity: DataIdentity, history: int, ends: tuple[int, ...]
) -> _Record:
    if record is None:
        return _Record(identity)
    is_restart = identity.continues(record.identity)
    if is_restart and len(record.forks) >= RESTART_FORKS_MAX:
        return _Record(identity, record.forks)
    history = unused_history(history, {fork.history for fork in record.forks})
    fork = RecordedFork(history, ends, identity.is_copy_of(record.identity), is_restart=is_restart)
    return _Record(identity, (*record.forks, fork))


def _decode(stored: bytes, target: Target) -> _Record | None:
    try:
        return msgspec.json.decode(stored, type=_Record) if stored else None
    except msgspec.DecodeError as error:
        raise Corrupt(f"{target.description}: the row {_ROW!r} of `meta` is unreadable: {error}") from error
