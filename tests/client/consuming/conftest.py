"""Fixtures for the tests of ordered groups and of rebuilds."""

from contextlib import closing

import pytest

from tests.support.read_model import ReadModel


@pytest.fixture
def model():
    with closing(ReadModel()) as model:
        yield model
