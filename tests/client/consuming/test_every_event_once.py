"""With default arguments, a read model gets every event once or stops. Beside each refusal is a correct
use, which needs no argument."""

import asyncio
import functools
import itertools
import sqlite3
from concurrent.futures import Future
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

from allsource.client import (
    Backoff,
    EventsDeleted,
    GroupFilter,
    HandlerFailed,
    InvalidRequest,
    NewEvent,
    SqliteTable,
)
from allsource.client.consuming.filter_gap import FilterGap, reads_of_difference
from allsource.client.consuming.partition_worker import PartitionWorker
from allsource.testing.node import MemoryNode
from tests.client.consuming.members import caught_up, running, until_state
from tests.support.server_fixtures import node_or_database
from tests.support.stores import on_a_node
from tests.typed.orders import order_types
from tests.waiting import DEADLINE_S, until

pytestmark = [pytest.mark.long, pytest.mark.each_value]

NARROW, WIDE = ("Paid",), ("Paid", "Refunded")
STREAMS = [f"order-{number}" for number in range(6)]


node = node_or_database(partitions=2, beat_s=0.05)


class View:
    """A database with a row for each effect."""

    def __init__(self):
        self.db = sqlite3.connect(":memory:", check_same_thread=False)
        self.db.execute("CREATE TABLE seen (type)")
        self.table = SqliteTable(self.db)

    def close(self):
        self.db.close()

    @property
    def counts(self):
        return dict(self.db.execute("SELECT type, count(*) FROM seen GROUP BY type"))

    def clear(self, connection):
        connection.execute("DELETE FROM seen")

    def read_model(self, client, **options):
        @client.read_model("g", table=self.table, clear=self.clear, **options)
        async def add(event, connection):
            connection.execute("INSERT INTO seen VALUES (?)", [event.type])

        return add

    def consumer(self, client, *, advances=True, only=WIDE, **options):
        @client.consumer("g", table=self.table, **options)
        async def add(given, context):
            events = given if isinstance(given, list) else [given]
            if rows := [[event.type] for event in events if event.type in only]:
                with self.db:
                    if advances:
                        self.table.advance(context)
                    self.db.executemany("INSERT INTO seen VALUES (?)", rows)

        return add


@pytest.fixture
def view():
    with closing(View()) as view:
        yield view


async def write(client, *types):
    for stream in STREAMS:
        await client.append(stream, [NewEvent.json(each) for each in types])


async def work(client, member):
    async with running(member):
        await until(lambda: member.partitions)
        await client.group("g").caught_up(timeout_s=DEADLINE_S)


async def refusal(member, kind=HandlerFailed):
    with pytest.raises(kind) as refused:
        await asyncio.wait_for(member.run(), DEADLINE_S)
    return refused.value.details.get("reason")


# -- a wider filter


def test_the_reads_of_a_difference_return_all_of_it():
    some = [(), ("A",), ("A", "B")]
    filters = [GroupFilter(*fields) for fields in itertools.product(["", "a", "ab"], some, some)]
    filters.append(GroupFilter(prefixes=("ab", "b")))
    events = [SimpleNamespace(stream=s, type=t) for s, t in itertools.product(["a", "ab", "b", "c"], "ABC")]
    for own, former in itertools.product(filters, filters):
        reads = [GroupFilter(*read[4:7]) for read in reads_of_difference(0, own, former)]
        found = [event for event in events if any(read.matches(event) for read in reads)]
        added = [event for event in events if own.matches(event) and not former.matches(event)]
        assert all(event in found for event in added), (own, former)
        assert found == added or own.prefix != former.prefix or own.prefixes != former.prefixes


async def test_a_wider_filter_is_refused_until_a_rebuild_also_beside_old_members(client, view):
    await write(client, "Refunded", "Paid")
    new = view.read_model(client, types=WIDE)
    async with running(view.read_model(client, types=NARROW)):
        await caught_up(client)
        for _ in range(2):
            assert await refusal(new, InvalidRequest) == "filter_gap"
        assert (await client.group("g").state()).filter == GroupFilter(types=NARROW)
        await new.rebuild()
        await work(client, new)
    assert view.counts == {"Paid": 6, "Refunded": 6}


