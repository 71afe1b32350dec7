"""A command that changes nothing, or only timers, uses up its key (rule 153), in every kind of store."""

from contextlib import AsyncExitStack
from datetime import timedelta
from uuid import uuid4

import pytest

from allsource import (
    BlockingRepository,
    InvalidRequest,
    Match,
    OutcomeUnknown,
    Timer,
    UpgradeRequired,
    context,
    open_repository,
)
from allsource.client.client import send_append, timer_pages
from allsource.cluster.protocol.requests import AppendRequest, ReadTimers
from allsource.storage.model.appends.append import append_part
from allsource.storage.model.command_keys import (
    COMMANDS_MAX,
    NO_FINGERPRINT,
    ROW_BYTES,
    CommandKeys,
    rows_in,
)
from allsource.storage.model.partition import partition_of
from allsource.typed import Aggregate, BlockingAggregate, Decision, KeyReused, Typed
from tests.support.snapshots import Sum
from tests.support.stores import Database
from tests.typed.orders import OrderPaid, order_types

STREAM = "order-{t}"
FEE = Timer("fee", timedelta(days=30), OrderPaid(100))
only_embedded = pytest.mark.parametrize("store", ["embedded"], indirect=True)
only_node = pytest.mark.parametrize("store", ["node"], indirect=True)


@pytest.fixture(params=["node", "embedded", pytest.param("database", marks=pytest.mark.postgres)])
async def store(request):
    async with AsyncExitStack() as stack:
        if request.param == "node":
            opened = request.getfixturevalue("allsource_node").client(timeout_s=60)
        elif request.param == "database":
            opened = Database(request.getfixturevalue("postgres_url")).client()
        else:
            opened = open_repository("memory://")
        yield await stack.enter_async_context(opened)


@pytest.fixture
def orders(store):
    return Typed(store, order_types())


@pytest.fixture(params=["aggregate", "query"])
def update(request, orders):
    sums = Aggregate(orders, Sum, Sum.after, on_deleted="skip")
    if request.param == "aggregate":
        return lambda decide, **options: sums.update(STREAM, decide, **options)
    return lambda decide, **options: orders.update(STREAM, Match(), decide, **options)


def nothing(_):
    return None


def never(_):
    pytest.fail("it was decided again")


async def pending(store):
    return [timer.name for timer in await store.timers(STREAM)]


async def test_a_retry_after_another_command_has_no_effect_and_leaves_no_event(store, update):
    assert await update(nothing, key="k", fingerprint="a") is None
    assert await store.list_streams() == []
    paid = await update(lambda _: OrderPaid(1), key="other")
    assert (paid.streams[0].first_version, paid.first_position, paid.tag_number) == (1, 1, 1)
    for same in ("a", None):
        assert await update(never, key="k", fingerprint=same) is None
    with pytest.raises(KeyReused):
        await update(never, key="k", fingerprint="b")


async def test_a_retry_repeats_no_change_of_timers(store, update):
    with context(metadata={"request": 1}):
        assert not (await update(lambda _: Decision([], timers=[FEE]), key="set")).duplicate
    assert await pending(store) == ["fee"]
    await update(lambda _: Decision([], clear_timers=["fee"]), key="clear")
    assert (await update(never, key="set")).duplicate
    assert await pending(store) == []
    await update(lambda _: Decision([], timers=[FEE]))
    assert (await update(never, key="clear")).duplicate
    assert await pending(store) == ["fee"]


@pytest.mark.parametrize("stale", [None, Decision([], timers=[FEE])], ids=["nothing", "timer"])
async def test_a_decision_on_an_outdated_state_stores_neither_its_key_nor_its_timers(
    store, orders, update, stale
):
    decisions = [stale, OrderPaid(2)]

    async def overtaken(_):
        if len(decisions) == 2:
            await orders.append(STREAM, OrderPaid(1))
        return decisions.pop(0)

    assert (await update(overtaken, key="k")).streams[0].first_version == 2
    assert await pending(store) == []


async def test_of_simultaneous_calls_one_changes_the_timers(store):
    first, second = (Aggregate(Typed(Relay(store), order_types()), Sum, Sum.after) for _ in range(2))

    def overtaken_by(key):
        async def decide(_):
            await first.update(STREAM, lambda _: Decision([], timers=[FEE]), key=key, fingerprint="a")
            await first.update(STREAM, lambda _: Decision([], cancel_timers=["fee"]))
            return Decision([], timers=[FEE])

        return decide

    assert (await second.update(STREAM, overtaken_by("k"), key="k", fingerprint="a")).duplicate
    with pytest.raises(KeyReused):
        await second.update(STREAM, overtaken_by("other"), key="other", fingerprint="b")
    assert await pending(store) == []


