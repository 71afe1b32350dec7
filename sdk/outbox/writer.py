"""`Outbox`: the application's side, which validates an append and writes it as a row."""

import secrets
import time
from collections.abc import Iterable
from typing import Any

from allsource.client.consuming.outbox_wait import OutboxAppend
from allsource.cluster.protocol.handshake_frames import WireLimits
from allsource.common.appending.contexts import CONTEXT, check_decided
from allsource.outbox import rows, schema
from allsource.outbox.connections import execute, execute_async
from allsource.storage.model.answers import StreamAppend
from allsource.storage.model.appends.append import AppendRequest, check_append, partition_of_append
from allsource.storage.model.appends.append_context import NO_CONTEXT, with_context
from allsource.storage.model.arguments import whole_number
from allsource.storage.model.errors import Rejected
from allsource.storage.model.events import Events
from allsource.storage.model.expected import Expectation
from allsource.storage.model.queries import append_request
from allsource.storage.model.timer_rules.timer_changes import changes_by_stream
from allsource.storage.model.timer_state.timer_records import StreamTimers
from allsource.storage.model.timers import Timer

_DEFAULTS = WireLimits()


class Outbox:
    """Appends events as part of a transaction in PostgreSQL or SQLite. A `Relay` stores them after the
    commit. An outbox holds no connection, and threads can share it.

    The arguments are the cluster's `limits` of the same names. Pass those that you have changed, so that an
    append that is too large fails in its transaction and not in the relay.
    """

    def __init__(
        self,
        *,
        event_bytes_max: int = _DEFAULTS.event_bytes_max,
        append_bytes_max: int = _DEFAULTS.append_bytes_max,
        append_events_max: int = _DEFAULTS.append_events_max,
    ) -> None:
        self._limits = WireLimits(
            event_bytes_max=whole_number("event_bytes_max", event_bytes_max),
            append_bytes_max=whole_number("append_bytes_max", append_bytes_max),
            append_events_max=whole_number("append_events_max", append_events_max),
        )

    def create(self, connection: Any) -> None:
        """Create the tables `allsource_outbox` and `allsource_outbox_relay`, unless they exist. The caller
        commits."""
        execute(connection, schema.CREATE.__getitem__)

    def append(
        self,
        connection: Any,
        stream: str,
        events: Events,
        expected_version: Expectation = "any",
        *,
        labels: Iterable[str] = (),
        timers: Iterable[Timer] = (),
        cancel_timers: Iterable[str] = (),
    ) -> OutboxAppend:
        """Write an append in the connection's transaction, without a call to the cluster. The caller
        commits, unless the connection is in autocommit mode. Pass the result to a group's `wait_for`.

        `connection` is from psycopg or sqlite3, or is a `Connection` or `Session` of SQLAlchemy. A session
        is flushed first, unless it has no `autoflush` and only new objects. The other arguments are those
        of `Client.append`. An invalid append raises `InvalidRequest` or `TooLarge`, and writes nothing. The
        store checks `expected_version` only after the commit: a mismatch holds the row.
        """
        append = StreamAppend(
            stream, events, expected_version, labels=labels, timers=timers, cancel_timers=cancel_timers
        )
        values, written = self._row(append)
        execute(connection, _insert, values)
        return written

    async def create_async(self, connection: Any) -> None:
        """`create` for the connections of `append_async`."""
        await execute_async(connection, schema.CREATE.__getitem__)

    async def append_async(
        self,
        connection: Any,
        stream: str,
        events: Events,
        expected_version: Expectation = "any",
        *,
        labels: Iterable[str] = (),
        timers: Iterable[Timer] = (),
        cancel_timers: Iterable[str] = (),
    ) -> OutboxAppend:
        """`append` for a connection of asyncpg or aiosqlite, an `AsyncConnection` of psycopg, or an
        `AsyncConnection` or `AsyncSession` of SQLAlchemy."""
        append = StreamAppend(
            stream, events, expected_version, labels=labels, timers=timers, cancel_timers=cancel_timers
        )
        values, written = self._row(append)
        await execute_async(connection, _insert, values)
        return written

    def _row(self, append: StreamAppend) -> tuple[tuple[object, ...], OutboxAppend]:
        request = append_request("events", [append], compress=True)
        check_decided(current := CONTEXT.get())
        request = with_context(request, current or NO_CONTEXT, compress=True)
        partition_of_append(request, 1)
        checked = check_append(request, self._limits)
        if request.timers:
            _check_timers_fit(request, append.stream)
        receipt = 1 + secrets.randbits(62)  # a mark that was never set has position 0
        values = append.stream, rows.FORMAT, rows.encoded(request), receipt, time.time_ns() // 1000
        first_id, events = checked[0].first_id if checked else b"", sum([part.count for part in checked])
        return values, OutboxAppend(append.stream, first_id, events)


def _check_timers_fit(request: AppendRequest, stream: str) -> None:
    """Raise the error that the append would get in a stream without other timers."""
    undated = changes_by_stream(request)[stream].applied(StreamTimers(stream))
    outcome = undated if isinstance(undated, Rejected) else undated.at(time.time_ns() // 1000)
    if isinstance(outcome, Rejected):
        raise outcome


def _insert(dialect: schema.Dialect) -> list[str]:
    return [schema.INSERT[dialect]]
