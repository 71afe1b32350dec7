"""A node with the namespaces `shop` and `bank`, each with a user of its name who has no other grant."""

import asyncio
from contextlib import asynccontextmanager

import aiohttp

from allsource.client import BlockingClient, Client
from tests.node.users import listed, token_of, write_users
from tests.support.transfers import Cluster, Node


def write_teams(path, **of_shop):
    """`of_shop` are further keys of that namespace."""
    roles = ["read", "append", "consume", "delete"]
    return write_users(
        path,
        {"namespace": "shop", "prefixes": ["shop-"], **of_shop},
        {"namespace": "bank", "prefixes": ["bank-"]},
        *[
            {**listed(name, []), "grants": [{"roles": roles, "namespace": name}]}
            for name in ("shop", "bank")
        ],
    )


class Teams(Cluster):
    """Its commands run as `shop`, and `db` is an operator's client."""

    def __init__(self, stack, directory, capsys, partitions=2, **of_shop):
        self.users_file = write_teams(directory / "users.yaml", **of_shop)
        node = stack.enter_context(Node(partitions=partitions, users_file=self.users_file))
        super().__init__(node, stack.enter_context(node.blocking_client(timeout_s=60)), directory, capsys)
        self.user = "shop"

    def client(self, user="shop"):
        return Client(self.node.address, secret=token_of(user).text, timeout_s=60)

    def blocking_client(self, user="shop"):
        return BlockingClient(self.node.address, secret=token_of(user).text, timeout_s=60)

    def http(self, user="shop", **headers):
        headers["Authorization"] = f"Bearer {token_of(user).text}"
        return aiohttp.ClientSession(self.node.http, headers=headers)


@asynccontextmanager
async def started(worker):
    """Run a consumer, a schedule or a relay during the block, and raise its error."""
    running = asyncio.create_task(worker.run())
    try:
        yield running
    finally:
        worker.stop()
        await running
