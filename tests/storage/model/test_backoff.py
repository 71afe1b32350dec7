"""The waits of a retry loop."""

import pytest

from allsource.storage.model.backoff import backoff_s


def test_the_wait_doubles_up_to_the_longest():
    assert [backoff_s(failures, 0.5, 3) for failures in range(6)] == [0, 0.5, 1, 2, 3, 3]


def test_any_number_of_failures_gives_the_longest_wait():
    assert backoff_s(10**9, 0.01, 30) == 30


def test_jitter_shortens_a_wait_by_at_most_half():
    assert [backoff_s(3, 0.01, 9, jitter) for jitter in (0, 0.5, 1)] == pytest.approx([0.02, 0.03, 0.04])