@pytest.mark.parametrize("consent", ["start", "reset_filter"])
async def test_a_gap_can_be_accepted(client, view, consent):
    await write(client, "Refunded", "Paid")
    await work(client, view.read_model(client, types=NARROW))
    await write(client, "Refunded")
    if consent == "reset_filter":
        await client.group("g").reset_filter()
    await work(
        client, view.read_model(client, types=WIDE, start="end" if consent == "start" else "beginning")
    )
    assert view.counts == {"Paid": 6, "Refunded": 6}


async def test_workers_add_a_type_that_the_table_has_not_passed(client, view):
    await write(client, "Paid", "Other")
    async with running(view.read_model(client, types=NARROW)):
        await write(client, "Refunded")
        await caught_up(client)
        async with (
            running(view.read_model(client, types=WIDE)),
            running(view.read_model(client, types=WIDE)),
        ):
            await write(client, "Refunded")
            await until(lambda: view.counts == {"Paid": 6, "Refunded": 12})


async def test_a_filter_that_was_narrowed_has_a_gap_until_a_reset(client):
    seen = []

    async def note(event, context):
        seen.append(event.type)

    wide = client.consumer("g", prefix="order-")(note)
    await work(client, wide)
    await write(client, "Paid")
    await work(client, client.consumer("g", prefix="order-1")(note))
    assert await refusal(wide, InvalidRequest) == "filter_gap"
    await client.group("g").reset()
    await work(client, wide)
    assert len(seen) == 1 + len(STREAMS)


async def test_a_gap_that_opens_during_the_change_brings_the_former_filter_back(client, view, monkeypatch):
    find = FilterGap.find

    async def find_and_write(self, former):
        monkeypatch.setattr(FilterGap, "find", find)
        found = await find(self, former)
        await write(client, "Refunded", "Paid")
        await until(lambda: view.counts == {"Paid": 6})
        return found

    async with running(view.read_model(client, types=NARROW)):
        await caught_up(client)
        monkeypatch.setattr(FilterGap, "find", find_and_write)
        assert await refusal(view.read_model(client, types=WIDE), InvalidRequest) == "filter_gap"
        await write(client, "Paid")
        await until(lambda: view.counts == {"Paid": 12})


# -- deleted events


@pytest.mark.parametrize("kind", ["read_model", "consumer"])
async def test_a_new_read_model_needs_consent_to_lack_deleted_events(client, view, kind):
    member = functools.partial(getattr(view, kind), client)
    await write(client, "Paid")
    await client.truncate(STREAMS[0], before=2)
    await refusal(member(on_deleted="raise"), EventsDeleted)
    await work(client, member(on_deleted="skip"))
    await client.group("g").reset_filter()
    await work(client, member())  # it is no longer new
    await member().rebuild(view.clear, on_deleted="skip")
    await work(client, member())
    assert view.counts == {"Paid": 5}


@pytest.mark.parametrize(
    ("options", "counts"), [({"prefix": "order-"}, {"Paid": 6}), ({"start": "end"}, {})]
)
async def test_deleted_events_that_it_would_not_get_need_no_consent(client, view, options, counts):
    await write(client, "Paid")
    await client.append("cart-1", NewEvent.json("Paid"))
    await client.delete("cart-1")
    await work(client, view.read_model(client, **options))
    assert view.counts == counts


async def test_a_wider_prefix_needs_consent_to_lack_deleted_events(client, view):
    await write(client, "Paid")
    await client.append("cart-1", NewEvent.json("Paid"))
    await work(client, view.read_model(client, prefix="order-"))
    for stream in ("cart-1", STREAMS[0]):
        await client.delete(stream)
    assert (
        await refusal(view.read_model(client, prefix=["order-", "cart-"]), InvalidRequest) == "filter_gap"
    )
    await work(client, view.read_model(client, prefix=["order-", "invoice-"]))
    await work(client, view.read_model(client, prefix=["order-", "invoice-", "cart-"], on_deleted="skip"))


