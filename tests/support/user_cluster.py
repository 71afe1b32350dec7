"""Nodes that each have their own users file, and an operator who has another."""

import asyncio
import io
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import replace
from unittest.mock import patch

import aiohttp

from allsource.cli import app
from allsource.cli.control.cluster import write_config
from allsource.client import Client
from allsource.config.load import load_settings
from allsource.config.schema import AuthSettings
from tests.node.users import grant, listed, write_users
from tests.support.nodes import Nodes
from tests.waiting import DEADLINE_S

FIRST_USERS = (
    listed("root", [grant("admin", "ops"), grant("read")]),
    listed("shop", [grant("read", "append")]),
    listed("leaked", [grant("read", "append")]),
)


async def in_thread(*words):
    """The exit status, standard output and standard error of a command."""
    with (
        patch("allsource.cli.loop._until_signal", lambda main, received: main),  # it needs the main thread
        redirect_stdout(io.StringIO()) as out,
        redirect_stderr(io.StringIO()) as err,
    ):
        return await asyncio.to_thread(app.run, list(map(str, words))), out.getvalue(), err.getvalue()


class UserCluster(Nodes):
    """`config` is the operator's config file, which names a users file that no node reads. Unless they are
    `writable`, the nodes' files stay as they are, like those of a chart."""

    def __init__(self, directory, *, size=3, writable=False, users=FIRST_USERS, **settings):
        directory.mkdir(exist_ok=True)
        self.directory = directory
        self.config = write_config(
            directory,
            [f"n{number}" for number in range(1, size + 1)],
            **{
                "cluster_name": directory.name[:40],
                "secret": "the secret of the nodes",
                "client_secret": "the secret of the clients",
                "partitions": 2,
                "heartbeat_interval": "50ms",
                "suspicion_timeout": "2s",
                "auth": {"users_file": str(write_users(directory / "operator.yaml", *users))},
                "storage": {"write_buffer_bytes": "1MiB"},
                **settings,
            },
        )
        super().__init__(replace(load_settings(self.config), auth=AuthSettings(str(self.file("{node}")))))
        for node in self.settings.nodes:
            write_users(self.file(node.id), *users).chmod(0o600 if writable else 0o400)

    def file(self, node):
        return self.directory / f"users-{node}.yaml"

    def address(self, node):
        return f"127.0.0.1:{self.settings.node(node).port}"

    def client_of(self, token, *nodes, timeout_s=DEADLINE_S):
        return Client(list(map(self.address, nodes or self.running)), secret=token, timeout_s=timeout_s)

    async def run(self, *words, status=0):
        """The standard output and standard error of a command."""
        ended, out, err = await in_thread(*words)
        assert ended == status, (out, err)
        return out.strip(), err

    async def users(self, command, *words, status=0):
        return await self.run("users", command, self.config, *words, status=status)

    async def get(self, node, token, path="/v1/me"):
        url = f"http://127.0.0.1:{self.settings.node(node).http_port}{path}"
        async with (
            aiohttp.ClientSession(headers={"Authorization": f"Bearer {token}"}) as session,
            session.get(url) as response,
        ):
            return response.status, await response.text()

    async def statuses(self, token):
        """The HTTP statuses with which the running nodes respond to this token."""
        return {(await self.get(node, token))[0] for node in self.running}

    async def until_all(self, token, status):
        async with asyncio.timeout(DEADLINE_S):
            while await self.statuses(token) != {status}:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
