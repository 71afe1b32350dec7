"""One team's erasure, receipt, scavenge and undelete neither end, block nor reveal another team's."""

import asyncio
import json
import shutil
import time
from contextlib import nullcontext

import aiohttp
import pytest

from allsource import NewEvent
from allsource.client import AccessDenied, ErasureIncomplete, InvalidRequest, Mark
from allsource.common.receipts import covered
from allsource.node.checkpoints import ScavengeControl
from allsource.node.requests.internal import call
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deletion.deletions import LABEL_ERASURE_MARK
from allsource.storage.model.deletion.erasure_receipt import ReceiptId
from allsource.storage.model.queries import marks_alone
from allsource.storage.model.stream_names.namespaces import Namespace
from tests.cli.deletion.teams import ALL, CRMS, LABELS, SHOPS, catch_up, timer
from tests.node.users import token_of

pytestmark = pytest.mark.long


@pytest.fixture
async def teams(opened):
    async with opened() as teams:
        yield teams


async def back_up(teams):
    assert (await teams.run("operator", "backup", teams.directory / "backups"))[0] == 0


async def delete_by_mistake(teams):
    """crm deletes a stream with an event and a timer that no backup has yet."""
    for _ in range(2):  # the first backup in a destination does not count
        await back_up(teams)
    async with teams.client_of("crm") as crm:
        await crm.append("crm-2", NewEvent.json("T", CRMS), labels=LABELS, timers=timer(CRMS))
        await crm.delete("crm-2")


async def extract(teams):
    shutil.rmtree(undo := teams.directory / "undo", ignore_errors=True)
    words = "extract", teams.directory / "backups", "--out", undo, "--stream", "crm-2"
    return await teams.attempt("operator", *words)


async def undelete(teams, *options):
    return await teams.attempt("crm", "undelete", teams.directory / "undo", *options)


async def assert_is_back(teams):
    async with teams.client_of("crm") as crm:
        assert [event.json() async for event in crm.stream("crm-2")] == [CRMS]
        assert [json.loads(each.event.data) for each in await crm.timers("crm-2")] == [CRMS]


async def erased_us(client):
    return (await client.read_mark(0, LABEL_ERASURE_MARK)).position


async def move_alone(teams, position, generation=0):
    """Move the mark as a node of 0.13 does."""
    request = marks_alone(0, [Mark(LABEL_ERASURE_MARK, position, generation)], 2)
    await call(teams.running["n1"].parts.participation.member.submit, request, object)


@pytest.mark.parametrize("eraser", ["shop", "operator"])
async def test_a_team_undoes_its_deletion_although_another_erases_and_is_checked(teams, eraser):
    await delete_by_mistake(teams)
    prefix = Namespace("shop", ("shop-",)).stream_prefixes if eraser == "operator" else None
    async with teams.client() if prefix else teams.client_of("shop") as client:
        assert (await client.erase_by_label(LABELS, prefix=prefix)).events == 2
        receipt_id = (await client.erasure_receipt(prefix=prefix)).receipt_id
        checked = await teams.receipt("operator", "receipt", receipt_id)
        assert (checked["complete"], checked["namespaces"], teams.hold(SHOPS)) == (True, ["shop"], False)
        await back_up(teams)
        status, output = await extract(teams)
        assert status == 0, output
        assert json.loads((teams.directory / "undo/extraction.json").read_text())["label_erasure_us"] == 0
        await client.erase_by_label(LABELS, prefix=prefix)
    status, output = await undelete(teams)
    assert status == 0, output
    await assert_is_back(teams)


async def test_the_timers_that_were_kept_for_an_undo_go_with_their_teams_scavenge(teams):
    await delete_by_mistake(teams)
    assert (await teams.erase("shop"))["complete"]
    assert (await teams.erase("crm"))["complete"]
    assert not teams.hold(CRMS)


