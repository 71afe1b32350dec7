"""A group's state shows the work that is stuck: old events, parked events and retries."""

import asyncio
import sqlite3
import time
from contextlib import asynccontextmanager, closing

import pytest

from allsource import Backoff, HandlerFailed, NewEvent, NotFound, Notice, SqliteTable, StreamDeleted
from allsource.client.consuming import parking, retry_reports
from allsource.common.groups import listing
from allsource.node.retention import rounds
from allsource.storage.model.deletion.stored_errors import REMOVED
from allsource.storage.model.stream_names.groups import retries_stream
from tests.client.consuming.members import caught_up, running, until_state
from tests.waiting import DEADLINE_S

FOREVER = Backoff(attempts=100_000, first_s=0.02, most_s=0.02)
ONE_LONG_WAIT = Backoff(attempts=2, first_s=600, most_s=600)
EMAIL = "ada@marker.example"


@pytest.fixture
async def client(new_store, monkeypatch):
    monkeypatch.setattr(retry_reports, "QUIET_S", 0.02)
    for name in ("PAUSE_US", "IDLE_PAUSE_US"):
        monkeypatch.setattr(rounds, name, 20_000)
    monkeypatch.setattr("allsource.storage.upkeep.scheduler.INTERVAL_S", 0.05)
    with new_store(partitions=2) as node:
        async with node.client() as client:
            yield client


async def place(client, stream, *types):
    await client.append(stream, [NewEvent.json(kind, {"email": EMAIL}) for kind in types or ["Placed"]])


@pytest.mark.parametrize("options", [{}, {"concurrency": 4}, {"ordered": True}], ids=str)
async def test_a_retry_is_shown_until_it_succeeds(client, options):
    await place(client, "order-1", "Placed", "Paid")
    fixed = asyncio.Event()

    @client.consumer("g", retry=FOREVER, **options)
    async def handle(event, context):
        if event.type == "Paid" and not fixed.is_set():
            raise ValueError(f"refused {event.json()['email']}")

    async with running(handle):
        state = await until_state(client, lambda state: state.retries and state.retries[0].attempt > 2)
        (retry,) = state.retries
        assert (retry.stream, retry.version, retry.events) == ("order-1", 2, 1)
        assert retry.error.startswith("ValueError('refused ")
        assert (state.status, state.failures) == ("running", ())
        fixed.set()
        state = await until_state(client, lambda state: not (state.retries or state.lag))
        assert state.oldest_unhandled_age_s == 0


async def test_a_retry_of_a_batch_names_its_first_event_and_ends_with_its_member(client):
    await place(client, "order-1", "Placed", "Paid")

    @client.consumer("g", retry=ONE_LONG_WAIT, batch=10)
    async def handle(events, context):
        raise ValueError("refused")

    async with running(handle):
        (retry,) = (await until_state(client, lambda state: state.retries)).retries
        assert (retry.stream, retry.version, retry.events, retry.attempt) == ("order-1", 1, 2, 1)
    assert (await client.group("g").state()).retries == ()

    @client.consumer("g")
    async def successor(event, context): ...

    async with running(successor):  # it continues the retry, and records the end in the background
        await caught_up(client)
        await until_state(client, lambda state: not state.retries)


async def test_the_error_of_a_retry_goes_with_its_event(client):
    await place(client, "order-1")

    @client.consumer("g", retry=ONE_LONG_WAIT)
    async def handle(event, context):
        raise ValueError("pin 1111")

    async with running(handle):
        (retry,) = (await until_state(client, lambda state: state.retries)).retries
        await client.erase("order-1", [1])
        await until_state(client, lambda state: [each.error for each in state.retries] == [REMOVED])
    records = await client.read_stream(retries_stream("g", retry.partition, 2))
    errors = [record.json().get("error") for record in records.events]
    assert errors == [REMOVED] * 2, "the second record is for the member's successor"


