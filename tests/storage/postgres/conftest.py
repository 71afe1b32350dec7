"""Leaves most seeds of the randomized tests on PostgreSQL to `scripts/test --all`. A seed costs up to ten
times as much as on the other backends, which run them all."""

import pytest

SEEDS = 1


def pytest_itemcollected(item: pytest.Item) -> None:
    if hasattr(item, "callspec") and item.callspec.params.get("seed", 0) >= SEEDS:
        item.add_marker(pytest.mark.slow)
