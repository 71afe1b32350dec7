"""Measures how long each kind of request holds a node's event loop when it is sent at its limits (Linux).

A thread asks the node for `/health/live` in a loop. A row has the most CPU time that the node's main thread
used while one such probe waited, so other load on the machine does not count. A probe takes a few loop
iterations, which makes the figure an upper bound. The exit status is 1 if a row exceeds `--bound-ms`.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncIterable, Awaitable, Callable, Iterator
from contextlib import closing
from datetime import timedelta
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import msgspec

from allsource.cli.output import echo_table
from allsource.client import Client, Condition, Mark, Match, NewEvent, StreamAppend, Timer
from allsource.config.schema import Limits, NodeSettings
from allsource.storage.model.append import MARKS_MAX, STREAMS_MAX
from allsource.storage.model.deletions import RANGES_MAX
from allsource.storage.model.timers import TIMERS_MAX
from scripts.benchmarks.shared import ONE_NODE, temporary

Request = tuple[str, Callable[[], Awaitable[object]]]

_LABELS, _ITEMS, _TYPES = 32, 64, 256


def events(count: int, size: int = 8) -> list[NewEvent]:
    return [NewEvent.json("Noted", os.urandom(size // 2).hex()) for _ in range(count)]


def names(kind: str, count: int) -> list[str]:
    return [f"{kind}-{number}-".ljust(120, "x") for number in range(count)]


def streams(tag: str) -> list[str]:
    return [f"{{{tag}}}-{number}" for number in range(STREAMS_MAX)]


async def drain(items: AsyncIterable[object]) -> None:
    async for _ in items:
        pass


def event_requests(client: Client, limits: Limits) -> Iterator[Request]:
    most, size = limits.append_events_max, limits.append_bytes_max // limits.append_events_max - 100
    batch = events(most, size)
    yield "append: most events and bytes", partial(client.append, "long", batch)
    yield "append: its retry", partial(client.append, "long", batch)
    yield "append: largest events", partial(client.append, "large", events(7, limits.event_bytes_max - 200))
    parts = [StreamAppend(stream, events(most // STREAMS_MAX)) for stream in streams("a")]
    yield "append: most streams", partial(client.append_many, parts)
    yield "append: its retry", partial(client.append_many, parts)
    checks = [StreamAppend(stream, [], "exists") for stream in streams("a")]
    yield "append: most checks", partial(client.append_many, [StreamAppend("{a}", events(1)), *checks])
    yield "move most marks", partial(client.move_marks, 0, [Mark(n, 1, 0) for n in names("m", MARKS_MAX)])
    yield "read a stream", partial(client.read_stream, "long", limit=most)
    yield "read a tag", partial(client.read_tag, "a", limit=most)
    yield "list streams", partial(client.list_streams, limit=None)
    yield "erase most ranges", partial(client.erase, "long", range(1, 2 * RANGES_MAX, 2))
    yield (
        "erase and archive them",
        partial(client.erase, "long", range(most, 2 * RANGES_MAX, -2)[:RANGES_MAX]),
    )
    yield "erase after the archive", partial(client.erase, "long", [2])
    yield "read the erased stream", partial(client.read_stream, "long", limit=most)
    yield "delete the stream", partial(client.delete, "long")


def label_requests(client: Client) -> Iterator[Request]:
    parts = [StreamAppend(stream, events(1), labels=names(stream, _LABELS)) for stream in streams("b")]
    yield "append: most labels", partial(client.append_many, parts)
    query = [Match(names(f"q{item}", _LABELS), names("T", _TYPES)) for item in range(_ITEMS)]
    yield "append: largest condition", partial(client.append, "{b}", events(1), fail_if=Condition(query))
    yield "read a tag: largest query", partial(client.read_tag, "b", query=query)
    yield "find: most labels", lambda: drain(client.find(parts[0].labels))


def timer_requests(client: Client) -> Iterator[Request]:
    timers = [Timer(f"t{n}", timedelta(days=1), event) for n, event in enumerate(events(TIMERS_MAX))]
    yield "timers: set most on a stream", partial(client.append, "timed", [], timers=timers)
    yield "timers: list", partial(client.timers, "timed")
    cancelled = [timer.name for timer in timers]
    yield "timers: cancel them", partial(client.append, "timed", [], cancel_timers=cancelled)
    parts = [StreamAppend(stream, events(1), timers=timers[:1]) for stream in streams("c")]
    yield "timers: set on most streams", partial(client.append_many, parts)
    yield "timers: scan", lambda: drain(client.scan_timers())
    parts = [StreamAppend(stream, events(1), cancel_timers=["t0"]) for stream in streams("c")]
    yield "timers: cancel on most streams", partial(client.append_many, parts)


def http_requests(node: NodeSettings, secret: str, limits: Limits) -> Iterator[Request]:
    def send(path: str, body: bytes | None) -> None:
        headers = {"Authorization": f"Bearer {secret}", "Content-Type": "application/json"}
        with closing(HTTPConnection(node.host, node.http_port, timeout=60)) as connection:
            connection.request("GET" if body is None else "POST", path, body, headers)
            response = connection.getresponse()
            text = response.read()
        if response.status >= 300:
            raise RuntimeError(f"{path}: {text!r}")

    def call(path: str, body: Any = None) -> Callable[[], Awaitable[None]]:
        return partial(asyncio.to_thread, send, path, body and msgspec.json.encode(body))

    most = limits.append_events_max
    batch = [{"type": "Noted", "data": {"text": "x" * 700}}] * most
    yield "HTTP append: most events and bytes", call("/v1/streams/web/events", {"events": batch})
    dense = [{"type": "Noted", "data": [{}] * (limits.event_bytes_max // 4)}] * 7
    yield "HTTP append: most JSON values", call("/v1/streams/dense/events", {"events": dense})
    parts = [{"stream": stream, "events": batch[:9]} for stream in streams("d")]
    yield "HTTP append: most streams", call("/v1/append", {"streams": parts})
    yield "HTTP read a stream", call(f"/v1/streams/web/events?limit={most}")
    yield "HTTP read a tag", call(f"/v1/tags/d/events?limit={most}")
    yield "HTTP metrics", call("/metrics")


def longest_wait_ms(node: NodeSettings, pid: int, is_done: threading.Event) -> float:
    statistics, longest_ns = Path(f"/proc/{pid}/task/{pid}/schedstat"), 0
    with closing(HTTPConnection(node.host, node.http_port, timeout=60)) as connection:
        while True:
            is_last, before_ns = is_done.is_set(), int(statistics.read_text().split()[0])
            connection.request("GET", "/health/live")
            connection.getresponse().read()
            longest_ns = max(longest_ns, int(statistics.read_text().split()[0]) - before_ns)
            if is_last:
                return longest_ns / 1e6


async def run(bound_ms: float = 100.0, config: Path = ONE_NODE) -> int:
    results: list[tuple[str, float]] = []
    async with temporary(config) as (cluster, client):
        settings = cluster.settings
        node, limits = settings.nodes[0], settings.limits
        for name, send in (
            *event_requests(client, limits),
            *label_requests(client),
            *timer_requests(client),
            *http_requests(node, settings.client_secret, limits),
        ):
            is_done, pid = threading.Event(), cluster.nodes[node.id].pid
            probe = asyncio.create_task(asyncio.to_thread(longest_wait_ms, node, pid, is_done))
            try:
                await send()
            finally:
                is_done.set()
            results.append((name, await probe))
    rows = [(name, f"{ms:.0f}", "exceeded" if ms > bound_ms else "") for name, ms in results]
    echo_table("", ("request", "ms of CPU time", f"bound of {bound_ms:g} ms"), rows)
    return int(any(ms > bound_ms for _, ms in results))
