"""`allsource.context`, `Typed(metadata=)` and `causation`: what they add, and that retries stay retries."""

import asyncio
import sqlite3
from contextlib import ExitStack, closing, nullcontext
from contextvars import copy_context
from datetime import timedelta
from itertools import count
from uuid import UUID, uuid5

import pytest

import allsource
from allsource import EventBatch, EventIdConflict, InvalidRequest, NewEvent, Rejected, StreamAppend, Timer
from allsource.node.admission.grants import Grant
from allsource.outbox import Outbox, Relay
from allsource.testing.node import MemoryNode
from allsource.typed import Aggregate, Typed
from tests.node.users import listed, token_of, write_users
from tests.support.snapshots import Sum
from tests.typed.orders import OrderPaid, order_types

LATER = timedelta(days=1)


async def added(base, stream="s"):
    return [(event.metadata, event.labels) async for event in base.stream(stream)]


async def test_events_and_timers_get_the_context(base):
    timer = Timer("t", LATER, NewEvent.json("Due"), ["own"])
    with allsource.context(metadata={"actor": "ada", "n": 1}, labels=["a"]):
        with allsource.context(metadata={"n": 2}, labels=["b"]):
            await asyncio.create_task(base.append("s", NewEvent.json("T"), timers=[timer]))
        await base.append_many(
            [StreamAppend("s", NewEvent("T", b"1", b'{ "n" : 1.50 }'), labels=["c", "a"])]
        )
        await base.append("s", NewEvent("T", b"1", b"\xff"))
        await base.append("bulk", EventBatch(["T"] * 3000, [b"1"] * 3000))
    await base.append("s", NewEvent.json("T"))
    assert await added(base) == [
        (b'{"actor":"ada","n":2}', ("a", "b")),
        (b'{ "n" : 1.50 ,"actor":"ada"}', ("c", "a")),
        (b"\xff", ("a",)),
        (b"", ()),
    ]
    assert await added(base, "bulk") == [(b'{"actor":"ada","n":1}', ("a",))] * 3000
    (pending,) = await base.timers("s")
    assert (pending.event.metadata, pending.labels) == (b'{"actor":"ada","n":2}', ("own", "a", "b"))


async def test_a_retry_may_have_another_context_but_no_other_content(base):
    events = [NewEvent.json("T", number, {"own": 1}) for number in range(3)]
    with allsource.context(metadata={"request": 1}, labels=["a"]):
        first = await base.append("s", events, labels=["own"])
    with allsource.context(metadata={"request": 2}, labels=["b"]):
        assert await base.append("s", events, labels=["own"]) == first._replace(duplicate=True)
        other = [events[0]._replace(metadata=b'{"own":2}'), *events[1:]]
        assert (await base.append("s", other, labels=["other"])).duplicate
        for change in [{"data": b"9"}, {"type": "U"}]:
            with pytest.raises(EventIdConflict):
                await base.append("s", [events[0]._replace(**change), *events[1:]], labels=["own"])
    assert len(await added(base)) == 3


async def test_a_writer_that_may_not_read_repeats_an_append_that_had_no_context(tmp_path):
    users = write_users(tmp_path / "users.yaml", listed("w", [Grant(frozenset(["append"]))]))
    with MemoryNode(users_file=users) as node:
        async with allsource.Client(node.address, secret=token_of("w").text, timeout_s=60) as client:
            await client.append("s", event := NewEvent.json("T"))
            with allsource.context(metadata={"n": 1}, labels=["a"]):
                assert (await client.append("s", event)).duplicate


async def test_deletions_and_snapshots_get_no_context(base):
    sums = Aggregate(Typed(base, order_types()), Sum, Sum.after, schema_version=1)
    with allsource.context(metadata={"actor": "ada"}, labels=["a"]):
        await sums.update("s", lambda _: [OrderPaid(1), OrderPaid(2)])
        await sums.take("s")
        assert [event.stream async for event in base.find(["a"])] == ["s", "s"]
        assert (await base.erase_by_label(["a"])).events == 2


@pytest.mark.parametrize(
    "options",
    [
        {"metadata": [1]},
        {"metadata": {"a": object()}},
        {"metadata": {"schema_version": 2}},
        {"labels": "a"},
    ],
)
def test_an_invalid_context_is_rejected_before_its_block(options):
    with pytest.raises(InvalidRequest):
        allsource.context(**options)


async def test_the_metadata_of_typed_reaches_every_event_and_may_change_in_a_retry(base):
    numbers, types = count(), order_types()
    orders = Typed(base, types, metadata=lambda: {"n": next(numbers)})
    event = types.to_event(OrderPaid(1), {"own": 1})
    await orders.append("s", event, timers=[Timer("t", LATER, types.to_event(OrderPaid(2)))])
    assert (await orders.append("s", event)).duplicate
    await orders.append("s", OrderPaid(3), metadata={"n": "given"})
    assert await added(base) == [(b'{"own":1,"n":0}', ()), (b'{"n":"given"}', ())]
    assert (await base.timers("s"))[0].event.metadata == b'{"n":0}'