@pytest.mark.parametrize("before", [2, 3])
async def test_a_restored_read_model_needs_consent_to_lack_what_was_truncated_since(client, view, before):
    with closing(View()) as restored:
        await write(client, "Paid")
        await work(client, view.read_model(client))
        view.db.backup(restored.db)
        await write(client, "Paid", "Paid")
        await work(client, view.read_model(client))
        await client.truncate(STREAMS[0], before=before)
        for _ in range(2 * (before == 3)):
            await refusal(restored.read_model(client, on_deleted="raise"), EventsDeleted)
        async with running(restored.read_model(client, on_deleted="skip" if before == 3 else None)):
            await until(lambda: restored.counts == {"Paid": 20 - before})


# -- a rebuild


@pytest.mark.parametrize(
    "former", [{"types": WIDE}, {"types": ["Other"]}, {"types": NARROW, "ordered": True}]
)
async def test_a_rebuild_changes_nothing_beside_members_that_would_refuse_it(client, view, former):
    await write(client, "Paid", "Refunded", "Other")
    old, new = view.read_model(client, **former), view.read_model(client, types=NARROW)
    async with running(old):
        await until(lambda: old.partitions)
        await caught_up(client)
        counts = view.counts
        with pytest.raises(InvalidRequest, match="Nothing was changed"):
            await new.rebuild()
        assert view.counts == counts != {}
    await new.rebuild()
    await work(client, new)
    assert view.counts == {"Paid": 6}


async def test_a_rebuild_begins_at_the_time_in_start(client, view):
    await client.append("order-0", [NewEvent.json("Refunded") for _ in "ab"])
    early = await client.truncate("order-0", before=2)
    start = datetime.fromtimestamp(early.timestamp_us / 1e6, UTC) + timedelta(milliseconds=1)
    await until(lambda: datetime.now(UTC) > start)
    await write(client, "Paid")
    member = view.read_model(client, start=start)
    await work(client, member)
    await member.rebuild()
    await work(client, member)
    assert view.counts == {"Paid": 6}


@pytest.mark.parametrize(("before", "is_refused"), [(2, False), (4, True)])
async def test_a_new_read_model_with_a_start_time_needs_only_the_later_events(
    client, view, before, is_refused
):
    early = await client.append("order-0", [NewEvent.json("Refunded") for _ in "ab"])
    start = datetime.fromtimestamp(early.timestamp_us / 1e6, UTC) + timedelta(milliseconds=1)
    await until(lambda: datetime.now(UTC) > start)
    await client.append("order-0", [NewEvent.json("Paid") for _ in "ab"])
    await client.truncate("order-0", before=before)
    member = view.read_model(client, start=start, on_deleted="raise")
    if is_refused:
        with pytest.raises(EventsDeleted):
            await asyncio.wait_for(member.run(), DEADLINE_S)
        assert view.counts == {}
    else:
        await work(client, member)
        await member.rebuild()
        await work(client, member)
        assert view.counts == {"Paid": 2}


# -- a handler without `advance`


@pytest.mark.parametrize("rolls_back", [True, False])
async def test_a_handler_that_does_not_commit_fails(client, view, rolls_back):
    @client.consumer("g", table=view.table, poison="stop", retry=Backoff(attempts=1))
    async def forgetful(event, context):
        view.table.advance(context)
        if rolls_back:
            view.db.rollback()

    await write(client, "Paid")
    with pytest.raises(HandlerFailed, match="has not committed"):
        await asyncio.wait_for(forgetful.run(), DEADLINE_S)
    await work(client, view.consumer(client))
    assert view.counts == {"Paid": 6}


@pytest.mark.parametrize("options", [{}, {"ordered": True, "batch": 4}])
async def test_a_handler_that_never_advances_repeats_nothing_after_a_restart(client, view, options):
    for _ in range(3):
        await write(client, "Paid")
        await work(client, view.consumer(client, advances=False, **options))
    assert view.counts == {"Paid": 18}


async def crash(client, member, monkeypatch):
    """End a run as a kill does, with its attempt unfinished."""

    async def nothing(self):
        pass

    with monkeypatch.context() as patch:
        patch.setattr(PartitionWorker, "_save_final_position", nothing)
        task = asyncio.create_task(member.run())
        await caught_up(client)
        task.cancel()
        await asyncio.wait([task])


