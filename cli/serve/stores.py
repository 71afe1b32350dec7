"""How a server opens each kind of store, and the rule that it adds to a client's: no new stream gets a
name that an HTTP path cannot express."""

from collections.abc import Callable, Coroutine
from pathlib import Path
from time import monotonic
from typing import Any

from allsource.cli.database import Database
from allsource.cli.directory import Directory
from allsource.cli.standalone import Standalone
from allsource.cli.targets import Target
from allsource.client.arguments import embedded_of
from allsource.client.calls import Call
from allsource.client.inflight import InflightLimit
from allsource.cluster.protocol.requests import AppendRequest, AppendResult
from allsource.config.schema import Limits
from allsource.database.dispatch import DatabaseDispatcher
from allsource.database.serving import SetSent
from allsource.database.store import Store
from allsource.embedded.dispatch import EmbeddedDispatcher
from allsource.embedded.service import EmbeddedService
from allsource.embedded.sharing import parse_address
from allsource.storage.embedded.local_engine import LocalEngine
from allsource.storage.files.format import read_format
from allsource.storage.model.clock import HybridClock
from allsource.storage.model.errors import StorageFault
from allsource.storage.model.expected import ANY, NO_STREAM
from allsource.storage.model.partition import DOT_SEGMENTS, PARTITION_COUNT, dot_segment_refused
from allsource.storage.model.reads.pages import ReadStream
from allsource.storage.postgres.group_commit import SmallAppend
from allsource.storage.postgres.timers import MAY_FIRE

type Work[T] = Callable[[Standalone], Coroutine[Any, Any, T]]


def served_store(
    url: str, limits: Limits, inflight: InflightLimit, *, read_only: bool
) -> ServedDatabase | ServedDirectory:
    """The store at an address. Its dispatcher is not open yet."""
    kind = ServedDirectory if embedded_of(url) else ServedDatabase
    return kind(url, limits, inflight, read_only=read_only)


def _reserved_in(request: AppendRequest) -> list[str]:
    """The streams of an append that must exist already, although their expected versions allow more."""
    parts = request.parts
    return [
        stream for stream, expected, _ in parts if stream in DOT_SEGMENTS and expected in (ANY, NO_STREAM)
    ]


async def _require_reserved(engine: LocalEngine, request: AppendRequest) -> None:
    for stream in _reserved_in(request):
        if not await engine.newest(engine.source_of(ReadStream(stream))):
            raise dot_segment_refused(stream)


class ServedDatabase:
    """A store in PostgreSQL."""

    has_timer_table = True

    def __init__(self, url: str, limits: Limits, inflight: InflightLimit, *, read_only: bool) -> None:
        self._store = store = _Store(url, maintains=not read_only, only_reads=read_only, limits=limits)
        store.expects_events, store.allows_reserved = True, limits.reserved_streams == "allow"
        self.partitions, self.name = store.partition_count, store.description
        self.dispatcher = DatabaseDispatcher(inflight, HybridClock(monotonic), store)

    async def run[T](self, work: Work[T]) -> T:
        return await self.dispatcher.run(work(Database(self._store)))


class _Store(Store):
    allows_reserved = False

    async def _prepare(self, connection: Any) -> None:
        if self._only_reads:  # a command that only reads would still migrate an old schema
            await connection.execute("SET TRANSACTION READ ONLY")
        await super()._prepare(connection)
        if not (self._only_reads or await connection.fetchval(f"SELECT {MAY_FIRE}")):
            raise StorageFault(
                f"this role may not append to {self.target.description}; pass --read-only to read it"
            )

    def as_small(self, request: AppendRequest, partition: int) -> SmallAppend | None:
        needs_check = not self.allows_reserved and _reserved_in(request)
        return None if needs_check else super().as_small(request, partition)

    async def appended(self, request: AppendRequest, partition: int) -> AppendResult:
        if not self.allows_reserved:
            await _require_reserved(self, request)
        return await super().appended(request, partition)


class ServedDirectory:
    """A store in a directory or in memory."""

    has_timer_table = False

    def __init__(self, url: str, limits: Limits, inflight: InflightLimit, *, read_only: bool) -> None:
        address = parse_address(url)
        stored = None if isinstance(address, str) else read_format(Path(address.path))
        self.partitions = PARTITION_COUNT if stored is None else stored.partitions
        self.name = Target((url,), "").description
        use: Any = "follow" if read_only else "application"
        self.dispatcher = EmbeddedDispatcher(url, use, inflight, HybridClock(monotonic), limits)
        if limits.reserved_streams != "allow":
            self.dispatcher.service_class = _Service

    async def run[T](self, work: Work[T]) -> T:
        return await work(Directory(self.dispatcher))


class _Service(EmbeddedService):
    async def _append(self, call: Call, request: AppendRequest, set_sent: SetSent) -> AppendResult:
        await _require_reserved(self._engine, request)
        return await super()._append(call, request, set_sent)
