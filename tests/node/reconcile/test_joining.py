"""How a joining node reads the response to its join request."""

from dataclasses import replace

import pytest
import structlog
import structlog.testing
from aiohttp import web
from aiohttp.test_utils import TestServer

from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.node.reconcile import joining as joining_module
from allsource.node.reconcile.joining import JOIN_PATH, Joining
from tests.node.maps import founded_by
from tests.waiting import until


async def test_the_reason_from_each_node_is_logged_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Guards against logging two nodes' different reasons every second, indefinitely."""
    monkeypatch.setattr(joining_module, "PAUSE_S", 0.0)
    asked: list[str] = []

    async def refuse(request: web.Request) -> web.Response:
        asked.append(request.host)
        return web.json_response({"message": f"not at {request.host}"}, status=503)

    app = web.Application()
    app.router.add_post(JOIN_PATH, refuse)
    async with TestServer(app, host="127.0.0.1") as server:
        with structlog.testing.capture_logs() as lines:
            addresses = [f"127.0.0.1:{server.port}", f"localhost:{server.port}"]
            joining = Joining(
                addresses, "secret", {"id": "n2"}, structlog.get_logger(), on_admitted=lambda newest: None
            )
            joining.ask()
            await until(lambda: len(asked) > 5)
            await joining.stop()
    assert [line["asked"] for line in lines if "asked" in line] == addresses


async def test_a_map_that_arrives_in_pieces_is_read_completely() -> None:
    """Guards against reading only the first piece, so that a node never learns that a large cluster
    admitted it."""
    newest = replace(founded_by("n1", "n2"), removed={f"{number:032x}": 1 for number in range(20_000)})

    async def join(_: web.Request) -> web.Response:
        return web.Response(body=newest.encode())

    app = web.Application()
    app.router.add_post(JOIN_PATH, join)
    found: list[ClusterMap] = []
    async with TestServer(app, host="127.0.0.1") as server:
        joining = Joining(
            [f"127.0.0.1:{server.port}"],
            "secret",
            {"id": "n2"},
            structlog.get_logger(),
            on_admitted=found.append,
        )
        joining.ask()
        await until(lambda: found == [newest])
        await joining.stop()
