"""The command line's HTTP client."""

from __future__ import annotations

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from allsource.cli.web import Web
from allsource.config.admin_key import SIGNATURE_HEADER, fault_of


async def test_redirects_are_not_followed_or_signed() -> None:
    """Following a same-origin redirect would let an impostor obtain the signature of any request."""
    seals: list[tuple[str, str]] = []

    async def anything(request: web.Request) -> web.Response:
        seals.append((request.raw_path, request.headers[SIGNATURE_HEADER]))
        return web.Response(status=307, headers={"Location": "/v1/streams/salaries/events?limit=9"})

    app = web.Application()
    app.router.add_get("/{tail:.*}", anything)
    async with TestServer(app) as server, Web(secret="k").session() as http:
        with pytest.raises(aiohttp.ClientError, match="redirect"):
            await http.get(server.make_url("/v1/cluster?a=%26"))
    [(target, seal)] = seals
    assert target == "/v1/cluster?a=%26"
    assert fault_of(seal, ["k"], "GET", target, b"") is None
