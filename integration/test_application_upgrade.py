"""Deploys an application from release 0.6 to this one, as `docs/operating/upgrades.md` says."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from contextlib import asynccontextmanager
from itertools import accumulate

import pytest

from allsource import Client, NewEvent
from allsource.cli.control.processes import NodeProcess, kill_all
from allsource.typed import Aggregate, KeyReused, Typed
from integration.applications import changes, invoicing
from integration.applications.invoicing import Booked, Due, Ledger, OrderPlaced, SecondInvoice
from integration.harness import CLIENT_SECRET, PATIENCE_S, wait_for
from tests.releases.builds import RELEASE_0_6, build_of

pytestmark = pytest.mark.tooling

ITEMS = frozenset(("bolt", "nut", "washer", "rivet", "screw", "nail", "hinge", "pin"))
LEDGERS = ("ledger-0", "ledger-1")
BACKLOG_MAX = 20
"""The load waits at this many unhandled orders, so that a slow machine does not fall behind."""
OLD_NODES = "nodes of 0.6"
on_old_nodes = pytest.mark.parametrize("cluster", [OLD_NODES], indirect=True)


@pytest.fixture(params=["nodes of this release", OLD_NODES])
async def cluster(request, clusters):
    cluster = await clusters.adopt(clusters.config(1, partitions=4))
    if request.param == OLD_NODES:
        build_of(RELEASE_0_6).put_into(cluster)
    await cluster.start_all()
    return cluster


@pytest.fixture
async def client(cluster):
    async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
        yield client


class Worker(NodeProcess):
    """A process of `invoicing.py`."""

    def __init__(self, command, log):
        super().__init__(log.stem, command, output=log)
        self.log = log

    @property
    def handled(self):
        return [json.loads(line) for line in self.log.read_text().split("\n")[:-1] if line.startswith("{")]


class Application:
    """The workers of `invoicing.py`, and the orders that they get."""

    def __init__(self, cluster, client, directory):
        self.cluster, self.client, self.directory = cluster, client, directory
        self.events = Typed(client, invoicing.types_of(2))
        self.workers, self.orders = [], {}

    def start(self, python, version, hash_seed, group="invoicing"):
        arguments = self.cluster.addresses[0], CLIENT_SECRET, group, str(version)
        command = ["env", f"PYTHONHASHSEED={hash_seed}", *python, invoicing.__file__, *arguments]
        self.workers.append(worker := Worker(command, self.directory / f"worker-{len(self.workers)}.log"))
        worker.start()
        return worker

    def handled(self):
        return [line for worker in self.workers for line in worker.handled]

    def backlog(self):
        return self.orders.keys() - {line["order"] for line in self.handled()}

    async def until(self, condition, what):
        async def is_met():
            assert await self.client.group("invoicing").parked() == []
            for worker in self.workers:
                assert worker.exit_status in (None, 0, -signal.SIGKILL), worker.log.read_text()
            await asyncio.sleep(0.1)
            return condition()

        await wait_for(self.cluster, is_met, what)

    @asynccontextmanager
    async def under_load(self):
        async def place_orders():
            while not is_over:
                if len(self.backlog()) < BACKLOG_MAX:
                    number = len(self.orders)
                    order = self.orders[f"order-{number}"] = OrderPlaced(number, ITEMS, LEDGERS[number % 2])
                    await self.events.append(f"order-{number}", order)
                await asyncio.sleep(0.05)

        is_over, load = False, asyncio.create_task(place_orders())
        try:
            yield
        finally:
            is_over = True
            await load

    async def hang(self, worker):
        """Make the worker hang in an order whose outputs it has stored, and return that order."""
        os.kill(worker.pid, signal.SIGUSR1)
        await self.until(lambda: any(line["hangs"] for line in worker.handled), "a worker to hang")
        return next(line["order"] for line in worker.handled if line["hangs"])

    async def snapshots(self):
        """The names of the snapshot streams."""
        return {each.stream for each in await self.client.list_streams(prefix="snapshots-")}


@pytest.fixture
def application(cluster, client, tmp_path):
    application = Application(cluster, client, tmp_path)
    yield application
    kill_all(application.workers)


def repeated_by(workers):
    """The orders whose outputs these workers have all found stored."""
    return {line["order"] for worker in workers for line in worker.handled if all(line["duplicates"])}


async def test_a_deployment_under_load_parks_nothing_and_stores_nothing_twice(application, client):
    release, this = build_of(RELEASE_0_6).python, [sys.executable]
    async with application.under_load():
        # With different seeds, two workers of 0.6 would already conflict with each other over a set.
        old = [application.start(release, version=1, hash_seed=1) for _ in range(2)]
        enough = 3 * invoicing.SNAPSHOT_EVERY * len(LEDGERS)
        await application.until(
            lambda: all(each.handled for each in old) and len(application.handled()) > enough, "old workers"
        )
        interrupted = await application.hang(old[0])
        kill_all(old[:1])
        old[1].terminate()
        assert await old[1].ended(PATIENCE_S) == 0
        by_old, old_snapshots = (
            application.orders.keys() - application.backlog(),
            await application.snapshots(),
        )
        assert len(old_snapshots) == len(LEDGERS)
        for order in by_old:
            await client.append(f"invoice-{order}", [], cancel_timers=["reminder"])

        new = [application.start(this, version=2, hash_seed=seed) for seed in (2, 3)]
        await application.until(lambda: interrupted in repeated_by(new), "the killed worker's order")
        await application.until(
            lambda: all(each.handled for each in new) and len(application.orders) > len(by_old) + enough,
            "new workers",
        )
    await application.until(lambda: not application.backlog(), "the last orders")
    # The kill has repeated a few orders. A reset repeats all of them, in a process with another seed.
    for worker in new:
        worker.terminate()
    assert [await worker.ended(PATIENCE_S) for worker in new] == [0, 0]
    await client.group("invoicing").reset()
    last = application.start(this, version=2, hash_seed=4)
    await application.until(lambda: repeated_by([last]) == application.orders.keys(), "the redeliveries")

    await check_invoices(application, by_old)
    await check_ledgers(application)
    assert len(await application.snapshots() - old_snapshots) == len(LEDGERS)
    assert await client.group("invoicing").parked() == []

    # The same program does not get past the old one's invoices with the library of 0.6.
    control = application.start(release, version=2, hash_seed=1, group="control")
    await wait_for(application.cluster, client.group("control").parked, "release 0.6 to park an order")
    assert "EventIdConflict" in (await client.group("control").parked())[0].error
    assert not repeated_by([control]) & by_old


async def check_invoices(application, by_old):
    async def timers():
        return sorted([(each.stream, each.name) async for each in application.client.scan_timers()])

    async def have_fired():
        return all(name != "payment" for _, name in await timers())

    await wait_for(application.cluster, have_fired, "the timers to fire")
    by_new = application.orders.keys() - by_old
    assert await timers() == sorted((f"invoice-{order}", "reminder") for order in by_new)
    for name, order in application.orders.items():
        invoice, *later = await application.events.read_stream(f"invoice-{name}")
        assert [invoice.value, *(each.value for each in later)] == [
            SecondInvoice(order.amount, ITEMS),
            Due(ITEMS),
        ]
        metadata = json.loads(invoice.event.metadata)
        if metadata["version"] == 2:
            assert (list(invoice.event.json()), metadata["causation_stream"]) == (["items", "amount"], name)
        else:
            assert (list(invoice.event.json()), invoice.event.labels) == (["amount", "items"], ())


async def check_ledgers(application):
    versions = {}
    for ledger in LEDGERS:
        stored = await application.events.read_stream(ledger, limit=None)
        booked = [each.value for each in stored]
        orders = {name: each.amount for name, each in application.orders.items() if each.ledger == ledger}
        assert sorted((each.order, each.amount) for each in booked) == sorted(orders.items())
        assert [each.balance for each in booked] == list(accumulate(each.amount for each in booked))
        versions |= {each.value.order: each.event.version for each in stored}
    assert {(line["order"], line["booked_at"]) for line in application.handled()} == set(versions.items())


async def test_which_changes_let_old_and_new_workers_repeat_each_other(cluster, client, request):
    release = build_of(RELEASE_0_6)

    async def handle(prefix, side):
        arguments = cluster.addresses[0], CLIENT_SECRET, prefix, side
        if side == "after":
            return await asyncio.wait_for(changes.handle_all(*arguments), PATIENCE_S)
        return json.loads(await asyncio.to_thread(release.run, changes.__file__, *arguments))

    async def failures(first, second):
        """The changes at which the second side conflicts, and those at which it revives a timer."""
        prefix = f"{first}-"
        for change in changes.CHANGES:
            await client.append(prefix + change, NewEvent.json("Ordered"))
        assert await handle(prefix, first) == dict.fromkeys(changes.CHANGES, "stored")
        for timer in [each async for each in client.scan_timers(prefix=f"out-{prefix}")]:
            await client.append(timer.stream, [], cancel_timers=[timer.name])
        await client.group(f"{prefix}group").reset()
        outcomes = await handle(prefix, second)
        timers = [each async for each in client.scan_timers(prefix=f"out-{prefix}")]
        return (
            {change for change, outcome in outcomes.items() if outcome == "conflict"},
            {timer.stream.removeprefix(f"out-{prefix}") for timer in timers},
        )

    # The manual says to let the group catch up first, because a timer is compared byte for byte.
    assert await failures("before", "after") == (set(), {"timer_alone_data"})
    # These are the cases in which the manual says to stop the old workers first.
    conflicts, revivals = await failures("after", "before")
    assert conflicts == {
        "type",
        "schema_version",
        "added_field",
        "field_order",
        "set_of_texts",
        "changed_metadata",
        "changed_label",
    }
    has_old_nodes = request.node.callspec.params["cluster"] == OLD_NODES
    assert revivals == {"timer_alone_data"} | ({"timer_alone_with_cause"} if has_old_nodes else set())


@on_old_nodes
async def test_keys_and_fingerprints_work_with_older_nodes(client):
    ledgers = Aggregate(Typed(client, invoicing.types_of(2)), Ledger, Ledger.after, every=4)

    def book(key, fingerprint):
        lines = [Booked(key, 1, 0), Booked(key, 2, 0)]
        return ledgers.update("ledger", lambda _: lines, key=key, fingerprint=fingerprint)

    keys = [str(number) for number in range(5)]  # the stream is short at first, and then has a snapshot
    for key in keys:
        first = await book(key, "body")
        assert not first.duplicate
        assert await book(key, "body") == await book(key, None) == first._replace(duplicate=True)
        with pytest.raises(KeyReused):
            await book(key, "another body")
    assert await ledgers.load("ledger") == (Ledger(3 * len(keys)), 2 * len(keys))


@on_old_nodes
async def test_a_repeated_command_in_a_batch_handler_returns_its_first_result(client):
    ledgers = Aggregate(Typed(client, invoicing.types_of(2)), Ledger, Ledger.after)
    lines, results = [Booked("order", amount, 0) for amount in (1, 2, 4)], []
    await client.append("order", NewEvent.json("Ordered"))

    @client.consumer("booking", types=["Ordered"], batch=10)
    async def book(events, context):
        results.append(await ledgers.update("ledger", lambda _: lines, key="1", fingerprint="body"))
        if len(results) == 1:
            await ledgers.update("ledger", lambda _: Booked("another order", 8, 0))
            raise ConnectionError("the batch is delivered again")
        book.stop()

    await asyncio.wait_for(book.run(), PATIENCE_S)
    first, second = results
    assert (first.duplicate, second) == (False, first._replace(duplicate=True))
    assert await ledgers.load("ledger") == (Ledger(15), 4)
