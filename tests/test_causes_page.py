"""The code of docs/guides/causes.md runs, and `why` prints what the page shows."""

import asyncio
import re
from typing import get_args

import httpx
import pytest

from allsource import NewEvent
from allsource.cli.events.cause_tree import Reason
from allsource.testing.node import MemoryNode
from tests.examples import fenced, page, replaced, run
from tests.support.imports import Commands

PAGE = page("guides/causes")


def without_times(text):
    return re.sub(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", "TIME", text)


async def run_the_code(node):
    context, threads, web, causation = fenced(PAGE, "python")
    async with node.client(timeout_s=60) as client:
        names = {"client": client, "secret": node.secret}
        await run(context, names)
        await run(replaced(causation, {"127.0.0.1:7101": node.address}), names)
        await run(replaced(threads, {"127.0.0.1:7101": node.address}), names)
        assert len([event async for event in client.find(["customer:7"], types=["PageViewed"])]) == 3
        await run(web, names)

        @names["app"].post("/cart")
        async def fill():
            await client.append("cart", NewEvent.json("Filled"))

        async with httpx.AsyncClient(transport=httpx.ASGITransport(names["app"])) as http:
            await http.post("http://shop/cart")
        assert [event.metadata async for event in client.stream("cart")] == [b'{"path":"/cart"}']


def test_the_code_runs_and_why_prints_what_is_shown(tmp_path, capsys):
    (session,) = fenced(PAGE, "console")
    command, _, shown = session.partition("\n")
    with MemoryNode(partitions=4) as node:
        asyncio.run(run_the_code(node))
        status, printed = Commands(node, tmp_path, capsys)(*command.split()[2:])
    assert (status, without_times(printed)) == (0, without_times(shown))


@pytest.mark.completeness
def test_every_reason_for_a_gap_is_explained():
    table = PAGE.partition("## When a chain has a gap")[2]
    assert [reason for reason in get_args(Reason) if f"`{reason}`" not in table] == []
