"""Fixtures for the tests of released commits."""

from tests.storage.conftest import postgres_server  # noqa: F401
