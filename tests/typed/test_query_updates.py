"""`Typed.update` with `last`, `key` and `fingerprint`, on a node and on a database."""

import asyncio
from dataclasses import dataclass

import pytest

from allsource import (
    Condition,
    ConditionFailed,
    InvalidRequest,
    Match,
    NewEvent,
    OutcomeUnknown,
    open_repository,
)
from allsource.typed import BlockingTyped, Decision, EventTypes, KeyReused, Typed, matching_events
from tests.support.server_fixtures import node_or_database
from tests.support.stores import new_store
from tests.typed.orders import OrderPaid, OrderPlaced, order_types

__all__ = ["new_store"]

A, B = Match(["a"]), Match(["b"])


store = node_or_database(partitions=1)


@pytest.fixture
async def orders(store):
    async with store.client(timeout_s=60) as client:
        yield Typed(client, order_types())


async def pay(orders, labels, *amounts):
    await orders.append("{t}old", [OrderPaid(amount) for amount in amounts], labels=list(labels))


async def seen_by(orders, query, **options):
    seen = []
    await orders.update("{t}s", query, seen.extend, **options)
    return [value.amount for value in seen]


def never(_):
    pytest.fail("it was decided again")


async def test_last_passes_the_newest_events_of_each_item_in_order_and_once(orders):
    assert await seen_by(orders, [A, B], last=1) == []
    for labels, amounts in (("b", [1, 2]), ("a", [3, 4]), ("ab", [5]), ("a", [6]), ("c", [7])):
        await pay(orders, labels, *amounts)
    assert await seen_by(orders, [A, B], last=1) == [5, 6]
    assert await seen_by(orders, [A, B, A], last=2) == [2, 5, 6]
    assert await seen_by(orders, [Match(["unused"]), A, B], last=100) == [1, 2, 3, 4, 5, 6]
    assert await seen_by(orders, Match(), last=2) == [6, 7]
    for last in (None, 2):
        with pytest.raises(InvalidRequest):
            await seen_by(orders, [], last=last)
    await orders.append("{t}old", OrderPlaced(1, "EUR"), labels=["a"])
    await orders.base.erase("{t}old", [6])
    assert await seen_by(orders, Match(["a"], ["OrderPaid"]), last=1) == [5]
    for wrong in (0, -1, True, "1"):
        with pytest.raises(InvalidRequest, match="last"):
            await orders.update("{t}s", A, never, last=wrong)


async def test_last_reads_as_many_events_of_a_long_history_as_of_a_short_one(orders):
    read_tag, reads = orders.base.read_tag, []

    async def counting(*arguments, **options):
        reads.append(len((page := await read_tag(*arguments, **options)).events))
        return page

    orders.base.read_tag = counting
    for size in (10, 300):
        await pay(orders, "ab", *range(size))
        assert await seen_by(orders, [A, B], last=2) == [size - 2, size - 1]
    assert reads == [2, 2] * 2


async def test_with_last_a_new_event_of_any_item_is_a_conflict(orders):
    def overtaken_by(label):
        async def decide(_):
            await pay(orders, label, 1)
            return OrderPaid(100)

        return orders.update("{t}s", [A, B], decide, last=1, attempts=1)

    for label in "ab":
        with pytest.raises(ConditionFailed):
            await overtaken_by(label)
    assert await overtaken_by("c")


async def test_with_last_all_items_are_read_as_of_one_moment(orders):
    read_tag = orders.base.read_tag

    async def overtaken(*arguments, **options):
        page = await read_tag(*arguments, **options)
        await pay(orders, "ab", 2)
        return page

    await pay(orders, "ab", 1)
    orders.base.read_tag = overtaken
    assert await seen_by(orders, [A, B], last=1) == [1]


