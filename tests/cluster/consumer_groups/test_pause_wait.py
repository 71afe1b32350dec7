"""What a pause concludes from the responses of the group's coordinators."""

import pytest

from allsource.cluster.consumer_groups.coordinator import (
    OUTAGE_US,
    SESSION_US,
    SETTLING_US,
    GroupCoordinator,
    observed,
)
from allsource.common.groups.pause_wait import PauseWait
from allsource.storage.model.errors import OutcomeUnknown


class Pause:
    """A pause of a group whose member "a" got all partitions at the time 0."""

    def __init__(self) -> None:
        self.wait, self.group = PauseWait(), GroupCoordinator(2, 0, is_new=True)
        self.group.beat("a", (), 0)

    def is_over(self, now_us: int) -> bool:
        share = observed("g", self.group, 2, now_us, is_paused=True)
        return self.wait.update(share, now_us / 1e6, now_us / 1e6)


def test_a_heartbeat_confirms_nothing_by_itself_because_its_response_may_be_lost() -> None:
    pause = Pause()
    for now in (1, 2, 3):
        pause.group.beat("a", (0, 1), now, is_paused=True)
        assert not pause.is_over(now)
    pause.group.beat("a", (0, 1), 4, leaves=True, is_paused=True)
    assert pause.is_over(4)
    assert pause.wait.is_confirmed


def test_a_member_that_leaves_has_confirmed() -> None:
    pause = Pause()
    assert not pause.is_over(1)
    pause.group.beat("a", (), 2, leaves=True, is_paused=True)
    assert pause.is_over(2)
    assert pause.wait.is_confirmed


def test_a_silent_member_is_named_when_the_group_forgets_it() -> None:
    pause = Pause()
    for now in range(0, SESSION_US, SETTLING_US):
        pause.group.beat("b", (), now, is_paused=True)
        assert not pause.is_over(now)
    pause.group.beat("b", (), SESSION_US, is_paused=True)
    pause.group.beat("b", (), SESSION_US + 1, is_paused=True)
    assert pause.is_over(SESSION_US + 1)
    assert (pause.wait.unconfirmed, pause.wait.is_confirmed) == (("a",), False)


def test_a_member_that_responds_during_a_long_batch_prolongs_the_wait() -> None:
    pause = Pause()
    for now in range(0, 3 * SESSION_US, SETTLING_US):
        pause.group.beat("a", (0, 1), now, is_paused=True)
        assert not pause.is_over(now)
        assert not pause.is_over(now + SETTLING_US // 2)
    pause.group.beat("a", (), 3 * SESSION_US, leaves=True, is_paused=True)
    assert pause.is_over(3 * SESSION_US)
    assert pause.wait.is_confirmed


async def test_a_batch_that_never_ends_fails_the_wait(monkeypatch) -> None:
    monkeypatch.setattr("allsource.common.groups.pause_wait.WAIT_S_MAX", 0)
    pause = Pause()

    async def ask():
        return observed("g", pause.group, 2, 0, is_paused=True)

    with pytest.raises(OutcomeUnknown, match="paused, but a may"):
        await pause.wait.run(ask)


def test_a_member_that_the_next_coordinator_does_not_hear_is_named() -> None:
    pause = Pause()
    assert not pause.is_over(0)
    pause.group = GroupCoordinator(2, 1, is_new=False)
    assert not pause.is_over(1)
    assert not pause.is_over(1 + SETTLING_US)
    assert pause.is_over(SESSION_US)
    assert pause.wait.unconfirmed == ("a",)


def test_after_an_outage_the_members_get_time_to_report() -> None:
    pause = Pause()
    assert not pause.is_over(2 * SESSION_US)
    assert pause.is_over(2 * SESSION_US + SETTLING_US)
    assert pause.wait.unconfirmed == ("a",)


def test_a_member_that_ended_long_ago_is_not_awaited() -> None:
    pause = Pause()
    assert pause.is_over(OUTAGE_US + 1)
    assert pause.wait.is_confirmed
