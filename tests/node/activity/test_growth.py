"""A node's growth, in virtual time."""

import pytest

from allsource.node.activity.growth import SAMPLE_EVERY_S, WINDOW_S, Growth

GIB = 1 << 30


def rates(sizes_at, seconds=2 * WINDOW_S):
    """The growth after each second."""
    growth, found = Growth(), []
    for second in range(seconds):
        growth.record(sizes_at(second), second)
        found.append(growth.bytes_per_s)
    return found


def test_the_growth_is_unknown_at_first_and_then_that_of_all_replicas():
    found = rates(lambda second: {0: GIB + 100 * second, 1: 20 * second})
    assert (set(found[: 3 * SAMPLE_EVERY_S]), set(found[3 * SAMPLE_EVERY_S :])) == ({0}, {120})


@pytest.mark.parametrize("at", [5, 100, WINDOW_S + 5])
@pytest.mark.parametrize(
    ("before", "after"),
    [({}, {1: GIB}), ({1: GIB}, {}), ({1: GIB}, {1: 2 * GIB}), ({1: GIB}, {1: 0})],
    ids=["copied", "dropped", "measured again", "scavenged"],
)
def test_a_step_does_not_change_the_growth(at, before, after):
    assert set(rates(lambda second: {0: 100 * second} | (before if second < at else after))) == {0, 100}


def test_a_replica_that_was_given_away_stops_counting_at_once():
    found = rates(lambda second: {0: 100 * second} | ({1: 900 * second} if second < 600 else {}))
    assert (found[599], found[600]) == (1000, 100)


def test_bursts_count_with_their_average():
    assert rates(lambda second: {0: second // 60 * 6000})[-1] == pytest.approx(100, rel=0.2)


@pytest.mark.parametrize("later", [0, -10])
def test_replicas_that_have_stopped_growing_have_no_growth(later):
    assert rates(lambda second: {0: GIB + 100 * min(second, 300) + later * max(0, second - 300)})[-1] == 0
