"""Ends the sessions of a suspended client, once the server can no longer write to them.

Notifications or a large result fill such a client's socket. Its session then blocks in a write, where it
keeps a snapshot, holds back the queue of notifications, and makes every DROP DATABASE on the server wait.
No timeout of the server interrupts that write. For TCP, the server's kernel can end the connection. For a
Unix socket, another client must end the session.
"""

from allsource.storage.postgres.driver import SILENCE_S

BLOCKED_S = 5.0
"""A session that blocks in a write is ended if its last statement is older than this."""
_KEY = 0x616C6C73, 0x72636C69

SESSION_SETUP = f"SET tcp_user_timeout = '{SILENCE_S}s'; SELECT pg_try_advisory_lock_shared{_KEY}"
"""The lock blocks nobody. It tells a client's sessions from those of pg_dump or of the application."""

END_BLOCKED = f"""
    SELECT pg_terminate_backend(pid) FROM pg_stat_activity AS session
    WHERE datname = current_database() AND client_port = -1 AND wait_event = 'ClientWrite'
      AND state_change < clock_timestamp() - make_interval(secs => $1) AND pg_has_role(usesysid, 'USAGE')
      AND (SELECT true FROM pg_locks
           WHERE pid = session.pid AND locktype = 'advisory' AND (classid, objid) = {_KEY} LIMIT 1)
"""
