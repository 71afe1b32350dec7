"""The Django example on PostgreSQL and three nodes: each part fails under load, the database is moved,
and then an order fails."""

import re
import signal
import uuid
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import yaml
from playwright.sync_api import Page, expect

from allsource.client import BlockingClient
from integration.console.nodes import Nodes, running
from integration.console.shop import Shop
from integration.deploy.tools import DEPLOY, run, tool
from integration.harness import CLIENT_SECRET, PATIENCE_S
from tests.storage.postgres_server import PostgresServer
from tests.support.samples import amount

STEP = amount(500, sampled=100)
ORDERS = 10 * STEP
COMMITTED = [number for number in range(1, ORDERS + 1) if number % 10]
STUCK = uuid.UUID(int=ORDERS + 1)
PLACE_STUCK = f"""
from orders import models, services
services.place(models.Order(id="{STUCK}", country="XX", cents=1))
"""


@pytest.mark.timeout(900)
def test_the_shop_survives_its_faults_and_shows_a_stuck_order(
    page: Page, server: PostgresServer, tmp_path: Path
) -> None:
    tool("promtool")
    with (
        running(tmp_path, 3) as nodes,
        BlockingClient(nodes.process.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client,
        Shop(nodes, server, tmp_path) as shop,
    ):
        kill_the_relay(shop)
        kill_the_worker(shop)
        kill_a_node(shop)
        restart_postgres(shop, client)
        move_with_dumpdata(shop, tmp_path / "dump.json")
        move_with_pg_dump(shop)
        shop.until_all_are_placed()
        check_that_all_agree(shop, client)

        shop.sql("ALTER TABLE orders_revenue ADD CONSTRAINT known_country CHECK (country <> 'XX')")
        healthy = scrape_until_parked(shop, 0)
        shop.manage("shell", "-c", PLACE_STUCK)
        stuck = scrape_until_parked(shop, 1)
        find_and_discard(page, nodes)
        resolved = scrape_until_parked(shop, 0)
        check_the_alert(tmp_path, healthy, stuck, resolved)
        assert [event.stream for event in client.group("revenue").discarded()] == [f"order-{STUCK}"]
        assert shop.counted() == len(COMMITTED)


def get_going(shop: Shop) -> None:
    """Return when new orders pass through every part."""
    before = shop.counted()
    shop.allow(STEP)
    shop.until(lambda: shop.counted() >= before + STEP // 5, "orders to be counted")


@contextmanager
def amid_work(shop: Shop) -> Iterator[None]:
    """The block begins while a handler is in its transaction, and committed orders are not counted yet."""
    get_going(shop)
    with shop.revenue_locked():
        shop.allow(STEP)
        blocked = "pg_locks WHERE NOT granted AND relation = 'orders_revenue'::regclass"
        shop.until(lambda: shop.count(blocked), "a handler to be in its transaction")
        shop.until(lambda: shop.counted() < shop.count("orders_order"), "orders that are not counted")
        assert shop.count("orders_order") < len(COMMITTED)
        yield


def kill_the_relay(shop: Shop) -> None:
    get_going(shop)
    shop.processes["relay"].send_signal(signal.SIGSTOP)  # wherever it is, so that it cannot catch up
    shop.allow(STEP)
    shop.until(lambda: shop.count("allsource_outbox") >= STEP // 5, "a backlog in the outbox")
    shop.kill("relay")
    shop.start("relay")


def kill_the_worker(shop: Shop) -> None:
    with amid_work(shop):
        shop.kill("worker")
    shop.start("worker")


def kill_a_node(shop: Shop) -> None:
    with amid_work(shop):
        shop.nodes.kill("n1")
        before = shop.counted()
    shop.until(lambda: shop.counted() >= before + STEP // 5, "orders to be counted without the node")
    shop.nodes.restore()


def restart_postgres(shop: Shop, client: BlockingClient) -> None:
    def has_outlasted_the_retries() -> bool:  # a handler's five attempts take 1.5 s
        before = datetime.now(UTC) - timedelta(seconds=2)
        return any(each.since < before for each in client.group("revenue").state().retries)

    with amid_work(shop):
        shop.server.stop(gently=False)
    shop.until(has_outlasted_the_retries, "the worker to wait for its database")
    shop.server.start()


@contextmanager
def stopped_with_a_backlog(shop: Shop) -> Iterator[None]:
    """In the block nothing writes, the read model has positions, and the outbox has rows."""
    shop.kill("relay")
    shop.kill("worker")
    allowed = shop.allow(STEP)
    shop.until(lambda: shop.count("orders_order") == allowed - allowed // 10, "the customers to finish")
    yield
    before = shop.counted()
    assert before > 0
    shop.start("relay")
    shop.start("worker")
    shop.until(lambda: shop.counted() > before, "orders to be counted in the new tables")


def move_with_dumpdata(shop: Shop, dump: Path) -> None:
    with stopped_with_a_backlog(shop):
        shop.manage("dumpdata", "--output", str(dump))
        shop.sql("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        shop.manage("migrate")
        shop.manage("loaddata", str(dump))


def move_with_pg_dump(shop: Shop) -> None:
    with stopped_with_a_backlog(shop):
        shop.server._run("pg_dump", "--format=custom", "--file=dump", shop.server.dsn)
        shop.sql("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        shop.server._run("pg_restore", "--exit-on-error", "--dbname", shop.server.dsn, "dump")


def check_that_all_agree(shop: Shop, client: BlockingClient) -> None:
    shop.until_none(lambda: shop.count("allsource_outbox"), "rows in the outbox")
    shop.until_none(lambda: client.group("revenue").state().lag, "unhandled events")
    assert client.group("revenue").state().parked == 0

    orders = shop.sql("SELECT id, country, cents, status FROM orders_order ORDER BY cents")
    assert [cents for _, _, cents, _ in orders] == COMMITTED
    expected, revenue = {}, Counter()
    for key, country, cents, status in orders:
        is_paid = status == "PAID"
        assert is_paid == (cents % 10 == 5)
        types = ["OrderPlaced", "OrderPaid"][: 1 + is_paid]
        expected[f"order-{key}"] = [(each, country, cents) for each in types]
        revenue.update({(country, 0): 1, (country, 1): cents, (country, 2): cents * is_paid})

    stored: dict[str, list[tuple[str, str, int]]] = {}
    for event in client.scan(prefix="order-"):
        facts = event.json()
        stored.setdefault(event.stream, []).append((event.type, facts["country"], facts["cents"]))
    assert stored == expected
    assert sorted(timer.stream for timer in client.scan_timers(prefix="order-")) == sorted(expected)
    rows = shop.sql("SELECT country, orders, ordered_cents, paid_cents FROM orders_revenue")
    assert {(row[0], n): figure for row in rows for n, figure in enumerate(row[1:])} == dict(revenue)


def scrape(nodes: Nodes) -> dict[str, str]:
    """The series that the alerts on groups use, with the labels that Prometheus adds, and their values."""

    async def metrics_of(node: str) -> str:
        async with nodes.process.http.get(nodes.process.url(node, "/metrics")) as response:
            return await response.text()

    return {
        f'{name}{{job="allsource",instance="{node}",{labels}}}': value
        for node in nodes.process.ids
        for name, labels, value in re.findall(
            r"^(allsource_(?:group_\w+|node_info))\{(.*)\} (\S+)$",
            nodes.run(metrics_of(node)),
            re.MULTILINE,
        )
    }


def scrape_until_parked(shop: Shop, parked: int) -> dict[str, str]:
    series: dict[str, str] = {}

    def is_reported() -> bool:
        nonlocal series
        series = scrape(shop.nodes)
        wanted = re.compile(r'allsource_group_parked_events\{.*group="revenue"')
        return {float(value) for name, value in series.items() if wanted.match(name)} == {parked}

    shop.until(is_reported, f"the metrics to show {parked} parked events")
    return series


def find_and_discard(page: Page, nodes: Nodes) -> None:
    """Do what an operator does who knows only the alert's group."""
    page.goto(nodes.url("/groups"))
    page.get_by_role("link", name="revenue", exact=True).click()
    parked = page.get_by_role("region", name="Parked events")
    expect(parked).to_contain_text("known_country")
    parked.get_by_role("button", name=f"Discard order-{STUCK} #1").click()
    page.get_by_role("dialog").get_by_role("button", name="Discard", exact=True).click()
    expect(parked).to_contain_text("No parked events")
    page.goto("about:blank")  # a page that polls stopped nodes would log errors


def check_the_alert(directory: Path, *scrapes: dict[str, str]) -> None:
    """Give promtool each scrape for five minutes, and look at the alerts in the last of them."""
    series = [
        {"series": name, "values": " ".join(each.get(name, "stale") for each in scrapes for _ in range(5))}
        for name in set().union(*scrapes)
    ]
    firing = (
        'count by (alertname, group) (ALERTS{alertstate="firing", alertname=~"AllsourceConsumerGroup.*"})'
    )
    parked = {"labels": '{alertname="AllsourceConsumerGroupParkedEvents", group="revenue"}', "value": 1}
    checks = [
        {"expr": firing, "eval_time": moment, "exp_samples": samples}
        for moment, samples in {"4m": [], "9m": [parked], "14m": []}.items()
    ]
    case = {"interval": "1m", "input_series": series, "promql_expr_test": checks}
    test = {"rule_files": [str(DEPLOY / "prometheus/alerts.yaml")], "tests": [case]}
    (directory / "alerts.test.yaml").write_text(yaml.safe_dump(test))
    assert "SUCCESS" in run(tool("promtool"), "test", "rules", directory / "alerts.test.yaml")
