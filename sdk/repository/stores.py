"""The repositories whose engine runs in this process."""

from collections.abc import Callable
from pathlib import Path

from allsource.config.schema import Limits
from allsource.repository.api import EventStreamRepository
from allsource.storage.local_stores import DirectoryEngine, memory_engine
from allsource.storage.postgres.engine import PostgresEngine, system_us
from allsource.storage.upkeep.scheduler import DEDUPLICATION_WINDOW_S


class InMemoryEventStreamRepository(EventStreamRepository):
    """A repository in memory, for tests and caches. Its events are lost when the `async with` ends."""

    def __init__(
        self, *, limits: Limits | None = None, deduplication_window_s: float = DEDUPLICATION_WINDOW_S
    ) -> None:
        super().__init__(memory_engine(limits=limits, deduplication_window_s=deduplication_window_s))


class RocksDBEventStreamRepository(EventStreamRepository):
    """A repository in a local directory. Only one process at a time can open it.

    The directory can be a checkpoint of a repository or a node. It stays unchanged, and writes raise
    `StorageFault`, unless you pass `restore`.
    """

    def __init__(
        self,
        path: Path | str,
        *,
        durability: str = "fsync",
        restore: bool = False,
        limits: Limits | None = None,
        deduplication_window_s: float = DEDUPLICATION_WINDOW_S,
    ) -> None:
        """With `durability="os"`, an append returns before the fsync. Its events survive a crash of this
        process, but not a power loss. A retried append is recognized for at least `deduplication_window_s`
        after its events were deleted.

        `restore` turns a checkpoint into an independent store, in place. Its retention policies and timers
        are suspended until `resume_retention`. Any other store opens as usual, and a missing one is an
        error."""
        self._directory = DirectoryEngine(
            path,
            durability=durability,
            restore=restore,
            limits=limits,
            deduplication_window_s=deduplication_window_s,
        )
        super().__init__(self._directory)


class PostgresEventStreamRepository(EventStreamRepository):
    """A repository in PostgreSQL that several processes can share. Use it in `async with`."""

    _engine: PostgresEngine

    def __init__(
        self,
        url: str,
        *,
        schema: str | None = None,
        pool_size: int = 10,
        acquire_timeout_s: float = 5.0,
        statement_timeout_s: float = 30.0,
        durability: str = "fsync",
        limits: Limits | None = None,
        clock_us: Callable[[], int] = system_us,
        deduplication_window_s: float = DEDUPLICATION_WINDOW_S,
    ) -> None:
        """`url` is `postgresql://user:password@host/database`. Its parameters `schema` and `pool_size`
        override the arguments. The default schema is `allsource`.

        `pool_size` is the maximum number of connections. With `durability="os"`, an append returns before
        the server has synced it. A retried append is recognized for at least `deduplication_window_s` after
        its events were deleted. The server's clock bounds the system's, but not a `clock_us` that you pass.
        """
        super().__init__(
            PostgresEngine(
                url,
                schema=schema,
                pool_size=pool_size,
                acquire_timeout_s=acquire_timeout_s,
                statement_timeout_s=statement_timeout_s,
                durability=durability,
                limits=limits,
                clock_us=clock_us,
                deduplication_window_s=deduplication_window_s,
            )
        )
        self.target = self._engine.target

    async def migrate(self) -> None:
        """Create or upgrade the schema, as `async with` does, for example in a step of a deployment. The
        repository need not be open. Repeated and concurrent calls are safe."""
        await self._engine.migrate()

    async def verify_gapless(self, entity_id: str) -> bool:
        """Counts the stream's rows, like the SQL function `verify_stream_gapless`; raises `NotFound`."""
        return await self._engine.is_gapless((await self.get_stream_info(entity_id)).stream)

    async def count_streams(self) -> int:
        """How many streams there are."""
        return await self._engine.count_streams()
