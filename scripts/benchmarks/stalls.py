"""Measures how long each kind of request holds a node's event loop when it is sent at its limits (Linux).

A thread asks the node for `/health/live` in a loop. A row has the most CPU time that the node's main thread
used while one such probe waited, so other load on the machine does not count. A probe takes a few loop
iterations, which makes the figure an upper bound. The exit status is 1 if a row exceeds `--bound-ms`.
"""

import asyncio
import os
import threading
from collections.abc import AsyncIterable, Awaitable, Callable, Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import msgspec

from allsource.cli.output import echo_table, note
from allsource.client import Client, Condition, Event, Mark, Match, NewEvent, StreamAppend, Timer
from allsource.common.appending.causes import HandlerCall
from allsource.common.appending.outputs import batch_handler
from allsource.common.subscriptions.subscription import Subscription
from allsource.config.admin_key import signed_headers
from allsource.config.schema import Limits, NodeSettings, Settings
from allsource.node.http.batches import APPENDS_MAX
from allsource.node.http.bodies import body_bytes_max
from allsource.node.http.groups.workers import MEMBERS_MAX
from allsource.storage.model.appends.append import MARKS_MAX, STREAMS_MAX
from allsource.storage.model.deletion.deletions import RANGES_MAX
from allsource.storage.model.deletion.retention import POLICIES_MAX, RetentionPolicy
from allsource.storage.model.stream_names.prefixes import PREFIXES_MAX
from allsource.storage.model.timers import TIMERS_MAX
from scripts.benchmarks.shared import ONE_NODE, temporary

Request = tuple[str, Callable[[], Awaitable[object]]]

_LABELS, _ITEMS, _TYPES, _BATCH = 32, 64, 256, 1000
_FULL_STREAMS = 64
_WIDE_ENTRIES = 30


