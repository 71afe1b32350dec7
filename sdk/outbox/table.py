"""The relay's statements on the outbox's tables. They are the same for PostgreSQL and SQLite."""

import secrets
from collections.abc import Iterable

from allsource.outbox.databases import Database, Statement
from allsource.outbox.rows import Row, Transaction
from allsource.outbox.schema import HELD, READY, WAITING
from allsource.storage.model.errors import AllsourceError, StorageFault

PAGE_ROWS = 256
PAGE_BYTES = 16 << 20

LOCK: Statement = ("UPDATE allsource_outbox_relay SET id = id", ())
"""Begins each transaction that changes `state`. Otherwise a row could start to wait for one that an
operator is just releasing."""

_IDENTIFY = (
    "INSERT INTO allsource_outbox_relay (id, outbox, holder, expires_ms) VALUES (1, ?, '', 0)"
    " ON CONFLICT (id) DO NOTHING"
)
"""It names the key, so it fails while pg_restore has not built the key, instead of adding a second row."""
_HAS_HELD = f"EXISTS (SELECT 1 FROM allsource_outbox WHERE stream = own.stream AND state = {HELD})"
RELEASE: Statement = (
    f"UPDATE allsource_outbox AS own SET state = {READY} WHERE state = {WAITING} AND NOT {_HAS_HELD}",
    (),
)
_PAGE = f"""SELECT own.id, stream, format, content, receipt, forced, {_HAS_HELD}, snapshot FROM (
    SELECT id, sum(size) OVER (ORDER BY id) - size AS earlier FROM (
        SELECT id, length(content) AS size FROM allsource_outbox WHERE state = {READY}
        ORDER BY id LIMIT {PAGE_ROWS}
    ) AS ready
) AS page JOIN allsource_outbox AS own ON own.id = page.id WHERE earlier < {PAGE_BYTES} ORDER BY own.id"""


