"""The erasures and receipts of teams that share a cluster."""

import asyncio
import json
import sqlite3
from contextlib import closing
from unittest.mock import AsyncMock

import aiohttp
import pytest

from allsource import NewEvent, SqliteTable, open_repository
from allsource.client import AccessDenied, ErasureIncomplete, InvalidRequest
from allsource.client.client import read_receipt
from allsource.cluster.protocol.requests import ReadReceipt
from allsource.common import label_erasure
from allsource.storage.model.deletion.erasure_scope import ErasureScope
from allsource.storage.model.queries import find_read
from allsource.storage.model.reads.finding import Found
from tests.cli.deletion.teams import ALL, CRM, CRMS, LABELS, SHOP, SHOPS, catch_up, handle
from tests.node.users import token_of
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.long


@pytest.fixture
async def teams(opened):
    async with opened() as teams:
        yield teams


def remaining(receipt):
    return [(copy["kind"], copy["name"]) for copy in receipt["copies"] if not copy["clear"]]


@pytest.mark.parametrize("user", ["shop", "curious"])
async def test_an_erasure_by_label_covers_the_namespace_and_nothing_else(teams, user):
    async with teams.client_of(user) as shop, teams.client_of("crm") as crm:
        planned = await shop.erase_by_label(LABELS, dry_run=True)
        assert planned == label_erasure.LabelErasure({"shop-1": 1, "{shop-7}/cart": 1}, False, 2, ("shop",))
        assert await shop.erase_by_label(LABELS) == planned
        assert await shop.timers("shop-1") == []
        assert [event.json() async for event in crm.find(labels=LABELS)] == [CRMS]
        assert len(await crm.timers("crm-1")) == 1


async def test_it_fails_in_a_namespace_that_the_user_may_not_read(teams):
    async with teams.client_of("blind") as blind:
        with pytest.raises(ErasureIncomplete):
            await blind.erase_by_label(["unused"])
        with pytest.raises(AccessDenied):
            await blind.erase_by_label(LABELS)


async def test_it_covers_each_of_several_namespaces(opened):
    async with opened(both=[SHOP, CRM]) as teams:
        async with open_repository(f"allsource://{teams.address}?secret={token_of('both').text}") as both:
            erased = await both.erase_by_label(LABELS)
        assert (erased.events, erased.namespaces) == (3, ("crm", "shop"))
        assert (await teams.receipt("both"))["namespaces"] == ["crm", "shop"]


async def test_it_is_incomplete_if_the_grants_change_during_its_search():
    async def fetch(read):
        scope = ErasureScope(("shop",), (), ("shop-",)) if read.partition else None
        return Found([], 0, 0, is_restricted=True, erasable=scope)

    async def no_timers():
        for each in ():
            yield each

    with pytest.raises(ErasureIncomplete):
        await label_erasure.erase_by_label(
            find_read(LABELS),
            2,
            fetch,
            no_timers(),
            AsyncMock(),
            set_with=AsyncMock(),
            dry_run=False,
            append=AsyncMock(),
        )


async def test_http_names_the_namespaces_also_in_a_retry(teams):
    headers = {
        "Authorization": f"Bearer {token_of('shop').text}",
        "Idempotency-Key": "erase-customer-7-once",
    }
    for events in (2, 0):
        async with aiohttp.ClientSession(teams.url, headers=headers) as http:
            async with http.post("/v1/erasures", json={"labels": LABELS}) as response:
                result = await response.json()
            assert (result.get("events"), result.get("namespaces")) == (events, ["shop"]), result
            async with http.get("/v1/erasures/receipt") as response:
                assert (await response.json())["namespaces"] == ["shop"]
        if events:  # the node forgets its response
            await teams.stop()
            await teams.start()
            await teams.settled()


async def test_a_team_confirms_its_erasure_on_all_nodes_also_after_a_restart(opened):
    async with opened(3) as teams:
        receipt = await teams.erase("shop")
        assert (receipt["complete"], receipt["namespaces"]) == (True, ["shop"])
        assert (teams.hold(SHOPS), teams.hold(CRMS)) == (False, True)
        await teams.stop("n2")
        await teams.start("n2")
        await teams.settled()
        async with teams.client_of("shop") as shop:
            assert (await shop.erasure_receipt(receipt["id"])).is_complete
        assert "in the namespace shop" in (await teams.run("shop", "receipt", receipt["id"]))[1]


async def test_a_team_erases_by_tag_and_by_prefix(teams):
    for selection in (("--tag", "shop-7"), ("--prefix", "shop-")):
        assert (await teams.receipt("shop", "erase", *selection, "--yes", "--wait"))["complete"]
    assert (teams.hold(SHOPS), teams.hold(CRMS)) == (False, True)