async def test_a_member_that_waits_for_its_database_says_so(client):
    is_back = asyncio.Event()

    class Away(SqliteTable):
        async def claim(self, group, partition, generation):
            if not is_back.is_set():
                raise sqlite3.OperationalError("database is locked")
            return await super().claim(group, partition, generation)

    with closing(sqlite3.connect(":memory:")) as database:

        @client.consumer("g", retry=FOREVER, table=Away(database))
        async def handle(event, context): ...

        async with running(handle):
            retry, _ = (await until_state(client, lambda state: len(state.retries) == 2)).retries
            assert (retry.stream, retry.position, retry.events) == ("", 0, 0)
            assert "OperationalError" in retry.error
            is_back.set()
            await until_state(client, lambda state: not state.retries)


@pytest.mark.parametrize("has_table", [False, True])
async def test_without_a_member_the_state_has_the_parked_count_and_the_oldest_event(client, has_table):
    database = sqlite3.connect(":memory:")
    table = SqliteTable(database) if has_table else None
    await place(client, "order-1", "Paid", "Paid")

    @client.consumer("g", types=["Paid"], retry=Backoff(attempts=1), poison="park", table=table)
    async def handle(event, context):
        raise ValueError("refused")

    with closing(database):
        async with running(handle):
            await caught_up(client)
    await place(client, "order-2", "Viewed")
    state = await client.group("g").state()
    assert (state.parked, state.oldest_unhandled_age_s) == (2, 0)
    for stream in ("order-2", "order-2", "order-3"):
        await place(client, stream, "Paid")
    oldest = (await client.read_stream("order-2")).events[1].timestamp.timestamp()
    before, state, after = time.time(), await client.group("g").state(), time.time()
    assert before - oldest - 0.001 <= state.oldest_unhandled_age_s <= max(0, after - oldest) + 0.001


async def test_the_standing_of_a_stream_follows_the_position_and_the_filter(client):
    async def standing(stream):
        found = await client.group("g").standing(stream)
        return found.status, found.handled_version, found.waits_for

    await place(client, "order-1", *["Paid"] * 5)

    @client.consumer("g", prefix="order-", types=["Paid"])
    async def handle(event, context): ...

    async with running(handle):
        await caught_up(client)
    await place(client, "order-1", "Viewed")
    await place(client, "order-2", "Viewed")
    await place(client, "user-1", "Paid")
    assert await standing("order-1") == ("handled", 6, "")
    assert [(await standing(stream))[0] for stream in ("order-2", "user-1")] == ["outside_filter"] * 2
    await place(client, "order-1", "Paid", "Paid")
    assert await standing("order-1") == ("waiting", 6, "member")
    await client.truncate("order-1", before=8)
    await client.group("g").pause()
    assert await standing("order-1") == ("waiting", 7, "resume")
    await client.truncate("order-1", before=9)
    assert await standing("order-1") == ("handled", 8, "")
    with pytest.raises(NotFound):
        await standing("order-3")


async def test_the_standing_names_the_versions_of_the_last_skip(client):
    async def skipped(*streams):
        return [(await group.standing(f"{{t}}{stream}")).skipped_versions for stream in streams]

    async def handle(event, context): ...

    group = client.group("g")
    await place(client, "{t}handled", "Paid")
    await place(client, "{t}mixed", "Paid")
    async with running(client.consumer("g", types=["Paid"])(handle)):
        await caught_up(client)
    await place(client, "{t}handled", "Viewed")
    await place(client, "{t}mixed", "Viewed", "Paid", "Paid", "Paid")
    later = await client.append("{t}later", NewEvent.json("Paid"))
    await group.skip(later.partition, later.last_position - 3)
    assert await skipped("handled", "mixed", "later") == [None, (3, 3), None]
    await group.skip(later.partition, later.last_position - 2)
    assert await skipped("mixed") == [(3, 4)]
    await group.reset("end")
    assert await skipped("handled", "mixed", "later") == [None, (3, 5), (1, 1)]
    assert len(standing := await group.standing("{t}later")) == 10, "programs unpack it"
    assert standing.status == "handled"
    await group.reset("beginning")
    assert await skipped("mixed", "later") == [None, None]


