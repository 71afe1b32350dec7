"""Workers that are members of a consumer group over HTTP, on real nodes."""

import asyncio
import gc
import threading
from collections import Counter, defaultdict
from contextlib import asynccontextmanager
from functools import partial
from random import Random
from types import SimpleNamespace

import aiohttp
import msgpack
import pytest

from allsource.client import (
    AccessDenied,
    AllsourceError,
    Context,
    Event,
    EventsDeleted,
    HandlerFailed,
    InvalidRequest,
    NewEvent,
    Overloaded,
    Unavailable,
)
from allsource.client.consuming import consumer, partition_worker, retry_reports, shared_state
from allsource.client.consuming.erasure_watch import WatchedClaim
from allsource.cluster.budgets.memory import MemoryAccount
from allsource.cluster.consumer_groups import coordinator
from allsource.node.http.connection import HttpConnection
from allsource.node.http.errors import BatchLost, MemberGone
from allsource.node.http.groups import member as hosted
from allsource.node.http.groups import store as hosted_store
from allsource.node.http.groups import workers
from allsource.node.http.groups.batches import Batches
from allsource.node.http.groups.store import ServiceStore
from allsource.node.http.subscriptions import feed
from allsource.node.http.subscriptions.feed import ServiceFeed
from allsource.storage.model.reads.subscriptions import EventSource
from allsource.storage.model.stream_names.groups import REPLAY_BEGUN, parked_stream
from tests.client.consuming.members import until_state
from tests.node.users import grant, listed, token_of, write_users
from tests.support.http_workers import HttpWorker, call
from tests.support.live_events import live_events
from tests.support.nodes import running
from tests.waiting import DEADLINE_S, block_calls

PARTITIONS = 4
STREAMS = ["s-0", "s-4", "s-5"]
"""Each is in another partition, and none in that of `s-first`."""
GRANTS = [grant("consume", groups="g"), grant("read", streams="s*")]


@pytest.fixture(autouse=True)
def _short_timers(monkeypatch):
    monkeypatch.setattr(consumer, "BEAT_S", 0.05)
    monkeypatch.setattr(partition_worker, "MARK_EVERY_S", 0.01)
    monkeypatch.setattr(coordinator, "SETTLING_US", 100_000)
    monkeypatch.setattr(hosted, "POLL_S", 0.02)


@pytest.fixture
def users(tmp_path):
    limited = listed("limited", GRANTS) | {"limits": {"connections": 2}}
    return write_users(tmp_path / "users.yaml", listed("ada", GRANTS), listed("bob", GRANTS), limited)


@pytest.fixture
def node(servers, users):
    with servers.in_thread(partitions=PARTITIONS, users_file=users) as node:
        yield node


def session(node, user):
    return aiohttp.ClientSession(node.http, headers={"Authorization": f"Bearer {token_of(user).text}"})


@pytest.fixture
async def http(node):
    async with session(node, "ada") as http:
        yield http


class Member:
    def __init__(self, http, name):
        self.http, self.name = http, name
        self.path = f"/v1/groups/g/members/{name}"
        self.warnings = []

    async def fetch(self, wait="60s"):
        fetched = await call(self.http, "POST", f"{self.path}/fetch", wait=wait)
        self.warnings += fetched["warnings"]
        return fetched

    async def next(self):
        async with asyncio.timeout(DEADLINE_S):
            while not (fetched := await self.fetch())["batch"]:
                pass
        return fetched

    async def send(self, action, fetched, **body):
        return await call(self.http, "POST", f"{self.path}/{action}", {"batch": fetched["batch"], **body})

    async def take(self, count):
        """Acknowledge this many events, and return their data."""
        taken = []
        while len(taken) < count:
            await self.send("ack", fetched := await self.next())
            taken += data_of(fetched)
        return taken

    async def leave(self):
        return await call(self.http, "DELETE", self.path)


async def join(http, **options):
    body = {"prefixes": ["s"], "backoff_ms": 1, "lease_ms": 600_000, **options}
    return Member(http, (await call(http, "POST", "/v1/groups/g/members", body))["member"])


def data_of(fetched):
    return [event["data"] for event in fetched["events"]]


async def fill(client, stream, *values, kind="T"):
    return await client.append(stream, [NewEvent.json(kind, value) for value in values])


async def until(condition):
    async with asyncio.timeout(DEADLINE_S):
        while True:
            if result := await condition():
                return result
            await asyncio.sleep(0.01)


async def until_parked(client, count):
    async def parked():
        found = await client.group("g").parked()
        return len(found) == count and (found or True)

    return await until(parked)


async def until_members(client, count):
    await until_state(client, lambda state: len(state.members) == count)


async def joined_batch(member, client, streams):
    """A batch with the first event of each stream. It takes some attempts until all calls wait together."""
    for attempt in range(1000):
        first = await fill(client, "s-first", "first")
        blocking = await member.next()
        results = [await fill(client, stream, stream) for stream in streams]
        assert len({result.partition for result in (first, *results)}) == len(streams) + 1
        await asyncio.sleep(0.02 * attempt)
        await member.send("ack", blocking)
        if len((fetched := await member.next())["events"]) == len(streams):
            return fetched
        await member.take(len(streams))
    raise AssertionError("no calls were joined")


# -- batches