async def test_an_outbox_row_has_the_context_of_its_writer_and_not_of_the_relay(allsource_node, tmp_path):
    with closing(sqlite3.connect(path := tmp_path / "db")) as connection, connection:
        Outbox().create(connection)
        with allsource.context(metadata={"actor": "ada"}, labels=["a"]):
            Outbox().append(connection, "s", NewEvent.json("T"))
    async with allsource_node.client(timeout_s=60) as client:
        with allsource.context(metadata={"relay": 1}):
            await Relay(client, f"sqlite:///{path}", once=True).run()
        assert await added(client) == [(b'{"actor":"ada"}', ("a",))]


async def test_an_outbox_row_is_a_retry_in_any_context_but_not_with_other_data(allsource_node, tmp_path):
    event = NewEvent.json("T", 1, {"own": 1})
    with closing(sqlite3.connect(path := tmp_path / "db")) as connection, connection:
        Outbox().create(connection)
        for number, each in enumerate([event, event, NewEvent.json("Later"), event._replace(data=b"2")]):
            with allsource.context(metadata={"request": number}, labels=[str(number)]):
                Outbox().append(connection, "s", each)
    async with allsource_node.client(timeout_s=60) as client:
        with pytest.raises(Rejected, match="event_id_conflict"):
            await Relay(client, f"sqlite:///{path}", once=True).run()
        assert await added(client) == [(b'{"own":1,"request":0}', ("0",)), (b'{"request":2}', ("2",))]
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("SELECT id FROM allsource_outbox").fetchall() == [(4,)]


async def test_a_context_that_does_not_inherit_ignores_the_outer_one(base):
    with allsource.context(metadata={"actor": "ada"}, labels=["ada"]):
        with allsource.context(labels=["bob"], inherit=False):
            await base.append("s", NewEvent.json("T"))
        await base.append("s", NewEvent.json("T"))
    assert await added(base) == [(b"", ("bob",)), (b'{"actor":"ada"}', ("ada",))]


@pytest.mark.parametrize("metadata", [None, lambda: {"n": 1}])
async def test_a_task_that_outlives_its_block_must_choose(base, metadata):
    orders = Typed(base, order_types(), metadata=metadata)

    async def append(*blocks):
        with ExitStack() as stack:
            for options in blocks:
                stack.enter_context(allsource.context(**options))
            await orders.append("s", OrderPaid(1))
        return (await added(base))[-1][1]

    def after_the_block(*blocks):
        with allsource.context(labels=["ada"]):
            return asyncio.create_task(append(*blocks))

    step = {"metadata": {"step": 1}}
    for blocks in ([], [step], [step, step]):
        with pytest.raises(InvalidRequest) as refused:
            await after_the_block(*blocks)
        assert refused.value.details["reason"] == "context_ended"
    assert not await base.list_streams()
    assert await after_the_block({"inherit": True}) == ("ada",)
    assert await after_the_block(step, {"inherit": True}, step) == ("ada",)
    assert await after_the_block({"inherit": False}) == ()
    assert await after_the_block(step, {"labels": ["bob"]}) == ("bob",)


async def test_an_inner_block_does_not_keep_an_outer_one_alive(base):
    with allsource.context(metadata={"actor": "ada"}):
        (inner := copy_context()).run(allsource.context(labels=["bob"]).__enter__)
        with allsource.context():
            empty = copy_context()
        await asyncio.create_task(base.append("s", NewEvent.json("T")), context=empty)
    with pytest.raises(InvalidRequest, match="has ended"):
        await asyncio.create_task(base.append("s", NewEvent.json("T")), context=inner)


def test_an_outbox_row_gets_nothing_from_an_ended_block():
    with closing(sqlite3.connect(":memory:")) as connection, connection:
        Outbox().create(connection)
        with allsource.context(labels=["ada"]):
            ended = copy_context()
        with pytest.raises(InvalidRequest, match="has ended"):
            ended.run(Outbox().append, connection, "s", NewEvent.json("T"))


async def test_a_handler_gets_nothing_from_the_ended_block_that_started_its_consumer(allsource_node):
    async with allsource_node.client(timeout_s=60, causation=True) as client:
        await client.append("s", NewEvent.json("Cause"))
        outcome = asyncio.Future()

        @client.consumer("g", types=["Cause"])
        async def handle(*_):
            try:
                outcome.set_result(await client.append("effect", NewEvent.json("T")))
            except InvalidRequest as error:
                outcome.set_result(error.details["reason"])

        with allsource.context(labels=["ada"]):
            running = asyncio.create_task(handle.run())
        try:
            assert await asyncio.wait_for(outcome, 60) == "context_ended"
        finally:
            handle.stop()
            await running


