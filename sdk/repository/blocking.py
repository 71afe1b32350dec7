"""The synchronous repository, for scripts and threads.

Like `BlockingClient`, it runs an event loop in a thread, and derives its methods from the asynchronous
ones.
"""

from types import TracebackType

from allsource.client.blocking import BlockingSubscription
from allsource.common.blocking.forwarding import Blocking, blocking, in_loop, iterating, wrapping
from allsource.repository.addresses import open_repository
from allsource.repository.api import EventStreamRepository
from allsource.storage.concurrency.loop_thread import LoopThread

_STALL_S = 120.0
"""How long a call waits for a blocked loop. An embedded store reads its disk in the loop."""


class BlockingRepository(Blocking):
    """`EventStreamRepository` without `await`. Many threads may use it::

    with BlockingRepository("rocksdb:///var/lib/shop") as events:
        events.append("order-1", NewEvent.json("OrderPlaced", {"total": 5}))
    """

    _target: EventStreamRepository

    def __init__(self, events: str | EventStreamRepository) -> None:
        """`events` is an address for `open_repository`, or a repository that is not open yet. It can be
        opened once. Raises `InvalidRequest`."""
        self._target = open_repository(events) if isinstance(events, str) else events
        self._thread: LoopThread = LoopThread("repository", _STALL_S)

    def __repr__(self) -> str:
        return f"<BlockingRepository of {self._target!r}>"

    def __enter__(self) -> BlockingRepository:
        self._thread.start()
        try:
            self._thread.wait(self._target.__aenter__())  # a migration may take any time
        except BaseException:
            self._thread.stop(self._leave)
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._thread.stop(self._leave)

    async def _leave(self) -> None:
        await self._target.__aexit__(None, None, None)

    @property
    def partition_count(self) -> int:
        """The number of partitions."""

        async def count() -> int:  # a cluster's count is known only inside its loop
            return self._target.partition_count

        return self._thread.request(count())

    observe = in_loop(EventStreamRepository.observe)
    save_stream = blocking(EventStreamRepository.save_stream, writes=True)
    append_to_stream = blocking(EventStreamRepository.append_to_stream, writes=True)
    append = blocking(EventStreamRepository.append, writes=True)
    append_many = blocking(EventStreamRepository.append_many, writes=True)
    move_marks = blocking(EventStreamRepository.move_marks, writes=True)
    truncate = blocking(EventStreamRepository.truncate, writes=True)
    delete = blocking(EventStreamRepository.delete, writes=True)
    erase = blocking(EventStreamRepository.erase, writes=True)
    erase_by_label = blocking(EventStreamRepository.erase_by_label, writes=True)
    set_retention = blocking(EventStreamRepository.set_retention, writes=True)
    resume_retention = blocking(EventStreamRepository.resume_retention, writes=True)
    scavenge = blocking(EventStreamRepository.scavenge, writes=True)

    get_or_create_stream = blocking(EventStreamRepository.get_or_create_stream)
    load_stream = blocking(EventStreamRepository.load_stream)
    retention = blocking(EventStreamRepository.retention)
    is_retention_suspended = blocking(EventStreamRepository.is_retention_suspended)
    read_stream = blocking(EventStreamRepository.read_stream)
    read_partition = blocking(EventStreamRepository.read_partition)
    read_tag = blocking(EventStreamRepository.read_tag)
    get_mark = blocking(EventStreamRepository.get_mark)
    read_mark = blocking(EventStreamRepository.read_mark)
    get_stream_info = blocking(EventStreamRepository.get_stream_info)
    stream_info = blocking(EventStreamRepository.stream_info)
    get_watermark = blocking(EventStreamRepository.get_watermark)
    verify_gapless = blocking(EventStreamRepository.verify_gapless)
    get_streams_by_partition = blocking(EventStreamRepository.get_streams_by_partition)
    list_streams = blocking(EventStreamRepository.list_streams)
    count_streams = blocking(EventStreamRepository.count_streams)
    partition_stats = blocking(EventStreamRepository.partition_stats)
    checkpoint = blocking(EventStreamRepository.checkpoint)

    stream = iterating(EventStreamRepository.stream)
    find = iterating(EventStreamRepository.find)
    read_all = iterating(EventStreamRepository.read_all)
    lookup = blocking(EventStreamRepository.lookup)
    timers = blocking(EventStreamRepository.timers)
    scan_timers = iterating(EventStreamRepository.scan_timers)
    scan = iterating(EventStreamRepository.scan)
    subscribe = wrapping(EventStreamRepository.subscribe, BlockingSubscription)
