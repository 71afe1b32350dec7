"""`Consumer`: this process as a member of a group.

Once a second it tells the group's coordinator what it holds, and is told what it is to have: it claims what
is new, and gives up what is not its any more. A handler may take as long as it likes; while the member
beats, nobody takes its partitions.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Generic, TypeVar

from allsource.client.consuming.errors import HandlerFailed
from allsource.client.consuming.options import Context, Handle, Options
from allsource.client.consuming.partition_worker import PartitionWorker
from allsource.client.consuming.retry import GivenUp, persist
from allsource.client.consuming.store import Access
from allsource.client.errors import ClientClosed
from allsource.cluster.protocol.requests import MemberShare
from allsource.storage.model.arguments import is_async, shown
from allsource.storage.model.errors import InvalidRequest, OutcomeUnknown, Unavailable, WrongExpectedVersion
from allsource.storage.model.events import Event, NewEvent
from allsource.storage.model.groups import CREATED, group_exists, stream_of_group
from allsource.storage.subscriptions.outputs import batch_handler

BEAT_S = 1.0
LEAVING_S = 2.0
"""How long the last word to the coordinator may take; without it, others wait for the session's end."""

_log = logging.getLogger("allsource.consumer")
_H = TypeVar("_H", bound=Callable[..., Any])


def _new_name() -> str:
    return f"{socket.gethostname()[:60]}-{os.getpid()}-{os.urandom(3).hex()}"


class Consumer(Generic[_H]):
    """A handler and its group. `await run()` works until `stop()` is called or the task is cancelled.

    Calling the consumer calls the handler, as a test may want to.
    """

    def __init__(self, access: Access, options: Options, handler: _H) -> None:
        """Raises `InvalidRequest` unless the handler is an `async def`."""
        if not is_async(handler):
            raise InvalidRequest(
                f"{shown(handler)} is no `async def`: make the handler one, or use `BlockingClient`, which "
                "takes plain functions"
            )
        self.handler = handler
        self.member = ""
        """The name under which the group knows this consumer. It is drawn when it first runs: a program may
        have made the consumer before it forked its workers."""
        self._access = access
        self._options = options
        self._holdings: dict[int, asyncio.Task[None]] = {}
        self._held: dict[int, PartitionWorker] = {}
        self._stop = asyncio.Event()
        self._news = asyncio.Event()
        self._failure: HandlerFailed | None = None
        self._is_running = False

    def __call__(self, *arguments: Any) -> Any:
        return self.handler(*arguments)

    @property
    def partitions(self) -> tuple[int, ...]:
        """Those that this member holds now."""
        return tuple(sorted(self._holdings))

    def stop(self) -> None:
        """Finish what was begun, and let `run` return; also one that has yet to begin. If the cluster is
        away, what cannot be written down is handled again by another member."""
        self._stop.set()
        self._news.set()

    async def run(self) -> None:
        """Be a member of the group and have its events handled. Raises `HandlerFailed` if the handler gives
        up on an event (what else was begun is finished before), and what the cluster refuses for good.

        When it is cancelled, what is under way is cancelled too, and handled again by another member.
        """
        if self._is_running:
            raise InvalidRequest("this consumer runs already")
        self._is_running = True
        self.member = self.member or _new_name()
        try:
            await self._work()
        finally:
            for task in self._holdings.values():
                task.cancel()
            await asyncio.gather(*self._holdings.values(), return_exceptions=True)
            self._holdings.clear()
            self._held.clear()
            self._stop.clear()
            self._failure = None
            self._is_running = False
            await self._leave()

    async def _work(self) -> None:
        try:
            share = await persist(self._beat, self._stop)
            await self._create()
        except GivenUp:
            return
        version = share.version
        while True:
            if self._stop.is_set():
                share = share._replace(partitions=())
                if not self._holdings:
                    return
            if share.version != version:  # somebody has changed the group, and perhaps its marks
                version = share.version
                for holding in self._held.values():
                    holding.look_at_claim()
                with suppress(GivenUp):
                    await self._create()  # it may have been deleted, and lives on in its members
            self._take_up(share)
            self._news.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(BEAT_S):
                    await self._news.wait()
            self._look_after_holdings()
            try:
                share = await self._beat()
            except ClientClosed:
                raise
            except (Unavailable, OutcomeUnknown):  # the coordinator is away: go on with what is held
                share = share._replace(partitions=tuple(self._holdings))

    async def _beat(self) -> MemberShare:
        behind = sum([holding.behind for holding in self._held.values()])
        return await self._access.beat(
            self._options.group,
            self.member,
            sorted(self._holdings),
            behind=behind,
            leaves=self._stop.is_set(),
        )

    async def _create(self) -> None:
        """Write down that there is the group, unless that is known."""
        stream, created = stream_of_group(self._options.group), NewEvent.json(CREATED, {"by": self.member})
        try:
            await persist(lambda: self._access.store.append(stream, created, "no_stream"), self._stop)
        except WrongExpectedVersion:
            page = await persist(
                lambda: self._access.store.read_stream(stream, limit=1, backward=True), self._stop
            )
            if not group_exists(page.events[0].type):
                expected = page.current_version
                with suppress(WrongExpectedVersion):  # another member was quicker, or it is paused
                    await persist(lambda: self._access.store.append(stream, created, expected), self._stop)

    async def _leave(self) -> None:
        with suppress(Unavailable, OutcomeUnknown, TimeoutError):
            async with asyncio.timeout(LEAVING_S):
                await self._access.beat(self._options.group, self.member, (), leaves=True)

    def _take_up(self, share: MemberShare) -> None:
        """Claim what is new, and give up what is this member's no longer."""
        for partition in share.partitions:
            if partition not in self._holdings:
                holding = PartitionWorker(self._access, self._options, self._handle, partition)
                task = asyncio.create_task(holding.run())
                task.add_done_callback(lambda _: self._news.set())
                self._holdings[partition], self._held[partition] = task, holding
        for partition, holding in self._held.items():
            if partition not in share.partitions:
                holding.give_up()

    def _look_after_holdings(self) -> None:
        """Forget those that have ended; raises what one of them failed with. If that was its handler, first
        everything that was begun in the others is finished."""
        for partition, task in list(self._holdings.items()):
            if task.done():
                del self._holdings[partition], self._held[partition]
                try:
                    task.result()
                except HandlerFailed as failure:
                    _log.error("%s", failure.message)
                    self._failure = self._failure or failure
                    self.stop()
        if self._failure is not None and not self._holdings:
            raise self._failure

    @property
    def _handle(self) -> Handle:
        """The handler, as it is called here: with a list of events."""
        handler = self.handler

        async def batch(events: list[Event], context: Context) -> None:
            with batch_handler():
                await handler(events, context)

        async def one(events: list[Event], context: Context) -> None:
            await handler(events[0], context)

        return batch if self._options.batch else one
