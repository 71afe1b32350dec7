"""The timeline stays consistent when changes are backdated or dropped."""

from random import Random

from allsource.node.activity.failovers import LeaderRecord, Timeline
from tests.seeds import draw_seed


def test_the_initial_state_and_the_changes_give_the_present_from_any_cursor() -> None:
    seed = draw_seed()
    random, timeline = Random(seed), Timeline(3, 0, changes_max=8)
    snapshots = [([None] * 3, {})]
    for now in range(300):
        at, node = now - random.randrange(20), random.choice("ab")
        if random.random() < 0.5:
            timeline.set_leader(random.randrange(3), random.choice((None, node)), now, at)
        else:
            timeline.set_state(node, random.choice(("up", "down", "removed")), at)
        snapshots.append((timeline.leaders.copy(), timeline.states.copy()))
        if random.random() < 0.1:
            timeline.drop_until(now - 10)

        cursor = random.randrange(max(0, timeline.count - 12), timeline.count + 1)
        leaders, states, records = timeline.after(cursor)
        assert len(records) <= 8
        assert timeline.continues(cursor) == (len(records) == timeline.count - cursor)
        assert (leaders, states) == snapshots[timeline.count - len(records)]
        for record in records:
            if isinstance(record, LeaderRecord):
                leaders[record.partition] = record.leader
            else:
                states[record.node] = record.state
        assert leaders == timeline.leaders
        assert {node: state for node, state in states.items() if state != "removed"} == timeline.states


def test_a_change_is_not_dated_before_the_previous_one_of_its_partition() -> None:
    timeline = Timeline(2, 0)
    timeline.set_leader(0, "a", 1, 50)
    timeline.set_leader(0, None, 1, 20)
    timeline.set_leader(1, "a", 1, 20)
    assert [record.at for record in timeline.after(0)[2]] == [50, 50, 20]


def test_the_history_begins_after_the_newest_dropped_change() -> None:
    timeline = Timeline(3, 0, changes_max=1)
    for partition, at in enumerate((30, 10, 40)):
        timeline.set_leader(partition, "a", 1, at)
    assert timeline.since == 30
