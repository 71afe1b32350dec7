"""Filters and queries that name a renamed type."""

import asyncio
import functools
import sqlite3
from contextlib import closing
from dataclasses import dataclass

import pytest

from allsource import Condition, ConditionFailed, InvalidRequest, Match, NewEvent, TooLarge
from allsource.client import Backoff, GroupFilter, SqliteTable
from allsource.client.consuming import consumer
from allsource.typed import EventTypes, Typed
from tests.client.consuming.members import running, until_state
from tests.waiting import until

STREAM = "seats-{show}"


@dataclass(frozen=True)
class Reserved:
    seat: int


@dataclass(frozen=True)
class Freed:
    seat: int


def seat_types(types=None):
    """Booked became Taken, and then Reserved. The two versions of Changed became different types."""
    types = types or EventTypes()
    types.register("Reserved")(Reserved)
    types.register("Freed")(Freed)
    types.upcast("Booked", 1, to=("Taken", 1))(dict)
    types.upcast("Taken", 1, to=("Reserved", 1))(dict)
    types.upcast("Changed", 1, to=("Reserved", 1))(dict)
    types.upcast("Changed", 2, to=("Freed", 1))(dict)
    return types


def event(type_, seat, version=1):
    return NewEvent.json(type_, {"seat": seat}, {"schema_version": version})


def history():
    stored = [("Booked", 1), ("Taken", 2), ("Changed", 3), ("Reserved", 4), ("Freed", 5), ("Changed", 6, 2)]
    return [event(*each) for each in stored]


RESERVED = [Reserved(seat) for seat in (1, 2, 3, 4)]


@pytest.fixture
async def client(allsource_node, monkeypatch):
    monkeypatch.setattr(consumer, "BEAT_S", 0.05)
    async with allsource_node.client(timeout_s=60) as client:
        yield client


def member(client, types, seats, /, **options):
    @client.consumer("g", **options)
    @types.handler
    async def note(given, context):
        seats.extend(each.value.seat for each in (given if options.get("batch") else [given]))

    return note


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"types": ["Reserved"]}, [1, 2, 3, 4]),
        ({"types": ["Freed"], "batch": 10, "ordered": True}, [5, 6]),
        ({"types": ["Taken"], "not_types": ["Reserved"]}, [1, 2]),
        ({"types": ["Reserved", "Changed"]}, [1, 2, 3, 4, 6]),
        ({"not_types": ["Reserved"]}, [5, 6]),
        ({"types": ["Reserved"], "not_types": ["Taken"]}, [3, 4]),
        ({"types": ["Booked"], "not_types": ["Reserved"]}, [1]),
    ],
)
async def test_a_consumers_filter_applies_to_former_names(allsource_node, client, options, expected):
    await client.append(STREAM, history())
    seats = []
    async with allsource_node.working(member(client, seat_types(), seats, **options)) as app:
        await app.settle()
    assert seats == expected


def test_a_decorated_blocking_handler_gets_types_that_are_registered_after_it(allsource_node):
    types, values = EventTypes(), []

    def logged(handler):
        return functools.wraps(handler)(lambda *arguments: handler(*arguments))

    with allsource_node.blocking_client(timeout_s=60) as client:

        @client.consumer("g", types=["Reserved"], batch=10)
        @logged
        @types.handler
        def note(batch, context):
            values.extend(each.value for each in batch)
            if Reserved(4) in values:
                note.stop()

        seat_types(types)
        client.append(STREAM, history())
        note.run()
    assert values == RESERVED


async def test_a_group_without_the_former_names_is_widened_only_if_it_accepts_the_gap(client):
    old_seats, seats = [], []

    @client.consumer("g", types=["Reserved"])
    async def old(event, context):  # it has the filter that a typed handler had in release 0.6
        old_seats.append(event.json()["seat"])

    await client.append(STREAM, history())
    async with running(old):
        await client.group("g").caught_up()
        with pytest.raises(InvalidRequest) as refused:
            await member(client, seat_types(), seats, types=["Reserved"]).run()
        assert refused.value.details["reason"] == "filter_gap"
        async with running(member(client, seat_types(), seats, types=["Reserved"], start="end")):
            await until_state(client, lambda state: "Taken" in state.filter.types)
            await until(lambda: not old.partitions)
            await client.append(STREAM, [event("Taken", 7), event("Reserved", 8)])
            await client.group("g").caught_up()
    assert (old_seats, seats[-2:]) == ([4], [7, 8])


async def test_not_types_leaves_the_stored_filter_as_it_is(client):
    async with running(member(client, seat_types(), [], not_types=["Reserved"])):
        state = await until_state(client, lambda state: state.filter is not None)
    assert state.filter == GroupFilter(not_types=("Reserved",))


