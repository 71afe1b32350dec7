"""Test harness: a partition's log that the test writes directly, and the read path over it."""

from collections.abc import Sequence
from typing import Any

from allsource.cluster.budgets.time_slices import Scheduler
from allsource.cluster.consensus.messages import ReadResult
from allsource.cluster.consumer_groups.host import GroupHost
from allsource.cluster.protocol.requests import (
    PartitionPage,
    ReadMark,
    ReadPartition,
    ReadStream,
    ReadTag,
    StreamPage,
    TagPage,
    parse_token,
)
from allsource.config.schema import Limits
from allsource.node.observe.instruments import Instruments
from allsource.node.observe.metrics import LockFreeMetrics
from allsource.node.requests.context import ReadContext
from allsource.node.requests.read.reads import Reads
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.chunks import pack_events
from allsource.storage.model.entry import EVENTS, NOOP, Mark, NewAppend, make_entry
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.events import Event, NewEvent
from allsource.storage.model.history import Lineage
from allsource.storage.model.log import HardState, PartitionWrite
from allsource.storage.model.partition import tag_of
from allsource.storage.reading.answers import Pages
from allsource.storage.reading.entries import RecentEntries
from tests.storage.logs import new_append


class Core:
    """A fake consensus core that has a commit index, and answers read barriers when the test says so."""

    def __init__(self) -> None:
        self.replica = self
        self.commit = 0
        self.now = 0
        self.told: int | None = None
        """The commit index that the leader has reported. None means the same as this replica's."""
        self.complete_at = 0
        self.quarantined: list[int] = []
        self.forks: Lineage = ()
        self.barriers: list[tuple[ReadContext, int]] = []

    def read(self, partition: int, context: Any, min_index: int) -> None:
        self.barriers.append((context, min_index))

    def lineage(self, partition: int) -> Lineage:
        return self.forks

    def commit_index(self, partition: int) -> int:
        return self.commit

    def leader_commit(self, partition: int) -> int:
        return self.commit if self.told is None else self.told

    def is_complete(self, partition: int, commit: int) -> bool:
        return commit >= self.complete_at

    def quarantine(self, partition: int, error: Corrupt) -> None:
        self.quarantined.append(partition)


class Log:
    """One partition's log, the events in it, and the read path over it."""

    def __init__(self, limits: Limits | None = None, scheduler: Scheduler | None = None) -> None:
        self.storage = MemoryStorage(partition_count=1)
        self.core = Core()
        self.retried: list[ReadContext] = []
        self.metrics = LockFreeMetrics()
        self.entries = RecentEntries(self.storage)
        self.pages = Pages(self.storage, self.entries, limits or Limits())
        self.reads = Reads(
            self.core,
            self.pages,
            GroupHost(self.pages, 1, lambda partition: 1, lambda: self.core.now),
            Instruments(self.metrics),
            retry=self.retried.append,
            now_us=lambda: self.core.now,
            scheduler=scheduler or Scheduler(),
        )
        self.events: list[Event] = []
        self.index = 0
        self.versions: dict[str, int] = {}
        self.numbers: dict[str, int] = {}

    def confirm(self, index: int, *, ok: bool = True) -> None:
        """End all barriers in one round."""
        barriers, self.core.barriers = self.core.barriers, []
        self.reads.barriers_ended([ReadResult(context, 0, index, ok) for context, _ in barriers])

    def time_us(self, index: int) -> int:
        """The time of the entry at an index."""
        return 1000 * index

    def append(self, *parts: tuple[str, int], size: int = 5, type: str = "T") -> None:
        """Write an entry with one append, of the given number of events per stream. Without parts, the
        entry has no events.
        """
        self.write(*([self.made(*parts, size=size, type=type)] if parts else []))

    def made(
        self,
        *parts: tuple[str, int],
        size: int = 5,
        type: str | Sequence[str] = "T",
        marks: Sequence[Mark] = (),
    ) -> NewAppend:
        """Build an append that follows the previous ones. If several types are given, the events cycle
        through them.
        """
        types = [type] if isinstance(type, str) else type
        made = []
        for stream, count in parts:
            first = self.versions.get(stream, 0) + 1
            self.versions[stream] = first + count - 1
            first_number = 0
            if tag := tag_of(stream):
                first_number = self.numbers.get(tag, 0) + 1
                self.numbers[tag] = first_number + count - 1
            news = [NewEvent(types[n % len(types)], b"x" * size, encoding=1) for n in range(count)]
            made.append((stream, first, first_number, pack_events(news, compress=False)))
        return new_append(*made, marks=marks)

    def write(self, *appends: NewAppend) -> None:
        """Write an entry with these appends."""
        self.index += 1
        entry = make_entry(
            partition=0,
            index=self.index,
            term=1,
            kind=EVENTS if appends else NOOP,
            first_position=len(self.events) + 1,
            timestamp_us=self.time_us(self.index),
            appends=appends,
        )
        self.storage.write([PartitionWrite(0, HardState(1, "", 0), None, [entry])])
        self.events += entry.events()

    def stream(self, bound: int, **request: Any) -> StreamPage:
        return self.pages.read_stream(ReadStream(**request), 0, bound)

    def tag(self, bound: int, **request: Any) -> TagPage:
        return self.pages.read_tag(ReadTag(**request), 0, bound)

    def partition(self, bound: int, **request: Any) -> PartitionPage:
        return self.pages.read_partition(ReadPartition(0, **request), bound)

    def ask(self, request: ReadStream | ReadPartition | ReadTag | ReadMark, *, local: bool) -> list[Any]:
        answers: list[Any] = []
        context = ReadContext(request, 0, 0, 0, False, answers.append, parse_token(request.token, 0))
        (self.reads.local if local else self.reads.linearizable)(context)
        return answers