@pytest.mark.parametrize("ordered", [False, True])
async def test_a_part_of_a_batch_is_acknowledged_and_the_successor_gets_the_rest(client, http, ordered):
    streams = STREAMS if ordered else STREAMS[:1] * 3
    for number in range(3):
        await fill(client, streams[number], 2 * number, 2 * number + 1)
    member = await join(http, ordered=ordered)
    for handled in (0, 1, 2):
        fetched = await member.next()
        assert (data_of(fetched)[0], fetched["attempt"]) == (handled, 1)
        for action, count in (("ack", 7), ("heartbeat", 1)):
            with pytest.raises(InvalidRequest):
                await member.send(action, fetched, count=count)
        await member.send("ack", fetched, count=1)
        await member.send("ack", fetched, count=1)  # a repetition
    await member.leave()
    assert await (await join(http, ordered=ordered)).take(3) == [3, 4, 5]


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("options", [{"backoff_ms": 600_000, "backoff_max_ms": 600_000}, {"attempts": 1}])
async def test_the_successor_gets_no_event_from_before_a_failure(client, http, ordered, options):
    streams = STREAMS if ordered else STREAMS[:1] * 3
    for number in range(3):
        await fill(client, streams[number], 2 * number, 2 * number + 1)
    member = await join(http, ordered=ordered, **options)
    while 3 not in data_of(fetched := await member.next()):
        await member.send("ack", fetched)
    await member.send("retry", fetched, index=data_of(fetched).index(3))
    if "attempts" in options:
        with pytest.raises(HandlerFailed):
            await member.next()
    else:
        await member.leave()
    assert await (await join(http, ordered=ordered)).take(3) == [3, 4, 5]


async def test_a_worker_gets_the_events_of_its_filter_and_the_group_keeps_its_position(client, http):
    await fill(client, "s-1", 1, 2**64, 3)
    await fill(client, "s-1", "other", kind="Other")
    await fill(client, "t-1", "hidden")
    member = await join(http, types=["T"], batch=2)
    first = await member.next()
    assert (data_of(first), first["attempt"]) == ([1, 2**64], 1)
    assert await member.fetch() == first
    for _ in range(2):
        assert await member.send("ack", first) == {"member": member.name, "lease_ms": 600_000}
    with pytest.raises(BatchLost):
        await member.send("park", first)
    assert data_of(await member.next()) == [3]
    state = await client.group("g").state()
    assert (list(state.members), state.filter.types) == ([member.name], ("T",))
    assert (await member.leave())["lease_ms"] == 0
    with pytest.raises(MemberGone):
        await member.fetch()
    assert await (await join(http, types=["T"])).take(1) == [3]


async def test_a_fetch_waits_for_new_events(client, http):
    await fill(client, "s-1", "old")
    member = await join(http, **{"from": "end"})
    await until_members(client, 1)
    await until_state(client, lambda state: not state.lag)
    assert await member.fetch("1ms") == {
        "batch": None,
        "attempt": 0,
        "claims": [],
        "warnings": [],
        "events": [],
    }
    waiting = asyncio.create_task(member.next())
    appended = await fill(client, "s-1", "new")
    assert data_of(await waiting) == ["new"]
    async with http.post(f"{member.path}/fetch", headers={"Accept": "application/msgpack"}) as response:
        assert msgpack.unpackb(await response.read())["events"][0]["data"] == b'"new"'
        assert int(response.headers["X-Allsource-Clock"]) == appended.timestamp_us


async def test_the_end_is_stored_before_a_join_returns(client, http):
    await fill(client, "s-0", "old")
    await client.group("g").pause()  # no member is assigned a partition
    for member in await asyncio.gather(*[join(http, **{"from": "end"}) for _ in range(3)]):
        await member.leave()
    for stream in STREAMS:
        await fill(client, stream, stream)
    member = await join(http, **{"from": "end"})
    await client.group("g").resume()
    assert sorted(await member.take(len(STREAMS))) == STREAMS


@pytest.mark.parametrize("ordered", [False, True])
async def test_a_member_at_the_end_gets_the_events_after_the_deletion_of_its_group(
    client, http, ordered, monkeypatch
):
    monkeypatch.setattr(consumer, "BEAT_S", 0.5)  # the events arrive before its next claims
    await fill(client, "s-0", "old")
    member = await join(http, ordered=ordered, **{"from": "end"})
    await until_members(client, 1)
    await client.group("g").pause()
    await until_members(client, 0)
    await client.group("g").delete()
    for stream in STREAMS:
        await fill(client, stream, stream)
    assert sorted(await member.take(len(STREAMS))) == STREAMS


async def test_a_join_fails_if_the_end_is_not_stored_in_time(http, monkeypatch):
    async def never(worker, stop, continues):
        await stop.wait()

    monkeypatch.setattr(partition_worker.PartitionWorker, "store_start", never)
    with pytest.raises(Unavailable):
        await call(http, "POST", "/v1/groups/g/members", {"prefixes": ["s"], "from": "end"}, timeout="1s")


@pytest.mark.parametrize(("ahead_us", "is_followed"), [(4_000_000, True), (10**12, False)])
async def test_a_position_is_dated_after_the_clock_of_its_worker(client, http, ahead_us, is_followed):
    seen_us = (await fill(client, "s-1", 1)).timestamp_us + ahead_us
    member = await join(http)
    body, clock = {"batch": (await member.next())["batch"]}, {"X-Allsource-Clock": str(seen_us)}
    async with http.post(f"{member.path}/ack", json=body, headers=clock) as response:
        assert response.ok
    await until_state(client, lambda state: not state.lag)
    assert ((await fill(client, "s-1", 2)).timestamp_us > seen_us) == is_followed


