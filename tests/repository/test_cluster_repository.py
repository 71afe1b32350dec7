"""Runs the repository contract against a real node, as it is run against embedded stores. The client and
the blocking forms pass the part that applies to them."""

import asyncio
import inspect
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace

import pytest

from allsource.client import Client
from allsource.config.schema import Limits, Settings
from allsource.repository import BlockingRepository, open_repository
from allsource.repository.api import EventStreamRepository
from allsource.storage.model.errors import InvalidRequest, OutcomeUnknown, StorageFault, Unavailable
from allsource.storage.model.events import Event, NewEvent
from allsource.testing.node import MemoryNode
from tests.seeds import draw_seed
from tests.storage.calls_contract import Awaited, CallsContract
from tests.storage.decision_contract import against_the_pure_decision, outcome_on_a_node
from tests.storage.deletion_contract import DeletionContract, Scavenge
from tests.storage.repository_contract import Clock, RepositoryBackend, RepositoryContract
from tests.support.server_fixtures import memory_node
from tests.waiting import until


class LimitedNode(MemoryNode):
    """A node whose limits and clock the test sets."""

    def __init__(self, limits: Limits, clock: Clock | None) -> None:
        super().__init__()
        self._limits = limits
        self._clock = clock

    def _settings(self) -> Settings:
        return replace(super()._settings(), limits=self._limits)

    async def _start(self) -> None:
        await super()._start()
        if self._clock is not None:
            assert self._node is not None
            member = self._node.parts.participation.member
            assert member is not None
            member.requests.service._batcher._clock.wall_us = self._clock
            window_us = member.requests.service._batcher._clock._deduplication_window_us
            member.requests.service._reads._pages._window_start_us = lambda: self._clock() - window_us

    def scavenge(self) -> None:
        """Do what `allsource scavenge --wait` asks of a node."""

        async def run() -> None:
            scavenger = self._node.parts.participation.member.tasks.scavenger
            await scavenger.request()
            await until(lambda: scavenger.report()["finished"] >= scavenger.report()["requested"])
            assert scavenger.report()["problems"] == []

        self._thread.wait(run())


class ClusterBackend:
    """Starts the node when a test creates its first repository."""

    def __init__(self) -> None:
        self._node: LimitedNode | None = None

    def make(self, *, limits: Limits | None = None, clock: Clock | None = None) -> EventStreamRepository:
        if self._node is None:
            self._node = LimitedNode(limits or Limits(), clock)
            self._node.__enter__()
        return open_repository(address_of(self._node))

    async def kill(self, repository: EventStreamRepository) -> EventStreamRepository:
        """Drop the program's connections without notifying the node, as a killed process would."""
        assert self._node is not None
        with self._node.away():
            pass
        return self.make()

    def reopens(self) -> bool:
        return True

    async def scavenge(self, repository: EventStreamRepository) -> None:
        await asyncio.to_thread(self._node.scavenge)

    def close(self) -> None:
        if self._node is not None:
            self._node.__exit__(None, None, None)


shared_node = memory_node(scope="module")


def address_of(node: MemoryNode) -> str:
    return f"allsource://{node.address}?secret={node.secret}&timeout_s=60"


class TestClient(CallsContract):
    @pytest.fixture
    async def api(self, shared_node: MemoryNode) -> AsyncIterator[Client]:
        async with shared_node.client(timeout_s=60) as client:
            yield client


class TestBlockingForms(CallsContract):
    @pytest.fixture(scope="class", params=["client", "cluster", "memory"])
    @staticmethod
    def api(request: pytest.FixtureRequest, shared_node: MemoryNode) -> Iterator[Awaited]:
        if request.param == "client":
            blocking = shared_node.blocking_client(timeout_s=60)
        else:
            blocking = BlockingRepository(
                address_of(shared_node) if request.param == "cluster" else "memory://"
            )
        with blocking:
            yield Awaited(blocking)


@pytest.mark.completeness
def test_a_repository_has_every_parameter_of_the_calls_that_it_shares_with_the_client() -> None:
    shared = [name for name in dir(Client) if name[0] != "_" and hasattr(EventStreamRepository, name)]
    assert "scan" in shared
    for name in shared:
        client, repository = (
            inspect.signature(getattr(cls, name)).parameters for cls in (Client, EventStreamRepository)
        )
        assert client.keys() == repository.keys() - {"appends", "entity_id"}, name


@pytest.mark.long
class TestClusterRepository(RepositoryContract):
    @pytest.fixture
    async def api(self, shared_node: MemoryNode) -> AsyncIterator[EventStreamRepository]:
        async with open_repository(address_of(shared_node)) as events:
            yield events

    @pytest.fixture
    def backend(self) -> Iterator[RepositoryBackend]:
        backend = ClusterBackend()
        yield backend
        backend.close()

    @pytest.mark.parametrize("seed", [None, 3484950470], ids=["drawn", "oversized-retry"])
    async def test_every_outcome_is_that_of_the_pure_decision(self, backend, seed):
        await against_the_pure_decision(backend, seed or draw_seed(), outcome_on_a_node)


@pytest.mark.long
class TestClusterDeletion(DeletionContract):
    @pytest.fixture
    def backend(self) -> Iterator[RepositoryBackend]:
        backend = ClusterBackend()
        yield backend
        backend.close()

    @pytest.fixture
    def scavenge(self, backend: ClusterBackend) -> Scavenge:
        return backend.scavenge

    async def test_scavenging_is_left_to_the_operator(self, events: EventStreamRepository) -> None:
        with pytest.raises(InvalidRequest, match="allsource scavenge"):
            await events.scavenge()


async def test_a_failed_read_after_saving_an_aggregate_is_not_a_rejection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The node stops between the two calls."""

    async def away(*arguments: object, **options: object) -> list[Event]:
        raise Unavailable("no node answered in time")

    with MemoryNode() as node:
        async with open_repository(f"allsource://{node.address}?secret={node.secret}") as events:
            order = await events.get_or_create_stream("order-1")
            order.append_event(NewEvent.json("Placed"))
            with monkeypatch.context() as gone:
                gone.setattr(events, "read_stream", away)
                with pytest.raises(OutcomeUnknown, match="save the same stream object again"):
                    await events.save_stream(order)
            await events.save_stream(order)
            assert (order.watermark, await events.get_watermark("order-1")) == (1, 1)


async def test_the_options_of_a_call_reach_the_node() -> None:
    with MemoryNode() as node:
        async with open_repository(address_of(node)) as events:
            await events.append("s", NewEvent.json("T"))
            with node.lagging():
                await events.append("s", NewEvent.json("T"))
                assert len(await events.read_stream("s", consistency="local")) == 1
                assert (await events.stream_info("s", consistency="local")).current_version == 1
                assert (await events.stream_info("s")).current_version == 2
            node.leave_next_append_unknown(stored=False)
            with pytest.raises(OutcomeUnknown):
                await asyncio.wait_for(events.append("s", NewEvent.json("T"), timeout_s=0.1), 30)


async def test_an_open_repository_cannot_be_opened_again() -> None:
    with MemoryNode() as node:
        events = open_repository(f"allsource://{node.address}?secret={node.secret}")
        for _ in range(2):  # reopening after a close is allowed
            async with events:
                with pytest.raises(StorageFault, match="open already"):
                    await events.__aenter__()
                assert await events.count_streams() == 0
