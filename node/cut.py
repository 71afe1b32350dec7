"""A node's part in finding a consistent cut: it reports commit indexes, and briefly holds appends.

`allsource checkpoint` reads every partition's commit index twice, linearizably, and starts the second round
after the first has ended. Commit indexes only grow. So if both rounds agree, all partitions had exactly
these indexes at one instant between the rounds (a double collect, as in atomic snapshots).

The hold only makes the rounds agree under load; correctness does not depend on it. A hold that ends early,
a new leader that holds nothing and a node that is down all cost another attempt and nothing else. A node
can therefore end its hold whenever an append would otherwise fail.
"""

import asyncio
from collections.abc import Callable, Sequence

from allsource.node.replica.member import ServingNode
from allsource.storage.model.errors import InvalidRequest

HOLD_S = 1.0
"""The longest hold, and the longest wait for a quorum's confirmation."""
CATCH_UP_S = 3.0
"""How long a node waits to commit up to a cut before it takes its checkpoint regardless."""
_CATCH_UP_STEP_S = 0.01


class CutParticipant:
    """Serves `POST /v1/cut`. `member` returns None until the node has joined its cluster."""

    def __init__(self, member: Callable[[], ServingNode | None], partitions: int) -> None:
        self._member = member
        self._partitions = partitions
        self._loop = asyncio.get_running_loop()
        self._expiry: asyncio.TimerHandle | None = None
        self._held_at = self._held_until = 0.0
        self._next_hold_at = 0.0
        """A hold is followed by an equally long time without one, so that no caller can stop all writes."""

    async def commit_indexes(self, *, hold: bool) -> list[int | None]:
        """The commit index of each partition that this node is confirmed to lead; None for the others.

        With `hold`, the node first stops proposing and waits until its proposals are committed. Without
        it, a hold in force ends after the read.
        """
        member = self._member()
        if member is None:
            return [None] * self._partitions
        if hold:
            await asyncio.sleep(max(0.0, self._next_hold_at - self._loop.time()))
            self._hold(member)
            return await self._read(member, drain=True)
        try:
            return await self._read(member, drain=False)
        finally:
            self._release()

    async def catch_up(self, cut: Sequence[int]) -> None:
        """Wait until this node's replicas have committed up to the cut, for at most `CATCH_UP_S`."""
        if len(cut) != self._partitions:
            raise InvalidRequest(
                f"a cut has one commit index for each of the {self._partitions} partitions, not {len(cut)}"
            )
        end = self._loop.time() + CATCH_UP_S
        while self._lags(cut) and self._loop.time() < end:  # noqa: ASYNC110 (no callback on the commit path)
            await asyncio.sleep(_CATCH_UP_STEP_S)

    def _lags(self, cut: Sequence[int]) -> bool:
        member = self._member()
        return member is not None and any(
            member.replica.hosts(partition) and member.replica.commit_index(partition) < index
            for partition, index in enumerate(cut)
        )

    async def _read(self, member: ServingNode, *, drain: bool) -> list[int | None]:
        replica, barriers = member.replica, {}
        for partition in range(self._partitions):
            if replica.is_leader(partition):
                barriers[partition] = barrier = _Barrier()
                member.driver.read(partition, barrier, replica.next_index(partition) - 1 if drain else 0)
        if barriers:
            await asyncio.wait([barrier.ended for barrier in barriers.values()], timeout=HOLD_S)
        return [barriers[p].index if p in barriers else None for p in range(self._partitions)]

    def _hold(self, member: ServingNode) -> None:
        if self._expiry is None:  # a second request does not extend the hold
            self._held_at = self._loop.time()
            self._expire_in(HOLD_S)
            member.requests.batcher.hold(self._append_waits)

    def _append_waits(self, slack_us: int) -> None:
        """Shorten the hold, if necessary, for an append that can wait only `slack_us`."""
        if slack_us <= 0:
            self._release()
        elif self._loop.time() + slack_us / 1e6 < self._held_until:
            self._expire_in(slack_us / 1e6)

    def _expire_in(self, seconds: float) -> None:
        if self._expiry is not None:
            self._expiry.cancel()
        self._held_until = self._loop.time() + seconds
        self._expiry = self._loop.call_later(seconds, self._release)

    def _release(self) -> None:
        member = self._member()
        if self._expiry is not None and member is not None:
            self._expiry.cancel()
            self._expiry = None
            now = self._loop.time()
            self._next_hold_at = now + min(now - self._held_at, HOLD_S)
            member.requests.batcher.release()


class _Barrier:
    """Receives the result of one read barrier (`requests.read.reads.Barrier`)."""

    def __init__(self) -> None:
        self.ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.index: int | None = None

    def confirmed(self, index: int, *, ok: bool) -> None:
        self.index = index if ok else None
        self.ended.set_result(None)