async def test_a_crash_during_a_call_stops_a_handler_that_never_advances(client, view, monkeypatch):
    member, move = view.consumer(client, advances=False), view.table._sql_rows.move_past

    async def only_first(group, partition, generation, position):
        if not await view.table.position(group, partition):
            await move(group, partition, generation, position)

    for _ in range(2):  # the member is idle at these crashes
        await write(client, "Paid")
        await crash(client, member, monkeypatch)
    await write(client, "Paid", "Paid")
    monkeypatch.setattr(view.table._sql_rows, "move_past", only_first)
    await crash(client, member, monkeypatch)
    assert await refusal(member) == "never_advanced"
    assert view.counts == {"Paid": 24}


async def test_a_handler_may_omit_advance_for_events_without_an_effect(client, view, monkeypatch):
    member = view.consumer(client)
    await write(client, "Other")
    await work(client, member)
    await client.append(STREAMS[0], NewEvent.json("Paid"))
    await write(client, "Other")
    await crash(client, member, monkeypatch)
    await write(client, "Paid")
    await work(client, member)
    assert view.counts == {"Paid": 7}


# -- positions that are not the group's


@pytest.mark.parametrize("repair", ["rebuild", "rows", "skip"])
async def test_positions_from_before_a_deletion_are_refused(client, view, repair):
    member, group = view.read_model(client), client.group("g")
    await write(client, "Paid")
    await work(client, member)
    await group.delete()
    assert await refusal(member) == "deleted_group"
    await group.reset()
    assert await refusal(member) == "deleted_group"
    if repair == "rebuild":
        await member.rebuild()
    elif repair == "rows":
        view.db.executescript("DELETE FROM seen; DELETE FROM allsource_marks")
    else:
        for partition in range(2):
            await group.skip(partition, await view.table.position("g", partition))
    await work(client, member)
    assert view.counts == {"Paid": 6}


async def test_workers_start_a_deleted_group_at_the_end_with_an_empty_table(client, view):
    await write(client, "Paid")
    await work(client, view.read_model(client))
    await client.group("g").delete()
    view.db.executescript("DELETE FROM seen; DELETE FROM allsource_marks")
    one, other = (view.read_model(client, start="end") for _ in range(2))
    async with running(one), running(other):
        await until(lambda: one.partitions and other.partitions)
        await write(client, "Refunded")
        await until(lambda: view.counts == {"Refunded": 6})


async def test_members_with_different_databases_stop(client, view):
    with closing(View()) as second:
        members = view.read_model(client), second.read_model(client)
        tasks = [asyncio.create_task(member.run()) for member in members]
        await until(lambda: all(member.partitions for member in members))
        await write(client, "Paid")
        await asyncio.wait(tasks, timeout=DEADLINE_S, return_when=asyncio.FIRST_COMPLETED)
        for member in members:
            member.stop()
        errors = await asyncio.gather(*tasks, return_exceptions=True)
    assert "other_database" in {error.details["reason"] for error in errors if error}


# -- work that is returned instead of done


async def coroutine(*arguments):
    pass


def generator(*arguments):
    yield


async def async_generator(*arguments):
    yield


def decorated(function):
    return functools.wraps(function)(lambda *arguments: function(*arguments))


@pytest.mark.parametrize("function", [coroutine, generator, async_generator])
@pytest.mark.parametrize("kind", ["consumer", "typed", "read_model"])
async def test_a_blocking_handler_that_returns_its_work_stops_the_member(view, kind, function):
    handler = order_types().handler(decorated(function)) if kind == "typed" else decorated(function)
    options = {"table": view.table} if kind == "read_model" else {}
    with MemoryNode(partitions=1) as node, node.blocking_client() as client:
        client.append("order-1", NewEvent.json("OrderPaid", {"amount": 1}))
        declare = client.read_model if options else client.consumer
        with pytest.raises(HandlerFailed) as failed:
            await asyncio.to_thread(declare("g", poison="park", **options)(handler).run)
        state = client.group("g").state()
    assert (failed.value.details["reason"], state.lag, state.parked) == ("not_run", 1, 0)


def without_return(function):
    @functools.wraps(function)
    def call(*arguments):
        function(*arguments).close()

    return call


async def listed(*arguments):
    return [None, coroutine()]


UNDONE = {
    "list": lambda *_: [coroutine(), coroutine()],
    "tuple": lambda *_: (1, coroutine()),
    "value": lambda *_: 1,
    "no_return": without_return(coroutine),
    "async_list": listed,
}


