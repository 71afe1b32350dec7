"""The code of docs/guides/outbox.md runs."""

import ast
import shlex
from typing import Any

import pytest
import sqlalchemy
from sqlalchemy import orm

from allsource.cli.app import run as run_command
from allsource.client import Client
from allsource.testing.node import MemoryNode
from tests.examples import fenced, page, replaced
from tests.outbox.shop import Shop, types_of
from tests.waiting import until

GUIDE = page("guides/outbox")


async def run(snippet: str, names: dict[str, Any]) -> None:
    awaitable = eval(compile(snippet, "snippet", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
    if awaitable is not None:
        await awaitable


async def test_the_python_snippets(postgres: Shop, client: Client) -> None:
    blocking, asynchronous, with_sqlalchemy, relay = fenced(GUIDE, "python")
    postgres.sql("DROP TABLE allsource_outbox; CREATE TABLE orders (id int, total int)")
    names: dict[str, Any] = {"client": client}
    await run(replaced(blocking, {'"postgresql://shop@localhost/shop"': repr(postgres.url)}), names)
    await run(asynchronous, names)
    await names["connection"].close()
    url = postgres.url.replace("postgresql:", "postgresql+psycopg:")
    engine = sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool)
    names |= {"Base": orm.declarative_base(), "Session": orm.Session, "engine": engine}
    await run(with_sqlalchemy, names)
    names["relayed"] = lambda: until(lambda: not postgres.rows())
    await run(replaced(relay, {"...": "await relayed()"}), names)
    assert await types_of(client, "order-1") == ["OrderPlaced", "OrderDiscounted", "OrderPaid"]


def test_the_commands_for_held_rows(
    shop: Shop, node: MemoryNode, capsys: pytest.CaptureFixture[str]
) -> None:
    shop.append("order-1", "Placed", 1)
    shop.append("order-2", "Placed", 1)
    shop.drain_into(node)
    assert shop.sql(fenced(GUIDE, "sql")[0])[0][0] == 2
    for line in fenced(GUIDE, "sh")[-1].splitlines():
        words = shlex.split(line.replace("sqlite:///shop.db", shlex.quote(shop.url)))
        assert run_command(words[1:]) == 0
    assert "wrong_expected_version" in capsys.readouterr().out
    shop.drain_into(node)
    with node.blocking_client(timeout_s=60) as client:
        assert [event.stream for event in client.scan(prefix="order-")] == ["order-1"]
