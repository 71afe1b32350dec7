"""The `Standalone` of a store in a directory, or in the memory of `allsource serve`."""

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from functools import wraps
from pathlib import Path
from time import monotonic
from typing import Any, Concatenate

from allsource.cli.database_rules import only_reads
from allsource.client import Mark
from allsource.client.inflight import InflightLimit
from allsource.embedded.dispatch import EmbeddedDispatcher
from allsource.embedded.service import identity_of, late_ms
from allsource.storage.embedded.move_record import Move
from allsource.storage.engine import read_policies, timers
from allsource.storage.files.format import read_format
from allsource.storage.local_stores import DirectoryEngine, directory_address
from allsource.storage.model.answers import ScavengeResult
from allsource.storage.model.cleanup.retention_plan import Expired
from allsource.storage.model.clock import HybridClock
from allsource.storage.model.deletion.retention import Policies, StoredPolicies
from allsource.storage.model.errors import NotFound
from allsource.storage.model.events import Event
from allsource.storage.model.reads.pages import ReadPartition
from allsource.storage.upkeep.snapshots import deletion_streams

_ROW_BYTES = 64
"""At least what a cluster counts for an event or a timer beside its contents."""

type _Method[**P, T] = Callable[Concatenate[Directory, P], Coroutine[Any, Any, T]]


def require_directory(url: str, advice: str) -> None:
    """Raise `NotFound` unless the directory has a store."""
    path = Path(os.path.abspath(directory_address(url).path))
    if read_format(path) is None:
        raise NotFound(f"{path} has no event store; check the path. {advice}")


@asynccontextmanager
async def open_directory(url: str) -> AsyncIterator[Directory]:
    """See `open_standalone`. It shares the engine with the clients of this process."""
    use: Any = "reading" if only_reads() else "command"
    dispatcher = EmbeddedDispatcher(url, use, InflightLimit(1, 1), HybridClock(monotonic))
    try:
        await dispatcher.open(0)
        yield Directory(dispatcher)
    finally:
        dispatcher.close()
        await dispatcher.wait_closed()


def _in_engine_thread[**P, T](method: _Method[P, T]) -> _Method[P, T]:
    @wraps(method)
    def run(self: Directory, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T]:
        return self._dispatcher.run(method(self, *args, **kwargs))

    return run


class Directory:
    """Uses the engine of an open dispatcher."""

    lease_s = 0.0

    def __init__(self, dispatcher: EmbeddedDispatcher) -> None:
        self._dispatcher, self._engine = dispatcher, dispatcher.engine
        self.description, self.partition_count = self._engine.description, dispatcher.partitions

    @_in_engine_thread
    async def view(self) -> dict[str, Any]:
        engine = self._engine
        size = await asyncio.to_thread(_size_of, engine.path) if isinstance(engine, DirectoryEngine) else 0
        return {
            **identity_of(engine),
            "server_version": "",
            "events_bytes": size,
            "stored_bytes": size,
            "timers_late_ms": await late_ms(engine),
        }

    @_in_engine_thread
    async def why_read_only(self) -> str:
        return self._engine.why_read_only()

    # -- deleting

    @_in_engine_thread
    async def policies(self) -> StoredPolicies:
        return await read_policies(self._engine)

    @_in_engine_thread
    async def expired_under(self, policies: Policies) -> list[Expired]:
        return await self._engine.expired_under(policies)

    @_in_engine_thread
    async def scavenge(self) -> ScavengeResult:
        return await self._engine.scavenge()

    @_in_engine_thread
    async def unpurged(self) -> int:
        records = sum((await deletion_streams(self._engine)).values())
        return records - await self._engine.confirmed_deletions()

    # -- backups

    @_in_engine_thread
    async def checkpoint(self, path: Path) -> None:
        """See `EventStreamRepository.checkpoint`."""
        await self._engine.checkpoint(path)

    # -- moving

    async def move(self) -> Move | None:
        return self._engine.move

    @_in_engine_thread
    async def replace_move(self, old: Move | None, new: Move | None) -> bool:
        return await self._engine.replace_move(old, new)

    @_in_engine_thread
    async def marks(self, prefixes: Sequence[str], *, others: bool = False) -> list[tuple[int, Mark]]:
        logs, found = await self._engine.logs(), []
        for prefix in [""] if others else prefixes:
            for partition, name in await logs.names(prefix):
                is_wanted = name.startswith(tuple(prefixes)) != others
                if is_wanted and (mark := await logs.read(logs.storage.mark, partition, name)):
                    found.append((partition, Mark(name, mark.position, mark.generation)))
        return found

    async def outboxes(self) -> dict[str, tuple[str | None, int, bool]]:
        return {}

    async def stream_names(self) -> AsyncIterator[str]:
        for partition in range(self.partition_count):
            name = ""
            while names := await self._names_after(partition, name):
                for name in names:
                    yield name

    @_in_engine_thread
    async def _names_after(self, partition: int, after: str) -> list[str]:
        storage = (await self._engine.logs()).storage
        return [name for name, _ in storage.streams(partition, after=after)]

    @_in_engine_thread
    async def times_us(self) -> tuple[int, int]:
        times = [
            event.timestamp_us
            for partition in range(self.partition_count)
            for read in (ReadPartition(partition, limit=1, forward=forward) for forward in (True, False))
            for event in await self._engine.events(read, records=True)
        ]
        return min(times, default=0), max(times, default=0)

    @_in_engine_thread
    async def size_of(self, prefixes: Sequence[str]) -> int:
        size = 0
        for prefix in prefixes:
            async for event in self._events(prefix):
                size += _counted(event.data, event.metadata, event.type, *event.labels)
        async for stream, name, _, new, labels in timers(self._engine):
            if stream.startswith(tuple(prefixes)):
                size += _counted(new.data, new.metadata, new.type, name, *labels)
        return size

    @_in_engine_thread
    async def survey(self, event_bytes_max: int) -> tuple[int, str | None, bool]:
        count, too_large = 0, None
        async for event in self._events(""):
            count += 1
            if len(event.data) + len(event.metadata) > event_bytes_max:
                too_large = event.stream
        return count, too_large, True

    async def _events(self, prefix: str) -> AsyncIterator[Event]:
        for partition in range(self.partition_count):
            read = ReadPartition(partition, prefix=prefix)
            while events := await self._engine.events(read, records=True):
                for event in events:
                    yield event
                read = read._replace(from_position=events[-1].position + 1)


def _counted(data: bytes, metadata: bytes, *names: str) -> int:
    return _ROW_BYTES + len(data) + len(metadata) + sum(len(name.encode()) + 1 for name in names)


def _size_of(directory: Path) -> int:
    size = 0
    for file in (directory / "db").iterdir():
        with suppress(FileNotFoundError):  # a compaction has removed it
            size += file.stat().st_size
    return size