async def test_last_counts_only_the_events_of_a_former_name_that_now_have_the_type():
    @dataclass
    class Paid:
        amount: int

    types = EventTypes()
    types.register("Paid")(Paid)
    types.register("Moved", version=2)(OrderPaid)
    types.upcast("Moved", 1, to=("Paid", 1))(dict)
    async with open_repository("memory://") as repository:
        await repository.append("{t}old", [NewEvent.json("Moved", {"amount": each}) for each in (1, 2, 3)])
        orders = Typed(repository, types)
        await pay(orders, "", *range(10, 20))
        assert await seen_by(orders, Match(types=["Paid"]), last=2) == [2, 3]


async def test_a_read_of_many_events_warns_once_and_names_the_option(orders, monkeypatch, caplog):
    monkeypatch.setattr(matching_events, "MANY_EVENTS", 3)
    await pay(orders, "a", 1, 2, 3)
    await seen_by(orders, A)
    await pay(orders, "a", 4)
    await seen_by(orders, A, last=4)
    assert "last=" not in caplog.text
    for _ in range(2):
        assert await seen_by(Typed(orders.base, orders.types), A) == [1, 2, 3, 4]
    assert caplog.text.count("last=N") == 1


async def test_calls_with_one_key_store_one_decision(orders):
    def decide(_):
        return Decision([OrderPaid(1), OrderPaid(2)], labels=["a"])

    results = await asyncio.gather(
        *[orders.update("{t}s", A, decide, key="k", fingerprint="body") for _ in range(4)]
    )
    await orders.base.append("{t}other", NewEvent.json("Unknown"), labels=["a"])
    results.append(await orders.update("{t}s", A, never, key="k", last=1))
    assert sorted(result.duplicate for result in results) == [False] + [True] * 4
    assert {result.streams for result in results} == {results[0].streams}
    with pytest.raises(KeyReused):
        await orders.update("{t}s", A, never, key="k", fingerprint="another body")
    assert len(await orders.read_stream("{t}s")) == 2


@pytest.mark.parametrize(("is_stored", "amounts"), [(True, [0]), (False, [1])])
async def test_a_key_resolves_an_unknown_outcome_although_the_condition_fails_then(
    orders, is_stored, amounts
):
    append = orders.base.append

    async def unconfirmed(*arguments, **options):
        orders.base.append = append
        if is_stored:
            await append(*arguments, **options)
        await pay(orders, "a", 9)
        raise OutcomeUnknown("no response")

    orders.base.append = unconfirmed
    await orders.update("{t}s", A, lambda paid: Decision(OrderPaid(len(paid)), labels=["a"]), key="k")
    assert [value.amount for value, _ in await orders.read_stream("{t}s")] == amounts


def test_a_blocking_update_takes_the_same_options(store):
    def add(newest):
        return Decision(OrderPaid(sum(value.amount for value in newest)), labels=["a"])

    with store.blocking_client(timeout_s=60) as client:
        orders = BlockingTyped(client, order_types())
        orders.append("{t}old", [OrderPaid(1), OrderPaid(2)], labels=["a"])
        orders.append("{t}old", [OrderPaid(10), OrderPaid(20)], labels=["b"])
        orders.update("{t}s", [A, B], add, last=1, key="k", fingerprint="body")
        assert orders.update("{t}s", [A, B], never, last=1, key="k").duplicate
        with pytest.raises(KeyReused):
            orders.update("{t}s", A, never, key="k", fingerprint="another body")
        assert [value for value, _ in orders.read_stream("{t}s")] == [OrderPaid(22)]


async def test_a_condition_may_name_an_unregistered_type_that_is_appended():
    async with open_repository("memory://") as events:
        orders, once = Typed(events, order_types()), Condition([Match(types=["Audited"])])
        await orders.append("{t}s", NewEvent.json("Audited"), fail_if=once)
        with pytest.raises(ConditionFailed):
            await orders.append("{t}s", NewEvent.json("Audited"), fail_if=once)
        with pytest.raises(InvalidRequest, match="Audited"):
            await orders.append("{t}s", OrderPaid(1), fail_if=once)
