"""A test bench for one Raft group, with a fake node, an in-memory log and a manual clock."""

from collections.abc import Sequence

from allsource.cluster.consensus.environment import ConsensusConfig, Environment
from allsource.cluster.consensus.group import Group
from allsource.cluster.consensus.link_health import LinkHealth
from allsource.cluster.consensus.messages import Append, AppendReply, Message, RequestVote, VoteReply
from allsource.cluster.consensus.multiraft import MultiRaft
from allsource.storage.model.entry import CONFIG, EVENTS, NOOP, Configuration, Entry, make_entry
from allsource.storage.model.log import HardState, PartitionState, PartitionWrite
from tests.simulation.disk import SimDisk
from tests.storage.logs import part

MEMBERS = ("a", "b", "c")
SECOND = 1_000_000


class FakeNode(Environment):
    """The Environment of one group, as plain attributes that a test may set."""

    def __init__(self, node_id: str = "a", config: ConsensusConfig | None = None) -> None:
        self.node_id = node_id
        self.config = config or ConsensusConfig()
        self.touched = 0
        self.unreachable: set[str] = set()
        self.trusted = True
        self.sync = 0
        self.place: int | None = 0
        self.peer_places: dict[str, int] = {}
        self.disk_budget = True
        self.lanes = LinkHealth("abcdefg", self.config.suspicion_us, 0)

    def touch(self, partition: int) -> None:
        self.touched += 1

    def wake_at(self, when: int) -> None:
        pass

    def jitter(self, span: int) -> int:
        return 0

    def reaches(self, peer: str) -> bool:
        return peer not in self.unreachable

    def link_moved(self, peer: str, now: int) -> None:
        self.lanes.moved(peer, now)

    def link_moves(self, peer: str, now: int) -> bool:
        return self.lanes.moves(peer, 0, now)

    def transit_us(self, peer: str) -> int:
        return 0

    def link_carries(self, peer: str, now: int) -> bool:
        return self.lanes.carries(peer, 0, now)

    def has_links_in_doubt(self) -> bool:
        return True

    def may_campaign(self) -> bool:
        return self.trusted

    def sync_us(self) -> int:
        return self.sync

    def longest_trip_us(self) -> int:
        return 0

    def rank(self, partition: int, node: str) -> int | None:
        return self.place if node == self.node_id else self.peer_places.get(node)

    def may_send(self, partition: int, now: int, *, from_disk: bool, **_) -> bool:
        return self.disk_budget or not from_disk

    def may_read(self, partition: int, now: int) -> bool:
        return True

    def has_room(self, peer: str, partition: int, *, from_disk: bool) -> bool:
        return True

    def sent(self, size: int, **_) -> None:
        pass


class Disk:
    """A `LogReader` over the written entries."""

    def __init__(self) -> None:
        self.log: list[Entry] = []

    def write(self, write: PartitionWrite) -> None:
        if write.truncate_from is not None:
            del self.log[write.truncate_from - 1 :]
        for entry in write.entries:
            assert entry.index == len(self.log) + 1
            self.log.append(entry)

    def entries(self, partition: int, first: int, last: int, bytes_max: int) -> list[Entry]:
        found: list[Entry] = []
        size = 0
        for entry in self.log[first - 1 : last]:
            size += len(entry.record)
            if found and size > bytes_max:
                break
            found.append(entry)
        return found

    def records(self, partition: int, first: int, last: int, bytes_max: int) -> list[bytes]:
        return [e.record for e in self.entries(partition, first, last, bytes_max)]


def entry(index: int, term: int, position: int | None = None, stream: str = "s") -> Entry:
    """An entry with one event. The default log is one configuration entry followed by such entries."""
    at = index - 1 if position is None else position
    return make_entry(
        partition=0,
        index=index,
        term=term,
        kind=EVENTS,
        first_position=at,
        timestamp_us=index,
        appends=[part(stream, at)],
    )


def noop(index: int, term: int) -> Entry:
    return make_entry(
        partition=0, index=index, term=term, kind=NOOP, first_position=index - 1, timestamp_us=index
    )


