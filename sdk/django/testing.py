"""Runs the relay and an application's consumers inside a test, on the node of the pytest plugin."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Protocol

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.test import override_settings

from allsource.client import InvalidRequest
from allsource.client.blocking import BlockingConsumer
from allsource.client.consuming.consumer import has_start
from allsource.django.clients import get_client
from allsource.django.conf import database_url
from allsource.outbox import Relay
from allsource.storage.model.arguments import describe_value

_OF_THE_CLUSTER = ("TLS", "CLUSTER_ID", "FOUNDING_ID")
_TABLES = ("allsource_outbox", "allsource_outbox_relay", "allsource_marks")
_last_nodes: dict[str, str] = {}
"""By database alias, the secret of the node to which its tables belong."""


class _Node(Protocol):
    @property
    def address(self) -> str: ...

    @property
    def secret(self) -> str: ...


@contextmanager
def working(
    node: _Node, *consumers: BlockingConsumer[Any], using: str = "default"
) -> Iterator[dict[str, BlockingConsumer[Any]]]:
    """For tests: point the setting `ALLSOURCE` at `node`, such as the fixture `allsource_node`, and run a
    relay and copies of the consumers in threads. It yields the copies by the names of their groups. At the
    end it stops them, and raises the error with which one has failed.

    For each new node, it first empties allsource's tables in the database `using`, which Django's `flush`
    does not know. So it raises `ImproperlyConfigured` unless that is a test database. The test must commit
    its transactions, as with `TransactionTestCase` or pytest-django's `transactional_db`. Handlers must
    reach the store with `get_client()`, because the client that declared them stays closed.
    """
    for consumer in consumers:
        if not isinstance(consumer, BlockingConsumer):
            raise InvalidRequest(
                f"working takes consumers of a BlockingClient, not {describe_value(consumer)}"
            )
    url = database_url(using)
    _check_database(connections[using])
    if _last_nodes.get(using) != node.secret:
        with connections[using].cursor() as cursor:
            for table in _TABLES:
                cursor.execute(f"DELETE FROM {table}")
        _last_nodes[using] = node.secret
    kept = {k: v for k, v in getattr(settings, "ALLSOURCE", {}).items() if k not in _OF_THE_CLUSTER}
    with (
        override_settings(ALLSOURCE={**kept, "ADDRESSES": [node.address], "SECRET": node.secret}),
        ThreadPoolExecutor(len(consumers) + 1) as threads,
        ExitStack() as stack,
    ):
        client = get_client()
        relay, copies = Relay(client._target, url), [each._copy_on(client) for each in consumers]

        async def stop_relay() -> None:
            relay.stop()

        stack.callback(threads.submit(client._thread.wait, relay.run()).result)
        stack.callback(lambda: client._thread.wait(stop_relay()))
        for copy in copies:
            running = threads.submit(copy.run)
            stack.callback(running.result)
            stack.callback(copy.stop)
            while not (has_start(copy._consumer) or running.done()):
                wait([running], timeout=0.005)
        yield {copy._consumer._options.group: copy for copy in copies}


def _check_database(connection: Any) -> None:
    name = str(connection.settings_dict["NAME"])
    if not Path(name).name.startswith("test_") and name != str(connection.settings_dict["TEST"]["NAME"]):
        raise ImproperlyConfigured(
            f"working empties the outbox, so it needs a test database, and {name!r} is none: its name must"
            " begin with test_, or be the NAME in TEST"
        )
    if connection.in_atomic_block:
        raise ImproperlyConfigured(
            "a relay sees only committed rows, and this test runs in a transaction; use TransactionTestCase"
            " or the fixture transactional_db"
        )
