"""After a restore, a group makes the changes of timers that followed the restore point, and no others."""

import pytest

from allsource.config.load import load_settings
from allsource.storage.model.times import rfc3339
from tests.storage.timer_contract import event, timer
from tests.support.backups import Site
from tests.support.timer_handlers import command, handle_all
from tests.support.trading import running

pytestmark = pytest.mark.long


async def pending(client):
    return {each.stream[0]: each.event.data.decode().strip('"') async for each in client.scan_timers()}


async def ask(client, type_, orders):
    for order in orders:
        await client.append("in{t}", command(type_, order + "{t}"))


async def set_by_another(client, orders, name="t"):
    for order in orders:
        await client.append(order + "{t}", [], timers=[timer(name, data="other")])


@pytest.mark.parametrize("history", ["whole", "until", "until, scavenged"])
@pytest.mark.parametrize("is_batch", [False, True], ids=["single events", "batches"])
async def test_a_group_repeats_no_change_that_precedes_the_restore_point(
    tmp_path, capsys, history, is_batch
):
    site = Site(tmp_path, capsys)
    async with running(load_settings(site.old)) as site.nodes, site.nodes.client() as client:
        await set_by_another(client, "d")
        await site.backup()
        await ask(client, "Open", "bc")
        await ask(client, "Close", "ab")
        await handle_all(client, is_batch=is_batch)
        await set_by_another(client, "abc")
        await ask(client, "Close", "d")  # the group handles these two after the restore point
        await ask(client, "Open", "e")
        point = await client.append("last{t}", event())
        if history != "whole":
            await handle_all(client, is_batch=is_batch)
            await ask(client, "Close", "e")
            await handle_all(client, is_batch=is_batch)
            await set_by_another(client, "abcde", "later")
        if "scavenged" in history:
            site.scavenge()
        await site.backup()
    until = "--until", rfc3339(point.timestamp_us), "--revive-timers"
    status, said = site.restore(*(() if history == "whole" else until))
    assert status == 0, said
    async with running(load_settings(site.new)) as nodes, nodes.client() as client:
        assert await pending(client) == dict.fromkeys("abcd", "other")
        for _ in range(2):
            await handle_all(client, is_batch=is_batch)
            assert await pending(client) == dict.fromkeys("abc", "other") | {"e": "own"}
        await ask(client, "Close", "ae")  # these may get the positions of events that the restore has lost
        await handle_all(client, is_batch=is_batch)
        assert await pending(client) == dict.fromkeys("bc", "other")
