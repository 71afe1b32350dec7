"""A proxy that delivers every request twice."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple

import aiohttp
from aiohttp import web
from aiohttp.test_utils import TestServer
from yarl import URL


class Delivered(NamedTuple):
    """A request as it was passed on."""

    method: str
    target: str
    headers: dict[str, str]
    body: bytes


class DoublingProxy:
    """Sends each request to both `upstreams`, in turn or `at_once`, and returns the second response."""

    def __init__(self, http: aiohttp.ClientSession, upstreams: list[str]) -> None:
        self._http, self.upstreams = http, upstreams
        self.url = ""
        self.at_once = False
        self.requests: list[Delivered] = []
        self.responses: list[tuple[int, bytes]] = []

    async def deliver(self, request: Delivered, upstream: str) -> tuple[int, bytes]:
        method, target, headers, body = request
        url = URL(upstream + target, encoded=True)
        async with self._http.request(method, url, headers=headers, data=body or None) as response:
            return response.status, await response.read()

    async def handle(self, request: web.Request) -> web.Response:
        headers = {key: value for key, value in request.headers.items() if key.lower() != "host"}
        copy = Delivered(request.method, request.raw_path, headers, await request.read())
        self.requests.append(copy)
        copies = [self.deliver(copy, upstream) for upstream in self.upstreams]
        self.responses = await asyncio.gather(*copies) if self.at_once else [await each for each in copies]
        status, body = self.responses[-1]
        return web.Response(status=status, body=body, content_type="application/json")


@asynccontextmanager
async def doubling_proxy(first: str, second: str) -> AsyncIterator[DoublingProxy]:
    async with aiohttp.ClientSession() as http:
        proxy, app = DoublingProxy(http, [first, second]), web.Application()
        app.router.add_route("*", "/{path:.*}", proxy.handle)
        async with TestServer(app) as server:
            proxy.url = f"http://127.0.0.1:{server.port}"
            yield proxy
