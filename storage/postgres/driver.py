"""Opens connections: finds a server that accepts writes, detects a pooler, and applies our settings.

The settings are applied with SET. As startup parameters, a pooler would refuse them, or drop them silently,
and without `search_path` all stores would share one schema. A pooler in transaction mode lends each
transaction another session, so SET would not last either, and would affect other programs. The repository
therefore repeats the settings in each transaction behind any pooler (`begin_statement`). A node needs a
session for its lock, and refuses that mode (`connect`).
"""

import asyncio
import os
import socket
import ssl
import sys
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from allsource.storage.model.errors import AllsourceError, StorageFault, Unavailable
from allsource.storage.postgres.driver_internals import transport_of
from allsource.storage.postgres.failures import connection_errors, driver, explain
from allsource.storage.postgres.target import Server, Target

Fetch = Callable[..., Awaitable[list[Any]]]
"""Runs a statement with its arguments, and returns the rows."""

NO_CHECKPOINTS = "use pg_dump, or copy the server's data directory as PostgreSQL's manual says"
SILENCE_S = 30
"""After this time the server ends a session whose client is silent, and releases its locks."""
WATCH_EVERY_S = 10.0

_SOCKET_OPTIONS = {
    "keepalives_idle": "TCP_KEEPIDLE",
    "keepalives_interval": "TCP_KEEPINTVL",
    "keepalives_count": "TCP_KEEPCNT",
    "tcp_user_timeout": "TCP_USER_TIMEOUT",
}
_GSSENC_REQUEST = bytes.fromhex("00000008 04d21630")
"""A message to which a server responds with one byte, before any authentication."""
IS_WRITABLE = "current_setting('transaction_read_only') = 'off'"
_CA_BUNDLES = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/cert.pem",
)
"""For a Python whose OpenSSL was built for another system."""
_VALUE = """CASE WHEN (name, value, current_setting('synchronous_commit'))
    = ('synchronous_commit', 'on', 'remote_apply') THEN 'remote_apply' ELSE value END"""
"""The value of a setting. `remote_apply` promises more than `on`, so it stays."""
_PREFER_LZ4 = """SELECT set_config(name, 'lz4', false) FROM pg_settings
    WHERE name = 'default_toast_compression' AND source = 'default' AND 'lz4' = ANY (enumvals)"""
"""The server's default, pglz, takes a third of the time of storing large events. Reading `pg_settings`
costs too much to repeat this in each transaction behind a pooler."""


def untraced() -> AbstractContextManager[object]:
    """Give the statements in the block a parent span that is not sampled. If the application instruments
    asyncpg with OpenTelemetry, each poll would otherwise be a trace."""
    trace: Any = sys.modules.get("opentelemetry.trace")
    if not hasattr(trace, "use_span"):
        return nullcontext()
    parent = trace.NonRecordingSpan(trace.SpanContext(1, 1, is_remote=False))
    block: AbstractContextManager[object] = trace.use_span(parent)
    return block


def quoted(name: str) -> str:
    """An identifier as SQL writes it."""
    return '"' + name.replace('"', '""') + '"'


def session_settings(target: Target, **more: str) -> dict[str, str]:
    """The settings of every session. They override those of the server, the role and `options`.

    The isolation level is fixed: under a stricter default, an append would read a snapshot from before it
    got its lock. All statements are key lookups, so they use generic plans (planning an append takes as
    long as running it), and never a scan or a sort that was chosen while a table was small (`lookups`). A
    migration may take hours, so the callers that want a timeout set their own. Our SQL has backslashes in
    strings, stores a time as text, and handles errors without reconnecting.
    """
    return {
        "search_path": quoted(target.schema),
        "default_transaction_isolation": "read committed",
        "jit": "off",
        "plan_cache_mode": "force_generic_plan",
        "enable_seqscan": "off",
        "enable_bitmapscan": "off",
        "enable_sort": "off",
        "enable_hashjoin": "off",
        "enable_mergejoin": "off",
        "enable_indexscan": "on",
        "enable_nestloop": "on",
        "enable_tidscan": "on",
        "timezone": "UTC",
        "datestyle": "ISO",
        "standard_conforming_strings": "on",
        "exit_on_error": "off",
        "session_replication_role": "origin",
        "log_parameter_max_length_on_error": "0",  # an erasure cannot reach the server's log
        "transaction_timeout": "0",
        "idle_session_timeout": "0",
        "statement_timeout": "0",
        "lock_timeout": "0",
        "idle_in_transaction_session_timeout": f"{SILENCE_S}s",
        "tcp_keepalives_idle": "10",
        "tcp_keepalives_interval": "5",
        "tcp_keepalives_count": "4",
        **more,
    }


