"""The core measures its sync latency, which election timeouts must allow for (rule 13)."""

import pytest

from allsource.cluster.consensus.messages import Append, AppendReply
from allsource.cluster.consensus.multiraft import ConsensusConfig
from tests.cluster.consensus.bench import core_of, noop
from tests.simulation.disk import SimDisk
from tests.storage.logs import part


class SingleVoter:
    """The only voter of one partition. The test sets the duration of each sync."""

    def __init__(self, config: ConsensusConfig | None = None) -> None:
        self.now = 0
        self.disk = SimDisk([0])
        self.core = core_of(self.disk, ["a"], config=config)
        while not self.core.can_propose(0):
            self.now += 10_000
            self.core.tick(self.now)
            self.turn(0)

    def turn(self, sync_us: int) -> None:
        number = 0
        while (ready := self.core.ready()) is not None:
            self.disk.write(ready.writes)
            number = ready.number or number
        self.now += sync_us
        if number:
            self.core.persisted(number, self.now)

    def append(self, sync_us: int) -> None:
        number = self.core.commit_index(0) + 1
        self.core.propose(0, [part("s", number)], self.now)
        self.turn(sync_us)


def test_a_slow_sync_raises_the_estimate_at_once_and_then_decays() -> None:
    node = SingleVoter()
    assert node.core.sync_us() == 0
    node.append(1_000)
    assert node.core.sync_us() == 1_000
    node.append(80_000)
    node.append(1_000)
    assert node.core.sync_us() == 70_000
    for _ in range(100):
        node.append(1_000)
    assert node.core.sync_us() < 2_000


def test_the_latency_of_a_queued_write_includes_both_syncs() -> None:
    node = SingleVoter()
    core = node.core
    core.propose(0, [part("s", 1)], node.now)
    first = core.ready()
    node.now += 20_000
    core.tick(node.now)
    core.propose(0, [part("s", 2)], node.now)
    second = core.ready()
    assert first is not None
    assert second is not None
    core.persisted(first.number, node.now + 5_000)
    assert core.sync_us() == 25_000
    core.persisted(second.number, node.now + 30_000)
    assert core.sync_us() == 30_000


@pytest.mark.parametrize("shown_at_sync", [False, True])
def test_a_commit_only_write_is_synced_only_if_the_backend_needs_it(shown_at_sync: bool) -> None:
    """Such a sync would delay an append's sync ten times a second. PostgreSQL needs it to expose the newest
    events."""
    node = SingleVoter(ConsensusConfig(syncs_commits=shown_at_sync))
    node.append(1_000)
    node.now += 100_000
    node.core.tick(node.now)
    ready = node.core.ready()
    assert ready is not None
    assert [write.hard and write.hard.commit for write in ready.writes] == [node.core.commit_index(0)]
    assert (ready.number > 0) == shown_at_sync


def test_a_reply_does_not_wait_for_a_write_that_needs_no_sync() -> None:
    disk = SimDisk([0])
    follower = core_of(disk)
    follower.peer_connected("b", 0)
    follower.receive("b", [Append(0, 1, 1, 0, 1, [noop(2, 1)])], 1_000)
    ready = follower.ready()
    assert ready is not None
    disk.write(ready.writes)
    follower.persisted(ready.number, 2_000)
    follower.ready()
    follower.receive("b", [Append(0, 1, 2, 1, 2, [])], 3_000)
    follower.save_commits()
    ready = follower.ready()
    assert ready is not None
    assert [write.may_be_lost for write in ready.writes] == [True]
    assert [type(message) for message in ready.send["b"]] == [AppendReply]
