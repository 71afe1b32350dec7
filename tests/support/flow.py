"""A consensus core with a log in memory, for the tests of flow control."""

from allsource.cluster.consensus.messages import Append, AppendReply, Message, Ready, Role, VoteReply
from allsource.cluster.consensus.multiraft import ConsensusConfig, MultiRaft
from allsource.storage.model.entry import CONFIG, Configuration, Entry, make_entry
from allsource.storage.model.log import HardState, PartitionWrite
from tests.simulation.disk import SimDisk
from tests.storage.logs import part

SECOND = 1_000_000
PARTITIONS = 8
ENTRIES = 1_000
DATA = bytes(400)
"""The payload of each event."""


class Node:
    """Node a, which leads many large partitions whose entries are only on disk."""

    def __init__(self, partitions: int = PARTITIONS, entries: int = ENTRIES, data: bytes = DATA) -> None:
        """`entries` is the number of entries. Each has one event with this `data`."""
        self.disk = SimDisk(range(partitions))
        for partition in range(partitions):
            log = [_first(partition), *(_entry(partition, i, data) for i in range(2, entries + 2))]
            self.disk.write([PartitionWrite(partition, HardState(1, "", entries + 1), None, log)])
        self.now = SECOND
        states = {partition: self.disk.load(partition) for partition in range(partitions)}
        self.core = MultiRaft(
            "a",
            ("a", "b", "c"),
            states,
            self.disk,
            config=ConsensusConfig(),
            replication_factor=3,
            partition_count=partitions,
            incarnation=1,
            seed=1,
            now=self.now,
        )
        for peer in ("b", "c"):
            self.core.peer_connected(peer, self.now)
        self.turn()
        while not all(self.core.is_leader(partition) for partition in range(partitions)):
            self.elect()

    def hear_that_c_has_nothing(self, *, but_for: int | None = None) -> None:
        """Make c report that it has only the first entry, in every group except `but_for`."""
        for partition, group in self.core.groups.items():
            if partition == but_for:
                continue
            assert group.leadership is not None
            probed = group.leadership.progress["c"].next - 1
            self.core.receive("c", [AppendReply(partition, group.term, False, 1, 0, probed)], self.now)

    def elect(self) -> None:
        self.now += 20_000
        self.core.tick(self.now)
        self.turn()
        for partition, group in self.core.groups.items():
            for role, pre in ((Role.PRECANDIDATE, True), (Role.CANDIDATE, False)):
                if group.role == role:
                    self.hear(VoteReply(partition, group.term + pre, True, pre))

    def hear(self, message: Message) -> None:
        self.core.receive("b", [message], self.now)
        self.turn()

    def turn(self) -> list[Append]:
        """Carry out every Ready, as the shell does in one loop iteration. Returns the appends to c."""
        appends: list[Append] = []
        while (ready := self.core.ready()) is not None:
            appends += self._carry_out(ready)
        return appends

    def _carry_out(self, ready: Ready) -> list[Append]:
        self.disk.write(ready.writes)
        if ready.number:
            self.core.persisted(ready.number, self.now)
        return [m for m in ready.send.get("c", ()) if isinstance(m, Append)]


def _first(partition: int) -> Entry:
    return make_entry(
        partition=partition,
        index=1,
        term=0,
        kind=CONFIG,
        first_position=1,
        timestamp_us=0,
        payload=Configuration(("a", "b", "c")).encode(),
    )


def _entry(partition: int, index: int, data: bytes) -> Entry:
    return make_entry(
        partition=partition,
        index=index,
        term=1,
        kind=1,
        first_position=index - 1,
        timestamp_us=index,
        appends=[part(f"s{partition}", index - 1, data=data)],
    )