def first_entry(voters: Sequence[str] = MEMBERS) -> Entry:
    return make_entry(
        partition=0,
        index=1,
        term=0,
        kind=CONFIG,
        first_position=1,
        timestamp_us=0,
        payload=Configuration(tuple(voters)).encode(),
    )


class Bench:
    """One group and its disk. `terms` are those of the entries after the configuration entry."""

    def __init__(
        self,
        terms: Sequence[int] = (),
        *,
        hard: HardState | None = None,
        voters: Sequence[str] = MEMBERS,
        config: ConsensusConfig | None = None,
    ) -> None:
        self.node = FakeNode(config=config)
        self.disk = Disk()
        self.now = 0
        log = [first_entry(voters)] + [entry(i, term) for i, term in enumerate(terms, 2)]
        self.disk.log = log
        state = PartitionState(0, hard or HardState(log[-1].term, "", 1))
        for logged in log:
            state.append(logged)
        self.group = Group(state, self.disk, self.node, self.now)

    def step(self, sender: str, message: Message) -> None:
        self.group.step(sender, message, self.now)

    def write(self) -> PartitionWrite | None:
        """Store the group's pending writes, without syncing them."""
        write = self.group.take_write(with_commit=True)
        if write is not None:
            self.disk.write(write)
        return write

    def sync(self) -> None:
        """Write, and tell the group that its log is durable."""
        self.write()
        if self.disk.log:
            self.group.persisted(self.disk.log[-1].term, self.disk.log[-1].index, self.now)
        held, self.group.durable_out = self.group.durable_out, []
        for peer, message in held:
            if peer == self.group.node_id:
                self.step(peer, message)
            else:
                self.group.durable_out.append((peer, message))

    def sent(self) -> list[tuple[str, Message]]:
        """All messages since the last call, including those that wait for a sync."""
        messages = self.group.take_messages(self.now) + self.group.durable_out
        self.group.durable_out = []
        return messages

    def pass_time(self, microseconds: int) -> None:
        self.now += microseconds
        self.group.tick(self.now)

    def elect(self, supporter: str = "b") -> None:
        """Win an election with one supporter; the no-op is written and its messages are dropped."""
        self.now = max(self.now, self.group.deadline)
        self.group.tick(self.now)
        self.step(supporter, VoteReply(0, self.group.term + 1, True, True))
        self.step(supporter, VoteReply(0, self.group.term, True, False))
        assert self.group.leadership is not None
        self.sync()
        self.sent()

    def accept(self, sender: str, index: int | None = None) -> None:
        """The follower has everything up to `index` (by default, all)."""
        last = self.group.log.last_index if index is None else index
        self.step(sender, AppendReply(0, self.group.term, True, last, 0))

    def refuse(self, sender: str, index: int, hint_term: int) -> None:
        """The follower rejects the probe in flight, with the hint `(index, hint_term)`."""
        assert self.group.leadership is not None
        prev_index = self.group.leadership.progress[sender].next - 1
        self.step(sender, AppendReply(0, self.group.term, False, index, hint_term, prev_index))

    def append(
        self, sender: str, term: int, prev: tuple[int, int], entries: list[Entry], commit: int = 0
    ) -> None:
        self.step(sender, Append(0, term, prev[0], prev[1], commit, entries))

    def ask_vote(
        self, sender: str, term: int, last: tuple[int, int], *, pre: bool = False, transfer: bool = False
    ) -> None:
        self.step(sender, RequestVote(0, term, last[0], last[1], pre, transfer))

    def last_sent(self) -> tuple[str, Message]:
        return self.sent()[-1]


def core_of(
    disk: SimDisk,
    members: Sequence[str] = MEMBERS,
    *,
    config: ConsensusConfig | None = None,
    incarnation: int = 1,
    partition_count: int = 1,
) -> MultiRaft:
    """The complete core of the first member. Every member hosts partition 0."""
    return MultiRaft(
        members[0],
        tuple(members),
        {0: disk.load(0)},
        disk,
        config=config or ConsensusConfig(),
        replication_factor=len(members),
        partition_count=partition_count,
        incarnation=incarnation,
        seed=1,
        now=0,
    )