async def test_a_worker_gets_the_events_after_a_discarded_one(client, http):
    await fill(client, "s-1", 1, 2, 3)
    member = await join(http)
    await member.send("park", await member.next(), index=0)
    await until_parked(client, 3)
    await client.group("g").discard("s-1", 1)
    assert await member.take(2) == [2, 3]
    await until_parked(client, 0)


async def test_the_warnings_name_the_event_that_the_worker_has_reported(client, http):
    await fill(client, "s-1", 1, 2, 3)
    member = await join(http, attempts=2)
    await member.send("retry", await member.next(), index=1, error="no")
    assert data_of(await member.next()) == [2, 3]
    [warning] = member.warnings
    assert "version 2 of stream 's-1'" in warning


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("is_fetched", [False, True])
async def test_a_fetch_returns_no_data_that_was_erased_before(client, http, ordered, is_fetched):
    await fill(client, "s-1", "first")
    await client.append("s-1", NewEvent.json("T", "personal"), labels=["person:7"])
    await fill(client, "s-1", "last")
    member = await join(http, batch=1, ordered=ordered)
    fetched = await member.next()
    if is_fetched:
        await member.send("ack", fetched)
        assert data_of(await member.next()) == ["personal"]
    await client.erase_by_label(["person:7"])
    if not is_fetched:
        await member.send("ack", fetched)
    assert await member.take(2) == [None, "last"]


async def test_a_receipt_waits_for_a_batch_that_has_erased_data(client, http, monkeypatch):
    async def is_awaited():
        return any(copy.kind == "group" for copy in (await client.erasure_receipt()).copies)

    async def is_over():
        return not await is_awaited()

    async def has_read_twice():
        return len(reads) > 2

    reads, read = [], WatchedClaim.read_records
    monkeypatch.setattr(shared_state, "TICK_S", 0.05)
    monkeypatch.setattr(WatchedClaim, "read_records", lambda self: reads.append(1) or read(self))
    await fill(client, "s-1", "first", "personal")
    member = await join(http)
    fetched = await member.next()
    await client.erase("s-1", [2])
    reads.clear()
    await until(has_read_twice)
    assert await is_awaited()
    await member.send("ack", fetched, count=1)
    await until(is_over)
    assert data_of(await member.next()) == [None]


@pytest.mark.parametrize("has_deletions", [False, True])
async def test_a_fetch_reads_again_only_events_that_a_deletion_follows(
    client, http, monkeypatch, has_deletions
):
    read_again, read_of = [], hosted_store.read_of
    monkeypatch.setattr(hosted_store, "read_of", lambda *a, **k: read_again.append(a) or read_of(*a, **k))
    if has_deletions:
        await fill(client, "s-1", "old")
        await client.truncate("s-1", 2)
    await fill(client, "s-1", "new")
    member = await join(http)
    assert data_of(await member.next()) == ["new"]
    assert not read_again
    await client.erase("s-1")
    assert data_of(await member.next()) == [None]
    assert read_again


@pytest.mark.parametrize("deletes_hidden", [False, True])
async def test_a_record_that_the_worker_may_not_read_hides_no_erasure(client, http, deletes_hidden):
    await fill(client, "s{t}", "personal")
    await fill(client, "hidden{t}", "other")
    member = await join(http)
    assert data_of(await member.next()) == ["personal"]
    await client.erase("s{t}")
    if deletes_hidden:
        await client.delete("hidden{t}")
    assert data_of(await member.next()) == [None]


@pytest.mark.parametrize(("outcome", "attempts"), [("retry", 5), ("retry", 1), ("park", 5)])
async def test_a_fetch_does_not_return_the_error_of_an_erased_event(client, http, outcome, attempts):
    await client.append("s-1", NewEvent.json("T", "Ada"), labels=["person:7"])
    member = await join(http, attempts=attempts)
    await member.send(outcome, await member.next(), error="cannot bill Ada")
    await client.erase_by_label(["person:7"])
    try:
        while not member.warnings:
            await member.fetch()
        said = str(member.warnings)
    except HandlerFailed as failure:
        said = f"{failure.message} {failure.details}"
    assert "Ada" not in said


async def test_a_stored_error_quotes_no_value_or_label_of_its_batch(client, http):
    await client.append("s-1", NewEvent.json("T", "a secret value"), labels=["email:ada@example.com"])
    await fill(client, "s-1", "other")
    member = await join(http)
    fetched = await member.next()
    for _ in range(2):
        await member.send("park", fetched, index=1, error="(a secret value) for (ada@example.com)")
    [parked] = await until_parked(client, 1)
    assert parked.error == "([event data]) for ([event data])"


async def test_a_failed_event_gets_its_attempts_and_is_parked_with_its_stream(client, http):
    await fill(client, "s-1", "before", "a secret value", "after")
    member = await join(http, attempts=3, poison="park")
    await member.send("retry", await member.next(), index=1)
    for attempt in (2, 3):
        fetched = await member.next()
        assert (data_of(fetched), fetched["attempt"]) == (["a secret value", "after"], attempt)
        await member.send("retry", fetched, index=0, error="cannot bill a secret value")
    failed, later = await until_parked(client, 2)
    assert (failed.version, failed.attempts, failed.error) == (2, 3, "cannot bill a secret value")
    assert (later.version, later.attempts) == (3, 0)
    await client.group("g").replay()
    assert await member.take(2) == ["a secret value", "after"]
    await until_parked(client, 0)


