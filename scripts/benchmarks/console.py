"""Measures the web console in headless Chromium against a temporary cluster of three nodes (Linux).

pages  The time from a change of the URL until the page shows its 50 rows, as the best of `--rounds`: with
       100 streams and a stream of 100 events, and again with `--streams` and a stream of `--events`.
cpu    The share of a core that one open view adds to the node that serves it, and to each other node, while
       a writer makes `--rate` appends a second and a consumer group follows them. `--tabs` copies of the
       view stay open for `--seconds`, so that their cost stands out from the noise. The nodes' use with no
       view open is measured before, between and after the views, and its median is subtracted.

Heartbeats are rare, because their cost varies by more than a view costs. `--browser` is the name or path of
Chromium.
"""

import asyncio
import os
import shutil
import time
from collections import defaultdict
from collections.abc import Sequence
from itertools import count
from pathlib import Path
from statistics import mean, median

from playwright.async_api import Browser, Page, async_playwright

from allsource import Client, Context, Event, EventBatch, NewEvent
from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.output import echo_table, note, say
from allsource.storage.model.partition import partition_of
from scripts.benchmarks.shared import THREE_NODES, temporary

SMALL = 100
LONG_STREAM = "ledger"
GROUP = "audit"
BATCH_EVENTS = 10_000
BATCH_STREAMS = 100
SETTLE_S = 1.0
"""The time for a view's first requests, which are not part of its steady cost."""

VIEWS = {
    "overview": "/",
    "timeline": "/timeline",
    "stream list": "/streams",
    "one stream, live": f"/stream?id={LONG_STREAM}&live=1",
    "all events, live": "/live",
    "consumer groups": "/groups",
    "one group": f"/group?id={GROUP}",
    "operations": "/operations",
}

_OPEN = """async ([route, lastRow]) => {
  const until = (condition) => new Promise((resolve, reject) => {
    const observer = new MutationObserver(() => condition() && (observer.disconnect(), resolve()));
    observer.observe(document.body, { childList: true, subtree: true });
    setTimeout(() => reject(new Error(`${route} did not open`)), 30000);
  });
  location.hash = `/nowhere?${Math.random()}`;
  await until(() => !document.querySelector(lastRow));
  const began = performance.now();
  location.hash = route;
  await until(() => document.querySelector(lastRow));
  document.body.getBoundingClientRect(); // includes the layout
  return performance.now() - began;
}"""


async def fill(client: Client, partitions: int, streams: range, events: int) -> None:
    """Create these streams with one event each, and append `events` to the long stream."""
    by_partition = defaultdict(list)
    for name in (f"account-{number:08}" for number in streams):
        by_partition[partition_of(name, partitions)].append(name)

    async def create(names: list[str]) -> None:
        for start in range(0, len(names), BATCH_STREAMS):
            some = names[start : start + BATCH_STREAMS]
            await client.append_many((name, NewEvent.json("Opened", {}), "any") for name in some)

    async def extend() -> None:
        for start in range(0, events, BATCH_EVENTS):
            data = [b'{"amount":%d}' % n for n in range(start, min(events, start + BATCH_EVENTS))]
            await client.append(LONG_STREAM, EventBatch("Booked", data))

    await asyncio.gather(extend(), *map(create, by_partition.values()))


async def write_steadily(client: Client, rate: int) -> None:
    """Append in turn to the long stream and to one of a hundred others."""
    began = time.monotonic()
    for number in count():
        await asyncio.sleep(began + number / rate - time.monotonic())
        stream = LONG_STREAM if number % 2 else f"order-{number % 200}"
        await client.append(stream, NewEvent.json("Booked", {"amount": number}))


async def ignore(event: Event, context: Context) -> None:
    """The consumer group's handler."""


async def open_console(browser: Browser, cluster: ClusterProcess) -> Page:
    page = await browser.new_page()
    await page.goto(cluster.url(cluster.ids[0], "/ui/#/nowhere"))
    await page.get_by_role("heading", name="Page not found").wait_for()
    return page


