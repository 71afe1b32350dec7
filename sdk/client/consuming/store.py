"""The interface that a consumer needs from its client."""

from collections.abc import Awaitable, Callable, Hashable, Iterable
from typing import NamedTuple, Protocol

from allsource.client.consuming.isolation import PROCESS, Isolation
from allsource.client.consuming.saves import Saves
from allsource.client.unpacking import PartitionEvents
from allsource.cluster.protocol.requests import AppendResult, MarkState, MemberShare
from allsource.common.groups.group_control import CountLag
from allsource.common.subscriptions.subscription import Feed, Subscription
from allsource.storage.groups.group_records import GroupReader
from allsource.storage.model.events import Event, Events
from allsource.storage.model.expected import Expectation
from allsource.storage.model.reads.pages import ReadPartition


class ConsumerStore(GroupReader, Protocol):
    """The methods of `Client` that a consumer uses."""

    async def read_mark(self, partition: int, name: str, *, token: str = "") -> MarkState: ...

    async def move_marks(self, partition: int, marks: Iterable[tuple[str, int, int]]) -> AppendResult: ...

    async def append(
        self,
        stream: str,
        events: Events,
        expected_version: Expectation = "any",
        *,
        marks: Iterable[tuple[str, int, int]] = (),
    ) -> AppendResult: ...

    async def read_partition(
        self,
        partition: int,
        *,
        from_position: int = 1,
        limit: int = 1000,
        prefix: str = "",
    ) -> PartitionEvents: ...

    async def _read_page(self, read: ReadPartition) -> PartitionEvents: ...

    def subscribe(self, *, stream: str, after: str) -> Subscription: ...


class SendHeartbeat(Protocol):
    """Sends a member's heartbeat to the group's coordinator. Without a member name, it only reads the
    state."""

    async def __call__(
        self,
        group: str,
        member: str = "",
        holds: Iterable[int] = (),
        *,
        behind: int = 0,
        leaves: bool = False,
        ordered: bool = False,
        has_prefixes: bool = False,
    ) -> MemberShare: ...


FindId = Callable[[int, bytes], Awaitable[list[Event]]]
"""Returns a partition's events with an id, if they are recent or the first of their appends."""


class Access(NamedTuple):
    """A consumer's access to its cluster, and to the lock that it shares with the other consumers."""

    store: ConsumerStore
    feed: Feed
    beat: SendHeartbeat
    count_lag: CountLag
    isolation: Isolation = PROCESS
    find_id: FindId | None = None
    can_move: bool = False
    """Whether the store is a database, which `allsource move` can take to a cluster."""
    saves: Saves | None = None
    """Shared by the consumers of one client."""
    address: Hashable = None
    """Equal for the clients that were given the same store."""