class Relay:
    """The store as another process has it: its commands do not wait for those of this one."""

    def __init__(self, store):
        self._store = store

    def __getattr__(self, name):
        return getattr(self._store, name)


async def test_a_removal_takes_the_fingerprints_and_leaves_the_keys(store, orders):
    sums = Aggregate(orders, Sum, Sum.after)
    removals = [
        store.erase,
        store.delete,
        lambda stream: store.erase(stream, [1]),
        lambda _: store.erase_by_label(["customer:7"]),
    ]
    for number, remove in enumerate(removals):
        await orders.append(stream := f"order-{number}", OrderPaid(1), labels=["customer:7"])
        await sums.update(stream, nothing, key="k", fingerprint="ada@example.com")
        await remove(stream)
        assert await sums.update(stream, never, key="k", fingerprint="another") is None


@only_embedded
async def test_a_stream_remembers_its_last_commands(orders):
    sums, decided = Aggregate(orders, Sum, Sum.after), []
    for key in range(COMMANDS_MAX + 1):
        await sums.update(STREAM, nothing, key=key)
    await sums.update(STREAM, never, key=1)
    await sums.update(STREAM, decided.append, key=0)
    assert len(decided) == 1


@only_embedded
async def test_a_rejected_command_does_not_use_up_its_key(update):
    with pytest.raises(ZeroDivisionError):
        await update(lambda _: 1 / 0, key="k")
    assert not (await update(lambda _: OrderPaid(1), key="k")).duplicate


@only_embedded
async def test_an_absent_key_may_have_a_fingerprint(update):
    for version, key in enumerate([None, None, "", ""], 1):
        result = await update(lambda _: OrderPaid(1), key=key, fingerprint="a")
        assert result.streams[0].first_version == version
    with pytest.raises(InvalidRequest, match="`key`"):
        await update(never, fingerprint="a")


@only_embedded
async def test_a_number_or_a_uuid_is_the_same_key_as_its_text(update):
    for key in (0, uuid4()):
        await update(lambda _: OrderPaid(1), key=key)
        assert (await update(never, key=str(key))).duplicate


@only_embedded
async def test_a_key_resolves_an_unknown_outcome_of_timers(store, update, monkeypatch):
    async def loses_the_response(*arguments, **options):
        monkeypatch.undo()
        await store.append_many(*arguments, **options)
        await store.append(STREAM, [], cancel_timers=["fee"])
        raise OutcomeUnknown("no response")

    monkeypatch.setattr(store, "append_many", loses_the_response)
    assert (await update(lambda _: Decision([], timers=[FEE]), key="k")).duplicate
    assert await pending(store) == []


@only_embedded
async def test_a_node_that_cannot_store_the_key_refuses_only_a_change_of_timers(store, update, monkeypatch):
    async def too_old(*_, **__):
        raise UpgradeRequired("a node does not know this field", nodes=[])

    monkeypatch.setattr(store, "append_many", too_old)
    assert await update(nothing, key="k") is None
    with pytest.raises(UpgradeRequired):
        await update(lambda _: Decision([], timers=[FEE]), key="k")


@only_node
async def test_an_export_gets_no_fingerprint(store, orders):
    await Aggregate(orders, Sum, Sum.after).update(STREAM, nothing, key="k", fingerprint="a")
    partition = partition_of(STREAM, store._partition_count())
    ((stream, rows),) = (await anext(timer_pages(store, ReadTimers(partition, fired_after=0)))).commands
    assert (stream, [row.fingerprint for row in rows_in(rows)]) == (STREAM, [NO_FINGERPRINT])


@only_node
async def test_malformed_keys_are_rejected(store):
    valid, part = (
        CommandKeys(STREAM, bytes(ROW_BYTES)),
        append_part(STREAM, order_types().to_event(OrderPaid(1)), "any"),
    )
    for request in (
        AppendRequest((), commands=valid._replace(rows=b"")),
        AppendRequest((), commands=valid._replace(rows=bytes(ROW_BYTES + 1))),
        AppendRequest((), commands=valid._replace(stream="$retention")),
        AppendRequest((part,), commands=valid),
    ):
        with pytest.raises(InvalidRequest):
            await send_append(store, request, 60)


def test_a_blocking_command_uses_up_its_key():
    with BlockingRepository("memory://") as store:
        sums = BlockingAggregate(store, order_types(), Sum, Sum.after)
        sums.update(STREAM, nothing, key="k")
        sums.update(STREAM, lambda _: Decision([], timers=[FEE]), key="set")
        sums.update(STREAM, lambda _: OrderPaid(1), key=None, fingerprint="a")
        assert sums.update(STREAM, never, key="k") is None
        assert sums.update(STREAM, never, key="set").duplicate
