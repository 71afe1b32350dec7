"""A node's sends to followers have one budget per loop iteration, over all groups (rules 23 and 37)."""

import pytest

from allsource.cluster.consensus.messages import AppendReply
from allsource.cluster.consensus.progress import SLICE_BYTES_MAX, SLICE_DISK_BYTES_MAX, SLICE_US, SendBudget
from tests.support.flow import ENTRIES, PARTITIONS, SECOND, Node


def test_an_iteration_has_a_total_budget_and_a_smaller_one_for_disk_reads() -> None:
    budget = SendBudget(1 << 30, 0)
    budget.sent(SLICE_DISK_BYTES_MAX, from_disk=True)
    assert budget.opens_at(0, from_disk=True) == SLICE_US
    assert budget.opens_at(0, from_disk=False) == 0
    budget.sent(SLICE_BYTES_MAX - SLICE_DISK_BYTES_MAX, from_disk=False)
    assert budget.opens_at(0, from_disk=False) == SLICE_US
    assert budget.opens_at(SLICE_US, from_disk=True) == SLICE_US


def test_the_disk_budget_per_second_refills_gradually() -> None:
    budget = SendBudget(1000, 0)
    budget.sent(600, from_disk=True)
    opens_at = budget.opens_at(0, from_disk=True)
    assert opens_at == SECOND // 2 + 1
    assert budget.opens_at(SECOND // 2, from_disk=True) > SECOND // 2
    assert budget.opens_at(opens_at, from_disk=True) <= opens_at + 1000
    assert budget.opens_at(opens_at, from_disk=False) == opens_at


def test_a_catch_up_after_a_long_idle_period_starts_at_the_rate_limit() -> None:
    budget, now = SendBudget(1000, 0), 60 * SECOND
    assert budget.opens_at(now, from_disk=True) == now
    budget.sent(200, from_disk=True)
    assert budget.opens_at(now, from_disk=True) == now + SECOND // 10 + 1


def test_a_follower_that_lags_in_all_groups_is_served_over_many_iterations() -> None:
    """Collecting everything in one iteration would block the loop for longer than the suspicion timeout."""
    node = Node()
    config = node.core.config
    node.hear_that_c_has_nothing()
    reached = dict.fromkeys(range(PARTITIONS), 1)
    served: list[set[int]] = []
    for _ in range(100):
        appends = node.turn()
        size = sum(len(record) for m in appends for record in m.records)
        assert size <= SLICE_DISK_BYTES_MAX + config.append_bytes_max
        served.append({m.partition for m in appends if m.records})
        for message in appends:
            last = message.prev_index + len(message.records) + len(message.entries)
            reached[message.partition] = max(reached[message.partition], last)
            reply = AppendReply(message.partition, message.term, True, last, 0)
            node.core.receive("c", [reply], node.now)
        node.now = max(node.now + 1, node.core.next_deadline())
        node.core.tick(node.now)
        if all(last >= ENTRIES + 1 for last in reached.values()):
            break
    assert all(last >= ENTRIES + 1 for last in reached.values()), reached
    assert len([partitions for partitions in served if partitions]) >= 8
    assert set.union(*served[:6]) == set(range(PARTITIONS)), "each group has its turn"


@pytest.mark.parametrize("is_needed", [False, True])
def test_the_rate_limits_a_lagging_voter_only_while_the_others_are_a_majority(is_needed) -> None:
    node, reached = Node(partitions=1), 1
    node.core.limit_catch_up(1000)
    node.hear(AppendReply(0, node.core.term_of(0), True, node.core.groups[0].log.last_index, 0))
    node.hear_that_c_has_nothing()
    if is_needed:
        node.core.peer_lost("b", node.now)
        node.core.peer_refused("b", node.now)
    for _ in range(50):
        for message in node.turn():
            reached = message.prev_index + len(message.records) + len(message.entries)
            node.core.receive("c", [AppendReply(0, message.term, True, reached, 0)], node.now)
        node.now += SLICE_US
        node.core.tick(node.now)
    assert (reached > ENTRIES) == is_needed


def test_the_groups_take_turns_if_there_is_time_for_only_one_read() -> None:
    node, reads, served = Node(), list[bool](), []
    node.disk.has_time_to_read = lambda: bool(reads and reads.pop())
    node.hear_that_c_has_nothing()
    for _ in range(2 * PARTITIONS):
        reads.append(True)
        (message,) = (m for m in node.turn() if m.records)
        served.append(message.partition)
        last = message.prev_index + len(message.records)
        node.core.receive("c", [AppendReply(message.partition, message.term, True, last, 0)], node.now)
        assert not [m for m in node.turn() if m.records]
        assert node.core.next_deadline() <= node.now + SLICE_US
        node.now += SLICE_US
        node.core.tick(node.now)
    assert sorted(served) == sorted([*range(PARTITIONS)] * 2)
