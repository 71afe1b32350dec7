"""A group stores its filter, and only members that cover it get partitions."""

import asyncio
import itertools
import sqlite3
from contextlib import closing

import pytest

from allsource.client import GroupFilter, InvalidRequest, NewEvent, SqliteTable
from allsource.client.consuming import consumer
from allsource.client.consuming.consumer import FilterCheck
from tests.client.consuming.members import caught_up, running, until_state
from tests.support.server_fixtures import node_or_database
from tests.waiting import DEADLINE_S, until

pytestmark = pytest.mark.long

NARROW, WIDE = ("Paid",), ("Paid", "Refunded")


node = node_or_database(partitions=4, beat_s=0.05)


def member(client, types, handled, **options):
    @client.consumer("g", types=types, **options)
    async def handle(event, context):
        handled.add((event.stream, event.type))

    return handle


async def write(client, era):
    events = {(f"{era}-{number}", kind) for number in range(12) for kind in WIDE}
    for stream, kind in sorted(events, key=lambda event: event[1], reverse=True):
        await client.append(stream, NewEvent.json(kind))
    return events


async def has_filter(client, types):
    return await until_state(client, lambda state: state.filter == GroupFilter(types=types))


def test_a_filter_covers_another_exactly_if_it_passes_all_its_events():
    some = [(), ("A",), ("B",), ("A", "B")]
    filters = [GroupFilter(*fields) for fields in itertools.product(["", "a", "ab", "b"], some, some)]

    def passed(one):
        events = itertools.product(["a", "ab", "b", "c"], "ABC")
        return {
            (stream, kind)
            for stream, kind in events
            if stream.startswith(one.prefix) and one.matches_type(kind)
        }

    for one, other in itertools.product(filters, filter(passed, filters)):
        assert one.covers(other) == (passed(one) >= passed(other)), (one, other)
    both = GroupFilter(prefixes=("a", "b"))
    assert GroupFilter().covers(both)
    assert both.covers(GroupFilter(prefixes=("ab", "b")))
    assert not any(both.covers(other) for other in (GroupFilter(), GroupFilter(prefixes=("a", "c"))))
    assert not GroupFilter("a").covers(both)
    assert GroupFilter(notices=True).covers(GroupFilter())
    assert not GroupFilter().covers(GroupFilter(notices=True))


@pytest.mark.parametrize("order", [(NARROW, WIDE), (WIDE, NARROW)])
async def test_only_the_wider_member_gets_partitions(client, order):
    handled = set()
    members = {types: member(client, types, handled) for types in order}
    async with running(members[order[0]]):
        await caught_up(client)
        async with running(members[order[1]]):
            await has_filter(client, WIDE)
            await until(lambda: len(members[WIDE].partitions) == 4)
            events = await write(client, "both")
            state = await caught_up(client)
            assert (handled, state.members) == (events, (members[WIDE].member,))
            await until(lambda: not consumer.waits_for(members[NARROW]), "the old member is ready")


@pytest.mark.parametrize("has_table", [False, True])
async def test_a_member_that_has_not_noticed_a_wider_filter_skips_nothing(client, monkeypatch, has_table):
    handled, update = set(), FilterCheck.update
    with closing(sqlite3.connect(":memory:")) as db:
        table = SqliteTable(db) if has_table else None

        async def handle(event, context):
            with db:
                if table:
                    table.advance(context)
            handled.add((event.stream, event.type))

        old, new = (client.consumer("g", types=types, table=table)(handle) for types in (NARROW, WIDE))
        async with running(old):
            await caught_up(client)

            async def only_new(self, share):
                return self._member != old.member and await update(self, share)

            monkeypatch.setattr(FilterCheck, "update", only_new)
            async with running(new):
                await until(lambda: new.partitions)
                events = await write(client, "unnoticed")
                await until(lambda: len(handled) > 0)
                monkeypatch.setattr(FilterCheck, "update", update)
                await caught_up(client)
    assert handled == events


async def test_a_group_returns_to_its_earlier_filter_only_on_request(client):
    handled = set()
    for types in (NARROW, WIDE):
        async with running(member(client, types, handled)):
            await has_filter(client, types)
    events = await write(client, "rollback")
    async with running(member(client, NARROW, handled)) as old:
        state = await until_state(client, lambda state: consumer.waits_for(old) and state.failures)
        assert "reset-filter g" in consumer.waits_for(old)
        assert (state.status, state.lag, handled) == ("stopped", len(events), set())
        assert "reset-filter g" in state.last_error
        await client.group("g").reset_filter()
        await has_filter(client, NARROW)
        await caught_up(client)
        await until_state(client, lambda state: not state.failures and not consumer.waits_for(old))
    assert handled == {event for event in events if event[1] in NARROW}


@pytest.mark.parametrize("types", [NARROW, ("Shipped",)])
async def test_a_new_filter_replaces_that_of_a_group_without_members(client, types, caplog):
    async with running(member(client, WIDE, set())):
        await caught_up(client)
    async with running(member(client, types, set())):
        await has_filter(client, types)
        await caught_up(client)
    assert "no longer handled" in caplog.text


async def test_a_conflicting_filter_is_an_error(client):
    async with running(member(client, NARROW, set())):
        await caught_up(client)
        with pytest.raises(InvalidRequest) as refused:
            await asyncio.wait_for(member(client, ("Refunded",), set()).run(), DEADLINE_S)
        assert refused.value.details == {"reason": "filter_conflict"}
        assert (await client.group("g").state()).filter == GroupFilter(types=NARROW)


@pytest.mark.parametrize("change", ["resume", "delete"])
async def test_a_filter_is_widened_in_a_paused_group_and_outlasts_a_change(client, change):
    handled, group = set(), client.group("g")
    async with running(member(client, NARROW, handled)) as old:
        await caught_up(client)
        await group.pause()
        await until(lambda: not old.partitions)
        events = await write(client, "paused")
        async with running(member(client, WIDE, handled)) as new:
            assert (await has_filter(client, WIDE)).paused
            await group.resume()
            await until(lambda: len(new.partitions) == 4)
            if change == "delete":
                await caught_up(client)
                handled.clear()
                await group.delete()
            await until(lambda: handled == events)