def set_statement(settings: Mapping[str, str], *, local: bool = False) -> str:
    """SQL that applies the settings to the session, or with `local` to the transaction. It skips those that
    the server does not have, such as `transaction_timeout` before PostgreSQL 17, and one that only a
    superuser may set (`migrate` checks its value)."""
    rows = ", ".join(f"('{name}', {literal(value)})" for name, value in settings.items())
    return (
        f"SELECT set_config(name, {_VALUE}, {local}) FROM (VALUES {rows}) AS wanted (name, value)"
        " WHERE current_setting(name, true) IS NOT NULL"
        " AND (name <> 'session_replication_role' OR current_setting('is_superuser') = 'on')"
    )


def begin_statement(settings: Mapping[str, str], condition: str = "true") -> str:
    """SQL that begins a transaction with the settings, whichever session a pooler lends to it. Its status
    is `SELECT 0` unless the condition holds."""
    return f"BEGIN ISOLATION LEVEL READ COMMITTED; {set_statement(settings, local=True)} AND {condition}"


def literal(text: str) -> str:
    """A string as SQL writes it."""
    return "E'" + text.replace("\\", "\\\\").replace("'", "''") + "'"


def is_subscribed(target: Target) -> str:
    """The SQL condition that logical replication writes the schema's events."""
    return f"""EXISTS (
        SELECT FROM pg_subscription_rel JOIN pg_subscription s ON s.oid = srsubid
        WHERE subenabled AND srrelid = to_regclass({literal(quoted(target.schema) + ".events")}))"""


async def connect(target: Target, **settings: str) -> Any:
    """A connection with a session of its own that accepts writes. Raises `Unavailable` or
    `StorageFault`."""
    connection, is_pooled = await dial(target, session_settings(target, **settings))
    if is_pooled:
        try:
            async with asyncio.timeout(target.number("connect_timeout")):
                await _require_own_session(connection, target)
                await connection.execute(set_statement(session_settings(target, **settings)))
        except BaseException as error:
            connection.terminate()
            if isinstance(error, connection_errors()):
                raise explain(error, target) from error
            raise
    return connection


async def dial(
    target: Target, settings: Mapping[str, str], *, writable: bool = True, setup: str = "", **options: Any
) -> tuple[Any, bool]:
    """Connect to the first usable server. Returns the connection, and whether it leads through a pooler,
    in which case neither the settings nor the SQL in `setup` are applied. `options` are for
    `asyncpg.connect`."""
    failures: list[AllsourceError] = []
    setup = f"{set_statement(settings)}; {_PREFER_LZ4}; {setup}" if settings else setup
    for server in list(target.servers):
        try:
            async with asyncio.timeout(target.number("connect_timeout")):
                dialled = await _dial_server(target, server, setup, writable, options)
        except Unavailable as error:
            failures.append(error)
        except ValueError as error:  # an invalid sslmode, a certificate that does not verify
            failures.append(
                StorageFault(f"the connection string of {target.description} cannot be used: {error}")
            )
        except connection_errors() as error:
            failures.append(explain(error, target))
        else:
            target.servers.sort(key=lambda other: other != server)
            return dialled
    # The failure is permanent only if it is so for every server.
    kind = next((failure for failure in failures if isinstance(failure, Unavailable)), failures[0])
    raise type(kind)("; ".join(dict.fromkeys(failure.message for failure in failures)))


async def _dial_server(
    target: Target, server: Server, setup: str, writable: bool, options: Mapping[str, Any]
) -> tuple[Any, bool]:
    connection = await _open(target, server, options)
    try:
        if writable and not await holds(connection, IS_WRITABLE):
            raise Unavailable(
                f"{target.description}: the server is a standby or read-only; nothing happened"
            )
        # A pooler announces a process id of its own.
        is_pooled = not await holds(connection, f"pg_backend_pid() = {connection.get_server_pid()}")
        if setup and not is_pooled:
            await connection.execute(setup)
    except BaseException:
        connection.terminate()
        raise
    return connection, is_pooled