def test_a_blocking_client_passes_the_context_on(allsource_node):
    with allsource_node.blocking_client(timeout_s=60) as client:
        with allsource.context(labels=["a"]):
            client.append("s", NewEvent.json("T"))
        client.append("s", NewEvent.json("T"))
        assert [event.labels for event in client.stream("s")] == [("a",), ()]


async def react(node, group, to, *, times=1, batch=0, metadata=None, **options):
    """Let a new group append an effect, and set a timer, for this many events of a type."""
    async with node.client(timeout_s=60, **options) as client:
        results = []

        @client.consumer(group, types=[to], batch=batch)
        async def handle(given, _):
            causes = given if batch else [given]
            effects = [NewEvent.json(f"{to}+", id=uuid5(each.uuid, "effect")) for each in causes]
            timers = [] if batch else [Timer("t", LATER, NewEvent.json("Due", id=uuid5(given.uuid, "due")))]
            with allsource.context(metadata=metadata) if metadata else nullcontext():
                results.extend([await client.append(f"{to}+", effects, timers=timers)] * len(causes))
            if len(results) == times:
                handle.stop()

        await handle.run()
    return results


@pytest.mark.parametrize("correlation", [None, "request-7", 7, "x" * 200])
async def test_a_handler_records_its_cause_and_passes_the_correlation_on(allsource_node, correlation):
    async with allsource_node.client(timeout_s=60) as client:
        await client.append("A", NewEvent.json("A", None, {"correlation_id": correlation}))
        await react(allsource_node, "one", "A", causation=True)
        await react(allsource_node, "two", "A+", causation=True)
        first, second, third = [(await client.read_stream(name)).events[0] for name in ("A", "A+", "A++")]
        (timer,) = await client.timers("A++")
    wanted = "request-7" if correlation == "request-7" else str(first.uuid)
    for cause, effect in [(first, second), (second, third)]:
        assert effect.labels == (f"correlation:{wanted}",)
        assert effect.metadata_json() == {
            "causation_id": str(cause.uuid),
            "causation_stream": cause.stream,
            "causation_version": 1,
            "correlation_id": wanted,
        }
    assert (timer.event.metadata, timer.labels) == (third.metadata, third.labels)


async def test_a_handler_that_passes_the_metadata_on_still_records_its_own_cause(allsource_node):
    copied = {"actor": "ada", "causation_id": "earlier", "causation_stream": "B", "causation_version": 7}
    async with allsource_node.client(timeout_s=60) as client:
        await client.append("A", cause := NewEvent.json("A", None, copied))
        await react(allsource_node, "g", "A", metadata=copied, causation=True)
        (effect,) = (await client.read_stream("A+")).events
    assert [effect.metadata_json()[key] for key in copied] == ["ada", str(UUID(bytes=cause.id)), "A", 1]


@pytest.mark.parametrize("first", [False, True], ids=["turned on", "turned off"])
async def test_a_redelivery_stores_nothing_twice_if_causation_has_changed(allsource_node, first):
    async with allsource_node.client(timeout_s=60) as client:
        await client.append("A", NewEvent.json("A"))
        await react(allsource_node, "g", "A", causation=first)
        await client.append("A+", [], cancel_timers=["t"])
        await client.group("g").reset("beginning")
        (again,) = await react(allsource_node, "g", "A", causation=not first)
        assert (again.duplicate, len(await added(client, "A+")), await client.timers("A+")) == (True, 1, [])


async def test_a_timer_without_events_is_not_set_again_once_causation_is_on(allsource_node):
    async def deliver(*, causation):
        async with allsource_node.client(timeout_s=60, causation=causation) as client:

            @client.consumer("g", types=["A"])
            async def handle(event, _):
                due = NewEvent.json("Due", id=uuid5(event.uuid, "due"))
                await client.append("s", [], timers=[Timer("t", LATER, due)])
                handle.stop()

            await handle.run()

    async with allsource_node.client(timeout_s=60) as client:
        await client.append("A", NewEvent.json("A"))
        await deliver(causation=False)
        await client.append("s", [], cancel_timers=["t"])
        await client.group("g").reset("beginning")
        await deliver(causation=True)
        assert await client.timers("s") == []
        await client.append("A", NewEvent.json("A"))
        await deliver(causation=True)
        assert len(await client.timers("s")) == 1


async def test_a_batch_has_no_cause_and_may_come_again_in_another_context(allsource_node):
    async with allsource_node.client(timeout_s=60) as client:
        await client.append("A", [NewEvent.json("A") for _ in range(3)])
        await react(allsource_node, "one", "A", times=3, batch=2, metadata={"n": 1}, causation=True)
        await client.append("A", [NewEvent.json("A") for _ in range(2)])
        await react(allsource_node, "two", "A", times=5, batch=5, metadata={"n": 2}, causation=True)
        assert await added(client, "A+") == [(b'{"n":1}', ())] * 3 + [(b'{"n":2}', ())] * 2
