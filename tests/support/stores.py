"""Runs a test on each store of a client: a node, a database, and the embedded store."""

import sys
from contextlib import nullcontext

import pytest

from allsource.client import BlockingClient, Client
from allsource.database import dispatch  # noqa: F401 (loads the modules that `new_store` patches)
from allsource.storage.files.format import STANDALONE
from allsource.storage.open import open_storage
from allsource.testing.node import MemoryNode
from allsource.testing.store import MemoryStore

on_a_node = pytest.mark.parametrize("new_store", ["node"], indirect=True)
"""For a test that needs an earlier release, or a fault that only `MemoryNode` injects."""
on_a_server = pytest.mark.parametrize(
    "new_store", ["node", pytest.param("database", marks=pytest.mark.postgres)], indirect=True
)
"""For a test that needs several processes, or an outage."""


def sample_on_a_database(item, argument, value):
    """For a collection hook: CI runs a test on a database for only one value of this argument."""
    given = item.callspec.params if hasattr(item, "callspec") else {}
    if given.get("new_store") == "database" and given.get(argument, value) != value:
        item.add_marker("slow")


class Database:
    """A schema, with the methods of `MemoryNode` that make clients."""

    secret = ""

    def __init__(self, address):
        self.address = address

    def client(self, **options):
        return Client(self.address, **{"timeout_s": 60, **options})

    def blocking_client(self, **options):
        return BlockingClient(self.address, **{"timeout_s": 60, **options})


def new_directory(path, partitions=4):
    """The address of an empty store in a new directory."""
    ids = {"cluster_id": STANDALONE, "node_id": STANDALONE}
    open_storage(backend="rocksdb", data_dir=path, partitions=partitions, **ids).close()
    return f"rocksdb://{path}"


def set_partition_count(monkeypatch, partitions):
    for name, module in list(sys.modules.items()):
        if name.startswith("allsource.storage.postgres.") and "PARTITION_COUNT" in vars(module):
            monkeypatch.setattr(module, "PARTITION_COUNT", partitions)


@pytest.fixture
def few_partitions(monkeypatch):
    """For a test on a database that does not depend on their number. A group claims each partition."""
    set_partition_count(monkeypatch, 4)


def _new_store(request, monkeypatch):
    """Called like `MemoryNode`. A database always has 32 partitions, but many tests need their streams to
    share a few, so the constant is patched."""
    if request.param == "node":
        return MemoryNode
    if request.param == "embedded":
        return MemoryStore
    address = request.getfixturevalue("postgres_url")

    def database(partitions=32):
        set_partition_count(monkeypatch, partitions)
        return nullcontext(Database(address))

    return database


def _stores(*, slow):
    """The embedded store has a node's log, reads and coordinator, so CI runs a test on only one of them."""
    marks = {"database": pytest.mark.postgres, slow: pytest.mark.slow}
    params = [pytest.param(kind, marks=marks.get(kind, ())) for kind in ("node", "database", "embedded")]
    return pytest.fixture(_new_store, params=params, name="new_store")


new_store = _stores(slow="embedded")
embedded_in_ci = _stores(slow="node")
"""A module that imports it gets this `new_store`."""