async def test_in_an_ordered_group_every_stream_waits_behind_a_retry_or_a_failure(client):
    streams = [f"order-{number}" for number in range(6)]
    for stream in streams:
        await place(client, stream)

    async def handle(event, context):
        if event.stream == "order-0":
            raise ValueError("refused")

    async def check(status):
        first, *others = [await client.group("g").standing(stream) for stream in streams]
        assert (first.status, first.handled_version) == (status, 0)
        assert {(each.status, each.blocking_stream) for each in others} == {("waiting", "order-0")}
        assert all("refused" in each.error for each in (first, *others))

    async with running(client.consumer("g", ordered=True, retry=ONE_LONG_WAIT)(handle)):
        await until_state(client, lambda state: state.retries)
        await check("retrying")
    with pytest.raises(HandlerFailed):
        await client.consumer("g", ordered=True, retry=Backoff(1))(handle).run()
    await check("failed")


async def test_the_retry_of_a_batch_stores_only_the_class_of_its_error(client):
    await place(client, "order-1", "Placed", "Paid")

    @client.consumer("g", batch=10, retry=ONE_LONG_WAIT)
    async def handle(events, context):
        raise ValueError(events[-1].json()["email"].upper())

    async with running(handle):
        state = await until_state(client, lambda state: state.retries)
    assert state.retries[0].error == "ValueError"


@pytest.mark.parametrize("options", [{}, {"batch": 10}, {"batch": 10, "ordered": True}], ids=str)
@pytest.mark.parametrize("removal", ["erase", "delete"])
async def test_a_retry_does_not_keep_a_removed_event(client, options, removal):
    await place(client, "order-1", "Placed", "Paid")

    @client.consumer("g", retry=FOREVER, **options)
    async def handle(events, context):
        if any(each.type == "Paid" and not each.erased for each in (events if options else [events])):
            raise ValueError

    async with running(handle):
        await until_state(client, lambda state: state.retries)
        await (client.erase("order-1", [2]) if removal == "erase" else client.delete("order-1"))
        await until_state(client, lambda state: not state.retries and not state.lag)


async def until_standing(client, stream, condition):
    async with asyncio.timeout(DEADLINE_S):
        while not condition(standing := await client.group("g").standing(stream)):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    return standing


STUCK = {
    "parked": {"retry": Backoff(1), "poison": "park"},
    "retrying": {"retry": ONE_LONG_WAIT},
    "failed": {"retry": Backoff(1)},
}


@asynccontextmanager
async def stuck(client, status, handle, **options):
    """Run a member whose failing handler brings a stream into this status."""
    member = client.consumer("g", **STUCK[status], **options)(handle)
    if status == "failed":
        with pytest.raises(HandlerFailed):
            await member.run()
        yield
    else:
        async with running(member):
            yield


@pytest.mark.parametrize("status", STUCK)
async def test_the_error_about_an_erased_event_is_shown_until_the_next_erasure(client, status):
    await place(client, "order-1")
    await client.erase("order-1")

    async def handle(event, context):
        raise ValueError("it has no data")

    async with stuck(client, status, handle):
        standing = await until_standing(client, "order-1", lambda each: each.status == status)
        assert "it has no data" in standing.error
        await client.erase("order-1")
        await until_standing(client, "order-1", lambda each: each.error == REMOVED)


async def test_a_replay_after_an_erasure_shows_only_its_own_error(client, monkeypatch):
    monkeypatch.setattr(parking, "STALE_LINKS_MAX", 0)
    await place(client, "order-1")

    async def handle(event, context):
        raise ValueError("it has no data" if event.erased else "pin 1111")

    async with stuck(client, "parked", handle):
        await caught_up(client)
        await client.erase("order-1")
        assert (await client.group("g").standing("order-1")).error == REMOVED
        await client.group("g").replay()
        await until_standing(client, "order-1", lambda each: "it has no data" in each.error)
    async with stuck(client, "parked", handle):  # its claim rewrites the links
        await place(client, "order-1")
        standing = await until_standing(client, "order-1", lambda each: each.parked == 2)
    assert "it has no data" in standing.error