@pytest.mark.parametrize(("body", "versions"), [({"index": 1}, [2, 3]), ({}, [1, 2, 3])])
async def test_park_needs_no_attempts_and_no_option(client, http, body, versions):
    await fill(client, "s-1", 1, 2, 3)
    member = await join(http)
    await member.send("park", await member.next(), **body)
    parked = await until_parked(client, len(versions))
    assert ([one.version for one in parked], parked[0].attempts) == (versions, 1)
    await client.group("g").replay()
    await member.send("park", await member.next())
    await fill(client, "s-other", "next")
    assert await member.take(1) == ["next"]
    assert len(await client.group("g").parked()) == len(versions)


async def test_the_state_shows_the_event_that_a_worker_retries(client, http, monkeypatch):
    monkeypatch.setattr(retry_reports, "QUIET_S", 0.02)
    await fill(client, "s-1", "first-value", "second-value")
    member = await join(http)
    await member.send("retry", await member.next(), index=1, error="no first-value, no other one")
    (retry,) = (await until_state(client, lambda state: state.retries)).retries
    assert (retry.stream, retry.version, retry.events, retry.attempt) == ("s-1", 2, 1, 1)
    assert retry.error == "no [event data], no other one"
    assert await member.take(1) == ["second-value"]
    await until_state(client, lambda state: not state.retries)


async def test_the_last_attempt_stops_the_member_by_default(client, http):
    await fill(client, "s-1", 1, 2)
    member = await join(http, attempts=1)
    await member.send("retry", await member.next(), index=1, error="no")
    with pytest.raises(HandlerFailed) as failed:
        await member.next()
    assert (failed.value.details["stream"], failed.value.details["version"]) == ("s-1", 2)
    assert "no" in (await client.group("g").state()).last_error
    assert data_of(await (await join(http)).next())[-1] == 2


async def test_an_event_that_waits_is_delivered_until_it_succeeds(client, http):
    await fill(client, "s-1", 1, 2, 3)
    member = await join(http, attempts=1, poison="wait", backoff_max_ms=1)
    await member.send("retry", await member.next(), index=1, error="no")
    for attempt, outcome in ((2, "retry"), (3, "ack")):
        fetched = await member.next()
        assert (data_of(fetched), fetched["attempt"]) == ([2], attempt)
        assert "no" in (await client.group("g").state()).last_error
        await member.send(outcome, fetched)
    assert data_of(await member.next()) == [3]


async def test_a_batch_that_fails_as_a_whole_parks_only_the_event_that_fails_alone(client, http):
    member = await join(http, attempts=1, poison="park")
    fetched, handled = await joined_batch(member, client, STREAMS), []
    await member.send("retry", fetched)
    for _ in STREAMS:
        [value] = data_of(fetched := await member.next())
        await member.send("retry" if value == STREAMS[0] else "ack", fetched)
        handled.append(value)
    assert sorted(handled) == sorted(STREAMS)
    assert [one.stream for one in await until_parked(client, 1)] == STREAMS[:1]


async def test_an_index_divides_a_batch_of_several_partitions(client, http):
    member = await join(http)
    fetched = await joined_batch(member, client, STREAMS)
    _, failed, unhandled = data_of(fetched)
    with pytest.raises(InvalidRequest):
        await member.send("park", fetched, index=3)
    await member.send("park", fetched, index=1)
    assert await member.take(1) == [unhandled]
    assert [one.stream for one in await until_parked(client, 1)] == [failed]


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("is_fetched", [False, True])
async def test_a_member_that_leaves_passes_a_replay_on(client, http, ordered, is_fetched):
    partition = (await fill(client, "s-1", 1, 2)).partition
    member = await join(http, ordered=ordered)
    await member.send("park", await member.next())
    await until_parked(client, 2)
    await client.group("g").replay()

    async def has_begun():
        links = await client.read_stream(parked_stream("g", partition, PARTITIONS))
        return links.events[-1].type == REPLAY_BEGUN

    await (member.next() if is_fetched else until(has_begun))
    await member.leave()
    assert await (await join(http, ordered=ordered)).take(2) == [1, 2]
    await until_parked(client, 0)


async def test_a_member_does_not_keep_the_events_that_it_has_parked(client, http):
    member = await join(http)
    for number in range(20):
        await fill(client, f"s-{{one}}-{number}", number, kind="Parked")
        await member.send("park", await member.next())
    await until_parked(client, 20)
    gc.collect()
    assert live_events("Parked") < 10


async def test_a_node_serves_while_it_removes_a_large_event_from_its_error(client, http, monkeypatch):
    begun, go_on = block_calls(monkeypatch, workers, "without_data")
    await fill(client, "s-1", "x" * 100_000, 1)
    member = await join(http)
    parking = asyncio.create_task(member.send("park", await member.next(), index=1, error="no"))
    assert await asyncio.to_thread(begun.wait, DEADLINE_S)
    async with asyncio.timeout(DEADLINE_S / 2):
        await fill(client, "t-1", 1)
    go_on.set()
    await parking
    await until_parked(client, 1)


