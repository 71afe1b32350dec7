"""Waits until a consumer group has handled an append that went through an outbox.

Such an append has no position until a relay stores it. The store indexes the id of each append's first
event, so the wait finds the append by that id, and then continues as for any other.
"""

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from allsource.client.consuming.retry import persist
from allsource.client.consuming.store import FindId
from allsource.client.consuming.waiting import POLL_FIRST_S, POLL_MOST_S, Appended, Wait
from allsource.client.errors import WaitTimeout
from allsource.storage.groups.group_records import GroupReader
from allsource.storage.model.backoff import backoff_s
from allsource.storage.model.errors import NotFound


class OutboxAppend(NamedTuple):
    """An append that was written to an outbox. Pass it to `ConsumerGroup.wait_for` after the commit.

    `events` is the number of its events, and `first_id` the id of the first, or empty if it has none.
    """

    stream: str
    first_id: bytes
    events: int


class OutboxWait:
    """One wait. `wait_of` returns the wait for an append whose positions are known."""

    def __init__(
        self, store: GroupReader, find_id: FindId, append: OutboxAppend, wait_of: Callable[[Appended], Wait]
    ) -> None:
        self._store, self._find_id, self._append, self._wait_of = store, find_id, append, wait_of
        self._wait: Wait | None = None

    async def run(self, timeout_s: float) -> None:
        """Raises as `Wait.run` does."""
        if not self._append.events:
            return
        try:
            async with asyncio.timeout(timeout_s):
                await persist(self._poll)
        except TimeoutError:
            if self._wait is not None:
                raise self._wait.timed_out(timeout_s) from None
            raise WaitTimeout(
                f"the outbox's append to stream {self._append.stream!r} was not found in the store within"
                f" {timeout_s:g} s. Check that its transaction has committed, that a relay runs, that"
                " `allsource outbox list URL` shows no held row, and that its events were not deleted",
                reason="not_relayed",
                stream=self._append.stream,
            ) from None

    async def _poll(self) -> None:
        while True:
            stored = await self._until_stored()
            self._wait = self._wait_of(stored)
            await self._wait.poll()
            # No consistency token protects these positions, and a restore gives them to other events.
            if await self._find(stored.partition) == stored:
                return
            self._wait = None

    async def _until_stored(self) -> Appended:
        """A search costs the node a scan, so it is repeated only after the stream has changed."""
        searched, polls = None, 0
        while True:
            try:
                newest = (await self._store.read_stream(self._append.stream, limit=1, backward=True)).events
            except NotFound:
                newest = []
            if newest and newest[0] != searched:
                if stored := await self._find(newest[0].partition):
                    return stored
                searched = newest[0]
            polls += 1
            await asyncio.sleep(backoff_s(polls, POLL_FIRST_S, POLL_MOST_S))

    async def _find(self, partition: int) -> Appended | None:
        append = self._append
        for event in await self._find_id(partition, append.first_id):
            if event.stream == append.stream:
                return Appended(partition, event.position, event.position + append.events - 1, "")
        return None