class OutboxTable:
    """The outbox as one relay uses it."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._holder = secrets.token_hex(8)
        self._proposed = secrets.token_hex(8)
        self.prefix = ""
        """What a new identity begins with (`binding`)."""
        self.created: str | None = None
        """The last identity that this relay has given to an outbox without one."""

    async def identity(self) -> str | None:
        """The outbox's identity; None before its first relay."""
        found = await self._database.run(("SELECT outbox FROM allsource_outbox_relay", ()))
        return found[0][0] if found else None

    async def forget(self, outbox: str) -> None:
        """Remove this identity, so that the next lease gives the outbox another."""
        await self._database.run(("DELETE FROM allsource_outbox_relay WHERE outbox = ?", [outbox]))

    async def lease(self, lease_s: float, stamp: str = "") -> str | None:
        """Take or renew the lease, and return the outbox's identity. None if another relay has it. A new
        identity ends in `stamp` (`binding`)."""
        extend, is_running = self._lease_sql(lease_s)
        held = f"SELECT 1 FROM allsource_outbox_relay WHERE holder <> ? AND {is_running}"
        if await self._database.run((held, [self._holder])):
            return None
        proposed = self.prefix + self._proposed + stamp
        take = f"{extend}, holder = ? WHERE holder = ? OR NOT {is_running}"
        found = await self._database.run(
            (_IDENTIFY, [proposed]),
            (take, [self._holder, self._holder]),
            ("SELECT outbox FROM allsource_outbox_relay WHERE holder = ?", [self._holder]),
        )
        outbox = found[0][0] if found else None
        if outbox == proposed:
            self.created, self._proposed = outbox, secrets.token_hex(8)
        return outbox

    async def renew(self, outbox: str, lease_s: float, stamp: str) -> str | None:
        """Like `lease`, for the relay that has the lease of this outbox. It usually takes one statement."""
        extend = f"{self._lease_sql(lease_s)[0]} WHERE holder = ? AND outbox = ?"
        is_extended = await self._database.try_update((extend, [self._holder, outbox]))
        return outbox if is_extended else await self.lease(lease_s, stamp)

    def _lease_sql(self, lease_s: float) -> tuple[str, str]:
        """The update that extends a lease, and the condition that one is running. A lease that ends too
        late means that the clock has stepped back."""
        now, lease_ms = self._database.now_ms, int(lease_s * 1000)
        return (
            f"UPDATE allsource_outbox_relay SET expires_ms = {now} + {lease_ms}",
            f"(expires_ms BETWEEN {now} AND {now} + {2 * lease_ms})",
        )

    async def end_lease(self) -> None:
        """Let another relay take over at once."""
        end = "UPDATE allsource_outbox_relay SET expires_ms = 0 WHERE holder = ?"
        await self._database.run((end, [self._holder]))

    async def recover(self, receipts: Iterable[int]) -> int:
        """Delete the rows that an earlier term has stored, and return the number of held rows."""
        found = await self._database.run(
            LOCK,
            (f"DELETE FROM allsource_outbox WHERE receipt IN ({listed(receipts)})", ()),
            RELEASE,
            (f"SELECT count(*) FROM allsource_outbox WHERE state = {HELD}", ()),
        )
        return int(found[0][0])

    async def stranded(self) -> list[str]:
        """The hidden outboxes that have had a ready row for a minute, so probably have no relay."""
        is_old = f"state = {READY} AND created_us / 1000 < {self._database.now_ms} - 60000"
        return [
            name
            for name in await self._database.hidden_outboxes()
            if await self._database.run((f"SELECT 1 FROM {name} WHERE {is_old} LIMIT 1", ()))
        ]

    async def backlog(self) -> tuple[str, int, int, float]:
        """The outbox's identity, its rows, its held rows, and the oldest one's age in seconds."""
        query = f"""SELECT (SELECT outbox FROM allsource_outbox_relay), count(*),
            count(CASE WHEN state = {HELD} THEN 1 END), {self._database.now_ms} - min(created_us) / 1000
            FROM allsource_outbox"""
        ((outbox, rows, held, age_ms),) = await self._database.run((query, ()))
        return outbox or "", rows, held, max(0, age_ms or 0) / 1000

    async def page(self) -> list[Row]:
        """The oldest ready rows. There is no cursor, so a row that commits late is in a later page."""
        return [
            Row._make((*row[:7], Transaction.of(row[7]))) for row in await self._database.run((_PAGE, ()))
        ]

    async def delete(self, rows: list[Row]) -> None:
        """Delete stored rows."""
        await self._database.run((f"DELETE FROM allsource_outbox WHERE {_among(rows)}", ()))

    async def hold(self, row: Row, error: AllsourceError) -> None:
        """Record that the store has rejected a row."""
        hold = (
            f"UPDATE allsource_outbox SET state = {HELD}, error_code = ?, error = ? WHERE {_among([row])}"
        )
        try:
            await self._database.run(LOCK, (hold, [error.code, error.message]))
        except StorageFault:  # the database's encoding may lack a character
            escaped = error.message.encode("ascii", "backslashreplace").decode()
            await self._database.run(LOCK, (hold, [error.code, escaped]))

    async def set_waiting(self, streams: Iterable[str]) -> None:
        """Take the rows of these streams out of the pages, if a row of the stream is still held."""
        wait = (
            f"UPDATE allsource_outbox AS own SET state = {WAITING}"
            f" WHERE stream = ? AND state = {READY} AND {_HAS_HELD}"
        )
        await self._database.run(LOCK, *[(wait, [stream]) for stream in streams])


def listed(numbers: Iterable[int]) -> str:
    """Numbers for SQL's `IN`, which needs at least one."""
    return ", ".join([f"{number:d}" for number in numbers]) or "NULL"


def _among(rows: list[Row]) -> str:
    """After a restore or a failover of the database, another row may have the same id."""
    return (
        f"id IN ({listed(row.id for row in rows)}) AND receipt IN ({listed(row.receipt for row in rows)})"
    )
