"""`Aggregate.update` with an expected version or a key, and its blocking form."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest

import allsource
from allsource import BlockingRepository, InvalidRequest, NewEvent, OutcomeUnknown, WrongExpectedVersion
from allsource.common.appending.outputs import batch_handler
from allsource.typed import Aggregate, BlockingAggregate, Decision, KeyReused, Snapshots, Typed
from tests.support.snapshots import Sum
from tests.typed.orders import OrderPaid, order_types


@pytest.fixture
def sums(base):
    return Aggregate(Typed(base, order_types()), Sum, Sum.after, schema_version=1, every=2)


def pay(*amounts):
    return lambda _: [OrderPaid(amount) for amount in amounts]


def never(_):
    pytest.fail("it was decided again")


def test_snapshots_is_the_old_name():
    assert Snapshots is Aggregate


async def test_another_version_than_the_expected_one_is_rejected_without_a_decision(sums):
    assert (await sums.update("s", pay(1), expected_version="no_stream")).streams[0].last_version == 1
    for expected in (0, "no_stream", 2):
        with pytest.raises(WrongExpectedVersion) as caught:
            await sums.update("s", never, expected_version=expected)
        assert caught.value.details["actual"] == 1
    await sums.update("s", pay(2), expected_version=1)
    assert await sums.load("s") == (Sum(3), 2)


async def test_a_conflict_is_not_retried_with_an_expected_version(sums):
    async def overtaken(state):
        calls.append(state)
        await sums.update("s", pay(1))
        return OrderPaid(10)

    calls = []
    with pytest.raises(WrongExpectedVersion):
        await sums.update("s", overtaken, expected_version=0)
    assert (len(calls), await sums.load("s")) == (1, (Sum(1), 1))


async def test_a_key_returns_the_first_result_after_later_events_and_snapshots(sums):
    with allsource.context(metadata={"request": 1}, labels=["a"]):
        first = await sums.update("s", pay(1, 2), key="k", expected_version=0)
    for _ in range(5):
        await sums.update("s", pay(1))
    with allsource.context(metadata={"request": 2}):
        again = await sums.update("s", never, key="k", expected_version=0)
    assert (again, again.timestamp_us) == (first._replace(duplicate=True), first.timestamp_us)
    assert not (await sums.update("other", pay(1), key="k")).duplicate
    assert await sums.load("s") == (Sum(8), 7)


@pytest.mark.parametrize("removal", [("erase",), ("truncate", 2), ("delete",)], ids=str)
async def test_a_key_outlasts_the_removal_of_its_events(sums, base, removal):
    first = await sums.update("s", pay(1, 2), key="k")
    await getattr(base, removal[0])("s", *removal[1:])
    again = await sums.update("s", never, key="k")
    assert (again.duplicate, again.streams, again.last_position) == (
        True,
        first.streams,
        first.last_position,
    )


async def test_simultaneous_calls_with_one_key_store_one_decision(sums):
    results = await asyncio.gather(*(sums.update("s", pay(amount), key="k") for amount in range(1, 9)))
    assert {result.streams for result in results} == {results[0].streams}
    assert [result.duplicate for result in results].count(False) == 1
    assert (await sums.load("s")).version == 1


async def test_an_invalid_key_or_a_second_id_is_rejected(sums):
    for key in (b"k", True):
        with pytest.raises(InvalidRequest, match="key"):
            await sums.update("s", never, key=key)
    with pytest.raises(InvalidRequest, match="id"):
        await sums.update("s", lambda _: order_types().to_event(OrderPaid(1), id=uuid4()), key="k")


@pytest.mark.parametrize("stored", [True, False])
async def test_a_key_resolves_an_unknown_outcome(allsource_node, stored):
    async with allsource_node.client(timeout_s=2) as client:
        sums, calls = Aggregate(Typed(client, order_types()), Sum, Sum.after), []

        def decide(state):
            calls.append(state)
            allsource_node.leave_next_append_unknown(stored=stored)
            return Decision(OrderPaid(5), labels=["a"])

        assert (await sums.update("s", decide, key="k")).streams[0].last_version == 1
        assert (len(calls), await sums.load("s")) == (1, (Sum(5), 1))
        if stored:
            with pytest.raises(OutcomeUnknown):
                await sums.update("s", decide, key="other", attempts=1)


@pytest.fixture(params=["client", "repository"])
def store(request, allsource_node):
    is_client = request.param == "client"
    with (
        allsource_node.blocking_client(timeout_s=60)
        if is_client
        else BlockingRepository("memory://") as one
    ):
        yield one


def test_the_blocking_form_decides_in_the_callers_thread(store):
    def double(state):
        assert threading.current_thread().name.startswith("caller")
        return OrderPaid(state.paid + 1)

    def name():
        return {"thread": threading.current_thread().name[:6]}

    sums = BlockingAggregate(store, order_types(), Sum, Sum.after, schema_version=1, every=2, metadata=name)
    with ThreadPoolExecutor(4, "caller") as threads:
        list(threads.map(lambda key: sums.update("s", double, key=key), "abcdabcd"))
    assert sums.load("s") == sums.take("s") == (Sum(15), 4)
    assert [event.metadata_json() for event in store.stream("s")] == [{"thread": "caller"}] * 4
    sums.delete("s")
    assert sums.load("s") == (Sum(), 0)


def test_the_blocking_form_explains_an_async_store_or_function(store, allsource_node):
    with pytest.raises(InvalidRequest, match="BlockingClient"):
        BlockingAggregate(allsource_node.client(), order_types(), Sum, Sum.after)
    with pytest.raises(InvalidRequest, match="plain function"):
        BlockingAggregate(store, order_types(), Sum, Sum.after).update("s", lambda _: asyncio.sleep(0))


async def test_a_key_with_another_fingerprint_is_rejected(sums):
    first = await sums.update("s", pay(1, 2), key="k", fingerprint="1, 2")
    for same in ("1, 2", b"1, 2", None):
        assert await sums.update("s", never, key="k", fingerprint=same) == first._replace(duplicate=True)
    with pytest.raises(KeyReused) as caught:
        await sums.update("s", never, key="k", fingerprint="")
    assert (caught.value.details["version"], await sums.load("s")) == (1, (Sum(3), 2))


async def test_the_key_alone_decides_if_the_first_call_had_no_fingerprint(sums):
    await sums.update("other", pay(1), key="k", fingerprint="a")
    copied = (await sums._events.read_stream("other"))[0].event.metadata_json()
    await sums.update("s", lambda _: Decision(OrderPaid(1), metadata=copied), key="k")
    assert (await sums.update("s", never, key="k", fingerprint="b")).duplicate


@pytest.mark.parametrize("amount", [1, 2])
async def test_a_simultaneous_call_with_another_fingerprint_is_rejected(allsource_node, amount):
    """With the same events, the store takes the second append for a retry."""
    async with allsource_node.client(timeout_s=60) as one, allsource_node.client(timeout_s=60) as other:
        first, second = (Aggregate(Typed(each, order_types()), Sum, Sum.after) for each in (one, other))

        async def overtaken(state):
            await first.update("s", pay(1), key="k", fingerprint="a")
            return OrderPaid(amount)

        with allsource.context(metadata={"user": "ada"}), pytest.raises(KeyReused):
            await second.update("s", overtaken, key="k", fingerprint="b")
        assert await first.load("s") == (Sum(1), 1)


async def test_an_erasure_removes_the_fingerprint_and_leaves_the_key(sums):
    await sums.update("s", pay(1), key="k", fingerprint="a")
    await sums.erase("s")
    assert (await sums.update("s", never, key="k", fingerprint="b")).duplicate


async def test_an_invalid_fingerprint_is_rejected(sums):
    with pytest.raises(InvalidRequest, match="fingerprint"):
        await sums.update("s", never, key="k", fingerprint={"a": 1})
    with pytest.raises(InvalidRequest, match="JSON object"):
        await sums.update("s", lambda _: NewEvent("OrderPaid", b"1", b"[]"), key="k", fingerprint="a")


@pytest.mark.parametrize("key", [None, "k"])
@pytest.mark.parametrize("events", [0, 10])
async def test_a_command_on_a_short_stream_is_one_read_and_one_append_and_a_key_adds_a_lookup(
    allsource_node, key, events
):
    async with allsource_node.client(timeout_s=60) as client:
        orders = Typed(client, order_types())
        for _ in range(events):
            await orders.append("s", OrderPaid(1))
        orders = Typed(calls := Recording(client), order_types())
        await Aggregate(orders, Sum, Sum.after).update("s", pay(1), key=key)
        assert calls.names == ["read_stream", *["lookup"] * bool(key), "append"]


async def test_long_streams_cost_no_read_of_their_beginning(base):
    orders = Typed(calls := Recording(base), order_types())
    sums = Aggregate(orders, Sum, Sum.after, schema_version=1, every=5)
    for stream, events in {"a": 7, "b": 7, "short": 2}.items():
        await orders.append(stream, [OrderPaid(1)] * events)
        await sums.take(stream)
    for stream, paid, reads in [("a", 7, 3), ("b", 7, 2), ("short", 2, 2), ("short", 2, 1)]:
        calls.names.clear()
        assert (await sums.load(stream)).state == Sum(paid)
        assert calls.names.count("read_stream") == reads


class Recording:
    """A store that notes the names of its calls."""

    def __init__(self, store):
        self._store, self.names = store, []

    def __getattr__(self, name):
        method = getattr(self._store, name)

        async def call(*arguments, **options):
            self.names.append(name)
            return await method(*arguments, **options)

        return call


async def test_a_repeated_command_of_a_batch_handler_has_the_same_result(sums):
    with batch_handler():
        first = await sums.update("s", pay(1, 2, 3), key="k")
        assert await sums.update("s", never, key="k") == first._replace(duplicate=True)
