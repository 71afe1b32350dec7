"""Deletion and scavenging in memory and in RocksDB."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.storage.deletion_contract import DeletionContract
from tests.storage.repository_backend import RepositoryBackend
from tests.storage.test_repository import MemoryRepositoryBackend, RocksRepositoryBackend


class TestMemoryDeletion(DeletionContract):
    @pytest.fixture
    def backend(self) -> RepositoryBackend:
        return MemoryRepositoryBackend()


class TestRocksDeletion(DeletionContract):
    @pytest.fixture
    def backend(self, tmp_path: Path) -> RepositoryBackend:
        return RocksRepositoryBackend(tmp_path)
