"""examples/warehouse on real processes: its worker is killed between the steps of orders, while the
partition of one item is down."""

import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from itertools import count
from pathlib import Path

import pytest

from allsource import BlockingClient, NewEvent, Timer
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.groups import stream_of_group
from integration.billing import until
from integration.console.nodes import Nodes, running
from integration.deploy.tools import ROOT, tied
from integration.harness import CLIENT_SECRET, DEADLINE_S, PATIENCE_S

PARTITIONS, ATTEMPTS, GROUP = 3, 3, "fulfilment"
WORKER = f"""
import os, sys
sys.path.insert(0, {str(ROOT / "examples" / "warehouse")!r})
import process
from allsource import Backoff, Client, Unavailable

process.RETRY = Backoff(attempts={ATTEMPTS}, first_s=0.1)

class Watched(process.Warehouse):
    async def reserve(self, item, order, quantity):
        try:
            await super().reserve(item, order, quantity)
        except Unavailable:
            with open(os.environ["FAILURES"], "a") as failures:
                print(order, file=failures)
            raise

nodes = os.environ["ALLSOURCE_NODES"].split(",")
client = Client(nodes, secret=os.environ["ALLSOURCE_SECRET"], timeout_s=3, causation=True)
step = process.fulfilment(Watched(client))
"""
"""The example's consumer, with so few attempts that a short outage would use them up."""


@contextmanager
def working(nodes: Nodes, failures: Path) -> Iterator[None]:
    """A worker that is killed at the end. It notes each order whose reservation meets the outage."""
    failures.touch()
    (failures.parent / "watched.py").write_text(WORKER)
    environment = os.environ | {
        "ALLSOURCE_NODES": ",".join(nodes.process.addresses),
        "ALLSOURCE_SECRET": CLIENT_SECRET,
        "FAILURES": str(failures),
    }
    command = tied(sys.executable, "-m", "allsource", "worker", "watched:step")
    with subprocess.Popen(command, cwd=failures.parent, env=environment) as worker:
        try:
            yield
        finally:
            worker.kill()


def place(client: BlockingClient, order: str, lines: dict[str, int], within: timedelta) -> None:
    deadline = Timer("deadline", within, NewEvent.json("OrderExpired", {}))
    client.append(order, NewEvent.json("OrderPlaced", {"lines": lines}), timers=[deadline])


def endings(client: BlockingClient, order: str) -> list[str]:
    return [each.type for each in client.stream(order) if each.type not in ("OrderPlaced", "LineReserved")]


def holds(client: BlockingClient, item: str) -> dict[str, int]:
    """The reserved quantity of each order. No order reserves twice, and the stock is never overdrawn."""
    received, held, decided = 0, {}, set()
    for event in client.stream(item):
        data = event.json()
        if event.type == "StockReceived":
            received += data["quantity"]
        elif event.type == "StockReleased":
            del held[data["order"]]
        else:
            assert data["order"] not in decided
            decided.add(data["order"])
            if event.type == "StockReserved":
                held[data["order"]] = data["quantity"]
        assert sum(held.values()) <= received
    return held


@pytest.mark.timeout(600)
@pytest.mark.usefixtures("_forks")
def test_the_stock_adds_up_after_a_kill_during_an_outage(tmp_path: Path) -> None:
    with ExitStack() as stack:
        nodes = stack.enter_context(running(tmp_path, 3, partitions=PARTITIONS, replication_factor=1))
        client = stack.enter_context(
            BlockingClient(nodes.process.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S)
        )

        def node_of(stream: str) -> str:
            return nodes.process.replicas()[partition_of(stream, PARTITIONS)][0]

        victim = next(node for node in ("n3", "n2") if node != node_of(stream_of_group(GROUP)))

        def names(prefix: str, number: int, *, is_down: bool = False) -> list[str]:
            fitting = (f"{prefix}-{n}" for n in count() if (node_of(f"{prefix}-{n}") == victim) == is_down)
            return [next(fitting) for _ in range(number)]

        (apples, pears), (plums,) = names("stock", 2), names("stock", 1, is_down=True)
        for item, quantity in ((apples, 100), (pears, 5), (plums, 100)):
            client.append(item, NewEvent.json("StockReceived", {"quantity": quantity}))
        healthy, late, rivals = names("order-healthy", 4), names("order-late", 2), names("order-rival", 4)
        orders = {order: {apples: 1, plums: 2} for order in healthy + late}
        orders |= {order: {apples: 3, pears: 2} for order in rivals}
        group = client.group(GROUP)

        with working(nodes, tmp_path / "first"):
            group.caught_up(timeout_s=DEADLINE_S)
            nodes.kill(victim)
            for order, lines in orders.items():
                place(client, order, lines, timedelta(seconds=1 if order in late else 3600))
            until(lambda: holds(client, apples).keys() >= {*healthy, *late}, "half-reserved orders")
            until(lambda: all(endings(client, order) for order in late + rivals), "the other orders to end")

        def has_outlasted_the_attempts() -> bool:
            failures = Counter((tmp_path / "second").read_text().split())
            return max(failures.values(), default=0) > ATTEMPTS

        with working(nodes, tmp_path / "second"):
            until(has_outlasted_the_attempts, "more failures than a step has attempts")
            nodes.restore()
            until(lambda: all(endings(client, order) for order in healthy), "the waiting orders to end")
            group.caught_up(timeout_s=DEADLINE_S)

        assert group.parked() == []
        assert list(client.scan_timers()) == []
        assert [endings(client, order) for order in healthy] == [["OrderConfirmed"]] * 4
        assert [endings(client, order) for order in late] == [["OrderExpired"]] * 2
        assert (
            sorted(endings(client, each) for each in rivals)
            == [["OrderConfirmed"]] * 2 + [["OrderRejected"]] * 2
        )
        confirmed = [order for order in orders if endings(client, order) == ["OrderConfirmed"]]
        for item in (apples, pears, plums):
            assert holds(client, item) == {
                each: orders[each][item] for each in confirmed if item in orders[each]
            }
