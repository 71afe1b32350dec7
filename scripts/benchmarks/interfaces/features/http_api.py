"""The HTTP API. Only the server's CPU time counts."""

import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from itertools import batched
from typing import Any
from uuid import uuid4

import aiohttp
import msgspec
from aiohttp import web

from allsource.cli.control.ports import LOOPBACK, free_ports
from scripts.benchmarks.interfaces.meter import Cost, meter
from scripts.benchmarks.interfaces.rows import CALLS, expect, row
from scripts.benchmarks.interfaces.samples import PREFIXES, Sample, count_sampled
from scripts.benchmarks.interfaces.setup import Setup, Store, each, expect_events, take, unique
from scripts.benchmarks.shared import child, until_stopped

JSON, CLOUDEVENT, CLOUDEVENTS = (
    f"application/{name}json" for name in ("", "cloudevents+", "cloudevents-batch+")
)
PARTITIONS = 32


def session(server: Store) -> aiohttp.ClientSession:
    return aiohttp.ClientSession(server.url, raise_for_status=True, read_bufsize=1 << 22)


async def get(http: aiohttp.ClientSession, path: str, accept: str = JSON, **query: Any) -> Any:
    async with http.get(path, params=query, headers={"accept": accept}) as response:
        return msgspec.json.decode(await response.read())


async def post(http: aiohttp.ClientSession, path: str, body: object, form: str = JSON) -> Any:
    headers = {"content-type": form, "accept": JSON}
    async with http.post(path, data=msgspec.json.encode(body), headers=headers) as response:
        return msgspec.json.decode(await response.read())


async def serve_bare(port: int) -> None:
    """A server that parses an append, and responds with its process id."""
    event = msgspec.defstruct("Event", [("type", str), ("data", msgspec.Raw), ("metadata", msgspec.Raw)])
    decoder = msgspec.json.Decoder(
        msgspec.defstruct("Body", [("events", list[event]), ("labels", list[str])])
    )

    async def append(request: web.Request) -> web.Response:
        decoder.decode(await request.read())
        body = msgspec.json.encode({"stream": request.match_info["stream"], "pid": os.getpid()})
        return web.Response(body=body, status=201)

    app = web.Application()
    app.router.add_post("/v1/streams/{stream}/events", append)
    await (runner := web.AppRunner(app, access_log=None)).setup()
    await web.TCPSite(runner, LOOPBACK, port).start()
    await until_stopped()


async def start_bare(setup: Setup) -> Store:
    (port,) = free_ports(1)
    await setup.enter_async_context(child(serve_bare, port))
    async with session(server := Store("", url=f"http://{LOOPBACK}:{port}")) as http:
        response = await post(http, "/v1/streams/any/events", {"events": [], "labels": []})
    return server._replace(pids=(response["pid"],))


def body_of(part: Sequence[Sample], form: str = JSON) -> object:
    if form == JSON:
        return {"events": [sample.as_json() for sample in part], "labels": part[0].labels}
    common = {"specversion": "1.0", "source": "/shop", "time": "2026-11-24T14:11:40Z"}
    events = [
        common
        | {"id": str(uuid4()), "type": s.type, "user": s.meta["request"], "data": msgspec.Raw(s.data)}
        for s in part
    ]
    return events if form == CLOUDEVENTS else events[0]


@row("plain.aiohttp", "", CALLS, "call", size=1, bare=True)
@row("http.append", "plain.aiohttp", CALLS, size=1)
@row("http.append_list", "client.batch", size=100)
@row("http.append_batch", "client.append", size=100, separate=True)
@row("http.cloudevents_append", "http.append", CALLS, size=1, form=CLOUDEVENT)
@row("http.cloudevents_append_list", "http.append_list", size=100, form=CLOUDEVENTS)
async def appends(
    setup: Setup, n: int, size: int, form: str = JSON, separate: bool = False, bare: bool = False
) -> Cost:
    """16 callers post single events, or four post 100: to one stream (list), or as 100 appends (batch)."""
    server = await (setup.once("bare", lambda: start_bare(setup)) if bare else setup.writable())
    prefix, parts = unique(), list(batched(setup.samples(n), size, strict=False))

    async def append(part: Sequence[Sample]) -> None:
        if separate:
            each_one = [{"stream": prefix + s.stream, "append": body_of([s])} for s in part]
            for outcome in (await post(http, "/v1/append/batch", {"appends": each_one}))["outcomes"]:
                if "error" in outcome:
                    raise RuntimeError(f"an append of a batch has failed: {outcome}")
        else:
            await post(http, f"/v1/streams/{prefix}{part[0].stream}/events", body_of(part, form), form)

    async with session(server) as http:
        with meter(n, server.pids, client=False) as cost:
            await each(parts, append, 16 if size == 1 else 4)
    if not bare:
        await expect_events(server, prefix, n)
    return cost


