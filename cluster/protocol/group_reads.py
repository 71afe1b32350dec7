"""Reads the stored state of consumer groups without a client: for the metrics, and for a receipt."""

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from typing import Any, NamedTuple

from allsource.cluster.protocol.requests import (
    DescribeCluster,
    GroupHeartbeat,
    Lag,
    ListStreams,
    MarkState,
    MemberShare,
    ReadLag,
    ReadMark,
    ReadRequest,
    ReadStream,
    StreamPage,
    StreamsPage,
    of_types,
)
from allsource.storage.model.events import Event
from allsource.storage.model.partition import GROUPS
from allsource.storage.model.stream_names.group_filter import GroupFilter
from allsource.storage.model.stream_names.groups import group_of_stream

_PAGE = 200


class _Page(NamedTuple):
    events: list[Event]
    next_from: int
    current_version: int


class GroupReads:
    """A `GroupReader` and a `ReceiptStore`. `ask` returns the result of a request, or raises its error.
    With `local`, any replica may answer."""

    def __init__(
        self,
        ask: Callable[[ReadRequest | DescribeCluster], Awaitable[Any]],
        partition_count: int,
        *,
        local: bool = False,
    ) -> None:
        self._ask = ask
        self.partition_count = partition_count
        self._local = local

    async def founding_id(self) -> str:
        """The store's unique id."""
        return str((await self._ask(DescribeCluster())).value["founding_id"])

    async def groups_in(self, partition: int) -> list[str]:
        """The groups whose own streams are in this partition, including deleted ones."""
        names, after = list[str](), ""
        while True:
            page: StreamsPage = await self._ask(
                ListStreams(partition, GROUPS, after, _PAGE, local=self._local)
            )
            names += filter(None, (group_of_stream(info.stream) for info in page.streams))
            if not (after := page.next_after):
                return names

    async def assignment(self, group: str) -> MemberShare:
        """Which members hold the group's partitions."""
        share: MemberShare = await self._ask(GroupHeartbeat(group))
        return share

    async def count_lag(self, partition: int, position: int, wanted: GroupFilter) -> Lag:
        """The wanted events after a position."""
        lag: Lag = await self._ask(ReadLag.of(partition, position, wanted, local=self._local))
        return lag

    async def read_mark(self, partition: int, name: str) -> MarkState:
        """The value of a mark."""
        mark: MarkState = await self._ask(ReadMark(partition, name, local=self._local))
        return mark

    async def read_stream(
        self,
        stream: str,
        *,
        from_version: int | None = None,
        limit: int = _PAGE,
        backward: bool = False,
        types: tuple[str, ...] = (),
    ) -> _Page:
        """One page of a stream."""
        page: StreamPage = await self._ask(
            ReadStream(stream, from_version or 0, limit, not backward, types, local=self._local)
        )
        return _Page(of_types(page.events(), types, ()), page.next_from, page.current_version)

    async def stream(
        self,
        stream: str,
        *,
        from_version: int | None = None,
        backward: bool = False,
        types: Iterable[str] = (),
        page: int = _PAGE,
    ) -> AsyncGenerator[Event]:
        """The events of a stream."""
        while from_version != 0:
            events, from_version, _ = await self.read_stream(
                stream, from_version=from_version, limit=page, backward=backward, types=tuple(types)
            )
            for event in events:
                yield event
