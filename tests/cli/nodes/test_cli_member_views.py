"""`allsource status` asks the members with the user's credentials, and merges their warnings."""

import asyncio
import subprocess
import sys
from dataclasses import replace

import pytest

from allsource.cli.admin import AdminClient
from allsource.cli.app import run
from allsource.cli.control.status import ClusterStatus
from allsource.cli.members.progress import progress
from allsource.cli.members.report import problems
from allsource.cli.nodes import status as command
from allsource.cli.nodes.member_views import view_over_http
from allsource.cli.web import Web
from allsource.cluster.membership.status import ClusterWarning
from allsource.config.schema import AuthSettings
from tests.support.nodes import Nodes, _quiet, settings_in
from tests.waiting import until

__all__ = ["_quiet"]

STUCK = ClusterWarning(kind="replication", message="n1 cannot catch up", advice="Wait.", fails_check=True)


@pytest.fixture
async def nodes(tmp_path, monkeypatch):
    users = tmp_path / "users.yaml"
    users.write_text("[]\n")
    users.chmod(0o600)
    nodes = Nodes(replace(settings_in(tmp_path, 3), auth=AuthSettings(str(users), anonymous="allow")))
    monkeypatch.setenv("ALLSOURCE_SECRET", nodes.settings.client_secret)
    monkeypatch.setattr(command, "run_loop", asyncio.run)  # only the main thread can handle signals
    try:
        await nodes.start()
        await until(lambda: is_settled(views(nodes)[0].describe()))
        yield nodes
    finally:
        await nodes.stop()


def is_settled(view):
    now = progress([ClusterStatus.read(view)])
    return now.is_done and not problems(now)


def views(nodes):
    return [node.parts.participation.view for node in nodes.running.values()]


async def check(nodes, options=("--security",)):
    address = f"127.0.0.1:{nodes.settings.node('n1').port}"
    return await asyncio.to_thread(
        run, ["status", "--check", "--node", address, "--timeout", "60", *options]
    )


async def test_no_member_is_called_anonymously(nodes):
    assert await check(nodes) == 0
    address = f"127.0.0.1:{nodes.settings.node('n1').http_port}"
    assert await view_over_http([address], Web(token=nodes.settings.client_secret), 60)
    calls = [calls for view in views(nodes) for calls in view.describe()["insecure_calls"]]
    assert [one["total"] for one in calls if one["kind"] == "anonymous_http"] == [0, 0, 0]


async def test_no_credential_is_sent_in_plaintext_unless_the_user_asks(nodes, monkeypatch, capsys):
    view = views(nodes)[0].describe()
    view["transition"] = ""

    async def in_a_final_mode(*_):
        return view, None

    monkeypatch.setattr(command, "_status", in_a_final_mode)
    monkeypatch.setattr(AdminClient, "request_json", lambda *_: pytest.fail("an HTTP port was asked"))
    assert await check(nodes, ()) == 0
    assert "not checked" in capsys.readouterr().err


async def test_the_check_fails_if_only_other_members_report_a_warning(nodes, monkeypatch, capsys):
    first, *others = views(nodes)
    own_view = {**first.describe(), "warnings": []}
    for view in others:
        monkeypatch.setattr(view, "warnings", lambda: [STUCK])

    async def without_warnings(*_):
        return own_view, None

    monkeypatch.setattr(command, "_status", without_warnings)
    assert await check(nodes) == 3
    assert capsys.readouterr().out.count("REPLICATION: n1 cannot catch up") == 1


@pytest.mark.process
def test_a_status_without_other_members_loads_no_http_client():
    line = (
        "import asyncio, sys; from allsource.cli.nodes.status import ask_members;"
        " assert asyncio.run(ask_members(None, [], 1)) == []; print(*sys.modules)"
    )
    loaded = subprocess.run([sys.executable, "-c", line], capture_output=True, text=True, check=True).stdout
    assert "aiohttp" not in loaded.split()
