"""Passes each attempt of a client's call to the log engine, or to the coordinator of a group."""

from contextlib import suppress
from typing import Any

from allsource.client.arguments import DescribeTimers
from allsource.client.calls import Call
from allsource.cluster.protocol.requests import (
    AppendRequest,
    AppendResult,
    ClusterView,
    DescribeCluster,
    GroupHeartbeat,
    MemberShare,
    PageRead,
    Ping,
    Pong,
    ReadReceipt,
    ReadTimers,
    Result,
    TimersPage,
)
from allsource.database.receipts import Receipts
from allsource.database.serving import CallService, SetSent, end_of_poll, view_of
from allsource.embedded.sharing import SharedStore
from allsource.storage.embedded.log_engine import LogEngine
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.errors import AllsourceError


def store_identity(store_id: str) -> str:
    """The cluster id and founding id of a store."""
    return f"embedded-{store_id}"


def identity_of(engine: LogEngine) -> dict[str, Any]:
    """What `Client.cluster` returns."""
    return view_of(store_identity(engine.store_id), engine.partition_count, engine.description)


async def late_ms(engine: LogEngine) -> int:
    """For how long the oldest pending timer has been due."""
    now_us = due_us = engine.now_us()
    for partition in range(engine.partition_count):
        page: TimersPage = await engine.submit(ReadTimers(partition, by_time=True))
        due_us = min([due_us, *(timer.due_us for timer in page.timers())])
    return (now_us - due_us) // 1000


class EmbeddedService(CallService):
    """Serves the calls of one client from a store that it has joined."""

    def __init__(self, store: SharedStore, *, accepts_move: bool = False) -> None:
        """Unless it `accepts_move`, reads fail too once the store has moved."""
        super().__init__(store.engine.description)
        self._accepts_move = accepts_move
        self._store, self._engine = store, store.engine
        self._receipts = Receipts(store.engine, self._read, store.engine.appended, self._tasks)
        self._members: dict[tuple[str, str], int] = {}
        """The client's groups and members that have not left, with the partition of the group's stream."""

    async def _release(self) -> None:
        for (group, member), partition in self._members.items():  # their successors need not wait
            with suppress(AllsourceError):
                self._store.groups.beat(GroupHeartbeat(group, member, leaves=True), partition, NUMBER_MAX)
        await self._tasks.cancel()

    async def _append(self, call: Call, request: AppendRequest, set_sent: SetSent) -> AppendResult:
        set_sent(True)
        return await self._engine.appended(request, call.partition)

    async def _read(self, call: Call) -> Result:
        read: Any = call.request
        engine = self._engine
        if engine.move is not None and not self._accepts_move:
            await engine.check_not_moved()
        if isinstance(read, PageRead) and (read.waits or read.history is not None):
            return await engine.poll(read, end_of_poll(call))
        match read:
            case GroupHeartbeat():
                return self._beat(read, call.partition)
            case DescribeTimers():
                return ClusterView({"late_ms": await late_ms(engine)})
            case DescribeCluster():
                return ClusterView(identity_of(engine))
            case Ping():
                return Pong(self._engine.now_us())
            case ReadReceipt():
                return await self._receipts.issue(read)
        result: Result = await engine.submit(read)
        return result

    def _beat(self, beat: GroupHeartbeat, partition: int) -> MemberShare:
        if beat.leaves and not beat.holds:
            self._members.pop((beat.group, beat.member), None)
        elif beat.member:
            self._members[beat.group, beat.member] = partition
        return self._store.groups.beat(beat, partition, NUMBER_MAX)
