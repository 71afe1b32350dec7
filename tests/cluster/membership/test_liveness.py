"""The failure detector, tested with timelines in milliseconds."""

import random

import pytest

from allsource.cluster.membership.liveness import DOWN, SUSPECT, UP, FailureDetector

MS = 1000
HEARTBEAT, SUSPICION = 100 * MS, 500 * MS


def detector(*peers: str, now: int = 0) -> FailureDetector:
    return FailureDetector("me", peers or ("a",), heartbeat_us=HEARTBEAT, suspicion_us=SUSPICION, now=now)


def run_until(
    d: FailureDetector, start: int, end: int, beating: tuple[str, ...] = ()
) -> list[tuple[int, str, str]]:
    """Tick as required, with a heartbeat each interval. Returns the changes with their times in ms."""
    seen, now, beat_at = [], start, start
    while now < end:
        now = max(now, min(d.next_deadline(), beat_at + HEARTBEAT, end))
        if now == beat_at + HEARTBEAT:
            beat_at = now
            for peer in beating:
                d.record_contact(peer, now)
        seen += [(now // MS, peer, state) for peer, state in d.tick(now)]
    return seen


def test_a_peer_is_not_up_before_contact_and_goes_down_if_it_stays_silent() -> None:
    d = detector()
    assert d.state("a") == SUSPECT
    assert not d.is_up("a")
    assert run_until(d, 0, 499 * MS) == []
    assert run_until(d, 499 * MS, 600 * MS) == [(500, "a", DOWN)]


def test_a_handshake_marks_a_peer_up_and_heartbeats_keep_it_up() -> None:
    d = detector("a", "b")
    d.record_contact("a", 10 * MS)
    assert d.is_up("a")
    assert run_until(d, 10 * MS, 3000 * MS, beating=("a",)) == [(10, "a", UP), (500, "b", DOWN)]


def test_a_silent_peer_is_first_suspected_and_then_down() -> None:
    d = detector()
    d.record_contact("a", 0)
    assert run_until(d, 0, 1000 * MS) == [(0, "a", UP), (250, "a", SUSPECT), (500, "a", DOWN)]


def test_suspicion_needs_two_missed_heartbeats_when_the_interval_is_long() -> None:
    d = FailureDetector("me", ["a"], heartbeat_us=200 * MS, suspicion_us=500 * MS, now=0)
    d.record_contact("a", 0)
    d.tick(100 * MS)
    d.tick(300 * MS)
    assert d.tick(399 * MS) == []
    assert d.tick(400 * MS) == [("a", SUSPECT)]


def test_eof_raises_suspicion_and_a_refused_reconnect_marks_the_peer_down() -> None:
    d = detector()
    d.record_contact("a", 0)
    d.tick(0)
    d.lost("a", 10 * MS)
    assert d.tick(10 * MS) == [("a", SUSPECT)]
    d.refused("a", 11 * MS)
    assert d.tick(11 * MS) == [("a", DOWN)]


def test_a_reconnect_after_eof_clears_the_suspicion() -> None:
    d = detector()
    d.record_contact("a", 0)
    d.tick(0)
    d.lost("a", 10 * MS)
    d.record_contact("a", 12 * MS)
    d.refused("a", 13 * MS)
    assert d.tick(13 * MS) == [], "up again before anybody was told, and a stale refusal is not believed"
    assert d.is_up("a")


def test_after_eof_without_refusal_only_silence_marks_the_peer_down() -> None:
    d = detector()
    d.record_contact("a", 100 * MS)
    d.lost("a", 110 * MS)
    assert run_until(d, 110 * MS, 1000 * MS) == [(600, "a", DOWN)]


def test_a_peer_that_was_never_connected_is_down_when_refused() -> None:
    d = detector()
    d.refused("a", 5 * MS)
    assert d.tick(5 * MS) == [("a", DOWN)]
    d.lost("a", 6 * MS)
    assert d.state("a") == DOWN, "EOF does not raise the dead"
    assert d.tick(200 * MS) == d.tick(400 * MS) == d.tick(600 * MS) == [], "nor does time"
    d.record_contact("a", 650 * MS)
    assert d.tick(650 * MS) == [("a", UP)]


def test_the_first_tick_reports_only_changes() -> None:
    d = detector("a", "b")
    assert d.tick(0) == []


def test_a_local_pause_marks_no_peer_down() -> None:
    d = detector("a", "b")
    d.record_contact("a", 0)
    d.record_contact("b", 0)
    run_until(d, 0, 400 * MS, beating=("a", "b"))
    woke = 30_400 * MS
    assert d.distrusts_itself(woke), "even before the tick that is overdue"
    assert d.tick(woke) == []
    assert d.is_up("a")
    assert d.distrusts_itself(woke + 249 * MS)
    assert run_until(d, woke, woke + 249 * MS, beating=("b",)) == [], (
        "still distrusts itself: nobody is declared dead"
    )
    later = run_until(d, woke + 249 * MS, woke + 1000 * MS, beating=("b",))
    assert [(peer, state) for _, peer, state in later] == [("a", SUSPECT), ("a", DOWN)]
    assert not d.distrusts_itself(woke + 1000 * MS)


def test_a_peer_silent_before_a_local_pause_is_not_declared_dead_right_after_it() -> None:
    d = detector()
    d.record_contact("a", 0)
    run_until(d, 0, 490 * MS)
    woke = 2000 * MS
    assert d.tick(woke) == []
    assert run_until(d, woke, woke + 249 * MS) == []
    assert d.state("a") == SUSPECT
    assert run_until(d, woke + 249 * MS, woke + 1000 * MS) == [(2250, "a", DOWN)]


def test_a_gap_of_half_the_suspicion_timeout_is_not_a_stall() -> None:
    d = detector()
    d.tick(250 * MS)
    assert not d.distrusts_itself(250 * MS)
    assert d.tick(500 * MS) == [("a", DOWN)]


def test_a_contact_time_is_not_in_the_future_after_a_local_pause() -> None:
    d = detector()
    d.record_contact("a", 0)
    d.tick(0)
    woke = 10_000 * MS
    d.record_contact("a", woke)
    d.tick(woke)
    seen = run_until(d, woke, woke + 2000 * MS)
    assert seen == [(10_250, "a", SUSPECT), (10_500, "a", DOWN)]


def test_eof_and_refusal_count_even_right_after_a_local_pause() -> None:
    d = detector()
    d.record_contact("a", 0)
    d.tick(0)
    d.tick(5000 * MS)
    d.lost("a", 5001 * MS)
    d.refused("a", 5002 * MS)
    assert d.tick(5002 * MS) == [("a", DOWN)]


def test_the_local_node_is_always_up() -> None:
    d = FailureDetector("me", ["me", "a"], heartbeat_us=HEARTBEAT, suspicion_us=SUSPICION, now=0)
    assert d.is_up("me")
    assert [peer for _, peer, _ in run_until(d, 0, 2000 * MS)] == ["a"]


def test_peers_join_and_leave() -> None:
    d = detector("a")
    d.watch("b", 100 * MS)
    d.watch("me", 100 * MS)
    d.forget("a")
    assert run_until(d, 100 * MS, 2000 * MS) == [(600, "b", DOWN)]
    assert d.state("a") == DOWN, "who is not watched is as good as dead"


def test_invalid_timings_are_rejected() -> None:
    with pytest.raises(ValueError, match="heartbeat"):
        FailureDetector("me", ["a"], heartbeat_us=500, suspicion_us=500, now=0)


@pytest.mark.parametrize("seed", range(50))
def test_a_live_peer_is_never_declared_dead_and_a_silent_one_is_in_time(seed: int) -> None:
    """The local loop and the heartbeats are randomly late. The parameter is the seed."""
    draw = random.Random(seed)
    d = detector("beats", "dies")
    now, stalled, died_at, told_at = 0, False, 3000 * MS, None
    next_beat = 0
    while now < 10_000 * MS:
        lag = draw.choice((0, 0, 0, 1, 20, 60, draw.randrange(700))) * MS
        ticked_at, now = now, min(d.next_deadline(), next_beat) + lag
        stalled = stalled or (now - ticked_at > SUSPICION // 2 and now > died_at and told_at is None)
        if now >= next_beat:
            d.record_contact("beats", now)
            if now < died_at:
                d.record_contact("dies", now)
            next_beat = now + HEARTBEAT + draw.randrange(100) * MS
        for peer, state in d.tick(now):
            assert (peer, state) != ("beats", DOWN), f"seed {seed} at {now}"
            if (peer, state) == ("dies", DOWN):
                assert now >= died_at, f"seed {seed}"
                told_at = now
    assert told_at is not None, f"seed {seed}: never declared dead"
    if not stalled:
        assert told_at - died_at <= SUSPICION + SUSPICION // 2, f"seed {seed}: {told_at - died_at} us"


def test_the_duration_of_a_peers_silence_is_reported() -> None:
    d = detector()
    d.record_contact("a", 100 * MS)
    run_until(d, 100 * MS, 3100 * MS)
    assert d.silent_us("a") == 3000 * MS
    assert d.silent_us("me") == d.silent_us("a stranger") == 0


@pytest.mark.parametrize("seed", range(20))
def test_skipped_ticks_change_no_verdict_and_no_deadline(seed: int) -> None:
    """Heartbeats alone advance the time here, as on a node whose disk is full."""
    draw, now, skipped = random.Random(seed), 0, 0
    ticking, skipping = detector(*"abcd"), detector(*"abcd")
    for _ in range(1000):
        now += draw.choices((1, 20, 120, 300), (30, 30, 3, 1))[0] * MS
        event = draw.choices(("record_contact", "lost", "refused", "watch"), (40, 1, 1, 1))[0]
        peer = "e" if event == "watch" else draw.choices("abcd", (10, 10, 3, 1))[0]
        for each in (ticking, skipping):
            getattr(each, event)(peer, now)
        is_skipped = skipping.skip_tick(now)
        skipped += is_skipped
        assert ticking.tick(now) == ([] if is_skipped else skipping.tick(now))
        assert ticking.next_deadline() == skipping.next_deadline()
        assert ticking.distrusts_itself(now) == skipping.distrusts_itself(now)
    assert skipped > 500