async def test_a_new_claim_gets_all_its_events_even_with_the_same_generation():
    """A forced recovery can lose a claim, and put other events at the positions that were handled."""
    batches = Batches(100, 5, lambda: None, lambda partition, position: None)
    for data in (b"lost", b"new"):
        event = Event("s", 1, 0, 1, 0, bytes(16), "T", data, b"", 0)
        call = asyncio.create_task(batches.handle([event], Context("g", 0, 1, 2, 1)))
        await asyncio.sleep(0)
        batch = batches.fetch()
        assert batch.events == [event]
        batches.settle(batch.number, "ack")
        await call


@pytest.mark.parametrize("seed", range(6))
async def test_random_outcomes_handle_or_park_each_event_once_and_in_order(client, http, seed):
    random, ordered = Random(seed), seed % 2 == 1
    streams = [f"s-{random.randrange(14)}" for _ in range(60)]
    for number, stream in enumerate(streams):
        await fill(client, stream, number)
    allowed, size = random.choice([1, 2, 3]), random.choice([3, 10, 100])
    member = await join(http, ordered=ordered, attempts=allowed, poison="park", batch=size)
    handled, parked, failures = [], set(), Counter()
    while len(handled) + len(parked) < len(streams):
        numbers = data_of(fetched := await member.next())
        assert len(numbers) <= size
        assert fetched["attempt"] <= allowed
        assert not {*handled, *parked} & set(numbers)
        [outcome] = random.choices(["ack", "retry", "park"], [5, 5, 1])
        if outcome != "ack" and random.random() < 0.7:
            await member.send(outcome, fetched, index=(index := random.randrange(len(numbers))))
            handled += numbers[:index]
            failed = [numbers[index]]
        else:
            await member.send(outcome, fetched)
            handled += numbers if outcome == "ack" else []
            failed = numbers if outcome == "park" or (outcome, len(numbers)) == ("retry", 1) else []
        failures.update(failed)
        for number in failed:
            if outcome == "park" or failures[number] == allowed:
                parked |= {each for each in range(number, len(streams)) if streams[each] == streams[number]}
    assert not ordered or handled == sorted(handled)
    await until_parked(client, len(parked))
    await client.group("g").replay()
    handled += await member.take(len(parked))
    for stream in set(streams):
        expected = [number for number, each in enumerate(streams) if each == stream]
        assert [number for number in handled if streams[number] == stream] == expected


# -- members


async def test_a_member_whose_position_was_reset_is_fenced(client, http):
    await fill(client, "s-1", 1)
    member = await join(http)
    old = await member.next()
    await client.group("g").reset("beginning")

    async def is_fenced():
        try:
            await member.send("heartbeat", old)
        except BatchLost:
            return True

    await until(is_fenced)
    with pytest.raises(BatchLost):
        await member.send("ack", old)
    new = await member.next()
    assert data_of(new) == [1]
    assert new["claims"][0]["generation"] > old["claims"][0]["generation"]


@pytest.mark.parametrize("is_replaced", [True, False])
async def test_the_successor_of_a_silent_worker_gets_its_batch(client, http, is_replaced):
    await fill(client, "s-1", 1, 2)
    silent = await join(http, lease_ms=600_000 if is_replaced else 1000)
    old = await silent.next()
    successor = await join(http, **({"replaces": silent.name} if is_replaced else {}))
    new = await successor.next()
    assert data_of(new) == [1]  # after a crash, each suspect runs alone
    assert new["claims"][0]["generation"] > old["claims"][0]["generation"]
    with pytest.raises(MemberGone):
        await silent.send("ack", old)


async def test_an_event_that_crashes_a_worker_is_isolated_although_it_replaces_its_members(client, http):
    await fill(client, "s-{one}-good", "good")
    await fill(client, "s-{one}-bad", "poison")
    await fill(client, "s-{one}-good", "last")
    options, crashes, handled = {"attempts": 2, "poison": "park"}, 0, []
    member = await join(http, **options)
    while "last" not in handled:
        if "poison" in data_of(fetched := await member.next()):
            crashes += 1
            assert crashes <= 4
            member = await join(http, replaces=member.name, **options)
        else:
            await member.send("ack", fetched)
            handled += data_of(fetched)
    assert handled[0] == "good"
    assert [one.stream for one in await until_parked(client, 1)] == ["s-{one}-bad"]


async def test_a_join_whose_worker_has_gone_starts_no_member(http, monkeypatch):
    """Such a member would hold partitions for its whole lease."""
    monkeypatch.setattr(workers, "MEMBERS_MAX", 1)
    beat, steps = ServiceStore.beat, []

    async def slow_beat(*arguments, **options):  # as during an election
        if not steps:
            steps.append("waits")
            await until(partial(has, "gone"))
            await beat(*arguments, **options)
            return steps.append("continues")
        return await beat(*arguments, **options)

    async def has(step):
        return step in steps

    monkeypatch.setattr(ServiceStore, "beat", slow_beat)
    joining = asyncio.create_task(join(http))
    await until(partial(has, "waits"))
    joining.cancel()
    await asyncio.wait([joining])
    await call(http, "GET", "/health/ready")  # by its response, the node has seen the connection close
    steps.append("gone")
    await until(partial(has, "continues"))
    await join(http)


