"""Events get the node's own time, unless a majority of clocks disagrees."""

import pytest

from allsource.cluster.membership.clocks import DIFFERENCE_MAX_US, FRESH_US, ClusterClock

SECOND = 1_000_000
YEAR = 365 * 86_400 * SECOND
NOW = 50 * SECOND
WALL = 1_800_000_000 * SECOND


def clock(*peers_ahead: int) -> ClusterClock:
    made = ClusterClock()
    for number, ahead in enumerate(peers_ahead):
        made.record_peer_time(f"n{number + 2}", WALL + ahead, NOW)
    return made


@pytest.mark.parametrize("ahead", [YEAR, -YEAR, DIFFERENCE_MAX_US + SECOND])
def test_a_clock_that_differs_from_the_majoritys_is_not_used(ahead: int) -> None:
    assert clock(0, 1000).time(WALL + ahead, NOW) in (WALL, WALL + 1000)
    assert clock(0, 0, 5, 9).time(WALL + ahead, NOW) - WALL in range(10)


def test_each_node_uses_its_own_clock_when_clocks_roughly_agree() -> None:
    assert clock(300_000, -200_000).time(WALL, NOW) == WALL
    assert clock(DIFFERENCE_MAX_US, DIFFERENCE_MAX_US).time(WALL, NOW) == WALL


def test_one_wrong_clock_affects_no_other_node() -> None:
    assert clock(YEAR, 0).time(WALL, NOW) == WALL
    assert clock(-YEAR, 0).time(WALL, NOW) == WALL


@pytest.mark.parametrize(("own", "peer"), [(0, YEAR), (0, -YEAR), (YEAR, 0), (-YEAR, 0)])
def test_two_clocks_never_date_an_event_early_or_overstate_its_age(own: int, peer: int) -> None:
    assert clock(peer).time(WALL + own, NOW) >= WALL >= clock(peer).earliest(WALL + own, NOW) > 0


@pytest.mark.parametrize(("own", "peer"), [(0, YEAR), (0, -YEAR), (YEAR, 0), (-YEAR, 0)])
@pytest.mark.parametrize("is_step", [False, True])
def test_the_previous_median_decides_between_two_clocks(own: int, peer: int, is_step: bool) -> None:
    """Either a third node was up before, or the two clocks agreed before."""
    watched = clock(0) if is_step else clock(peer, 0)
    assert watched.time(WALL + (0 if is_step else own), NOW) == WALL
    passed = FRESH_US + SECOND
    watched.record_peer_time("n2", WALL + passed + peer, NOW + passed)
    assert watched.time(WALL + passed + own, NOW + passed) == WALL + passed


def test_a_clock_that_falls_behind_gradually_is_not_followed() -> None:
    watched = clock()
    for lost in range(0, 60 * SECOND, SECOND):  # the monotonic clock loses that time too
        watched.record_peer_time("n2", WALL + lost, NOW)
        assert watched.time(WALL, NOW) >= WALL + lost - DIFFERENCE_MAX_US


def test_a_node_that_has_lost_its_peers_keeps_their_time_if_its_own_is_behind() -> None:
    watched, passed = clock(0, 0), FRESH_US + SECOND
    assert watched.time(WALL - YEAR, NOW) == WALL
    assert watched.time(WALL - YEAR + passed, NOW + passed) == WALL + passed
    assert watched.earliest(WALL - YEAR + passed, NOW + passed) == 0


def test_a_single_node_uses_its_own_clock() -> None:
    assert clock().time(WALL + YEAR, NOW) == WALL + YEAR


def test_a_jump_is_detected_before_the_next_heartbeat_and_time_advances() -> None:
    watched = clock(0, 0)
    later = NOW + 3 * SECOND
    assert watched.time(WALL + 3 * SECOND + YEAR, later) == WALL + 3 * SECOND


def test_a_stale_clock_reading_is_ignored() -> None:
    later = NOW + FRESH_US + 1
    assert clock(0, 0).time(WALL + YEAR, later) == WALL + YEAR
