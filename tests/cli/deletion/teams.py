"""Nodes with two teams, and the commands of each."""

import asyncio
import json
import sqlite3
from contextlib import closing, suppress
from datetime import timedelta

from allsource import Client, NewEvent, SqliteTable, Timer
from allsource.cli.app import run
from allsource.cli.control.cluster import write_config
from allsource.config.load import load_settings
from tests.client.consuming.members import running
from tests.node.users import listed, token_of, write_users
from tests.support.nodes import Nodes
from tests.waiting import DEADLINE_S

SHOPS, CRMS = "q8Zr1Lw5Xc7Vb3Nm", "k4Hd9Ty2Ue6Pa0Sg"
"""The data of each team."""
LABELS = ["customer:7"]
ALL = ["read", "append", "consume", "delete"]
SHOP, CRM = ({"roles": ALL, "namespace": name} for name in ("shop", "crm"))
USERS = {
    "shop": [SHOP],
    "crm": [CRM],
    "curious": [SHOP, {"roles": ["read"]}],
    "blind": [{"roles": ["delete"], "namespace": "shop"}, {"roles": ["read"], "namespace": "crm"}],
    "reports": [{"roles": ["consume"], "groups": ["crm-reports"]}, {"roles": ["read"]}],
}


class Teams(Nodes):
    """A cluster with the namespaces `shop` and `crm`."""

    def __init__(self, directory, capsys, size, users):
        namespaces = [{"namespace": name, "prefixes": [f"{name}-"]} for name in ("shop", "crm")]
        entries = [listed(name, []) | {"grants": grants} for name, grants in users.items()]
        file = write_users(directory / "users.yaml", *namespaces, *entries)
        self.config = write_config(
            directory,
            [f"n{n + 1}" for n in range(size)],
            auth={"users_file": str(file), "anonymous": "allow"},
            cluster_name="teams",
            secret="a cluster secret",
            client_secret="a client secret",
            partitions=2,
            suspicion_timeout="3s",
        )
        super().__init__(load_settings(self.config))
        self.directory, self._capsys, node = directory, capsys, self.settings.node("n1")
        self.address, self.url = f"{node.host}:{node.port}", f"http://{node.host}:{node.http_port}"

    def client_of(self, user):
        return Client(self.address, secret=token_of(user).text, timeout_s=DEADLINE_S)

    async def attempt(self, user, *words):
        """The exit status and both outputs of a command. A team has only its token and an address."""
        target = ["--config", self.config]
        if user != "operator":
            (token := self.directory / f"{user}.token").touch(0o600)
            token.write_text(token_of(user).text)
            target = ["--node", self.address, "--secret-file", token]
        self._capsys.readouterr()
        status = await asyncio.to_thread(run, [*map(str, (*words, *target, "--timeout", DEADLINE_S))])
        return status, self._capsys.readouterr()

    async def run(self, user, *words):
        status, output = await self.attempt(user, *words)
        assert output.out, output.err
        return status, output.out

    async def receipt(self, user, *words):
        status, output = await self.run(user, *(words or ["receipt"]), "--json")
        receipt = json.loads(output).get("receipt") or json.loads(output)
        assert (status == 0) == receipt["complete"]
        return receipt

    async def erase(self, user):
        return await self.receipt(user, "erase", "--label", *LABELS, "--yes", "--wait")

    def hold(self, data):
        """Whether the nodes' files have it."""
        for path in [path for path in self.directory.glob("n*/**/*") if path.is_file()]:
            with suppress(FileNotFoundError):
                if data.encode() in path.read_bytes():
                    return True
        return False


def timer(data):
    return [Timer("due", timedelta(days=1), NewEvent.json("Due", data))]


async def handle(event, _):
    pass


async def catch_up(teams, user, group, **selection):
    """Run a read model until it has nothing left, and leave it stopped."""
    with closing(sqlite3.connect(":memory:")) as database:
        async with teams.client() if user == "operator" else teams.client_of(user) as client:
            model = client.read_model(group, table=SqliteTable(database), notices=True, **selection)(handle)
            async with running(model):
                await client.group(group).caught_up(timeout_s=DEADLINE_S)
