"""Removed data that waits for a backup or a scavenge is shown, and holds its team back (rule 160)."""

import asyncio
import re
from contextlib import ExitStack
from datetime import timedelta
from math import ceil

import pytest

from allsource import InvalidRequest, NewEvent, QuotaExceeded, Timer
from allsource.cli.extract.live import check_quota
from allsource.node.namespaces import service
from allsource.node.replica import scavenger
from allsource.storage.model.stream_names.namespaces import WAITING_BYTES_MIN, waiting_max
from tests.support.teams import Teams
from tests.waiting import until

pytestmark = pytest.mark.long

QUOTA = 1 << 20
UPLOAD = "x" * 200_000
TOO_MANY = ceil(3 * QUOTA / len(UPLOAD))


@pytest.fixture
def teams(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(service, "ROUND_US", 0)
    monkeypatch.setattr(scavenger, "ROUND_S", 0.05)
    with ExitStack() as stack:
        yield Teams(stack, tmp_path, capsys, bytes="1MiB")


@pytest.fixture
def shop(teams):
    with teams.blocking_client() as client:
        yield client


def figures(client, condition=lambda view: True):
    """Those of the client's namespace, once they meet the condition."""
    view = {}

    def holds():
        view.update(client.cluster()["namespaces"][0])
        return not view["counting"] and condition(view)

    asyncio.run(until(holds, pause_s=0.02))
    return view


def until_waiting(client, uploads):
    figures(client, lambda view: view["waiting_bytes"] >= uploads * len(UPLOAD))


def rejection(client):
    with pytest.raises(QuotaExceeded) as caught:
        client.append("shop-more", NewEvent.json("Small"))
    return caught.value


def churn(client):
    """Append and delete within the quota, until too much waits. Returns the next append's error."""
    for number in range(1, TOO_MANY + 1):
        client.append(f"shop-{number}", NewEvent.json("Upload", UPLOAD))
        client.delete(f"shop-{number}")
        until_waiting(client, number)
    return rejection(client)


def appends_again(client):
    figures(client, lambda view: not view["waiting_bytes"])
    return client.append("shop-more", NewEvent.json("Small"))


def tasks_of(teams):
    return teams.node._node.parts.participation.member.tasks


def note_backup(teams):
    async def note():
        tasks_of(teams).scavenger.last_backup.record_backup(0, ends_wait=True)

    teams.node._thread.wait(note())


def follow_advice(teams, error):
    status, printed = teams.run(*re.search("`allsource (.+?)`", error.message)[1].split())
    assert status == 0, printed


async def status_for_a_handler(teams):
    async with teams.http() as http:
        body = {"events": [{"type": "Out", "data": 1}]}
        return (await http.post("/v1/streams/shop-out/events?from_handler=true", json=body)).status


def test_the_limit_is_three_times_any_but_a_tiny_quota():
    assert [waiting_max(quota) for quota in (1, 1 << 30)] == [WAITING_BYTES_MIN, 3 << 30]


def test_a_team_that_churns_is_held_back_until_the_next_backup(teams, shop):
    note_backup(teams)
    error, view = churn(shop), figures(shop)
    assert view["size_bytes"] == 0
    assert view["waiting_bytes"] == error.details["waiting_bytes"] > view["waiting_bytes_max"]
    assert asyncio.run(status_for_a_handler(teams)) == 403
    teams.db.append("bank-1", NewEvent.json("Unaffected"))
    with pytest.raises(InvalidRequest, match="backup"):
        check_quota(shop.cluster(), ["shop-1"], 1)

    status, printed = teams.run("namespaces", "list", "--check")
    assert (status, bool(re.search(r"(?m)^shop .* 3\S*M of 3\S*M ", printed))) == (3, True), printed
    assert [each["kind"] for each in teams.db.cluster()["warnings"]].count("namespace") == 1
    samples = {each[::2]: each[1] for each in tasks_of(teams).namespaces.samples()}
    assert samples["namespace_waiting_bytes", "shop"] == view["waiting_bytes"]
    assert samples["namespace_waiting_max_bytes", "shop"] == 3 * QUOTA

    note_backup(teams)
    assert appends_again(shop)


@pytest.mark.parametrize("user", ["shop", ""], ids=["the team", "an operator"])
def test_a_team_gets_out_by_itself_and_leaves_anothers_deletions_for_the_backup(teams, shop, user):
    note_backup(teams)
    teams.user = user
    with teams.blocking_client("bank") as bank:
        bank.append("bank-1", NewEvent.json("Upload", UPLOAD))
        bank.delete("bank-1")
        follow_advice(teams, churn(shop))
        assert appends_again(shop)
        assert figures(bank)["waiting_bytes"] > len(UPLOAD)


def test_replaced_timers_hold_a_team_back_until_its_own_scavenge(teams, shop):
    for replaced in range(TOO_MANY + 1):
        shop.append("shop-1", [], timers=[Timer("remind", timedelta(days=1), NewEvent.json("Due", UPLOAD))])
        until_waiting(shop, replaced)
    follow_advice(teams, rejection(shop))
    assert appends_again(shop)
    assert len(shop.timers("shop-1")) == 1


def test_labels_count(shop):
    labels = [f"{number}:{'x' * 100}" for number in range(10)]
    shop.append("shop-1", NewEvent.json("Small"), labels=labels)
    assert figures(shop, lambda view: view["size_bytes"])["size_bytes"] > len("".join(labels))
