"""Test harness for a leader's write path, over a fake consensus core, one loop iteration at a time."""

from collections.abc import Sequence
from typing import Any

from allsource.cluster.budgets.time_slices import Scheduler
from allsource.cluster.consensus.messages import Role, RoleChange
from allsource.cluster.protocol.requests import AppendRequest
from allsource.config.schema import Limits
from allsource.node.observe.instruments import Instruments
from allsource.node.observe.metrics import LockFreeMetrics
from allsource.node.requests.context import AppendContext
from allsource.node.requests.queue import LockFreeEventQueue
from allsource.node.requests.write.batcher import Batcher
from allsource.node.requests.write.policy import AppendPolicy
from allsource.node.requests.write.run_clock import RunClock
from allsource.storage.interface import Storage
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.chunks import pack_events
from allsource.storage.model.entry import EVENTS, Entry, NewAppend, make_entry
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.history import Lineage
from allsource.storage.model.log import PartitionWrite
from allsource.storage.reading.entries import RecentEntries
from tests.node.appends import events
from tests.storage.logs import new_append
from tests.support.upgrade_gate import AllUpgraded

P = 0


class Core:
    """A fake consensus core that leads partition 0, and commits when the test says so."""

    def __init__(self, storage: Storage) -> None:
        self.replica = self
        self.storage = storage
        self.term = 1
        self.leads = True
        self.moving = False
        self.quorum = True
        self.room = True
        self.log: list[Entry] = []
        self.unwritten: list[Entry] = []
        self.commit = 0
        self.reads: list[tuple[Any, int]] = []
        self.scheduled = 0
        self.quarantined: list[tuple[int, Corrupt]] = []
        self.forks: Lineage = ()

    def quarantine(self, partition: int, found: Corrupt) -> None:
        self.quarantined.append((partition, found))
        self.leads = False

    def is_leader(self, partition: int) -> bool:
        return self.leads

    def can_propose(self, partition: int) -> bool:
        return self.leads and self.room and not self.moving

    def is_handing_over(self, partition: int) -> bool:
        return self.moving

    def short_of_space(self) -> tuple[int, ...]:
        return ()

    def quorum_is_up(self, partition: int) -> bool:
        return self.quorum

    def lineage(self, partition: int) -> Lineage:
        return self.forks

    def commit_index(self, partition: int) -> int:
        return self.commit

    def entry_term(self, partition: int, index: int) -> int | None:
        return self.log[index - 1].term if 0 < index <= len(self.log) else None

    def last_timestamp_us(self, partition: int) -> int:
        return self.log[-1].timestamp_us if self.log else 0

    def next_index(self, partition: int) -> int:
        return len(self.log) + 1

    def propose(self, partition: int, appends: Sequence[NewAppend], timestamp_us: int) -> Entry:
        assert self.can_propose(partition), "consensus takes nothing now"
        entry = make_entry(
            partition=P,
            index=len(self.log) + 1,
            term=self.term,
            kind=EVENTS,
            first_position=sum(entry.count for entry in self.log) + 1,
            timestamp_us=max(timestamp_us, self.last_timestamp_us(partition)),
            appends=appends,
        )
        self.log.append(entry)
        self.unwritten.append(entry)
        return entry

    def schedule(self) -> None:
        self.scheduled += 1

    def read(self, partition: int, context: object, min_index: int) -> None:
        self.reads.append((context, min_index))


class WritePath:
    """The write path, run one loop iteration at a time."""

    def __init__(
        self,
        scheduler: Scheduler | None = None,
        limits: Limits | None = None,
        tag_bytes: int | None = None,
        storage: Storage | None = None,
    ) -> None:
        """`tag_bytes` is how many bytes each user may store under a tag."""
        self.limits = limits or Limits()
        self.storage = storage or MemoryStorage(partition_count=1)
        self.entries = RecentEntries(self.storage)
        self.core = Core(self.storage)
        self.metrics = LockFreeMetrics()
        self.retried: list[AppendContext] = []
        self.now = 0
        self.wall_us = 1000
        self.scheduler = Scheduler() if scheduler is None else scheduler
        self.clock = RunClock(lambda: self.now, lambda: self.wall_us)
        self.batcher = Batcher(
            self.core,
            self.storage,
            self.entries,
            LockFreeEventQueue(2000),
            AppendPolicy(self.limits, AllUpgraded(), control=-1, tag_bytes_of=lambda user: tag_bytes),
            self.clock,
            Instruments(self.metrics),
            retry=self.retried.append,
            scheduler=self.scheduler,
        )

    def ask(
        self, request: AppendRequest, within_us: int = 5_000_000, user: str = ""
    ) -> tuple[AppendContext, list[Any]]:
        answers: list[Any] = []
        context = AppendContext(
            request, P, self.now, self.now + within_us, False, answers.append, user=user
        )
        self.batcher.submit(context)
        return context, answers

    def turn(self) -> bool:
        more = self.batcher.propose_queued()
        if self.core.unwritten:
            self.storage.write([PartitionWrite(P, entries=self.core.unwritten)])
            self.core.unwritten = []
        return more

    def commit(self, index: int) -> None:
        self.core.commit = index
        self.batcher.committed(P, index)

    def counted(self, name: str) -> int:
        """Return the value of a counter."""
        return self.metrics.counter(name)

    def proposed(self) -> list[int]:
        """Return the number of appends in each entry."""
        return [len(entry.appends) for entry in self.core.log]

    def settle(self) -> None:
        """Decide, commit and confirm every submitted request."""
        while self.turn():
            pass
        self.commit(len(self.core.log))
        reads, self.core.reads = self.core.reads, []
        for context, index in reads:
            context.confirmed(index, ok=True)

    def depose(self) -> None:
        self.core.leads = False
        self.core.term += 1
        self.batcher.role_changed(RoleChange(P, self.core.term, Role.FOLLOWER, "n2"))

    def truncate(self, index: int) -> None:
        """Truncate the log, as when the next leader overwrites uncommitted entries."""
        del self.core.log[index - 1 :]
        self.storage.write([PartitionWrite(P, truncate_from=index)])

    def overwritten(self, stream: str, appends: int = 1) -> None:
        """Append an entry as another leader would, in place of the uncommitted ones."""
        chunks = pack_events(events())
        self.core.propose(P, [new_append((stream, n + 1, 0, chunks)) for n in range(appends)], 0)

    def lead_again(self) -> None:
        self.core.leads = True
        self.core.term += 1
        self.batcher.role_changed(RoleChange(P, self.core.term, Role.LEADER, "n1"))