@asynccontextmanager
async def reading(setup: Setup, n: int, units: int) -> AsyncIterator[tuple[aiohttp.ClientSession, Cost]]:
    node = await setup.loaded(n)
    async with session(node) as http:
        with meter(units, node.pids, client=False) as cost:
            yield http, cost


@row("http.read", "client.read", per="call")
async def short_streams(setup: Setup, n: int) -> Cost:
    """One caller reads short streams. The size is that of the store."""
    streams = setup.short_streams(n)
    async with reading(setup, n, len(streams)) as (http, cost):
        seen = [len((await get(http, f"/v1/streams/{stream}/events"))["events"]) for stream in streams]
    expect(sum(seen), setup.events_in(n, streams))
    return cost


@row("http.partitions", "client.scan", form=JSON)
@row("http.cloudevents_read", "http.partitions", form=CLOUDEVENTS)
async def partitions(setup: Setup, n: int, form: str) -> Cost:
    """Reads the first 1000 events of each partition."""
    async with reading(setup, n, 0) as (http, cost):
        for partition in range(PARTITIONS):
            page = await get(http, f"/v1/partitions/{partition}/events", form, limit=1000)
            cost.units += len(page["events"] if form == JSON else page)
    expect(cost.units >= min(n, 1000), True)
    return cost


@row("http.log", "client.scan", limit=1000)
@row("http.log_default", "client.scan", limit=100)
async def log(setup: Setup, n: int, limit: int) -> Cost:
    """Reads /v1/log in pages of 1000 events, or of the default 100."""
    async with reading(setup, n, n) as (http, cost):
        page = await get(http, "/v1/log", limit=limit)
        streams = [event["stream"] for event in page["events"]]
        while not page["is_last"]:
            page = await get(http, "/v1/log", limit=limit, **{"from": page["next_from"]})
            streams += [event["stream"] for event in page["events"]]
    expect(count_sampled(streams), n)
    return cost


@row("http.sse", "client.scan")
@row("http.sse_ordered", "client.scan", query="?ordered=true")
@row("http.websocket", "client.scan", websocket=True)
async def subscription(setup: Setup, n: int, query: str = "", websocket: bool = False) -> Cost:
    """A subscriber catches up with the whole store."""
    async with reading(setup, n, n) as (http, cost):
        if websocket:
            async with http.ws_connect("/v1/subscribe") as socket:
                await take((1 async for message in socket if '"event"' in message.data[:20]), n)
        else:
            async with http.get(f"/v1/subscribe{query}") as response:
                await take((1 async for line in response.content if line == b"event: event\n"), n)
    return cost


@row("http.worker", "group.catch_up_batch")
@row("http.worker_1000", "group.catch_up_batch", batch=1000)
async def worker(setup: Setup, n: int, **options: int) -> Cost:
    """Joins a new group, and fetches and acknowledges batches of the default size, or of 1000 events."""
    members, seen = f"/v1/groups/{unique()}/members", 0
    async with reading(setup, n, n) as (http, cost):
        joined = await post(http, members, {"prefixes": PREFIXES, "lease_ms": 60_000, **options})
        member = f"{members}/{joined['member']}"
        while seen < n:
            if (fetched := await post(http, f"{member}/fetch", {}))["batch"]:
                seen += len(fetched["events"])
                await post(http, f"{member}/ack", {"batch": fetched["batch"]})
        (await http.delete(member)).release()
    expect(seen, n)
    return cost
