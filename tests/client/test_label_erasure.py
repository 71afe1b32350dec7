"""An erasure by label records its time, for `import --undelete`, and fails if it may have left data."""

import asyncio
from contextlib import nullcontext
from datetime import timedelta
from unittest.mock import AsyncMock

import aiohttp
import pytest

from allsource import NewEvent, Timer, open_repository
from allsource.client import Client, ErasureIncomplete, MarkRefused, OutcomeUnknown, Unavailable
from allsource.common.label_erasure import record_erasure
from allsource.storage.model.appends.priority import Priority, priority_of
from allsource.storage.model.deletion.deletions import LABEL_ERASURE_MARK
from allsource.testing.node import MemoryNode
from tests.node.users import grant, listed, token_of, write_users
from tests.waiting import DEADLINE_S


@pytest.mark.parametrize("role", ["delete", "append"])
async def test_only_a_user_who_may_delete_records_it(tmp_path, role):
    grants = [grant("read", streams="*"), grant(role, streams="order-*")]
    users = write_users(tmp_path / "users.yaml", listed("user", grants))
    with MemoryNode(partitions=2, users_file=users) as node:
        async with Client(node.address, secret=token_of("user").text) as user:
            with nullcontext() if role == "delete" else pytest.raises(ErasureIncomplete):
                await user.erase_by_label(["customer:7"])
            assert bool((await user.read_mark(0, LABEL_ERASURE_MARK)).position) == (role == "delete")


async def test_a_nearly_full_disk_accepts_the_record_for_as_long_as_deletions():
    append = AsyncMock()
    await record_erasure(append)
    assert priority_of(*append.await_args.args) is Priority.MEMBERSHIP


async def test_a_lost_move_is_repeated():
    append = AsyncMock(side_effect=[OutcomeUnknown("lost"), MarkRefused(LABEL_ERASURE_MARK, 1, 0)])
    await record_erasure(append)
    assert append.await_count == 2


async def test_an_erasure_is_recorded_after_one_whose_clock_was_ahead():
    ahead_us = 1 << 60
    append = AsyncMock(side_effect=[MarkRefused(LABEL_ERASURE_MARK, ahead_us, 0), None])
    await record_erasure(append)
    assert append.await_args.args[0].marks[0].position > ahead_us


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


async def test_a_user_who_may_not_read_all_streams_erases_its_own_and_fails(tmp_path):
    grants = [grant("read", streams="order-*"), grant("delete", streams="order-*")]
    users = write_users(tmp_path / "users.yaml", listed("user", grants))
    with MemoryNode(partitions=2, users_file=users) as node:
        async with node.client() as admin, Client(node.address, secret=token_of("user").text) as user:
            for stream in ("order-1", "invoice-1"):
                await admin.append(stream, NewEvent.json("T"), labels=["ada"])
            assert (await user.erase_by_label(["ada"], dry_run=True)).is_restricted
            with pytest.raises(ErasureIncomplete) as raised:
                await user.erase_by_label(["ada"])
            assert not raised.value.definite
            details = {"roles": ["read"], "events": 1, "streams": {"order-1": 1}, "timers": 0}
            assert raised.value.details == details
            assert (await admin.erase_by_label(["ada"])).streams == {"invoice-1": 1}


async def test_it_finds_the_event_that_a_timer_of_a_labelled_append_has_fired():
    async with open_repository("memory://") as events:
        timer = Timer("now", timedelta(0), NewEvent.json("Due", "private"), ["own"])
        await events.append("a", NewEvent.json("T"), labels=["ada"], timers=[timer])
        async with asyncio.timeout(DEADLINE_S), events.subscribe(stream="a", types=["Due"]) as fired:
            assert (await anext(aiter(fired))).labels == ("own", "ada")
        assert (await events.erase_by_label(["ada"])).streams == {"a": 2}