@on_a_node
@pytest.mark.parametrize(
    ("name", "options"),
    [
        *((name, None) for name in UNDONE),
        *(("no_return", each) for each in ({}, {"batch": 5})),
        ("async_list", {"handler_timeout_s": 60}),
    ],
)
async def test_a_handler_that_leaves_its_work_undone_stops_the_member(client, view, name, options):
    declare = client.read_model if options is None else client.consumer
    options = {"table": view.table} if options is None else options
    await client.append(STREAMS[0], NewEvent.json("Paid"))
    assert await refusal(declare("g", poison="park", **options)(UNDONE[name])) == "not_run"
    await until_state(client, lambda state: (state.lag, state.parked) == (1, 0))


@pytest.mark.parametrize(
    "options", [{}, {"batch": 5, "ordered": True}, {"concurrency": 2, "handler_timeout_s": 60}, None]
)
async def test_an_async_handler_may_return_a_value_and_not_its_work(client, view, options):
    results = [generator]

    async def handle(event, context):
        return results[0]()

    if options is None:
        member = client.read_model("g", table=view.table, poison="park")(handle)
    else:
        member = client.consumer("g", poison="park", **options)(handle)
    await write(client, "Paid")
    assert await refusal(member) == "not_run"
    await until_state(client, lambda state: (state.lag, state.parked) == (6, 0) and state.failures)
    results[0] = list
    await work(client, member)


class Itself:
    """As the object of an asynchronous ORM."""

    def __await__(self):
        yield from ()
        return self


def returning(make):
    def wrap(work):
        async def handle(*arguments):
            return make(work(*arguments))

        return handle

    return wrap


async def then(work, result):
    await work
    return result


def ended_generator():
    list(made := generator())
    return made


WRAPPERS = {
    "lambda": lambda work: lambda *arguments: work(*arguments),
    "decorator": lambda work: functools.partial(decorated(work)),
    "coroutine": returning(lambda work: work),
    "task": returning(asyncio.create_task),
    "future": returning(lambda work: asyncio.run_coroutine_threadsafe(work, asyncio.get_running_loop())),
    "object": returning(lambda work: then(work, Itself())),
    "ended_generator": returning(lambda work: then(work, ended_generator())),
}


@on_a_node
@pytest.mark.parametrize(
    ("wrapper", "options"),
    [
        *((name, {}) for name in WRAPPERS),
        *(("lambda", each) for each in ({"batch": 5}, {"handler_timeout_s": 60}, None)),
    ],
)
async def test_a_call_lasts_until_its_returned_work_is_done(client, view, wrapper, options):
    calls = []

    async def fail_once(*_):
        await asyncio.sleep(0)
        calls.append(None)
        if len(calls) == 1:
            raise ValueError

    declare = client.read_model if options is None else client.consumer
    options = {"table": view.table} if options is None else options
    await client.append(STREAMS[0], NewEvent.json("Paid"))
    await work(client, declare("g", retry=Backoff(2, 0.001), **options)(WRAPPERS[wrapper](fail_once)))
    assert len(calls) == 2


def test_a_blocking_call_fails_with_the_future_that_it_returns():
    failed = Future()
    failed.set_exception(ValueError())
    with MemoryNode(partitions=1) as node, node.blocking_client() as client:
        client.append("order-1", NewEvent.json("Paid"))
        member = client.consumer("g", poison="stop", retry=Backoff(1))(lambda *_: member.stop() or failed)
        with suppress(HandlerFailed):
            member.run()
        assert client.group("g").state().lag == 1


@pytest.mark.parametrize(
    ("clear", "is_declared"),
    [
        *((each, True) for each in (generator, UNDONE["list"], UNDONE["no_return"])),
        *((each, False) for each in (generator, decorated(coroutine))),
    ],
)
async def test_a_clear_that_returns_its_work_changes_nothing(client, view, clear, is_declared):
    if is_declared:
        view.clear = clear
    member = view.read_model(client)
    await write(client, "Paid")
    await work(client, member)
    with pytest.raises(HandlerFailed):
        await member.rebuild(clear)
    await work(client, member)
    assert view.counts == {"Paid": 6}