@pytest.mark.parametrize("eraser", ["crm", "operator", "0.13"])
async def test_an_erasure_that_covers_the_team_stops_its_undo_also_after_anothers(teams, eraser):
    await delete_by_mistake(teams)
    async with teams.client_of("crm") if eraser == "crm" else teams.client() as client:
        await (
            move_alone(teams, time.time_ns() // 1000) if eraser == "0.13" else client.erase_by_label(LABELS)
        )
    async with teams.client_of("shop") as shop:
        await shop.erase_by_label(LABELS)
    await back_up(teams)
    status, output = await extract(teams)
    assert (status, "--erased-label" in output.err) == (1, True), output


async def test_a_team_learns_of_the_groups_that_would_handle_its_events_again(teams):
    async with teams.client_of("crm") as crm:
        await crm.append("crm-2", NewEvent.json("T", CRMS), timers=timer(CRMS))
        await catch_up(teams, "shop", "shop-orders", prefix="shop-")
        await catch_up(teams, "operator", "other-types", types=["Other"])
        await catch_up(teams, "operator", "warehouse")
        await catch_up(teams, "crm", "crm-contacts", prefix="crm-")
        await back_up(teams)
        await crm.delete("crm-2")
    await back_up(teams)
    assert (await extract(teams))[0] == 0
    status, output = await undelete(teams)
    named = [
        group
        for group in ("shop-orders", "other-types", "warehouse", "crm-contacts")
        if group in output.err
    ]
    assert (status, named) == (1, ["warehouse", "crm-contacts"]), output
    status, output = await undelete(teams, "--handle-again", "warehouse", "--handle-again", "crm-contacts")
    assert status == 0, output
    await assert_is_back(teams)


async def test_a_team_sees_neither_the_number_nor_the_time_of_anothers_erasures(teams):
    async with teams.client_of("shop") as shop, teams.client_of("crm") as crm:
        before = await crm.erasure_receipt()
        await shop.erase("shop-1")
        assert await crm.erasure_receipt() == before
        assert before.is_complete
        erased = await crm.erase("crm-1")
        await shop.erase_by_label(LABELS)
        assert ReceiptId.parse((await crm.erasure_receipt()).receipt_id).until_us == erased.timestamp_us
        assert (await erased_us(crm), await erased_us(shop) > 0) == (0, True)
        with pytest.raises(AccessDenied):
            await crm.erasure_receipt((await shop.erasure_receipt()).receipt_id, scavenge=True)
        with pytest.raises(AccessDenied):
            await crm.erasure_receipt(prefix="shop-")
        with pytest.raises(AccessDenied):
            await crm.erase_by_label(LABELS, prefix="shop-")
        with pytest.raises(InvalidRequest):
            await crm.erasure_receipt(str(ReceiptId.parse(before.receipt_id)._replace(until_us=1)))


async def test_no_number_of_other_deletions_changes_a_teams_receipt(teams, monkeypatch):
    async def churn(times):
        for _ in range(times):
            await asyncio.gather(*[shop.truncate("shop-1", 2) for _ in range(10)])

    def counting(newest, records, scope, after=covered.Newest.after):
        read.extend(records := list(records))
        return after(newest, records, scope)

    read = []
    monkeypatch.setattr(covered, "PAGE", 3)
    monkeypatch.setattr(covered.Newest, "after", counting)
    async with teams.client_of("shop") as shop, teams.client_of("crm") as crm:
        untouched = await crm.erasure_receipt()
        await churn(1)
        assert await crm.erasure_receipt() == untouched
        for stream in ("crm-1", "crm-2", "crm-3", "crm-4"):  # in both partitions
            await crm.append(stream, NewEvent.json("T"))
            await crm.erase(stream)
        assert (await teams.receipt("crm"))["complete"]
        before = await crm.erasure_receipt()
        await churn(3)
        assert await crm.erasure_receipt() == before
        read.clear()
        assert await crm.erasure_receipt() == before
        assert before.is_complete
        assert len(read) <= 4 * covered.PAGE


async def test_a_receipt_for_prefixes_that_no_user_has_is_confirmed_on_all_nodes(opened):
    async with opened(2) as teams:
        async with teams.client() as client:
            await client.erase("shop-1")
            receipt = await client.erasure_receipt(prefix="shop-1")
        assert not receipt.is_complete
        assert (await teams.receipt("operator", "receipt", receipt.receipt_id))["complete"]


async def test_http_limits_an_erasure_and_its_receipt_to_prefixes(opened):
    headers, prefixes = {"Authorization": f"Bearer {token_of('root').text}"}, {"prefixes": ["crm-"]}
    async with (
        opened(root=[{"roles": ALL}]) as teams,
        aiohttp.ClientSession(teams.url, headers=headers) as http,
    ):
        assert (await http.post("/v1/erasures", json={"labels": LABELS, "prefixes": []})).status == 400
        erased = await (await http.post("/v1/erasures", json={"labels": LABELS, **prefixes})).json()
        assert erased["streams"] == {"crm-1": 1}
        receipt = await (await http.post("/v1/erasures/receipt", json=prefixes)).json()
        assert ReceiptId.parse(receipt["id"]).alias


async def test_beside_a_node_of_the_last_release_an_id_has_its_form_and_stays_valid(teams, monkeypatch):
    async def without_release(*arguments, report=ScavengeControl.report):
        return {name: value for name, value in (await report(*arguments)).items() if name != "release"}

    with monkeypatch.context() as patched:
        patched.setattr(ScavengeControl, "report", without_release)
        receipt = await teams.erase("shop")
    assert not ReceiptId.parse(receipt["id"]).alias
    assert await teams.receipt("shop", "receipt", receipt["id"]) == receipt


async def test_a_user_cannot_set_or_freeze_the_time_of_others_erasures(opened):
    plain = [{"roles": ["read", "delete"], "streams": ["log-*"]}, {"roles": ["consume"]}]
    async with opened(plain=plain) as teams, teams.client_of("crm") as crm:
        await move_alone(teams, 0, generation=7)  # 0.13 has let a user freeze it
        far = Mark(LABEL_ERASURE_MARK, NUMBER_MAX, NUMBER_MAX)
        for user in ("shop", "plain"):
            async with teams.client_of(user) as client:
                await client.move_marks(0, [far])
                for marks in ([far, Mark("shop-mark", 1, 0)], [far._replace(name=f"{far.name}/all")]):
                    with pytest.raises(AccessDenied):
                        await client.move_marks(0, marks)
                with nullcontext() if user == "shop" else pytest.raises(ErasureIncomplete):
                    await client.erase_by_label(["unused"])
        assert await erased_us(crm) == 0
        began_us = time.time_ns() // 1000
        await crm.erase_by_label(LABELS)
        assert began_us <= await erased_us(crm) <= time.time_ns() // 1000
