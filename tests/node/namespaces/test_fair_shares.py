"""What one namespace's timers, groups and policies put ahead of another's work, counted in a real node."""

import asyncio
from collections import Counter
from datetime import timedelta
from types import SimpleNamespace
from unittest import mock

import pytest

from allsource.client import NewEvent, RetentionPolicy, Timer
from allsource.config.schema import AuthSettings
from allsource.node.namespaces import firing_window
from allsource.node.namespaces.firing_window import TIMERS_MAX, FiringWindow
from allsource.node.retention.service import Retention
from allsource.storage.model.appends.append import AppendRequest, append_part
from allsource.storage.model.stream_names.groups import CREATED, stream_of_group
from allsource.storage.model.stream_names.namespaces import NO_NAMESPACES
from allsource.storage.upkeep.logs import Logs
from tests.node.users import write_users
from tests.support.nodes import running
from tests.waiting import until

pytestmark = pytest.mark.long

PARTITIONS = 4
EACH = TIMERS_MAX // 2
"""Timers in one stream."""


@pytest.fixture
async def site(tmp_path):
    teams = [{"namespace": name, "prefixes": [f"{name}-"]} for name in ("iot", "pay")]
    auth = AuthSettings(users_file=str(write_users(tmp_path / "users.yaml", *teams)), anonymous="allow")
    async with (
        running(tmp_path, 1, partitions=PARTITIONS, replication_factor=1, auth=auth) as nodes,
        nodes.client() as client,
    ):
        yield SimpleNamespace(client=client, tasks=nodes.running["n1"].parts.participation.member.tasks)


async def set_due(site, stream, how_many=1):
    timers = [Timer(f"t{number}", timedelta(0), NewEvent.json("Due")) for number in range(how_many)]
    await site.client.append(stream, [], timers=timers)


async def test_the_timers_of_a_namespace_fire_while_those_of_another_are_stuck(site, monkeypatch):
    monkeypatch.setattr(firing_window, "STALLED_S", 3600)
    timers, released, stuck = site.tasks.timers, asyncio.Event(), []
    submit = timers._engine.submit

    async def held(request):
        if request.parts and request.parts[0].stream.startswith("iot-"):
            stuck.append(len(request.parts))
            await released.wait()
        return await submit(request)

    monkeypatch.setattr(timers._engine, "submit", held)
    backlog = [f"iot-{number}" for number in range(4 * PARTITIONS)]
    for stream in backlog:
        await set_due(site, stream, EACH)
    later = [f"{prefix}{number}" for prefix in ("pay-", "other-") for number in range(2 * PARTITIONS)]
    for stream in later:
        await set_due(site, stream)
    await until(lambda: timers.fired == len(later))
    assert 0 < sum(stuck) <= TIMERS_MAX, "no append waits behind more, from all partitions together"
    await until(lambda: timers.overdue_in("iot").overdue == EACH * len(backlog), pause_s=0.05)
    assert timers.overdue_in("pay").overdue == 0
    released.set()
    await until(lambda: timers.fired_in("iot") == EACH * len(backlog))
    assert timers.fired_in("pay") == 2 * PARTITIONS


async def test_timers_fire_once_while_the_namespaces_change(site, monkeypatch):
    timers, streams = site.tasks.timers, [f"iot-{number}" for number in range(2 * PARTITIONS)]
    for stream in streams:
        await set_due(site, stream, EACH)
    await until(lambda: timers.fired > 0)
    monkeypatch.setattr(timers, "_namespaces", lambda: NO_NAMESPACES)
    for stream in streams:
        while await site.client.timers(stream):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        assert (await site.client.read_stream(stream, limit=1)).current_version == EACH


async def test_a_firing_without_an_answer_does_not_keep_its_place(monkeypatch):
    monkeypatch.setattr(firing_window, "STALLED_S", 0)
    engine = mock.Mock(submit=mock.Mock(side_effect=[asyncio.Event().wait(), asyncio.sleep(0, "fired")]))
    window = FiringWindow(engine)
    request = AppendRequest((append_part("iot-1", [NewEvent.json("Due")], "any"),) * TIMERS_MAX)
    stuck = asyncio.create_task(window.submit(request))
    await until(lambda: engine.submit.called)
    assert await window.submit(request) == "fired"
    stuck.cancel()


async def test_a_policy_waits_for_its_own_groups_and_reads_none_of_another_namespace(site):
    for group in ("pay-mailer", *[f"iot-{number}" for number in range(5)]):
        await site.client.append(stream_of_group(group), NewEvent.json(CREATED, {}))
    await site.client.append("pay-1", [NewEvent.json("Paid") for _ in range(3)])
    retention = site.tasks.retention
    with mock.patch.object(Logs, "position", autospec=True, side_effect=Logs.position) as position:
        await site.client.set_retention([RetentionPolicy("pay-", max_count=1, wait_for_groups=True)])
        await retention.apply_now()
    assert [(hold.group, hold.events) for hold in retention.holds] == [("pay-mailer", 2)]
    assert {call.args[2] for call in position.call_args_list} == {"pay-mailer"}


async def test_many_policies_give_a_namespace_no_more_turns(site, monkeypatch):
    many = [RetentionPolicy(f"iot-{number:02}", max_count=1) for number in range(20)]
    await site.client.append("pay-1", [NewEvent.json("Paid") for _ in range(3)])
    turns, take_turn = [], Retention._take_turn

    async def recorded(retention, each):
        turns.append(each.prefix[:3])
        return await take_turn(retention, each)

    monkeypatch.setattr(Retention, "_take_turn", recorded)
    await site.client.set_retention([*many, RetentionPolicy("pay-", max_count=1)])
    await site.tasks.retention.apply_now()
    assert (await site.client.read_stream("pay-1")).first_version == 3
    assert turns[:2] == ["iot", "pay"]
    assert Counter(turns)["iot"] >= len(many)