async def test_a_teams_receipt_leaves_the_deletions_of_others_for_the_next_backup(teams, tmp_path):
    for _ in range(2):  # the first backup in a destination does not count
        assert (await teams.run("operator", "backup", tmp_path / "backups"))[0] == 0
    async with teams.client() as client:
        for number in range(8):  # they precede those of `shop` in both partitions
            await client.append(f"crm-{number}", NewEvent.json("T", CRMS))
            await client.delete(f"crm-{number}")
        await client.delete("shop-1")
    receipt = await teams.erase("shop")
    assert receipt["complete"]
    assert (teams.hold(SHOPS), teams.hold(CRMS)) == (False, True)
    assert (await teams.receipt("operator", "receipt", receipt["id"])) == receipt
    assert teams.hold(CRMS), "the operator's check has scavenged only the namespace"
    assert (await teams.receipt("operator"))["complete"]
    assert not teams.hold(CRMS)


async def test_a_checkpoint_is_clear_only_for_the_team_whose_scavenge_precedes_it(teams):
    receipt = await teams.erase("shop")
    assert (await teams.run("operator", "checkpoint", "after"))[0] == 0
    assert (await teams.receipt("shop", "receipt", receipt["id"]))["complete"]
    assert [kind for kind, _ in remaining(await teams.receipt("crm"))] == ["checkpoint"]


async def test_a_pending_timer_keeps_only_its_own_teams_receipt_incomplete(teams):
    async with teams.client_of("crm") as crm:
        await crm.erase("crm-1", [1])
    assert (await teams.erase("shop"))["complete"]
    assert "'due' of stream 'crm-1'" in (await teams.receipt("crm"))["copies"][0]["problem"]
    assert remaining(await teams.receipt("operator")) == [("replicas", "n1")]


async def test_a_team_that_deletes_and_asks_in_a_loop_does_not_hold_up_anothers_receipt(teams):
    async def loop(crm):
        while True:
            await crm.append("crm-2", NewEvent.json("T", 0))
            await crm.delete("crm-2")
            await crm.erasure_receipt(scavenge=True)
            has_asked.set()

    has_asked = asyncio.Event()
    async with teams.client_of("crm") as crm, asyncio.TaskGroup() as tasks:
        looping = tasks.create_task(loop(crm))
        await has_asked.wait()
        assert (await asyncio.wait_for(teams.erase("shop"), DEADLINE_S))["complete"]
        looping.cancel()


async def test_only_the_read_models_that_can_have_read_the_namespace_count(teams):
    await catch_up(teams, "crm", "crm-contacts", prefix="crm-")
    await catch_up(teams, "reports", "crm-reports")
    await catch_up(teams, "operator", "warehouse")
    await catch_up(teams, "shop", "shop-orders", prefix="shop-")
    assert len(remaining(await teams.erase("crm"))) == 3
    assert (await teams.receipt("shop"))["complete"], "all notices are about the other team"
    receipt = await teams.erase("shop")
    names = [copy["name"] for copy in receipt["copies"]]
    assert names == ["n1", "(of another namespace)", "shop-orders", "warehouse"]
    assert len(remaining(receipt)) == 3
    assert "crm" not in json.dumps(receipt)
    assert len(remaining(await teams.receipt("operator"))) == 4


async def test_an_erasure_by_label_puts_only_its_own_teams_deleted_events_in_doubt(teams):
    await catch_up(teams, "crm", "crm-contacts", prefix="crm-")
    async with teams.client_of("crm") as client:
        await client.truncate("crm-1", 2)
    await teams.erase("shop")
    assert (await teams.receipt("crm"))["complete"]
    assert (await teams.receipt("operator"))["complete"]
    (copy,) = [copy for copy in (await teams.erase("crm"))["copies"] if not copy["clear"]]
    name = copy["next_step"].partition("--destroyed ")[2].split()[0]
    async with teams.client_of("shop") as client:
        with pytest.raises(InvalidRequest):
            await read_receipt(client, ReadReceipt(destroyed=(name,)))
    assert (await teams.receipt("crm", "receipt", "--destroyed", name))["complete"]
    await teams.erase("shop")
    assert (await teams.receipt("crm"))["complete"]


async def test_a_user_with_all_grants_does_not_make_another_teams_groups_count(opened):
    async with opened(root=[{"roles": ALL}]) as teams:
        await catch_up(teams, "crm", "crm-contacts", prefix="crm-")
        async with teams.client_of("crm") as crm:
            await crm.group("crm-contacts").reset_filter()
            with closing(sqlite3.connect(":memory:")) as database, pytest.raises(AccessDenied):
                await crm.read_model("crm-all", table=SqliteTable(database), notices=True)(handle).run()
        assert [copy["name"] for copy in (await teams.erase("shop"))["copies"]] == ["n1"]
