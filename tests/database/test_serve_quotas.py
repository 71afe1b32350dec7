"""`allsource serve` counts no sizes, so it refuses a namespace's quota wherever one can come from."""

import aiohttp
import pytest

from allsource.cli.app import run
from allsource.config.schema import AuthSettings
from tests.node.users import token_of
from tests.support.serving import serving
from tests.support.teams import write_teams
from tests.waiting import until


@pytest.fixture
def config(tmp_path):
    (file := tmp_path / "serve.yaml").write_text("auth:\n  users_file: users.yaml\n")
    return str(file)


def test_no_command_declares_one(config, tmp_path, capsys):
    add, change = (["namespaces", each, config, "shop"] for each in ("add", "set"))
    assert run([*add, "--prefix", "shop-", "--bytes", "1MiB"]) == 2
    assert run([*add, "--prefix", "shop-"]) == 0
    assert run([*change, "--bytes", "1MiB"]) == 2
    assert capsys.readouterr().err.count("cannot enforce a quota") == 2
    assert "bytes" not in (tmp_path / "users.yaml").read_text()


def test_a_server_does_not_start_until_it_is_removed(config, tmp_path, capsys, monkeypatch):
    started = []
    monkeypatch.setattr("allsource.cli.serve.server.run_server", lambda *_, **__: started.append(True))
    write_teams(tmp_path / "users.yaml", bytes="1MiB")
    commands = ["serve", "--config", config, "--node", "memory://"], ["config", "check", config]
    for command in commands:
        assert run(command) != 0
        assert "shop has a quota" in "".join(capsys.readouterr())
    assert run(["namespaces", "set", config, "shop", "--bytes", "none"]) == 0
    assert ([run(command) for command in commands], started) == ([0, 0], [True])


async def test_a_running_server_that_is_given_one_refuses_that_namespaces_appends(tmp_path):
    users = write_teams(tmp_path / "users.yaml")
    async with (
        serving("memory://", auth=AuthSettings(users_file=str(users))) as server,
        aiohttp.ClientSession(server.base) as http,
    ):

        async def append(team):
            body, headers = (
                {"events": [{"type": "T", "data": 1}]},
                {"Authorization": f"Bearer {token_of(team).text}"},
            )
            async with http.post(f"/v1/streams/{team}-1/events", json=body, headers=headers) as response:
                return response.status

        assert await append("shop") == 201
        write_teams(users, bytes="1MiB")
        server.users.reload_now()
        await until(lambda: server.users.now.namespaces.named("shop").quota_bytes, pause_s=0.02)
        assert [await append(team) for team in ("shop", "bank")] == [501, 201]
