"""Applications of the previous release: with either library on the other's nodes, and in a deployment."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from contextlib import asynccontextmanager
from itertools import accumulate

import pytest

from allsource import Client
from allsource.cli.control.processes import NodeProcess, kill_all
from allsource.typed import Typed
from integration.applications import invoicing
from integration.applications.invoicing import Due, OrderPlaced, SecondInvoice
from integration.harness import CLIENT_SECRET, PATIENCE_S, wait_for
from tests.releases.builds import PREVIOUS, PROGRAMS, ROOT, build_of
from tests.releases.programs import bank

pytestmark = pytest.mark.tooling

ITEMS = frozenset(("bolt", "nut", "washer", "rivet", "screw", "nail", "hinge", "pin"))
LEDGERS = ("ledger-0", "ledger-1")
BACKLOG_MAX = 20
"""The load waits at this many unhandled orders, so that a slow machine does not fall behind."""


@pytest.fixture
async def cluster(request, clusters):
    cluster = await clusters.adopt(clusters.config(1, partitions=4))
    if getattr(request, "param", None) == PREVIOUS:
        build_of(PREVIOUS).put_into(cluster)
    await cluster.start_all()
    return cluster


@pytest.fixture
async def client(cluster):
    async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
        yield client


COMMANDS = """
import asyncio, json, sys
from allsource import Client
from tests.releases.programs import bank

async def main(address, secret):
    async with Client(address, secret=secret, timeout_s=60) as client:
        results = [*await bank.run_commands(client, "account"), *await bank.run_commands(client, "account")]
        await client.append("placed", bank.NewEvent.json("Placed"))
        for group in ("billing", "billing again"):
            results += await bank.bill(address, secret, group)
        balance = (await bank.aggregate(client).load("account")).state.balance
        timers = [[timer.name for timer in await client.timers(name)] for name in ("account", "invoice-1")]
        print(json.dumps([[result.duplicate for result in results], balance, timers]))

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.mark.parametrize(
    ("cluster", "library"),
    [(None, PREVIOUS), (PREVIOUS, None)],
    ids=["previous library", "previous nodes"],
    indirect=["cluster"],
)
async def test_an_application_runs_with_one_release_on_the_nodes_of_the_other(cluster, library, tmp_path):
    """It has an outbox, a group with a table, typed commands and timers."""
    python, address = build_of(library).python if library else [sys.executable], cluster.addresses[0]

    async def run(*arguments):
        done = await asyncio.to_thread(
            subprocess.run, [*python, *arguments], cwd=ROOT, capture_output=True, text=True, timeout=280
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    where = f"sqlite:///{tmp_path}/shop.db", CLIENT_SECRET, address
    await run(PROGRAMS / "use_tables.py", "begin", *where)
    outcome = json.loads(await run(PROGRAMS / "use_tables.py", "finish", *where))
    assert (outcome["total"], outcome["rows"], outcome["labelled"]) == (511, 0, ["order-ready"])
    assert outcome["timers"] == {"order-stored": 0, "order-ready": 1}

    duplicates, balance, timers = json.loads(await run("-c", COMMANDS, address, CLIENT_SECRET))
    assert duplicates == [False] * 4 + [True] * 4 + [False, True]
    assert (balance, list(map(sorted, timers))) == (sum(bank.AMOUNTS), [["remind"], ["dun", "expire"]])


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
    release, this = build_of(PREVIOUS).python, [sys.executable]
    async with application.under_load():
        old = [application.start(release, version=1, hash_seed=seed) for seed in (0, 1)]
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
    assert await application.snapshots() == old_snapshots
    assert await client.group("invoicing").parked() == []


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