def events(count: int, size: int = 8) -> list[NewEvent]:
    return [NewEvent.json("Noted", os.urandom(size // 2).hex()) for _ in range(count)]


def names(kind: str, count: int) -> list[str]:
    return [f"{kind}-{number}-".ljust(120, "x") for number in range(count)]


_FILTER: dict[str, Any] = {
    "prefix": ["web", *names("p", PREFIXES_MAX - 1)],
    "types": ["Noted", *names("T", _TYPES - 1)],
}


def streams(tag: str) -> list[str]:
    return [f"{{{tag}}}-{number}" for number in range(STREAMS_MAX)]


async def drain(items: AsyncIterable[object]) -> None:
    async for _ in items:
        pass


async def take(subscription: Subscription, count: int) -> None:
    async with subscription:
        async for _ in subscription:
            if (count := count - 1) == 0:
                return


class Http:
    """Sends requests to a node as an administrator."""

    def __init__(self, node: NodeSettings, settings: Settings) -> None:
        self._connect = partial(HTTPConnection, node.host, node.http_port, timeout=60)
        self._secret = settings.secret
        self._headers = {"Authorization": f"Bearer {settings.client_secret}"}

    def _send(self, method: str, path: str, body: bytes) -> bytes:
        with closing(self._connect()) as connection:
            connection.request(
                method, path, body, {**self._headers, **signed_headers(self._secret, method, path, body)}
            )
            response = connection.getresponse()
            text = response.read()
        if response.status >= 300:
            raise RuntimeError(f"{path}: {text!r}")
        return text

    def call(self, method: str, path: str, body: Any = None) -> Callable[[], Awaitable[bytes]]:
        """A request whose body is already encoded."""
        return partial(
            asyncio.to_thread, self._send, method, path, b"" if body is None else msgspec.json.encode(body)
        )

    async def json(self, method: str, path: str, body: Any = None) -> Any:
        return msgspec.json.decode(await self.call(method, path, body)())

    def batch(self, streams: list[str], append: Any, status: int = 201) -> Callable[[], Awaitable[object]]:
        """A batch with this append for each stream. Each must get this status."""
        body = {"appends": [{"stream": stream, "append": append} for stream in streams]}
        send = self.call("POST", "/v1/append/batch?timeout=60s", body)

        async def checked() -> None:
            for outcome in msgspec.json.decode(await send())["outcomes"]:
                if outcome["status"] != status:
                    raise RuntimeError(f"an append of a batch got {outcome}")

        return checked

    def follow(self, query: str, count: int) -> None:
        """Receive this many events as Server-Sent Events."""
        with closing(self._connect()) as connection:
            connection.request("GET", f"/v1/subscribe?{query}", headers=self._headers)
            for line in connection.getresponse():
                if (count := count - line.count(b'"Noted"')) <= 0:
                    return
        raise RuntimeError(f"the subscription to {query} ended early")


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
    shared = [StreamAppend(stream, events(9), labels=["shared"]) for stream in streams("g")]
    yield "append: one label on most streams", partial(client.append_many, shared)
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


def handler_requests(client: Client) -> Iterator[Request]:
    async def handle(position: int, parts: list[StreamAppend]) -> None:
        event = Event("in", position, 0, position, 1, bytes(16), "Noted", b"", b"", 0)
        with batch_handler(), HandlerCall("stalls", 0, [event]):
            await client.append_many(parts)

    timers = [Timer("t", timedelta(days=1), events(1)[0])]
    parts = [StreamAppend(stream, [], timers=timers) for stream in streams("h")]
    yield "timers: set on most streams in a handler", partial(handle, 1, parts)
    yield "timers: repeat that", partial(handle, 1, parts)
    parts = [StreamAppend(stream, [], cancel_timers=["t"]) for stream in streams("h")]
    yield "timers: cancel on most streams in a handler", partial(handle, 2, parts)


def crowded_requests(client: Client) -> Iterator[Request]:
    """Appends that change nothing, in streams with many other timers."""
    own, *others = [Timer(f"t{n}", timedelta(days=1), event) for n, event in enumerate(events(201))]
    parts = [StreamAppend(stream, [], timers=[own]) for stream in streams("i")]

    async def fill() -> None:
        await client.append_many(parts)
        for part in parts:
            await client.append(part.stream, [], timers=others)

    yield "timers: 200 on each of most streams", fill
    yield "timers: retry an append to those", partial(client.append_many, parts)
    absent = [StreamAppend(part.stream, [], cancel_timers=["absent"]) for part in parts]
    yield "timers: cancel an absent name in those", partial(client.append_many, absent)


def scattered_requests(client: Client, http: Http) -> Iterator[Request]:
    """Small requests whose lookups each fetch another large entry."""
    timers = [Timer("t", timedelta(hours=1), events(1)[0])]

    async def fill() -> None:
        for entry in range(_WIDE_ENTRIES):
            parts = [StreamAppend(f"{{w}}-{entry}-{n}", [], timers=timers) for n in range(400)]
            await client.append_many(parts)
            await client.append_many([StreamAppend(stream, events(1)) for stream in streams("x")])
            await client.append("{y}", events(1, 500_000), labels=["document"])

    yield "append: wide and large entries", fill
    yield "read a stream with an event in each", partial(client.read_stream, "{x}-0")
    yield "HTTP list the earliest timers", http.call("GET", "/v1/timers?limit=1000")
    parts = [StreamAppend(f"{{w}}-{entry}-0", [], cancel_timers=["t"]) for entry in range(_WIDE_ENTRIES)]
    yield "timers: cancel one of each wide entry", partial(client.append_many, parts)
    query = [Match(["document"], ["Absent"])]
    yield "read a tag: a query over large events", partial(client.read_tag, "y", query=query)
    yield (
        "append: a condition over those",
        partial(client.append, "{y}", events(1), fail_if=Condition(query)),
    )


def deleted_stream_requests(client: Client) -> Iterator[Request]:
    """Requests that look up the deletion state of each stream. A deletion empties the read cache."""
    every = streams("x")
    yield "truncate most streams at once", lambda: asyncio.gather(*[client.truncate(s, 2) for s in every])
    yield "list the truncated streams", partial(client.list_streams, prefix="{x}", limit=None)
    yield "delete most streams at once", lambda: asyncio.gather(*map(client.delete, every))
    yield "read the tag of the deleted streams", partial(client.read_tag, "x")
    parts = [StreamAppend(stream, events(1)) for stream in every]
    yield "append: reopen the deleted streams", partial(client.append_many, parts)


def firing_requests(client: Client) -> Iterator[Request]:
    async def fire(parts: list[StreamAppend], tag: str) -> None:
        await client.append_many(parts)
        await take(client.subscribe(tag=tag), TIMERS_MAX)

    due = [Timer(f"t{n}", timedelta(0), event) for n, event in enumerate(events(TIMERS_MAX, 100))]
    yield "timers: fire most on a stream", partial(fire, [StreamAppend("{e}", [], timers=due)], "e")
    parts = [StreamAppend(stream, [], timers=due[:1]) for stream in streams("f")]
    yield "timers: fire on most streams", partial(fire, parts, "f")


def full_stream_requests(client: Client, http: Http) -> Iterator[Request]:
    """Small requests and firings, each of which rewrites the record of a stream with the most timers."""

    async def store(names: list[str], due: datetime, due_count: int) -> None:
        timers = [
            Timer(f"t{n}", due + timedelta(days=n >= due_count), event)
            for n, event in enumerate(events(TIMERS_MAX, 100))
        ]
        for stream in names:
            await client.append(stream, [], timers=timers)

    async def fill(names: list[str], due_count: int) -> None:
        """A trial with a quarter of the streams shows how soon all can be due together."""
        began = datetime.now(UTC)
        await store([f"trial-{name}" for name in names[::4]], began, 0)
        due = began + 8 * (datetime.now(UTC) - began)
        await store(names, due, due_count)
        if datetime.now(UTC) > due:
            note("some timers have fired before all were set, so the figure for their firing is too low")

    for title, prefix, due_count in (
        ("all timers", "{j}", TIMERS_MAX),
        ("all timers, in all partitions", "spread", TIMERS_MAX),
        ("one timer of each", "{k}", 1),
    ):
        full = [f"{prefix}-{number}" for number in range(_FULL_STREAMS)]
        yield f"timers: fill the streams {prefix}-*", partial(fill, full, due_count)
        fired = client.subscribe(prefix=prefix)
        yield f"timers: fire full streams, {title}", partial(take, fired, len(full) * due_count)
    yield "HTTP batch: cancel one timer in each of those", http.batch(full, {"cancel_timers": ["t1"]})
    yield "timers: delete those streams at once", lambda: asyncio.gather(*map(client.delete, full))


def subscription_requests(client: Client, http: Http, most: int) -> Iterator[Request]:
    yield "subscribe: most prefixes and types", lambda: take(client.subscribe(**_FILTER), most)
    yield "subscribe: ordered", lambda: take(client.subscribe(ordered=True, **_FILTER), most)
    yield "HTTP subscribe", partial(asyncio.to_thread, http.follow, "prefix=web", most)
    yield (
        "HTTP subscribe: ordered",
        partial(asyncio.to_thread, http.follow, "prefix=web&ordered=true", _BATCH),
    )


def group_requests(client: Client, http: Http) -> Iterator[Request]:
    async def work(group: str, count: int, outcome: str, **options: object) -> None:
        body = {"prefixes": _FILTER["prefix"], "types": _FILTER["types"], "batch": _BATCH, **options}
        path = f"/v1/groups/{group}/members"
        path += "/" + (await http.json("POST", path, {**body, "lease_ms": 600_000}))["member"]
        while count > 0:
            if (fetched := await http.json("POST", f"{path}/fetch"))["batch"]:
                await http.json("POST", f"{path}/{outcome}", {"batch": fetched["batch"]})
                count -= len(fetched["events"])
        await http.json("DELETE", path)

    async def crowd() -> None:
        path, body = "/v1/groups/crowd/members", {"prefixes": ["web"], "lease_ms": 600_000}
        members = [(await http.json("POST", path, body))["member"] for _ in range(MEMBERS_MAX)]
        await asyncio.gather(*[http.json("DELETE", f"{path}/{member}") for member in members])

    yield "group: largest filter and batches", partial(work, "g", _BATCH, "ack")
    yield "group: ordered", partial(work, "ordered", _BATCH, "ack", ordered=True)
    yield "group: park a whole batch", partial(work, "parks", 1, "park", poison="park")
    yield "group: list parked events", http.call("GET", "/v1/groups/parks/parked")
    yield "group: replay them", http.call("POST", "/v1/groups/parks/replay", {})
    yield "group: most members on a node", crowd
    yield "group: list with lags", http.call("GET", "/v1/groups")
    yield "group: reset", client.group("g").reset
    yield "group: delete", client.group("parks").delete


def administration_requests(client: Client, http: Http) -> Iterator[Request]:
    async def scavenge() -> None:
        await http.json("POST", "/v1/scavenge")
        while True:
            state = await http.json("GET", "/v1/scavenge")
            if state["finished"] >= state["requested"]:
                return
            await asyncio.sleep(0.1)

    async def back_up() -> None:
        cut = await http.json("POST", "/v1/backup/cut", {"hold": False})
        for partition, last in enumerate(cut["commit_indexes"]):
            await http.call("GET", f"/v1/backup/logs/{partition}?to={last}")()

    prefixes = ["{a}", "{b}", *names("p", POLICIES_MAX - 2)]
    policies = [RetentionPolicy(prefix, max_count=1, wait_for_groups=False) for prefix in prefixes]
    yield "erase by label", partial(client.erase_by_label, ["shared"])
    yield "set most retention policies", partial(client.set_retention, policies)
    yield "apply them, and scavenge", scavenge
    yield "checkpoint", http.call("POST", "/v1/checkpoints", {"name": "bench"})
    yield "remove the checkpoint", http.call("DELETE", "/v1/checkpoints/bench")
    yield "backup: a page of each log", back_up
    for path in ("cluster", "cluster/activity", "cluster/map", "openapi.json"):
        yield f"HTTP /v1/{path}", http.call("GET", f"/v1/{path}")


def http_requests(http: Http, limits: Limits) -> Iterator[Request]:
    def call(path: str, body: Any = None) -> Callable[[], Awaitable[object]]:
        return http.call("GET" if body is None else "POST", path, body)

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


def batch_requests(http: Http, limits: Limits) -> Iterator[Request]:
    batch, most, small = http.batch, names("batch", APPENDS_MAX), {"type": "T", "data": 0}
    size = body_bytes_max(limits) // APPENDS_MAX - 200
    timers = [{"name": f"t{n}", "delay_ms": 10**9, "event": small} for n in range(50)]
    yield "HTTP batch: most appends", batch(most, {"events": [small]})
    yield "HTTP batch: all to one stream", batch(most[:1] * APPENDS_MAX, {"events": [small]})
    yield "HTTP batch: all conflict", batch(most, {"events": [small], "expected_version": 0}, 409)
    yield "HTTP batch: all invalid", batch(most, {}, 400)
    yield "HTTP batch: most bytes", batch(most, {"events": [{"type": "T", "data": "x" * size}]})
    yield "HTTP batch: 200 events in each", batch(most[:100], {"events": [small] * 200})
    yield "HTTP batch: 500 events in each", batch(most[:50], {"events": [small] * 500})
    yield "HTTP batch: most events in each", batch(most[:3], {"events": [small] * limits.append_events_max})
    yield "HTTP batch: 50 timers in each", batch(most[:100], {"timers": timers})
    labelled = {"events": [small], "labels": list(map(str, range(_LABELS)))}
    yield "HTTP batch: most labels in each", batch(most[:300], labelled)
    query = [{"labels": [f"q{item}"]} for item in range(_ITEMS)]
    tagged = [f"{{b}}-batch-{number}" for number in range(200)]
    yield "HTTP batch: a condition in each", batch(tagged, {"events": [small], "fail_if": {"query": query}})


def requests(client: Client, http: Http, limits: Limits) -> Iterator[Request]:
    """Later requests read what earlier ones have stored."""
    yield from event_requests(client, limits)
    yield from label_requests(client)
    yield from timer_requests(client)
    yield from handler_requests(client)
    yield from firing_requests(client)
    yield from http_requests(http, limits)
    yield from subscription_requests(client, http, limits.append_events_max)
    yield from group_requests(client, http)
    yield from administration_requests(client, http)
    yield from batch_requests(http, limits)
    yield from crowded_requests(client)
    yield from full_stream_requests(client, http)
    yield from scattered_requests(client, http)
    yield from deleted_stream_requests(client)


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
        for name, send in requests(client, Http(node, settings), limits):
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
