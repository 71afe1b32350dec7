"""`/metrics` on the health port of a worker."""

import sqlite3
import time
from contextlib import closing
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import httpx
import pytest

from allsource import Backoff, Client, NewEvent, Timer
from allsource.cli.control.ports import free_ports
from allsource.client.client import without_maintenance
from allsource.client.consuming.consumer import waits_for
from allsource.outbox import Outbox, Relay
from allsource.testing.node import MemoryNode
from allsource.worker import metrics, run_worker
from allsource.worker.targets import Job
from tests.examples import page
from tests.node.observe.exposition import families_of
from tests.support.worker_metrics import WORKER_GAUGES
from tests.waiting import DEADLINE_S


@pytest.fixture(autouse=True)
def _fresh_measurements(monkeypatch):
    monkeypatch.setattr(metrics, "REFRESH_S", 0)
    monkeypatch.setattr(metrics, "_PAUSE_FACTOR", 0)
    monkeypatch.setattr(metrics, "_WAIT_S", DEADLINE_S)


@pytest.fixture
def outbox(tmp_path):
    """The URL of an outbox with an hour-old row that the store will reject."""
    with closing(sqlite3.connect(tmp_path / "app.db")) as connection, connection:
        Outbox().create(connection)
        Outbox().append(connection, "other", NewEvent.json("T"), expected_version=7)
        connection.execute("UPDATE allsource_outbox SET created_us = created_us - 3600000000")
    return f"sqlite:///{tmp_path}/app.db"


def samples_in(text):
    every = [sample for family in families_of(text).values() for sample in family.samples]
    return [sample for sample in every if sample.name.startswith("allsource_")]


def values_in(text):
    """By the metric's short name, followed by the outcome if it has one."""
    return {
        each.name.removeprefix("allsource_").removesuffix("total")
        + each.labels.get("outcome", ""): each.value
        for each in samples_in(text)
    }


def test_a_blocking_worker_on_a_cluster_reports_its_group_and_its_outbox(outbox):
    (port,), found = free_ports(1), {}
    wanted = {
        "worker_info": 1,
        "group_members": 1,
        "group_parked_events": 1,
        "handler_attempts_success": 1,
        "handler_attempts_failure": 2,
        "handler_duration_seconds_count": 3,
        "outbox_held_rows": 1,
    }

    def scrape():
        deadline = time.monotonic() + DEADLINE_S
        with httpx.Client(trust_env=False, timeout=DEADLINE_S) as http:
            while not wanted.items() <= found.items() and time.monotonic() < deadline:
                found.update(values_in(http.get(f"http://127.0.0.1:{port}/metrics").text))
                time.sleep(0.05)

    with MemoryNode(partitions=1) as node, node.blocking_client(timeout_s=60) as client:
        client.append("divisors", [NewEvent.json("T", 1), NewEvent.json("T", 0)])
        consumer = client.consumer("g", retry=Backoff(2), poison="park")(lambda event, _: 1 / event.json())
        targets = [consumer, SimpleNamespace(run=scrape, stop=lambda: None)]
        assert run_worker(targets, health=str(port), relay=outbox, stop_timeout_s=DEADLINE_S) == 0
    assert wanted.items() <= found.items()
    assert found["handler_duration_seconds_sum"] > 0


@pytest.mark.postgres
async def test_on_a_database_any_process_reports_all_groups_until_it_cannot_read(own_url, outbox):
    async with without_maintenance(Client(own_url, timeout_s=60)) as client:
        timer = Timer("t", datetime.now(UTC) - timedelta(hours=1), NewEvent.json("T"))
        await client.append("order-1", NewEvent.json("T"), timers=[timer])
        await client.group("abandoned").pause()
        exported = metrics.WorkerMetrics()
        exported.watch([Job("relay", Relay(client, outbox))])

        text = (await exported.page()).decode()

        assert {each.name: set(each.labels) for each in samples_in(text)} == WORKER_GAUGES
        values = values_in(text)
        assert (values["group_members"], values["group_events_behind"], values["outbox_rows"]) == (0, 1, 1)
        assert values["outbox_oldest_age_seconds"] > 3599
        assert values["timers_late_seconds"] > 0
    assert "worker_info" not in values_in((await exported.page()).decode())


async def test_a_worker_with_only_a_schedule_reports_itself():
    with MemoryNode(partitions=1) as node, node.blocking_client(timeout_s=60) as client:
        exported = metrics.WorkerMetrics()
        exported.watch([Job("job", client.schedule("job", "@daily", type="Due"))])
        assert values_in((await exported.page()).decode()) == {"worker_info": 1}


def test_the_probe_names_a_database_as_such():
    async def handle(event, context):
        pass

    assert "database" in waits_for(Client("postgresql:///unused?host=/nonexistent").consumer("g")(handle))


@pytest.mark.completeness
def test_the_reference_lists_every_metric():
    rows = [
        f"| `{each.name}{'_total' * (each.type == 'counter')}` | {each.documentation} |"
        for each in metrics.WorkerMetrics().families()
    ]
    assert page("reference/metrics").partition("## Workers")[2].splitlines()[-len(rows) :] == rows
