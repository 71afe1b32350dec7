"""Fails a read of a copy that may lack acknowledged appends: a standby, a logical replica, or a store that
has moved to a cluster.

Asking the server after every read would double its cost. So a check that finds none of these, and no move
in progress, holds for `LEASE_S`, or until the pool reaches another server. `allsource move` takes at least
that long.
"""

from time import monotonic
from types import TracebackType

from allsource.storage.model.errors import NotFound, StreamDeleted, Unavailable
from allsource.storage.postgres.moving import MAY_HAVE_MOVED, check_not_moved
from allsource.storage.postgres.pool import Pool
from allsource.storage.postgres.target import Target

LEASE_S = 2.0
_STATE = f"SELECT pg_is_in_recovery(), {MAY_HAVE_MOVED}"


class Freshness:
    """An async context manager around a read that is not local. It checks afterwards, because the read
    itself may connect to another server."""

    def __init__(self, pool: Pool, target: Target) -> None:
        self.is_required = True
        """False for a reader that wants the database as it is, such as the status."""
        self.accepts_move = False
        """True for an export, with which the move itself reads."""
        self._pool, self._where = pool, target.description
        self._accepts_standby = target.parameters.get("target_session_attrs") == "prefer-standby"
        self._histories: object = None
        """Those of the pool at the last check. It replaces them when it reaches another server."""
        self._until = 0.0

    async def __aenter__(self) -> None:
        pass

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None or isinstance(error, NotFound | StreamDeleted):
            await self.check()

    async def check(self) -> None:
        """Raise `Unavailable` on a standby or a replica, which may be promoted, and `Rejected` after a
        move."""
        began = monotonic()
        if not self.is_required or (began < self._until and self._histories is self._pool.histories):
            return
        ((is_standby, may_have_moved),) = await self._pool.fetch(_STATE)
        if may_have_moved and not self.accepts_move:
            await check_not_moved(self._pool.fetch, self._where)
        if (is_standby or self._pool.histories.is_replica) and not self._accepts_standby:
            raise Unavailable(
                f"{self._where} is on a {'standby' if is_standby else 'logical replica'}, which may lack"
                ' events. Use the primary, or accept stale reads with consistency="local" or with'
                " target_session_attrs=prefer-standby in the address",
                reason="standby",
            )
        if not may_have_moved:
            self._histories, self._until = self._pool.histories, began + LEASE_S
