"""Commands and joining nodes reach HTTP ports over slow paths, and past dead addresses."""

import asyncio

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from allsource.cli.web import PLAIN, ask_together
from allsource.cluster.sockets import http
from allsource.cluster.sockets.http import first_result, why_no_response


@pytest.fixture
async def port(monkeypatch):
    async def here(_):
        return web.Response(text="here")

    monkeypatch.setattr(http, "STAGGER_S", 0.01)
    app = web.Application()
    app.router.add_get("/", here)
    async with TestServer(app, host="127.0.0.1") as server:
        yield server.port


async def test_a_request_passes_the_dead_addresses_of_a_name(names, impostors, port):
    await impostors.silent("127.0.0.2", port)
    await impostors.garbage("127.0.0.3", port)
    names.addresses["a.test"] = ["127.0.0.2", "127.0.0.3", "127.0.0.4", "127.0.0.1"]
    async with PLAIN.session() as session, session.get(f"http://a.test:{port}/") as response:
        assert await response.text() == "here"


async def test_the_error_names_each_address_and_the_next_request_resolves_again(names, impostors, port):
    await impostors.garbage("127.0.0.2", port)
    names.addresses["a.test"] = ["127.0.0.2", "127.0.0.3"]
    async with PLAIN.session() as session:
        with pytest.raises(aiohttp.ClientConnectorError) as raised:
            await session.get(f"http://a.test:{port}/")
        assert "not HTTP at 127.0.0.2" in why_no_response(raised.value)
        assert "refused at 127.0.0.3" in why_no_response(raised.value)
        names.addresses["a.test"] = ["127.0.0.1"]
        async with session.get(f"http://a.test:{port}/") as response:
            assert response.status == 200


async def test_a_slow_first_key_can_still_win():
    others_failed = asyncio.Event()

    async def ask(key):
        if key == "slow":
            await others_failed.wait()
            return key
        others_failed.set()
        return None

    assert await first_result(["slow", "dead"], ask, 0.001) == "slow"


async def test_a_silent_node_is_given_up_only_after_another_has_responded():
    responded = []

    async def slow():
        await asyncio.sleep(0.05)
        responded.append("slow")

    async def silent():
        await asyncio.Event().wait()

    await ask_together([silent(), slow()], lambda: bool(responded), 0.001)
    assert responded == ["slow"]
