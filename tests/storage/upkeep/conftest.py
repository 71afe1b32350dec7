"""One store on each of the three engines, with the few controls that differ between them."""

import shutil
from contextlib import AsyncExitStack
from datetime import timedelta
from time import time_ns

import pytest
import structlog

from allsource import EventStreamRepository
from allsource.node.requests.internal import NodeEngine
from allsource.node.running import start_node
from allsource.storage.local_stores import DirectoryEngine
from allsource.storage.postgres.engine import PostgresEngine
from tests.support.nodes import Nodes, settings_in


class Store:
    """`api` is a client or a repository, and `engine` accepts the requests that only a store makes."""

    def __init__(self):
        self._ahead_us = 0
        self._opened = AsyncExitStack()

    def now_us(self):
        return time_ns() // 1000 + self._ahead_us

    def advance(self, delta):
        """Move the store's clock forward."""
        self._ahead_us += delta // timedelta(microseconds=1)

    async def close(self):
        await self._opened.aclose()

    async def restart(self):
        await self.close()
        await self.open()

    async def restore(self):
        """Continue with a copy of the data."""
        await self.close()
        self._replace_with_copy()
        await self.open()


class InDirectory(Store):
    def __init__(self, directory):
        super().__init__()
        self._directory = directory

    def _replace_with_copy(self):
        shutil.copytree(self._directory, copy := self._directory.with_name("copy"))
        shutil.rmtree(self._directory)
        copy.rename(self._directory)


class OnNode(InDirectory):
    def __init__(self, directory):
        super().__init__(directory)
        directory.mkdir()
        self._nodes = Nodes(settings_in(directory, 1, partitions=4))

    async def open(self):
        nodes, log = self._nodes, structlog.wrap_logger(structlog.ReturnLogger())
        node = nodes.running["n1"] = await start_node(nodes.settings, "n1", log, wall_clock=self.now_us)
        self._opened.push_async_callback(nodes.stop)
        await nodes.ready()
        self._member = node.parts.participation.member
        self.engine = NodeEngine(self._member.requests.service.submit, nodes.settings.partitions)
        self.api = await self._opened.enter_async_context(nodes.client())

    async def run_upkeep(self):
        """Apply retention, and remove outdated snapshots and stored errors."""
        await self._member.tasks.scavenger.request()


class InProcess:
    async def open(self):
        self.engine = self._new_engine()
        self.api = await self._opened.enter_async_context(EventStreamRepository(self.engine))

    async def run_upkeep(self):
        await self.api.scavenge()


class Embedded(InProcess, InDirectory):
    def _new_engine(self):
        engine = DirectoryEngine(self._directory)
        engine._clock_us = self.now_us
        return engine


class OnPostgres(InProcess, Store):
    def __init__(self, server, url):
        super().__init__()
        self._server, self._url = server, url

    def _new_engine(self):
        async def server_us():
            return self.now_us()

        engine = PostgresEngine(self._url, clock_us=self.now_us)
        engine._server_us = server_us
        return engine

    def _replace_with_copy(self):
        self._server.psql(self._server.dump(self.engine.target.schema))


@pytest.fixture(params=["node", "embedded", pytest.param("postgres", marks=pytest.mark.postgres)])
async def store(request, tmp_path):
    if request.param == "postgres":
        store = OnPostgres(request.getfixturevalue("postgres_server"), request.getfixturevalue("own_url"))
    else:
        store = {"node": OnNode, "embedded": Embedded}[request.param](tmp_path / "data")
    try:
        await store.open()
        yield store
    finally:
        await store.close()
