"""`allsource serve` with the interfaces of the tests' nodes, so that one test can run on both.

Their clients use the database directly, as no user. A database always has 32 partitions, but many tests
need their streams to share a few, so the constant is patched.
"""

from contextlib import AsyncExitStack, contextmanager
from dataclasses import fields, replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from allsource.config.schema import AuthSettings
from allsource.config.server import ServerSettings
from allsource.storage.concurrency.loop_thread import LoopThread
from allsource.testing.node import MemoryNode
from tests.support.nodes import Nodes, settings_in
from tests.support.serving import serving
from tests.support.stores import Database, set_partition_count

SERVE = pytest.param("serve", marks=pytest.mark.postgres)
SERVE_SLOW = pytest.param("serve", marks=(pytest.mark.postgres, pytest.mark.slow))


class OnNodes:
    """The value of the fixture `servers` for nodes."""

    are_nodes = True
    in_loop = Nodes
    in_thread = MemoryNode


class OnDatabase:
    """The value of the fixture `servers` for `allsource serve`. Each server gets a new schema."""

    are_nodes = False

    def __init__(self, schemas):
        self._schemas = schemas

    def in_loop(self, settings):
        return ServedDatabase(settings, next(self._schemas))

    @contextmanager
    def in_thread(self, *, partitions=32, users_file="", secret="the clients' secret"):
        auth = AuthSettings(str(users_file), "refuse" if users_file else "allow")
        settings = settings_in(Path("unused"), 1, partitions=partitions, auth=auth)
        served = self.in_loop(replace(settings, client_secret=secret))
        store, thread = served.database, LoopThread()
        thread.start()
        try:
            thread.wait(served.start())
            store.http, store.secret = served.running["n1"].parts.base, secret
            yield store
        finally:
            thread.stop(served.stop)


Servers = OnNodes | OnDatabase


class ServedDatabase(Nodes):
    """A server with the settings and the HTTP port of a cluster's only node."""

    def __init__(self, settings, url):
        super().__init__(settings)
        self.database = Database(url)

    async def start(self):
        (node,) = self.settings.nodes
        settings = {field.name: getattr(self.settings, field.name) for field in fields(ServerSettings)}
        async with AsyncExitStack() as stack:
            set_partition_count(stack.enter_context(pytest.MonkeyPatch.context()), self.settings.partitions)
            server = await stack.enter_async_context(
                serving(self.database.address, port=node.http_port, **settings)
            )
            self.running[node.id] = SimpleNamespace(
                parts=server, leave=server.http.drain, stop=stack.pop_all().aclose
            )

    def client(self):
        return self.database.client()


def long_polls_of(nodes):
    """The number of reads that wait for events."""
    parts = nodes.running["n1"].parts
    if isinstance(nodes, ServedDatabase):
        return sum(map(len, parts.service._long_polls.values()))
    return parts.participation.member.requests.service.long_polls.count
