"""The command line's HTTP client."""

import asyncio

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from allsource.cli.admin import NO_ANSWER, UNREACHABLE, AdminClient, AdminError
from allsource.cli.control.ports import free_ports
from allsource.cli.web import PLAIN, Web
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


@pytest.mark.parametrize(
    ("status", "body", "code", "reported_status"),
    [
        (403, '{"error": "access_denied", "message": "no role"}', "access_denied", 403),
        (404, "<h1>Not found</h1>", NO_ANSWER, 0),
        (502, '{"error": 7}', NO_ANSWER, 0),
        (200, "<h1>Welcome</h1>", NO_ANSWER, 0),
        (200, "[]", NO_ANSWER, 0),
    ],
)
async def test_a_rejection_or_another_programs_response_is_an_admin_error(
    status: int, body: str, code: str, reported_status: int
) -> None:
    async def respond(request: web.Request) -> web.Response:
        return web.Response(status=status, text=body)

    app = web.Application()
    app.router.add_get("/v1/checkpoints", respond)
    async with TestServer(app) as server, AdminClient(PLAIN, 60) as admin:
        with pytest.raises(AdminError) as failure:
            await admin.request_json("GET", f"{server.host}:{server.port}", "/v1/checkpoints")
    assert (failure.value.code, failure.value.status) == (code, reported_status)


async def test_an_unsent_request_differs_from_an_unanswered_one() -> None:
    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readline()
        writer.close()

    closed, listening = free_ports(2)
    async with await asyncio.start_server(hang_up, "127.0.0.1", listening), AdminClient(PLAIN, 60) as admin:
        for port, code in ((closed, UNREACHABLE), (listening, NO_ANSWER)):
            with pytest.raises(AdminError) as failure:
                await admin.request("POST", f"127.0.0.1:{port}", "/v1/scavenge", {})
            assert failure.value.code == code
