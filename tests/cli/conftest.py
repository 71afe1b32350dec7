"""Fixtures of the tests of commands. The product is imported late, because many of them need no node."""

import pytest


@pytest.fixture
def start(tmp_path, capsys):
    from tests.support.transfers import starting

    with starting(tmp_path, capsys) as start:
        yield start


@pytest.fixture
def cli(node, tmp_path, capsys):
    from tests.support.imports import Commands

    return Commands(node, tmp_path, capsys)
