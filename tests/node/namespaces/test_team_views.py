"""What a team learns from the metrics, the status, errors and notes."""

import asyncio
from datetime import timedelta

import aiohttp
import pytest
from prometheus_client.parser import text_string_to_metric_families

from allsource import AccessDenied, Client, NewEvent, Timer
from allsource.cli.readable import readable_prefix
from allsource.node import group_states
from allsource.storage.model.stream_names.namespaces import PREFIXES_MAX
from allsource.testing.node import MemoryNode
from tests.node.users import grant, listed, token_of, write_users
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.long

PENDING = {"shop": 2, "crm": 3, "plain": 4}
"""By what the names begin with. `plain` is no namespace."""


def member(name, *namespaces):
    return {**listed(name, []), "grants": [{"roles": ["read"], "namespace": each} for each in namespaces]}


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(group_states, "REFRESH_S", 0)
    users = write_users(
        tmp_path / "users.yaml",
        {"namespace": "shop", "prefixes": ["shop-"], "bytes": "1KiB"},
        {"namespace": "crm", "prefixes": ["crm-"], "bytes": "1KiB"},
        {"namespace": "wide", "prefixes": [f"wide{number}-" for number in range(PREFIXES_MAX)]},
        member("shop", "shop"),
        member("both", "shop", "wide"),
        listed("reader", [grant("read")]),
        listed("prometheus", [grant("ops")]),
    )
    with MemoryNode(users_file=users, partitions=2) as node:
        yield node


async def get(node, user, path):
    async with (
        aiohttp.ClientSession(headers={"Authorization": f"Bearer {token_of(user).text}"}) as session,
        session.get(node.http + path) as response,
    ):
        return response.status, await response.text()


async def scrape(node, user):
    status, text = await get(node, user, "/metrics")
    assert status == 200
    return [sample for family in text_string_to_metric_families(text) for sample in family.samples]


def by_namespace(samples, name):
    return {
        each.labels.get("namespace_name"): each.value
        for each in samples
        if each.name == f"allsource_{name}"
    }


async def test_the_metrics_name_the_namespace_and_a_team_scrapes_only_its_own(node):
    async with Client(node.address, secret=node.secret) as client:
        for name, pending in PENDING.items():
            delays = [timedelta(0), *[timedelta(days=1)] * pending]
            timers = [
                Timer(f"t{number}", delay, NewEvent.json("Due")) for number, delay in enumerate(delays)
            ]
            await client.append(f"{name}-1", [], timers=timers)
            await client.group(f"{name}-mailer").pause()
    expected = {
        "timers_pending": {"shop": 2, "crm": 3, "wide": 0, "(none)": 4},
        "timers_fired_total": {"shop": 1, "crm": 1, "wide": 0, "(none)": 1},
        "timers_late_seconds": {"shop": 0, "crm": 0, "wide": 0, "(none)": 0},
        "group_parked_events": {"shop": 0, "crm": 0, "(none)": 0},
    }
    async with asyncio.timeout(DEADLINE_S):
        while True:
            samples = await scrape(node, "prometheus")
            if {name: by_namespace(samples, name) for name in expected} == expected:
                break
            await asyncio.sleep(0.05)

    own = await scrape(node, "shop")
    assert {each.name for each in own if each.labels.get("namespace_name") != "shop"} == {
        "allsource_node_info"
    }
    assert {each.name for each in own} > {
        each.name for each in samples if each.labels.get("namespace_name") == "shop"
    }
    assert by_namespace(own, "timers_pending") == {"shop": PENDING["shop"]}
    assert by_namespace(await scrape(node, "both"), "timers_pending").keys() == {"shop", "wide"}
    assert (await get(node, "reader", "/metrics"))[0] == 403


async def test_the_status_warns_a_team_of_its_own_quota_alone(node):
    async with Client(node.address, secret=node.secret) as client:
        for name in ("crm", "shop"):
            await client.append(f"{name}-1", NewEvent.json("Large", "x" * 2000))
    async with asyncio.timeout(DEADLINE_S):
        while (await get(node, "prometheus", "/v1/cluster"))[1].count("of its quota") < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    _, status = await get(node, "shop", "/v1/cluster")
    assert "the namespace shop uses" in status
    assert "crm" not in status


@pytest.mark.parametrize(("user", "reads_snapshots"), [("shop", True), ("both", False)])
async def test_a_team_is_shown_its_own_prefixes_and_reads_the_derived_ones(
    node, capsys, user, reads_snapshots
):
    async with Client(node.address, secret=token_of(user).text) as client:
        with pytest.raises(AccessDenied) as denied:
            await client.read_partition(0)
        prefixes = await readable_prefix(client)
        await client.read_partition(0, prefix=prefixes)
    for text in (denied.value.message, capsys.readouterr().err):
        assert "'shop-'" in text
        assert not any(derived in text for derived in ("{shop-", "schedule-", "snapshots-"))
    assert {"shop-", "{shop-", "schedule-shop-"} <= set(prefixes)
    assert ("snapshots-shop-" in prefixes) == reads_snapshots
