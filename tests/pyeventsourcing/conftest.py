"""Selects the library's own tests that run only with `scripts/test --all`, and the warnings they may
emit."""

from pathlib import Path

import pytest

SLOW = frozenset(
    {
        # A hundred threads change one aggregate, and some of them must succeed within ten seconds.
        "test_check_aggregate_fastforwarding_blocking",
        "test_check_aggregate_fastforwarding_nonblocking",
        # One event must be processed within five seconds, and another must not be within one second.
        "test_run_forever_raises_projection_error",
    }
)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.path.parent == Path(__file__).parent:
            item.add_marker(
                pytest.mark.filterwarnings("default::DeprecationWarning")
            )  # the tests expect them
            if item.name in SLOW:
                item.add_marker(pytest.mark.slow)
