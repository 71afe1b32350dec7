"""A replica is erased only after an intact one is known to exist."""

from dataclasses import replace

import pytest
import structlog

from allsource.cluster.protocol.requests import PartitionPage, ReadPartition, StreamPage
from allsource.node.reconcile.controller import PAGE_EVENTS, Eraser, StuckReplicas
from allsource.storage.model.errors import NoOwner, NotFound
from tests.support.reconciling import Case

CONTROL = 8
EVENTS = 2 * PAGE_EVENTS + 1


class Node(Case):
    """n1 with a real reconciler and eraser. It has replica 0 of `partition`, whose row in the map is
    `row`."""

    def __init__(self, partition, *row, leader="n2"):
        super().__init__()
        self.partition, self.leader = partition, leader
        self.kept[partition] = 0
        self.deal(*row)
        self.damaged = {}
        self.up = {"n1", "n2", "n3", "n4", "n5"}
        self.readable = EVENTS
        """The number of events that can be read from the other replicas."""
        self.reads = []
        self.on_read = lambda: None
        log = structlog.wrap_logger(None, processors=[lambda *_: ""])
        self.registry, self.groups = self, {partition}
        self.oversized, self.outcomes = [], 0
        stuck = StuckReplicas(lambda: self.oversized, lambda: self.outcomes, self.reconciler.released)
        self.eraser = Eraser(
            "n1",
            self.reconciler,
            self,
            lambda: self.up,
            self.submit,
            self.change,
            1 << 30,
            log,
            stuck=stuck,
        )

    def deal(self, *row):
        rows = list(self.reconciler.map.replicas)
        rows[self.partition] = row
        self.reconciler.map = replace(self.reconciler.map, version=5, replicas=tuple(rows))

    def damage(self):
        self.found[self.partition] = "a bad record"
        return self

    def release(self):
        self.reconciler.released([self.partition])
        return self

    def leader_of(self, partition):
        return self.leader

    def submit(self, request, *, reply, **_):
        assert not request.local, "only a linearizable read shows that the others have a quorum"
        is_partition = isinstance(request, ReadPartition)
        first = request.from_position if is_partition else request.from_version
        behind = min(first + request.limit, EVENTS + 1)
        self.reads.append(first)
        self.on_read()
        if behind - 1 > self.readable:
            reply(NoOwner("the leader has found damage too"))
        elif is_partition:
            reply(PartitionPage(self.partition, EVENTS, behind, True, ()))
        elif request.stream == "$audit":
            reply(NotFound("no records"))
        else:
            reply(StreamPage(request.stream, CONTROL, EVENTS, 1, 1, behind % (EVENTS + 1), True, ()))

    async def change(self, make):
        self.reconciler.apply_map(make(self.reconciler.map))
        return self.reconciler.map

    async def copy(self):
        """The number of the replica that is on disk after a check, or None if there is none."""
        self.eraser.poll()
        if self.eraser.reading is not None:
            await self.eraser.reading
        return self.kept.get(self.partition)


ROWS = {
    "one copy with a new number": (("n1@3",), 3),
    "one copy, given away": (("n2@3",), None),
    "two copies": (("n1", "n2"), 6),
    "two copies with a new number": (("n1@3", "n2"), 3),
    "three copies": (("n1", "n2", "n3"), 6),
    "three copies with a new number": (("n1@3", "n2", "n3"), 3),
    "three copies, given away": (("n2", "n3", "n4@3"), None),
}


@pytest.mark.parametrize("partition", [3, CONTROL], ids=["of events", "of the map"])
@pytest.mark.parametrize(("row", "successor"), ROWS.values(), ids=ROWS)
async def test_a_corrupt_replica_stays_until_every_event_was_read_elsewhere(partition, row, successor):
    node = Node(partition, *row).damage()
    for node.leader in (None, "n1"):
        assert await node.copy() == 0
    node.leader, node.damaged["n2"] = "n2", (partition,)
    assert await node.copy() == 0
    node.damaged.clear()
    node.up.remove("n2")
    assert await node.copy() == 0
    assert node.reads == []

    node.up.add("n2")
    for node.readable in (0, EVENTS - 1):
        assert await node.copy() == 0
    assert node.reconciler.map.version == 5

    node.readable = EVENTS
    follows_the_map = 5 if partition == CONTROL else None
    assert await node.copy() == (successor or follows_the_map)
    assert node.found == {}


async def test_the_only_replica_stays_whichever_node_seems_to_lead():
    assert await Node(3, "n1").damage().copy() == 0


async def test_a_replica_is_renewed_only_while_all_others_are_up():
    node = Node(3, "n1", "n2", "n3", "n4", "n5").damage()
    node.on_read = lambda: node.up.discard("n3")
    assert await node.copy() == 0
    assert node.reconciler.map.version == 5
    node.on_read = lambda: node.up.add("n3")
    node.up.add("n3")
    assert await node.copy() == node.reconciler.map.generation_at(3, "n1") == 6


async def test_a_second_corrupt_replica_does_not_block_repair_while_the_rest_are_readable():
    node = Node(3, "n1", "n2", "n3", "n4", "n5").damage()
    node.damaged["n3"], node.readable = (3,), EVENTS - 1
    assert await node.copy() == 0
    node.readable = EVENTS
    assert await node.copy() == 6


async def test_a_replica_stays_while_its_new_name_cannot_be_stored():
    node = Node(3, "n1", "n2", "n3").damage()
    node.is_full = True
    assert await node.copy() == 0


async def test_a_released_replica_with_two_successors_is_erased_without_a_read():
    node = Node(3, "n2", "n3", "n4@3").release()
    node.leader = None
    assert await node.copy() == 0
    node.leader = "n2"
    assert await node.copy() is None
    assert node.reads == []


@pytest.mark.parametrize(
    ("row", "damaged"), [(("n2",), {}), (("n2", "n3"), {"n3": (3,)})], ids=["one replica", "one is damaged"]
)
async def test_a_released_replica_stays_until_its_only_successor_was_read(row, damaged):
    """With fewer replicas, the remaining one may have undetected corruption."""
    node = Node(3, *row).release()
    node.damaged, node.readable = damaged, EVENTS - 1
    node.deal("n2", "n4@5", "n5@5")  # replicas that do not exist yet
    assert await node.copy() == 0
    node.readable = EVENTS
    assert await node.copy() is None


@pytest.mark.parametrize(
    "meanwhile",
    [
        None,
        lambda node: setattr(node, "outcomes", 1),
        lambda node: setattr(node, "readable", PAGE_EVENTS),
        lambda node: setattr(node, "leader", "n1"),
        lambda node: node.up.discard("n3"),
        lambda node: node.damaged.update(n2=[0]),
        lambda node: setattr(node.reconciler, "map", replace(node.reconciler.map, paused=True)),
    ],
    ids=["nothing", "it writes", "a read fails", "it leads", "a peer is down", "damage", "a pause"],
)
async def test_an_oversized_replica_is_replaced_only_if_the_others_do_without_it(meanwhile):
    node = Node(0, "n1", "n2", "n3")
    node.oversized, node.on_read = [0], lambda: meanwhile and meanwhile(node)
    number = await node.copy()
    assert node.reads
    assert number == node.reconciler.map.generation_at(0, "n1")
    assert (number != 0, node.reconciler.unused()) == (meanwhile is None, {})