async def test_a_rebuild_gets_the_former_names(client, tmp_path):
    seats = []
    await client.append(STREAM, history())
    with closing(sqlite3.connect(tmp_path / "seats.db", check_same_thread=False)) as connection:
        table = SqliteTable(connection)

        async def note(recorded, context):
            with connection:
                table.advance(context)
            seats.append(recorded)

        declare = client.consumer("g", types=["Reserved"], table=table)
        async with running(declare(note)):
            await client.group("g").caught_up()
        typed = declare(seat_types().handler(note))
        await typed.rebuild(lambda _: seats.clear())
        assert "Taken" in (await client.group("g").state()).filter.types  # so no wait passes over it
        async with running(typed):
            await client.group("g").caught_up()
    assert [each.value for each in seats] == RESERVED


async def test_an_unknown_version_of_a_former_name_is_not_passed_over(client):
    await client.append(STREAM, event("Changed", 1, 3))
    options = {"types": ["Freed"], "retry": Backoff(1), "poison": "park"}
    async with running(member(client, seat_types(), [], **options)):
        await until_state(client, lambda state: any(each.parked for each in state.partitions))
    assert [parked.stream for parked in await client.group("g").parked()] == [STREAM]


async def test_a_consumer_with_inconsistent_types_does_not_start(client):
    types = EventTypes()
    types.upcast("Taken", 1, to=("Reserved", 1))(dict)
    with pytest.raises(InvalidRequest, match="do not fit together"):
        await asyncio.wait_for(member(client, types, [], types=["Reserved"]).run(), 60)


async def test_an_update_reads_the_former_names_and_conflicts_with_them(base):
    seats, seen = Typed(base, seat_types()), []
    await base.append(STREAM, history(), labels=["row-1"])
    await base.append(STREAM, event("Taken", 9), labels=["row-2"])

    async def decide(values):
        seen.append(values)
        if len(seen) == 1:
            await base.append(STREAM, event("Taken", 7), labels=["row-1"])
        return Reserved(8)

    await seats.update(STREAM, [Match(["row-1"], ["Reserved"]), Match(["row-2"], ["Freed"])], decide)
    assert seen == [RESERVED, [*RESERVED, Reserved(7)]]


async def test_a_condition_fails_for_a_former_name(base):
    seats = Typed(base, seat_types())
    await base.append(STREAM, event("Booked", 1), labels=["seat-1"])
    taken = Condition(Match(["seat-1"], ["Reserved"]))
    with pytest.raises(ConditionFailed):
        await seats.append(STREAM, Reserved(1), fail_if=taken)
    with pytest.raises(ConditionFailed):
        await seats.append_many(
            [(STREAM, Reserved(1), "any"), ("b-{show}", Freed(2), "any")], fail_if=taken
        )
    await seats.append(STREAM, Freed(1), fail_if=Condition(Match(["seat-1"], ["Freed"])))
    assert len(await seats.read_stream(STREAM)) == 2


async def test_former_names_may_exceed_the_types_of_one_item(base):
    types, others = seat_types(), [f"Other{number}" for number in range(255)]
    for name in others:
        types.upcast(name, 1, to=("Freed", 1))(dict)
    seats = Typed(base, types)
    await base.append(STREAM, event("Taken", 1))
    full = Match(types=["Reserved", "Freed", *others[1:]])
    with pytest.raises(ConditionFailed):
        await seats.append(STREAM, Reserved(1), fail_if=Condition(full))
    with pytest.raises(TooLarge, match="former names"):
        await seats.append(STREAM, Reserved(1), fail_if=Condition([full] * 33))


async def test_a_former_name_without_its_current_one_is_rejected(client):
    seats, seen = Typed(client, seat_types()), []
    await client.append(STREAM, history())
    with pytest.raises(InvalidRequest, match="'Reserved'"):
        await seats.update(STREAM, Match(types=["Booked"]), seen.append)
    with pytest.raises(InvalidRequest, match="'Reserved'"):
        member(client, seats.types, [], types=["Booked"])
    await seats.update(STREAM, Match(types=seats.types.event_types(Freed)), lambda _: None)
    await seats.update(STREAM, [Match(types=["Booked"]), Match(types=["Reserved"])], seen.append)
    assert seen == [RESERVED]


async def test_a_reader_of_one_class_gets_no_other_version_of_its_former_name(base):
    seats, freed = Typed(base, seat_types()), [Freed(5), Freed(6)]
    await base.append(STREAM, history(), labels=["row-1"])
    assert [each.value async for each in seats.find(Freed, labels=["row-1"])] == freed
    async with seats.subscribe(Freed) as subscription:
        events = aiter(subscription)
        assert [(await anext(events)).value for _ in freed] == freed
        await events.aclose()
    values = []
    async with asyncio.timeout(60), seats.subscribe(Reserved, stream=STREAM) as subscription:
        async for batch in subscription.batches():
            values += [each.value for each in batch.events]
            if batch.caught_up:
                break
    assert values == RESERVED
