"""The contract suites of the client and of repositories, through a client on a database. The suites of
consumers and of the relay run on one too (`tests.support.stores`)."""

from unittest.mock import AsyncMock

import pytest

from allsource.client import BlockingClient, Client
from allsource.database import dispatch
from allsource.database.store import Store
from allsource.repository.cluster import ClusterRepository
from tests.storage.calls_contract import Awaited, CallsContract
from tests.storage.clock_contract import ClockContract
from tests.storage.deletion_contract import DeletionContract
from tests.storage.following_contract import FollowingContract
from tests.storage.reading_contract import ReadingContract
from tests.storage.repository_contract import RepositoryContract

pytestmark = pytest.mark.postgres


class Backend:
    """Puts the repository API in front of a client, as an `allsource:` address does."""

    def __init__(self, url, monkeypatch):
        self._url, self._limits, self._clock = url, None, None
        monkeypatch.setattr(dispatch, "Store", self._store)

    def _store(self, url, **options):
        store = Store(url, **options)
        store._limits = self._limits or store._limits
        store._request_limits = self._limits or store._request_limits
        if self._clock is not None:
            store._clock_us, store._server_us = self._clock, AsyncMock(side_effect=self._clock)
            measure, clock = store._server_clock.set, self._clock
            store._server_clock.set = lambda _: measure(clock())  # `open` reads the real server's
            store._is_clock_bounded = False  # the machine's clock is unused
        return store

    def make(self, *, limits=None, clock=None):
        self._limits, self._clock = limits, clock
        return ClusterRepository(self._url, secret="", timeout_s=60)

    async def kill(self, repository):
        return self.make()

    def reopens(self):
        return True

    async def scavenge(self, repository):
        async with self._store(self._url, maintains=False) as store:
            await store.scavenge()


@pytest.fixture(scope="module")
def shared_url(postgres_schemas):
    return next(postgres_schemas)


class OnADatabase:
    @pytest.fixture
    async def api(self, shared_url):
        async with Client(shared_url, timeout_s=60) as client:
            yield client

    @pytest.fixture
    def backend(self, postgres_url, monkeypatch):
        return Backend(postgres_url, monkeypatch)


class TestClient(OnADatabase, CallsContract, ClockContract, ReadingContract, FollowingContract):
    pass


@pytest.mark.slow  # the repository passes the other parts, and the client stores through it
class TestWholeContract(OnADatabase, RepositoryContract):
    pass


class TestBlockingClient(CallsContract):
    @pytest.fixture(scope="class")
    @staticmethod
    def api(shared_url):
        with BlockingClient(shared_url, timeout_s=60) as client:
            yield Awaited(client)


@pytest.mark.each_value  # the repository runs the same contract on the same engine
class TestDeletion(OnADatabase, DeletionContract):
    @pytest.fixture
    def scavenge(self, backend):
        return backend.scavenge
