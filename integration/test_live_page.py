"""`examples/live_page.py` in a real browser: the page follows events while a node or its server dies."""

import asyncio
import json
from collections import defaultdict
from collections.abc import AsyncIterator

import pytest
from playwright.async_api import Page, async_playwright

from allsource.cli.control.ports import free_ports
from allsource.client import Client, NewEvent
from integration.chromium import launch_options
from integration.harness import CLIENT_SECRET, PATIENCE_S, Clusters
from tests.support.example_programs import serving


@pytest.fixture
async def page() -> AsyncIterator[Page]:
    options = launch_options()
    async with async_playwright() as playwright, await playwright.chromium.launch(**options) as browser:
        page = await browser.new_page()
        page.set_default_timeout(PATIENCE_S * 1000)
        yield page


async def shows(page: Page, count: int) -> list[str]:
    """The orders on the page, once it shows the given number."""
    orders = page.locator("#orders li")
    await orders.nth(count - 1).wait_for(state="attached")
    return await orders.all_text_contents()


def check(found: list[str], count: int) -> None:
    """Check that each order appears once, and that each table's orders are in sequence."""
    orders = [json.loads(text) for text in found]
    assert sorted(number for _, number in orders) == list(range(count))
    of_table: dict[int, list[int]] = defaultdict(list)
    for table, number in orders:
        of_table[table].append(number)
    assert all(numbers == sorted(numbers) for numbers in of_table.values())


async def test_a_page_misses_nothing_when_a_node_or_its_server_dies(page: Page, clusters: Clusters) -> None:
    cluster = await clusters.start(3)
    (port,) = free_ports(1)
    async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:

        async def order(first: int, count: int) -> None:
            for number in range(first, first + count):
                item = json.dumps([number % 7, number])
                await client.append(f"table-{number % 7}", NewEvent.json("MealOrdered", {"item": item}))

        async with serving(cluster, port) as server:
            await page.goto(f"http://127.0.0.1:{port}")
            ordering = asyncio.create_task(order(0, 200))
            await shows(page, 20)
            cluster.kill("n2")
            await shows(page, 100)
            server.kill()
            await ordering
            async with serving(cluster, port):
                check(await shows(page, 200), 200)
                await page.locator("input").fill("<b>tea</b>")
                await page.get_by_role("button").click()
                assert (await shows(page, 201))[-1] == "<b>tea</b>"