async def page_times(page: Page, streams: int, rounds: int) -> dict[str, float]:
    """Milliseconds to open each page."""
    stream_row, event_row = "main tbody tr:nth-child(50)", "main li.event:nth-child(50)"
    pages = {
        "stream list": ("/streams", stream_row),
        "prefix search": (f"/streams?prefix=account-{streams // 200:06}", stream_row),
        "a stream's newest page": (f"/stream?id={LONG_STREAM}", event_row),
        "a stream's oldest page": (f"/stream?id={LONG_STREAM}&to=1", event_row),
    }
    return {
        name: min([await page.evaluate(_OPEN, list(target)) for _ in range(rounds)])
        for name, target in pages.items()
    }


async def core_shares(cluster: ClusterProcess, seconds: float) -> tuple[float, float]:
    """The share of a core that the first node uses, and that each other node uses.

    Only the event loop's thread counts. `schedstat` has nanoseconds; the ticks in `stat` are too coarse.
    """

    def used_ns() -> list[int]:
        files = [Path(f"/proc/{cluster.nodes[one].pid}/schedstat") for one in cluster.ids]
        return [int(file.read_text().split()[0]) for file in files]

    await asyncio.sleep(SETTLE_S)
    began, before = time.monotonic_ns(), used_ns()
    await asyncio.sleep(seconds)
    elapsed = time.monotonic_ns() - began
    first, *others = [(now - then) / elapsed for now, then in zip(used_ns(), before, strict=True)]
    return first, mean(others)


async def measure_cpu(browser: Browser, cluster: ClusterProcess, tabs: int, seconds: float) -> None:
    names, found = list(VIEWS), {}
    idle = [await core_shares(cluster, seconds)]
    for half in (names[: len(names) // 2], names[len(names) // 2 :]):
        pages = [await open_console(browser, cluster) for _ in range(tabs)]
        for name in half:
            for page in pages:
                await page.evaluate("route => { location.hash = route }", VIEWS[name])
            found[name] = await core_shares(cluster, seconds)
        for page in pages:
            await page.context.close()
        idle.append(await core_shares(cluster, seconds))
    usual = [median(shares) for shares in zip(*idle, strict=True)]
    rows = [
        [name, *(f"{(share - base) / tabs:.2%}" for share, base in zip(shares, usual, strict=True))]
        for name, shares in found.items()
    ]
    echo_table("", ("view", "serving node", "each other node"), rows)
    say(f"the serving node with no view open: {', '.join(f'{first:.2%}' for first, _ in idle)}")


async def run(
    only: Sequence[str] = ("pages", "cpu"),
    streams: int = 100_000,
    events: int = 1_000_000,
    rounds: int = 9,
    tabs: int = 5,
    seconds: float = 4.0,
    rate: int = 10,
    browser: str = "chromium",
) -> int:
    program = shutil.which(browser) or shutil.which(f"{browser}-headless-shell")
    if program is None:
        note(f"{browser} was not found: install Chromium, or name it with --browser")
        return 2
    streams, events = max(streams, SMALL), max(events, SMALL)
    os.environ.update(ALLSOURCE__HEARTBEAT_INTERVAL="1s", ALLSOURCE__SUSPICION_TIMEOUT="3s")
    async with temporary(THREE_NODES) as (cluster, client), async_playwright() as playwright:
        chromium = await playwright.chromium.launch(executable_path=program, args=["--disable-gpu"])
        partitions = cluster.settings.partitions
        await fill(client, partitions, range(SMALL), SMALL)
        if "pages" in only:
            page = await open_console(chromium, cluster)
            small = await page_times(page, SMALL, rounds)
            await fill(client, partitions, range(SMALL, streams), events - SMALL)
            large = await page_times(page, streams, rounds)
            await page.context.close()
            sizes = [f"{SMALL} streams, {SMALL} events", f"{streams:,} streams, {events:,} events"]
            rows = [[name, f"{small[name]:.0f} ms", f"{large[name]:.0f} ms"] for name in small]
            echo_table("", ("page", *sizes), rows)
        if "cpu" in only:
            async with asyncio.TaskGroup() as group:
                consumer = client.consumer(GROUP, prefix="order-", start="end")(ignore)
                traffic = [group.create_task(one) for one in (write_steadily(client, rate), consumer.run())]
                await measure_cpu(chromium, cluster, tabs, seconds)
                for task in traffic:
                    task.cancel()
    return 0