async def test_a_fetch_whose_worker_has_gone_does_not_keep_the_member(client, http):
    member = await join(http, lease_ms=1000)
    waiting = asyncio.create_task(member.fetch())
    await until_members(client, 1)
    waiting.cancel()
    async with asyncio.timeout(45):  # before the fetch would end
        await until_members(client, 0)


async def test_a_pause_withdraws_the_events_that_were_not_fetched(client, http):
    member = await join(http)
    await fill(client, "s-1", 1)
    await until_members(client, 1)
    await client.group("g").pause()
    await until_members(client, 0)
    assert (await member.fetch("1ms"))["events"] == []
    await client.group("g").resume()
    assert await member.take(1) == [1]


async def test_a_pause_is_confirmed_only_when_the_worker_has_settled_its_batch(client, http):
    member = await join(http, batch=1)
    await fill(client, "s-1", 1, 2)
    fetched = await member.next()
    assert not (await call(http, "POST", "/v1/groups/g/pause", wait="2s"))["confirmed"]
    assert (await member.fetch("1ms"))["batch"] == fetched["batch"]
    await member.send("ack", fetched)
    assert (await call(http, "POST", "/v1/groups/g/pause"))["confirmed"]
    assert (await member.fetch("100ms"))["events"] == []
    await client.group("g").resume()
    assert await member.take(1) == [2]


async def test_a_pause_withdraws_a_batch_whose_events_are_being_checked(client, http, monkeypatch):
    is_checking, may_end = threading.Event(), threading.Event()

    async def still_has(*_):
        is_checking.set()
        return await asyncio.to_thread(may_end.wait, DEADLINE_S)

    monkeypatch.setattr(hosted.HostedMember, "_still_has", still_has)
    member = await join(http)
    await fill(client, "s-1", 1)
    fetching = asyncio.create_task(member.next())
    assert await asyncio.to_thread(is_checking.wait, DEADLINE_S)
    assert await client.group("g").pause() == ()
    may_end.set()
    await until_members(client, 0)
    assert not fetching.done()
    await client.group("g").resume()
    assert data_of(await fetching) == [1]