async def fail_at_notices(event, context):
    if Notice.of(event):
        raise ValueError("not purged")


@pytest.mark.parametrize("status", STUCK)
async def test_a_notice_counts_for_the_stream_that_it_is_about(client, status):
    streams = [f"order-{number}" for number in range(4)]  # some share a partition
    for stream in streams:
        await place(client, stream)
    await client.erase("order-0")
    async with stuck(client, status, fail_at_notices, notices=True):
        standing = await until_standing(
            client, "order-0", lambda each: (each.status, each.handled_version) == (status, 1)
        )
        assert "not purged" in standing.error
        assert standing.parked == (status == "parked")
        others = [await client.group("g").standing(stream) for stream in streams[1:]]
        assert {each.status for each in others} <= {"handled", "waiting"}


@pytest.mark.parametrize("options", [{}, {"ordered": True}], ids=str)
@pytest.mark.parametrize("forever", [False, True])
async def test_a_deleted_stream_has_a_standing_until_its_notice_is_handled(client, forever, options):
    group, fixed = client.group("g"), asyncio.Event()

    async def handle(event, context):
        if not fixed.is_set():
            await fail_at_notices(event, context)

    async def statuses():
        return [each.status for each in await listing.standings_of(client, "order-1", [group])]

    await place(client, "order-1")
    async with stuck(client, "parked", handle, notices=True, **options):
        await caught_up(client)
    await client.delete("order-1", forever=forever)
    assert await statuses() == ["waiting"]
    async with stuck(client, "parked", handle, notices=True, **options):
        await caught_up(client)
        assert await statuses() == ["parked"]
        fixed.set()
        assert (await group.replay("order-2"), await group.replay("order-1")) == (0, 1)
        await until_state(client, lambda state: not state.parked)
    with pytest.raises(StreamDeleted if forever else NotFound):
        await statuses()


async def test_a_list_that_is_out_of_time_estimates_long_backlogs(client):
    async def handle(event, context): ...

    async with running(client.consumer("g", types=["Paid"])(handle)):
        await caught_up(client)
    await place(client, "order-1", *["Paid"] * 100, *["Viewed"] * 100)
    first, later = await listing.states_of([client.group("g")] * 2, at_once=1, counting_s=0)
    assert (first.lag, first.lag_is_exact) == (100, True)
    assert (later.lag_is_exact, later.oldest_unhandled_age_s) == (False, None)
    assert later.lag >= 200, "the newest events do not show the backlog"
    assert sorted(each.lag_is_exact for each in later.partitions) == [False, True]


async def test_a_list_of_standings_reads_each_deletion_record_once(client, monkeypatch):
    async def handle(event, context): ...

    async def stop_here(name):
        member = client.consumer(name, notices=True)(handle)
        async with running(member):
            await client.group(name).wait_for(
                await client.append("{t}-a", NewEvent.json("T")), timeout_s=60
            )

    await place(client, "{t}-1")
    for name, stream in (("early", "{t}-1"), ("late", "{t}-a")):
        await stop_here(name)
        await client.erase(stream)
    read, notice_of = [], Notice.of
    monkeypatch.setattr(Notice, "of", lambda record: read.append(record.position) or notice_of(record))
    standings = await listing.standings_of(client, "{t}-1", map(client.group, ["late", "early", "early"]))
    assert [each.status for each in standings] == ["handled", "waiting", "waiting"]
    assert len(read) == len(set(read)) == 2


async def test_a_discard_names_the_parked_notice_about_its_stream(client):
    await place(client, "order-1")
    await client.erase("order-1")
    async with stuck(client, "parked", fail_at_notices, notices=True):
        await caught_up(client)
    (notice,) = await client.group("g").parked()
    with pytest.raises(NotFound) as missing:
        await client.group("g").discard("order-1")
    assert f"version {notice.version} of stream {notice.stream!r}" in missing.value.message
