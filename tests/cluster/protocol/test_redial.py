"""The reconnect backoff, tested without a clock or a socket."""

import pytest

from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.redial import LONGEST_S, STEADY_AFTER_S, Redial, is_refusal

REFUSED = ProtocolError("wrong_secret", "another key")


def waits(redial: Redial, count: int) -> list[float]:
    return [redial.next_wait_s(1.0) for _ in range(count)]


def test_the_delay_doubles_each_time() -> None:
    assert waits(Redial(), 9) == pytest.approx([0, 0.01, 0.02, 0.04, 0.08, 0.16, 0.32, 0.5, 0.5])


def test_jitter_removes_up_to_half_of_the_delay() -> None:
    redial = Redial()
    assert [redial.next_wait_s(0.0) for _ in range(4)] == pytest.approx([0, 0.005, 0.01, 0.02])


def test_a_rejection_causes_the_longest_delay() -> None:
    redial = Redial()
    redial.failed(REFUSED)
    assert redial.next_wait_s(1.0) == LONGEST_S
    redial.reset()
    assert redial.next_wait_s(1.0) == 0


def test_a_lost_connection_is_redialled_at_once_unless_it_was_short_lived_or_rejected() -> None:
    redial = Redial()
    redial.lost(STEADY_AFTER_S, None)
    assert redial.next_wait_s(1.0) == 0
    redial.lost(STEADY_AFTER_S / 2, ConnectionResetError())
    assert redial.next_wait_s(1.0) == pytest.approx(0.01)
    redial.lost(STEADY_AFTER_S, ProtocolError("idle", "connect again", by_peer=True))
    assert redial.next_wait_s(1.0) == LONGEST_S


def test_a_slow_failed_attempt_is_retried_soon() -> None:
    redial = Redial()
    waits(redial, 5)
    redial.failed(TimeoutError())
    assert redial.next_wait_s(1.0, at_once=True) == pytest.approx(0.01)


def test_which_errors_count_as_rejections() -> None:
    assert is_refusal(REFUSED)
    assert not is_refusal(ProtocolError("timeout", "no handshake"))
    assert not is_refusal(ConnectionRefusedError())
    assert not is_refusal(None)