async def test_an_ordered_group_delivers_causes_first(client, http):
    for number in range(40):
        await fill(client, f"s-{number % 7}", number)
    member = await join(http, ordered=True, batch=16)
    fetched = await member.next()
    await member.send("retry", fetched, index=len(fetched["events"]) // 2)
    handled = data_of(fetched)[: len(fetched["events"]) // 2]
    assert handled + await member.take(40 - len(handled)) == [*range(40)]
    with pytest.raises(InvalidRequest) as refused:
        await (await join(http)).next()
    assert refused.value.details["reason"] == "order_conflict"


async def test_an_ordered_member_tells_its_worker_for_which_partition_it_waits(http, monkeypatch, caplog):
    follow = ServiceFeed.follow

    async def without_a_leader(feed, source, *arguments, **options):
        if source == EventSource("partition", 3):
            await asyncio.Event().wait()
        return await follow(feed, source, *arguments, **options)

    monkeypatch.setattr(ServiceFeed, "follow", without_a_leader)
    monkeypatch.setattr("allsource.storage.ordered_reader.LATE_S", 0.05)
    member = await join(http, ordered=True)
    while not any("partition 3" in warning for warning in member.warnings):
        assert (await member.fetch("10s"))["warnings"]
    assert "partition 3" not in caplog.text


async def test_a_member_with_a_narrower_filter_is_told_that_it_waits(client, http):
    await join(http)
    await until_members(client, 1)
    await fill(client, "s-1", 1)
    narrow = await join(http, types=["T"])
    assert (await narrow.fetch())["events"] == []
    assert "takes no partitions" in narrow.warnings[0]


async def test_deleted_events_are_reported(client, http):
    await fill(client, "s-1", 1, 2, 3)
    await client.truncate("s-1", 3)
    with pytest.raises(EventsDeleted):
        await (await join(http, on_deleted="raise")).next()
    member = await join(http, notices=True)
    assert (await member.take(2))[0] == 3
    assert any("2 deleted events" in warning for warning in member.warnings)


@pytest.mark.parametrize("key", ["prefixes", "types"])
async def test_an_empty_filter_is_refused(http, key):
    with pytest.raises(InvalidRequest, match=key):
        await join(http, **{key: []})


# -- grants and limits


async def test_a_member_has_the_grants_of_its_user_and_belongs_to_that_user(node, client, http, users):
    with pytest.raises(AccessDenied):
        await call(http, "POST", "/v1/groups/g/members", {})
    await fill(client, "s-1", 1)
    member = await join(http)
    await member.take(1)
    async with session(node, "bob") as other:
        with pytest.raises(AccessDenied):
            await Member(other, member.name).fetch()
        with pytest.raises(AccessDenied):
            await join(other, replaces=member.name)
    waiting = asyncio.create_task(member.fetch())
    write_users(users, listed("bob", GRANTS))
    with pytest.raises(AllsourceError) as ended:
        await waiting
    assert ended.value.code in ("member_gone", "unauthorized")
    async with aiohttp.ClientSession(
        node.http, headers={"Authorization": f"Bearer {node.secret}"}
    ) as anybody:
        with pytest.raises(MemberGone):
            await Member(anybody, member.name).fetch()


async def test_members_count_against_the_limits_of_the_user_and_the_node(node, http, monkeypatch):
    monkeypatch.setattr(workers, "MEMBERS_MAX", 2)
    async with session(node, "limited") as limited:
        member = await join(limited)
        with pytest.raises(Overloaded):
            await join(limited)
        await member.leave()
        await join(limited)
    await join(http)
    with pytest.raises(Overloaded):
        await join(http)


async def test_invalid_options_are_rejected(client, http):
    for options in (
        *({"batch": 0}, {"lease_ms": 999}, {"poison": "drop"}, {"from": "yesterday"}, {"from": ""}),
        *({"types": [""]}, {"prefix": "s"}, {"replaces": "n1"}, {"prefixes": "s"}),
    ):
        with pytest.raises(InvalidRequest):
            await join(http, **options)
    assert not (await client.group("g").state()).members


# -- several nodes


@pytest.fixture
def budget(monkeypatch):
    """The members' budget, apart from that of the requests."""
    budget = MemoryAccount(256 << 20)
    monkeypatch.setattr(HttpConnection, "budget", budget)
    return budget


async def until_charged(budget, condition):
    async def is_met():
        return condition(budget.total)

    await until(is_met)


@pytest.mark.parametrize("ordered", [False, True])
async def test_prefetched_events_are_charged_until_they_are_handled(http, client, budget, ordered):
    member, text = await join(http, ordered=ordered), "x" * 50_000
    for finish in (partial(member.take, len(STREAMS)), member.leave):
        for stream in STREAMS:
            await fill(client, stream, text)
        await until_charged(budget, lambda total: total > len(STREAMS) * len(text))
        await finish()
        await until_charged(budget, lambda total: total == 0)


async def test_a_member_reads_large_events_about_once(http, client, monkeypatch):
    await client.append("s-1", [NewEvent.json("T", "x" * 10_000) for _ in range(300)])
    counts, span_of = [], feed.span_of
    monkeypatch.setattr(feed, "span_of", lambda *a: counts.append(len(a[1])) or span_of(*a))
    await (await join(http)).take(300)
    assert 300 <= sum(counts) < 450


async def test_a_batch_takes_the_later_calls_that_fit():
    batches = Batches(10, 1, lambda: None, lambda *_: None)
    calls = []
    for partition, count in enumerate([6, 6, 3]):
        events = [Event("s", 1, partition, at + 1, 0, b"", "T", b"", b"", 0) for at in range(count)]
        context = SimpleNamespace(attempt=1, partition=partition, position=1, generation=1)
        calls.append(asyncio.create_task(batches.handle(events, context)))
    await asyncio.sleep(0)
    for partitions in ([0, 2], [1]):
        batch = batches.fetch()
        assert list(batch.generations) == partitions
        batches.acknowledge(batch.number, None)
    await asyncio.gather(*calls)


async def test_a_member_holds_one_page_at_a_time_while_the_budget_is_used_up(http, client, budget):
    budget.change(used := budget.bytes_max // 2)
    values = [f"{stream} {number} " + "x" * 300_000 for number in range(4) for stream in STREAMS]
    for value in values:
        await fill(client, value.split()[0], value)
    member, taken = await join(http), []
    while len(taken) < len(values):
        fetched = await member.next()
        assert 300_000 < budget.total - used < 1_000_000
        await member.send("ack", fetched)
        taken += data_of(fetched)
    assert sorted(taken, key=lambda value: value.split()[0]) == sorted(values)


async def test_a_backoff_holds_up_only_its_partition_while_the_budget_is_used_up(http, client, budget):
    budget.change(budget.bytes_max // 2)
    for _ in range(4):
        for stream in STREAMS:
            await fill(client, stream, stream + " " * 300_000)
    member = await join(http, backoff_ms=600_000, backoff_max_ms=600_000)
    others = set(STREAMS)
    for _ in range(2):
        await member.send("retry", fetched := await member.next(), index=0)
        others.remove(fetched["events"][0]["stream"])
    assert {value.strip() for value in await member.take(4)} == others


async def test_pages_in_backoff_stay_within_the_budget(http, client, budget):
    budget.bytes_max = 8 << 20
    budget.change(used := budget.bytes_max // 2)
    for stream in STREAMS:
        await fill(client, stream, "x" * 600_000)
    member = await join(http, backoff_ms=600_000, backoff_max_ms=600_000)
    for _ in range(2):
        await member.send("retry", await member.next())
    while not any("held_bytes_max" in warning for warning in member.warnings):
        fetched = await member.fetch()
        assert fetched["warnings"]
        assert not fetched["batch"]
    assert budget.total - used < 3 * 600_000
    await member.leave()  # returns what it has borrowed
    await client.group("g").reset()  # or the next member would wait for the rest of the delays
    member = await join(http, backoff_ms=600_000, backoff_max_ms=600_000)
    for _ in range(2):
        await member.send("retry", await member.next())


async def test_slow_workers_leave_room_for_subscriptions_and_ordered_members(node, http, client, budget):
    budget.bytes_max = 8 << 20
    for number in range(40):
        await fill(client, f"large-{number}", "x" * 600_000)
    await fill(client, "small", "small")
    async with aiohttp.ClientSession(node.http, headers={"Authorization": f"Bearer {node.secret}"}) as slow:
        for members in ("/v1/groups/a/members", "/v1/groups/b/members"):
            joined = await call(slow, "POST", members, {"prefixes": ["large-"], "lease_ms": 600_000})
            while not (await call(slow, "POST", f"{members}/{joined['member']}/fetch"))["batch"]:
                pass
    await until_charged(budget, lambda total: total >= budget.bytes_max // 4)
    ordered = await join(http, ordered=True)
    assert await ordered.take(1) == ["small"]
    assert not budget.is_under_pressure


@pytest.mark.parametrize("ordered", [False, True])
async def test_events_that_fill_the_budget_are_fetched_and_read(http, client, monkeypatch, ordered):
    """Here the members and the requests share one budget, as they do on every node."""
    budgets, text = [], "x" * 1_000_000
    with monkeypatch.context() as patch:
        of = HttpConnection.budget.fget
        patch.setattr(HttpConnection, "budget", property(lambda self: budgets.append(of(self)) or of(self)))
        member = await join(http, ordered=ordered)
    budgets[0].bytes_max = 1200 << 10  # a sixteenth is more than a write buffer
    for stream in STREAMS:
        await fill(client, stream, text)
    assert data_of(await member.next())[0] == text
    assert data_of(await call(http, "GET", f"/v1/streams/{STREAMS[0]}/events")) == [text]
    assert await member.take(len(STREAMS)) == [text] * len(STREAMS)


async def test_an_ordered_member_waits_for_memory_only_while_it_holds_none(http, client, budget):
    budget.change(budget.bytes_max // 2)
    for stream in STREAMS:
        await fill(client, stream, stream)
    member = await join(http, ordered=True)
    assert not (await member.fetch("500ms"))["batch"]
    budget.change(-1)
    assert await member.take(len(STREAMS)) == STREAMS


def url_of(nodes, node_id):
    return f"http://127.0.0.1:{nodes.settings.node(node_id).http_port}"


@asynccontextmanager
async def working(*members):
    tasks = [asyncio.create_task(member.run()) for member in members]
    try:
        yield
    finally:
        for member in members:
            member.stop()
        await asyncio.gather(*tasks)


@pytest.mark.long
async def test_http_and_python_members_share_a_group_while_a_node_stops(tmp_path):
    seen, by = defaultdict(list), set()

    def handler(name):
        async def handle(event, context):
            seen[event.stream].append(event.version)
            by.add(name)

        return handle

    async with running(tmp_path, 3) as nodes, nodes.client() as client:
        urls = [url_of(nodes, node_id) for node_id in nodes.running]
        remote = HttpWorker(lambda: urls, "g", handler("http"), prefixes=["s"])

        async def handle_all(version):
            await asyncio.gather(*[fill(client, f"s-{number}", version) for number in range(40)])

            async def is_handled():
                return len(seen) == 40 and all(version in versions for versions in seen.values())

            await until(is_handled)

        async with working(remote, client.consumer("g", prefix="s")(handler("python"))):
            await until_members(client, 2)
            await handle_all(1)
            assert by == {"http", "python"}
            first = remote.member
            await nodes.stop(first.partition("-")[0])
            await handle_all(2)
            assert remote.member != first
    assert all(versions[0] == 1 and versions[-1] == 2 for versions in seen.values())


@pytest.mark.long
async def test_a_member_that_is_replaced_at_another_node_during_a_batch_has_crashed(tmp_path):
    async with (
        running(tmp_path, 3) as nodes,
        nodes.client() as client,
        aiohttp.ClientSession(url_of(nodes, "n1")) as first,
        aiohttp.ClientSession(url_of(nodes, "n2")) as second,
    ):
        await fill(client, "s-1", 1, 2)
        replaced = await join(first)
        assert data_of(await Member(second, replaced.name).next()) == [1, 2]
        assert data_of(await (await join(second, replaces=replaced.name)).next()) == [1]


@pytest.mark.long
async def test_a_node_that_is_cut_off_sends_its_workers_away(tmp_path, monkeypatch):
    monkeypatch.setattr(hosted, "SESSION_S", 2)
    monkeypatch.setattr(hosted, "STOPPING_S", 0.1)
    async with running(tmp_path, 3) as nodes, aiohttp.ClientSession(url_of(nodes, "n1")) as http:
        member = await join(http)
        await nodes.stop("n2", "n3")
        with pytest.raises(MemberGone):
            await member.next()
        async with http.post("/v1/groups/g/members?timeout=200ms", json={}) as response:
            assert response.status == 503


@pytest.mark.long
async def test_a_node_that_stops_gracefully_stores_the_positions_of_its_members(tmp_path, monkeypatch):
    monkeypatch.setattr(partition_worker, "MARK_EVERY_S", 3600)
    monkeypatch.setattr("allsource.client.consuming.shared_state.EARLY_SAVES_BURST", 0)
    async with running(tmp_path, 3) as nodes, nodes.client() as client:
        await fill(client, "s-1", 1, 2, 3)
        async with aiohttp.ClientSession(url_of(nodes, "n1")) as http:
            assert await (await join(http, batch=1)).take(1) == [1]
        await nodes.running["n1"].leave(DEADLINE_S)
        await nodes.stop("n1")
        async with aiohttp.ClientSession(url_of(nodes, "n2")) as http:
            assert data_of(await (await join(http)).next()) == [2, 3]


async def test_the_error_of_a_parked_batch_is_stored_with_none_of_its_events(client, http):
    await fill(client, "s-1", "Bob", "Ada")
    member = await join(http)
    await member.send("park", await member.next(), error="cannot bill Ada")
    first, second = await until_parked(client, 2)
    assert "whole batch" in first.error
    assert "Ada" not in first.error + second.error
