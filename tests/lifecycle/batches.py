"""Independent appends in one HTTP request, in a lifecycle run."""

from base64 import b64encode
from typing import Any
from uuid import UUID

import aiohttp

from allsource.client import AppendResult, NewEvent
from allsource.storage.model.answers import AppendedStream
from tests.lifecycle.cluster import Cluster
from tests.lifecycle.labels import labels_for
from tests.lifecycle.world import World, expect
from tests.support.http_workers import call


def item_of(stream: str, event: NewEvent) -> dict[str, Any]:
    data = {"data": b64encode(event.data).decode(), "encoding": "base64"}
    events = [{"id": str(UUID(bytes=event.id)), "type": event.type, **data}]
    return {"stream": stream, "append": {"events": events, "labels": labels_for(event.id)}}


async def send(
    world: World, appends: list[tuple[str, NewEvent]], store: Cluster | None = None
) -> list[dict[str, Any]]:
    """The outcomes of a batch, which is repeated while one of them is temporary."""
    url, outcomes = f"{(store or world.cluster).running_url()}/v1/append/batch", []

    async def is_decided() -> None:
        async with aiohttp.ClientSession() as http:
            body = {"appends": [item_of(*append) for append in appends]}
            outcomes[:] = (await call(http, "POST", url, body))["outcomes"]
        expect(all(one["status"] < 500 for one in outcomes), f"a batch is not decided: {outcomes}")

    await world.eventually(is_decided)
    return outcomes


def result_of(outcome: dict[str, Any]) -> AppendResult:
    one = outcome["result"]
    stream = AppendedStream(one["stream"], one["first_version"], one["last_version"])
    return AppendResult(one["partition"], 0, one["first_position"], one["last_position"], (stream,), False)
