"""The memory and RocksDB backends of the contract suites."""

from contextlib import suppress
from itertools import count
from pathlib import Path
from random import Random

from allsource import (
    EventStreamRepository,
    InMemoryEventStreamRepository,
)
from allsource.config.schema import Limits
from allsource.storage.embedded.log_engine import LogEngine
from allsource.storage.memory import MemoryStorage
from allsource.storage.rocksdb.storage import RocksStorage
from tests.storage.contract import DROPPED, PARTITIONS
from tests.storage.repository_contract import Clock
from tests.support.rocksdb import copy_while_open, open_rocks


def die() -> None:
    raise InterruptedError


class MemoryBackend:
    def open(self) -> MemoryStorage:
        return MemoryStorage(cluster_id="c", node_id="n1", partition_count=PARTITIONS)

    def crash(self, storage: MemoryStorage, random: Random) -> MemoryStorage:
        storage.crash()
        return storage

    def crash_in_drop(self, storage: MemoryStorage, partition: int, random: Random) -> MemoryStorage:
        if random.random() < 0.5:
            storage.drop(partition, meta=DROPPED)
        else:
            sync, storage.sync = storage.sync, die  # type: ignore[method-assign]
            with suppress(InterruptedError):
                storage.drop(partition, meta=DROPPED)
            storage.sync = sync  # type: ignore[method-assign]
        return self.crash(storage, random)

    def reopens(self) -> bool:
        return False


def log_repository(opener, **options) -> EventStreamRepository:
    """A repository on the storage that `opener` returns."""
    return EventStreamRepository(LogEngine(opener, **options))


class MemoryRepositoryBackend:
    def make(self, *, limits: Limits | None = None, clock: Clock | None = None) -> EventStreamRepository:
        made = InMemoryEventStreamRepository(limits=limits)
        made._engine._clock_us = clock or made._engine._clock_us
        return made

    async def kill(self, events: EventStreamRepository) -> EventStreamRepository | None:
        return None

    def reopens(self) -> bool:
        return False


class RocksRepositoryBackend:
    def __init__(self, root: Path) -> None:
        self._paths = (root / f"data{n}" for n in count())
        self._path = next(self._paths)

    def make(self, *, limits: Limits | None = None, clock: Clock | None = None) -> EventStreamRepository:
        made = log_repository(lambda: open_rocks(self._path, partition_count=32), limits=limits)
        made._engine._clock_us = clock or made._engine._clock_us
        return made

    async def kill(self, events: EventStreamRepository) -> EventStreamRepository | None:
        left = next(self._paths)
        assert isinstance(events._engine._opened, RocksStorage)
        copy_while_open(events._engine._opened, self._path, left)
        self._path = left
        return self.make()

    def reopens(self) -> bool:
        return True
