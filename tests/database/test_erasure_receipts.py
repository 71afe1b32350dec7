"""The receipt of an erasure in a database. tests/lifecycle/test_erasure.py searches its files."""

import asyncio
import json
from datetime import timedelta

from allsource import Client, NewEvent, Timer
from allsource.cli.app import run
from allsource.storage.postgres.target import parse_target
from tests.support.erased_timers import leave_timers
from tests.support.postgres import sql
from tests.waiting import DEADLINE_S


async def test_a_client_completes_an_erasure(own_url):
    async with Client(own_url, timeout_s=DEADLINE_S) as client, asyncio.timeout(DEADLINE_S):
        await client.append("customer", [NewEvent.json("T", 1), NewEvent.json("T", 2)])
        await client.erase("customer", [1])
        first = await client.erasure_receipt()
        assert [(copy.is_clear, copy.is_in_progress) for copy in first.copies] == [(False, False)]
        receipt = await client.erasure_receipt(first.receipt_id, scavenge=True)
        while not receipt.is_complete:
            assert all(copy.is_in_progress for copy in receipt.copies)
            await asyncio.sleep(0.02)
            receipt = await client.erasure_receipt(first.receipt_id)
        await client.erase("customer", [2])
        assert (await client.erasure_receipt(first.receipt_id)).is_complete
        assert not (await client.erasure_receipt()).is_complete


async def test_a_receipt_names_the_timers_that_were_set_with_erased_events(own_url):
    async def final_receipt():
        receipt = await client.erasure_receipt(scavenge=True)
        while any(copy.is_in_progress for copy in receipt.copies):
            await asyncio.sleep(0.02)
            receipt = await client.erasure_receipt(receipt.receipt_id)
        return receipt

    async with Client(own_url, timeout_s=DEADLINE_S) as client, asyncio.timeout(DEADLINE_S):
        await leave_timers(client, "personal")
        (copy,) = (await final_receipt()).copies
        assert copy.problem.endswith(": 'leaks' of stream 'order', 'wanted' of stream 'order'")
        again = Timer("wanted", timedelta(days=1), NewEvent.json("T", 0))
        await client.append("order", [], timers=[again], cancel_timers=["leaks"])
        assert (await final_receipt()).is_complete


def test_a_role_that_may_only_erase_gets_a_step_for_the_owner(own_url, capsys):
    name = parse_target(own_url).schema
    assert run(["append", "customer", "1", "--type", "T", "--node", own_url]) == 0
    sql(
        own_url,
        f"CREATE ROLE {name} LOGIN; GRANT USAGE ON SCHEMA {name} TO {name};"
        f" GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA {name} TO {name}",
    )
    as_eraser = ["--node", own_url.replace("postgres@", f"{name}@"), "--timeout", str(DEADLINE_S)]
    capsys.readouterr()
    assert run(["erase", "customer", "--yes", "--wait", "--json", *as_eraser]) == 1
    receipt = json.loads(capsys.readouterr().out)["receipt"]
    assert [(copy["clear"], bool(copy["next_step"])) for copy in receipt["copies"]] == [(False, True)]
    assert run(["scavenge", "--node", own_url]) == 0
    assert run(["receipt", receipt["id"], *as_eraser]) == 0