async def _open(target: Target, server: Server, options: Mapping[str, Any]) -> Any:
    parameters = target.for_driver(server)
    if parameters.get("sslrootcert") == "system":
        system = ssl.get_default_verify_paths()
        bundle = system.cafile or next(filter(os.path.isfile, _CA_BUNDLES), system.openssl_cafile)
        parameters |= {"sslmode": "verify-full", "sslrootcert": bundle}
    if parameters.get("sslmode", "").startswith("verify"):
        _require_files(parameters)
    connection = await driver().connect(f"postgresql://?{urlencode(parameters)}", timeout=None, **options)
    try:
        if transport := transport_of(connection):
            _keep_alive(transport.get_extra_info("socket"), target)
    except BaseException:
        connection.terminate()
        raise
    return connection


def _require_files(parameters: Mapping[str, str]) -> None:
    """The driver's error for a missing file names neither the file nor the parameter."""
    for name in ("sslrootcert", "sslcert", "sslkey", "sslcrl"):
        if name in parameters and not Path(parameters[name]).is_file():
            raise ValueError(f"{name} names {parameters[name]}, which is not a file")


def _keep_alive(sock: socket.socket, target: Target) -> None:
    if sock.family == getattr(socket, "AF_UNIX", None) or not target.number("keepalives"):
        return
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, option in _SOCKET_OPTIONS.items():
        if hasattr(socket, option):  # some exist only on Linux
            try:
                sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), target.number(name))
            except OSError as error:
                raise ValueError(f"the operating system refuses this value of {name}") from error


async def holds(connection: Any, condition: str) -> bool:
    """Evaluate an SQL condition without a prepared statement, which would stay in a pooler's session."""
    return bool(await connection.execute(f"SELECT WHERE {condition}") == "SELECT 1")


async def tracks_statements(connection: Any) -> bool:
    """Whether a pooler prepares our named statements in each session that it lends. PgBouncer does so with
    `max_prepared_statements`, and gives them names of its own."""
    name, text = "allsource_probe", "SELECT 'allsource probe'"
    is_listed = f"EXISTS (SELECT FROM pg_prepared_statements WHERE statement = {literal(text)} AND {{}})"
    await connection.execute("BEGIN")
    await (await connection.prepare(text, name=name)).fetch()
    if is_passed_on := await holds(connection, is_listed.format(f"name = '{name}'")):
        await connection.execute(f"DEALLOCATE {name}")
    is_renamed = await holds(connection, is_listed.format("name ^@ 'PGBOUNCER_'"))
    await connection.execute("COMMIT")
    return is_renamed and not is_passed_on


async def _require_own_session(connection: Any, target: Target) -> None:
    """Refuse a pooler in transaction or statement mode. Such a pooler either lends our idle session to a
    second client, or gives our next statement another session."""
    unnamed = await connection.prepare("SELECT pg_backend_pid()", name="")
    ours = f"pg_backend_pid() = {await unnamed.fetchval()}"
    other = await _open(target, target.servers[0], {})
    try:
        for _ in range(4):
            if await holds(other, ours) or not all([await holds(connection, ours) for _ in range(2)]):
                raise StorageFault(
                    f"{target.description}: a connection pooler shares sessions between clients, so a node"
                    " cannot lock its schema; connect directly, or set pool_mode = session"
                )
    finally:
        other.terminate()


async def _probe(family: int, address: Any) -> None:
    """Wait for any response of a server. It starts no session, so no connection limit counts it."""
    loop = asyncio.get_running_loop()
    with socket.socket(family) as sock:
        sock.setblocking(False)
        await loop.sock_connect(sock, address)
        await loop.sock_sendall(sock, _GSSENC_REQUEST)
        await loop.sock_recv(sock, 1)


async def watched[T](target: Target, connection: Any, work: Awaitable[T]) -> T:
    """Await work that has no time limit, such as a migration, while the server responds. Aborts the work's
    connection once a new one gets no response."""
    if (transport := transport_of(connection)) is None:
        return await work
    family, address = transport.get_extra_info("socket").family, transport.get_extra_info("peername")

    async def watch() -> None:
        while True:
            await asyncio.sleep(WATCH_EVERY_S)
            try:
                async with asyncio.timeout(target.number("connect_timeout")):
                    await _probe(family, address)
            except TimeoutError:
                connection.terminate()
                return
            except connection_errors():
                continue  # a refusal is a response

    watching = asyncio.create_task(watch())
    try:
        return await work
    finally:
        watching.cancel()
