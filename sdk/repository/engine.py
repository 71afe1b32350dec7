"""What `EventStreamRepository` needs from the engine below it."""

from collections.abc import AsyncGenerator, Awaitable, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, Protocol

from allsource.common.subscriptions.subscription import Feed
from allsource.storage.engine import Engine
from allsource.storage.model.answers import AppendResult, ScavengeResult, StreamInfo
from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.chunks import PackedEvent
from allsource.storage.model.events import Event
from allsource.storage.model.queries import StreamsRead
from allsource.storage.model.reads.finding import Found, Search
from allsource.storage.model.reads.pages import PageRead, ReadPartition, ReadStream
from allsource.storage.model.reads.whole import MemoryBound
from allsource.storage.model.stream_names.prefixes import Prefix


class RepositoryEngine(Engine, AbstractAsyncContextManager[Any, None], Protocol):
    """A `LocalEngine`, which documents these members, or a `ClusterEngine`.

    Events pass through calls of their own. PostgreSQL has them unpacked, and would pack them only for
    `submit`. A cluster reads the next page while the caller works on the last one.
    """

    compresses: bool
    packed_max: int | None

    def within(self, timeout_s: float, *, writes: bool) -> AbstractAsyncContextManager[None]: ...

    def append(
        self, request: AppendRequest, events: Sequence[Sequence[PackedEvent]]
    ) -> Awaitable[AppendResult]: ...

    def observe(self, event: Event | AppendResult) -> None: ...

    async def events(self, read: PageRead, *, bound: MemoryBound | None = None) -> list[Event]: ...

    async def search(self, read: Search) -> Found: ...

    async def streams(self, wanted: StreamsRead) -> list[StreamInfo]: ...

    def whole_stream(self, read: ReadStream) -> AsyncGenerator[Event]: ...

    def scan(self, read: ReadPartition, chosen: list[int] | None, size: int) -> AsyncGenerator[Event]: ...

    def feed(self, prefix: Prefix) -> Feed: ...

    def has_inherited_policies(self) -> bool: ...

    async def scavenge(self) -> ScavengeResult: ...

    async def checkpoint(self, path: Path | str) -> None: ...
