"""Mixins that provide an event store to the library's test classes, which cannot use pytest fixtures."""

import gc
import os
from tempfile import TemporaryDirectory
from unittest import TestCase
from unittest.mock import patch
from uuid import uuid4

from allsource.eventsourcing.sharing import Lease
from allsource.testing.node import MemoryNode

SHARED_VARIABLE = "ALLSOURCE_TEST_CLUSTER"
TIMEOUT_S = 120.0
"""The timeout for operations that take milliseconds on an idle machine."""


class StoreMixin(TestCase):
    """Gives each test its own store, and points every application's settings at it."""

    def address(self) -> str:
        """The store's address."""
        raise NotImplementedError

    def setUp(self) -> None:
        self.name = f"Tested-{uuid4()}"
        """The name of the application under test. It is unique where many tests share a cluster."""
        settings = {"PERSISTENCE_MODULE": "allsource.eventsourcing", "ALLSOURCE_URL": self.address()}
        environment = patch.dict(os.environ, settings)
        environment.start()
        self.addCleanup(environment.stop)
        self.addCleanup(gc.collect)  # closes the applications that the test has left open
        super().setUp()

    def lease(self) -> Lease:
        """The store, for recorders that are created without a factory."""
        lease = Lease(os.environ["ALLSOURCE_URL"])
        self.addCleanup(lease.close)
        return lease


class InMemory(StoreMixin):
    def address(self) -> str:
        return "memory://"


class InRocksDB(StoreMixin):
    def address(self) -> str:
        directory = TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        return f"rocksdb://{directory.name}/store"


class InCluster(StoreMixin):
    """Uses a private node, or the cluster that `integration/test_eventsourcing.py` runs."""

    def address(self) -> str:
        if shared := os.environ.get(SHARED_VARIABLE):
            return shared
        node = MemoryNode()
        node.__enter__()
        self.addCleanup(node.__exit__, None, None, None)
        return f"allsource://{node.address}?secret={node.secret}&timeout_s=60"
