"""A worker's health endpoint. It needs no authentication, so its reasons quote no error."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

from aiohttp import web
from prometheus_client import CONTENT_TYPE_LATEST

from allsource.client.consuming.consumer import waits_for
from allsource.config.values import split_listen_address
from allsource.storage.model.errors import InvalidRequest
from allsource.worker.targets import Job

LOOPBACK = "127.0.0.1"


def health_address(text: str) -> tuple[str, int]:
    """The host and the port of `[HOST:]PORT`. Raises `InvalidRequest`."""
    try:
        host, port = split_listen_address(f":{text}" if text.isdigit() else text)
    except ValueError:
        host, port = "", 0
    if not port:
        raise InvalidRequest(f"the health address must be PORT or HOST:PORT, not {text!r}")
    return host or LOOPBACK, port


def reasons_of(jobs: list[Job]) -> list[str]:
    """Why running jobs are not ready. Another job than a consumer is not while it has a `last_error`."""
    reasons = []
    for job in jobs:
        if job.consumer is None:
            if getattr(job.value, "last_error", None) is not None:
                reasons.append(f"{job.name} waits for an error to end")
        elif subject := waits_for(job.consumer):
            reasons.append(f"group {job.name} waits for {subject}")
    return reasons


@asynccontextmanager
async def serving(
    address: tuple[str, int], reasons: Callable[[], list[str]], page: Callable[[], Awaitable[bytes]]
) -> AsyncIterator[None]:
    """Serve the probes, and `page` as `/metrics`. Raises `OSError` if the address cannot be used."""

    async def live(_: web.Request) -> web.Response:
        return web.json_response({"live": True})

    async def ready(_: web.Request) -> web.Response:
        found = reasons()
        return web.json_response({"ready": not found, "reasons": found}, status=503 if found else 200)

    async def metrics(_: web.Request) -> web.Response:
        return web.Response(body=await page(), headers={"Content-Type": CONTENT_TYPE_LATEST})

    app = web.Application()
    app.add_routes(
        [web.get("/health/live", live), web.get("/health/ready", ready), web.get("/metrics", metrics)]
    )
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=1.0)
    await runner.setup()
    try:
        await web.TCPSite(runner, *address).start()
        yield
    finally:
        await runner.cleanup()
