"""An erasure by label records its time, for `import --undelete`, and reports the timers that it leaves."""

from datetime import timedelta
from unittest.mock import AsyncMock

import aiohttp
import pytest

from allsource import NewEvent, Timer, open_repository
from allsource.client import Client, MarkRefused, OutcomeUnknown, Unavailable
from allsource.storage.model.deletion.deletions import LABEL_ERASURE_MARK
from allsource.storage.subscriptions.searches import record_erasure
from allsource.testing.node import MemoryNode
from tests.node.users import grant, listed, token_of, write_users


@pytest.mark.parametrize("role", ["delete", "append"])
async def test_only_a_user_who_may_delete_records_it(tmp_path, role):
    grants = [grant("read", streams="*"), grant(role, streams="order-*")]
    users = write_users(tmp_path / "users.yaml", listed("user", grants))
    with MemoryNode(partitions=2, users_file=users) as node:
        async with Client(node.address, secret=token_of("user").text) as user:
            await user.erase_by_label(["customer:7"])
            assert bool((await user.read_mark(0, LABEL_ERASURE_MARK)).position) == (role == "delete")


async def test_a_lost_move_is_repeated():
    append = AsyncMock(side_effect=[OutcomeUnknown("lost"), MarkRefused(LABEL_ERASURE_MARK, 1, 0)])
    await record_erasure(append)
    assert append.await_count == 2


async def test_a_failure_does_not_claim_that_nothing_was_erased():
    with pytest.raises(OutcomeUnknown, match="safe to repeat"):
        await record_erasure(AsyncMock(side_effect=Unavailable("no leader")))


@pytest.mark.parametrize("through", ["http", "repository"])
async def test_the_other_interfaces_record_it(through):
    with MemoryNode(partitions=2) as node:
        if through == "http":
            async with aiohttp.ClientSession(node.http, headers={"X-Allsource-Clock": "1000"}) as http:
                assert (await http.post("/v1/erasures", json={"labels": ["customer:7"]})).status == 200
        else:
            async with open_repository(f"allsource://{node.address}?secret={node.secret}") as events:
                await events.erase_by_label(["customer:7"])
        async with node.client() as client:
            assert (await client.read_mark(0, LABEL_ERASURE_MARK)).position


async def test_it_warns_of_the_other_timers_in_the_affected_streams(caplog):
    def timer(name, *labels):
        return Timer(name, timedelta(days=1), NewEvent.json("T", "private"), labels)

    with MemoryNode(partitions=2) as node:
        async with node.client() as client:
            label = "customer:7"
            await client.append(
                "a", NewEvent.json("T"), labels=[label], timers=[timer("x"), timer("y", "z")]
            )
            await client.append("b", [], timers=[timer("x", label), timer("y")])
            await client.append("covered", [], timers=[timer("x", label)])
            await client.append("unrelated", [], timers=[timer("x")])
            for dry_run in (True, False):
                erased = await client.erase_by_label([label], dry_run=dry_run)
                assert (erased.timers, erased.remaining_timers) == (2, {"a": 2, "b": 1})
            assert len([each async for each in client.scan_timers()]) == 4
    [warning] = [record.getMessage() for record in caplog.records if record.name == "allsource.erasure"]
    assert "'a', 'b'" in warning
    assert label not in warning
