"""The contract suites of the client and of repositories, through a client on the embedded store. The suites
of consumers and of the relay run on one too (`tests.support.stores`)."""

from uuid import uuid4

import pytest

from allsource.client import BlockingClient, Client
from allsource.embedded import sharing
from allsource.repository.cluster import ClusterRepository
from allsource.storage.local_stores import DirectoryEngine
from tests.storage.calls_contract import Awaited, CallsContract
from tests.storage.deletion_contract import DeletionContract
from tests.storage.repository_contract import RepositoryContract


class Backend:
    """Puts the repository API in front of a client, as an `allsource:` address does."""

    def __init__(self, path, monkeypatch):
        self._url, self._limits, self._clock = f"rocksdb://{path}?durability=os", None, None
        monkeypatch.setattr(sharing, "DirectoryEngine", self._engine)

    def _engine(self, **options):
        engine = DirectoryEngine(**{**options, "limits": self._limits})
        engine._clock_us = self._clock or engine._clock_us
        return engine

    def make(self, *, limits=None, clock=None):
        self._limits, self._clock = limits, clock
        return ClusterRepository(self._url, secret="", timeout_s=60)

    async def kill(self, repository):
        return self.make()

    def reopens(self):
        return True

    async def scavenge(self, repository):
        async with Client(self._url) as client:
            await client._dispatcher.run(client._dispatcher.engine.scavenge())


class Embedded:
    @pytest.fixture
    async def api(self):
        async with Client(f"memory://{uuid4()}", timeout_s=60) as client:
            yield client

    @pytest.fixture
    def backend(self, tmp_path, monkeypatch):
        return Backend(tmp_path / "store", monkeypatch)


class TestClient(Embedded, CallsContract):
    pass


@pytest.mark.slow  # a repository passes these on the same engine
class TestWholeContract(Embedded, RepositoryContract):
    pass


@pytest.mark.slow
class TestBlockingClient(CallsContract):
    @pytest.fixture
    def api(self):
        with BlockingClient(f"memory://{uuid4()}", timeout_s=60) as client:
            yield Awaited(client)


@pytest.mark.slow
class TestDeletion(Embedded, DeletionContract):
    @pytest.fixture
    def scavenge(self, backend):
        return backend.scavenge
