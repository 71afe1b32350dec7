"""Fixtures of the tests of consumers."""

from contextlib import closing

import pytest

from tests.support.read_model import ReadModel
from tests.support.server_fixtures import client
from tests.support.stores import sample_on_a_database

__all__ = ["client"]  # not the one of the fake cluster


def pytest_itemcollected(item):
    sample_on_a_database(item, "view", "asyncpg")
    sample_on_a_database(item, "overdue", "consumer")


@pytest.fixture
def model():
    with closing(ReadModel()) as model:
        yield model
