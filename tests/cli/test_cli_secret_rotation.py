"""Commands with a config file that has two secrets, and nodes that refuse them."""

import asyncio
from contextlib import aclosing
from dataclasses import replace

import pytest
import structlog
import yaml
from aiohttp import web
from aiohttp.test_utils import TestServer

from allsource.cli.admin import AdminClient
from allsource.cli.cut import find_cut
from allsource.cli.launch import watch
from allsource.cli.members.api import ClusterApi, NoResponse
from allsource.cli.targets import find_target
from allsource.cli.web import PLAIN, Web, web_of
from allsource.client import ConnectionRefused
from allsource.config.admin_key import SIGNATURE_HEADER, fault_of
from allsource.config.load import load_settings
from allsource.node.reconcile.joining import Joining
from tests.node.maps import founded_by
from tests.support.backups import Site
from tests.support.nodes import _quiet  # noqa: F401
from tests.support.trading import config, running

OLD, NEW = "long enough", "a fresh secret"


@pytest.fixture(autouse=True)
def _no_token(monkeypatch):
    monkeypatch.delenv("ALLSOURCE_SECRET", raising=False)


def rotate(file):
    keys = yaml.safe_load(file.read_text())
    file.write_text(yaml.safe_dump(keys | {"secret": NEW, "previous_secret": OLD}))


@pytest.fixture
async def node():
    """An HTTP port that accepts the signatures of its `secret`, and counts the others."""

    async def respond(request):
        given, body = request.headers.get(SIGNATURE_HEADER, ""), await request.read()
        if fault := fault_of(given, [server.secret], request.method, request.raw_path, body):
            server.rejections += 1
            return web.json_response({"error": "not_signed", "message": fault}, status=server.status)
        return web.Response(body=founded_by("n1").encode())

    app = web.Application()
    app.router.add_route("*", "/{tail:.*}", respond)
    async with TestServer(app, host="127.0.0.1") as server:
        server.secret, server.status, server.rejections = OLD, 403, 0
        server.address = f"127.0.0.1:{server.port}"
        yield server


@pytest.mark.long
async def test_a_backup_succeeds_before_and_after_each_restart(tmp_path, capsys):
    site = Site(tmp_path, capsys, nodes=2)
    async with running(load_settings(site.old)) as nodes:
        rotate(site.old)
        nodes.settings = load_settings(site.old)
        with pytest.raises(ConnectionRefused):
            await replace(find_target(site.old, (), None, 60), previous_secret="neither").connect().open()
        await site.backup()
        for node in ("n1", "n2"):
            await nodes.stop(node)
            await nodes.start(node)
            await nodes.ready()
            await site.backup()
    assert len(site.archive.ids()) == 3


@pytest.mark.parametrize("status", [401, 403])
async def test_a_session_remembers_the_secret_that_a_node_accepts(node, status):
    node.status = status
    async with AdminClient(Web(secret=NEW, previous_secret=OLD), 60) as admin:
        for node.secret in (OLD, OLD, NEW, NEW):
            await admin.request("POST", node.address, "/v1/cut", {"hold": False})
    assert node.rejections == 2


async def test_a_node_joins_members_that_know_only_the_previous_secret(node):
    admitted = asyncio.Future()
    joining = Joining(
        [node.address],
        NEW,
        {},
        structlog.get_logger(),
        on_admitted=admitted.set_result,
        previous_secret=OLD,
    )
    joining.ask()
    assert (await asyncio.wait_for(admitted, 60)).member("n1")
    await joining.stop()


async def test_launch_follows_the_secrets_of_its_file(node, tmp_path):
    file = config(tmp_path, "shop", 1)
    async with aclosing(watch._Session(web_of(load_settings(file)), file)) as session:
        rotate(file)
        await session.follow_config()
        for node.secret in (OLD, NEW):
            assert await session.admin.request("GET", node.address, "/v1/cluster")


async def test_a_refusal_is_not_reported_as_silence(node, tmp_path):
    node.secret = NEW
    async with AdminClient(PLAIN, 60) as admin:
        messages = [(await find_cut(admin, {"n1": node.address}, "/v1/cut", 1, 60)).failure]
        messages.append((await watch._ask("n1", node.address, admin))[-1])
    settings = load_settings(config(tmp_path, "shop", 1))
    async with ClusterApi(
        replace(settings, nodes=(replace(settings.nodes[0], http_port=node.port),))
    ) as api:
        with pytest.raises(NoResponse) as failure:
            await api.map()
    for message in (*messages, failure.value.message):
        assert "not_signed" in message
        assert "respond" not in message
