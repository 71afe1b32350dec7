"""Runs the relay and an application's consumers inside a test, on the node of the pytest plugin."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Protocol
from unittest.mock import patch

from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import connections, router
from django.test import override_settings

from allsource.client import InvalidRequest
from allsource.client.blocking import BlockingConsumer, BlockingSchedule
from allsource.client.consuming.consumer import has_start
from allsource.client.schedules import Series
from allsource.django.clients import get_client
from allsource.django.conf import database_url
from allsource.django.tables import DjangoTable
from allsource.outbox import Relay
from allsource.storage.model.arguments import describe_value

_OF_THE_CLUSTER = ("TLS", "CLUSTER_ID", "FOUNDING_ID")
_left: dict[tuple[str, Any], tuple[str, list[Any]]] = {}
"""By database alias and model, the secret of the last node, and the rows that belong to that node."""


class _Node(Protocol):
    @property
    def address(self) -> str: ...

    @property
    def secret(self) -> str: ...


@contextmanager
def working(
    node: _Node, *consumers: BlockingConsumer[Any] | BlockingSchedule, using: str = "default"
) -> Iterator[dict[str, BlockingConsumer[Any]]]:
    """For tests: point the setting `ALLSOURCE` at `node`, such as the fixture `allsource_node`, and run a
    relay and copies of the consumers in threads. It yields the copies by the names of their groups. At the
    end it stops them, and raises the error with which one has failed. Schedules run too.

    For each new node, it first empties allsource's tables in the database `using`. So it raises
    `ImproperlyConfigured` unless that is a test database. If one node serves several tests, the consumers
    keep their positions despite Django's `flush`. The test must commit its transactions, as with
    `TransactionTestCase` or pytest-django's `transactional_db`.
    """
    for consumer in consumers:
        if not isinstance(consumer, BlockingConsumer | BlockingSchedule):
            raise InvalidRequest(
                f"working takes schedules and consumers of a BlockingClient, not {describe_value(consumer)}"
            )
    url = database_url(using)
    _check_database(connections[using])
    tables = [each._threads.table for each in consumers if isinstance(each, BlockingConsumer)]
    kept = {k: v for k, v in getattr(settings, "ALLSOURCE", {}).items() if k not in _OF_THE_CLUSTER}
    with (
        _tables_of(node, using, {table._using for table in tables if isinstance(table, DjangoTable)}),
        override_settings(
            ALLSOURCE={**kept, "ADDRESSES": [node.address], "SECRET": node.secret, "FOR_TESTS": True}
        ),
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
            if isinstance(copy, BlockingSchedule):  # the test can move the node's clock at any time
                copy._schedule._poll_s, copy._schedule._grace_s = 0.02, 0.0
                stack.enter_context(_appending_at_advance(node, copy))
            running = threads.submit(copy.run)
            stack.callback(running.result)
            stack.callback(copy.stop)
            while not (_has_started(copy) or running.done()):
                wait([running], timeout=0.005)
        yield {copy._consumer._options.group: copy for copy in copies if isinstance(copy, BlockingConsumer)}


@contextmanager
def _appending_at_advance(node: _Node, schedule: BlockingSchedule) -> Iterator[None]:
    """Make the node's `advance` one more worker of the schedule, so that it returns after the due events
    are stored, as it does for timers. Only a `MemoryNode` has that method."""
    series, thread = Series(schedule._schedule), schedule._client._thread
    calls = getattr(node, "_after_advance", [])

    def append_due() -> None:
        thread.connected().wait(series.append_due())

    thread.connected().wait(series.start())
    calls.append(append_due)
    try:
        yield
    finally:
        calls.remove(append_due)


def _has_started(job: BlockingConsumer[Any] | BlockingSchedule) -> bool:
    return job._schedule._has_started if isinstance(job, BlockingSchedule) else has_start(job._consumer)


@contextmanager
def _tables_of(node: _Node, using: str, of_positions: set[str]) -> Iterator[None]:
    """Tie the positions and the outbox's identity to the node, whose events a `flush` does not remove.
    Otherwise each test would handle the events of all earlier ones again."""
    outbox, relay, position = (
        apps.get_registered_model("allsource", name) for name in ("OutboxRow", "OutboxRelay", "Position")
    )
    places = [(using, outbox), (using, relay), *((alias, position) for alias in {using, *of_positions})]
    tables = {
        (alias, model): model.objects.using(alias)
        for alias, model in places
        if router.allow_migrate_model(alias, model)
    }
    for (alias, model), table in tables.items():
        secret, rows = _left.get((alias, model), (None, []))
        if secret != node.secret and alias == using:
            table.delete()
        elif secret == node.secret and not table.exists():
            for row in rows:
                row.save_base(raw=True, using=alias)
    with ExitStack() as stack:
        for model in (outbox, relay, position):  # hides them from a flush within the block
            stack.enter_context(patch.object(model._meta, "managed", False))
        try:
            yield
        finally:
            for (alias, model), table in tables.items():
                _left[alias, model] = node.secret, [] if model is outbox else list(table.all())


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
