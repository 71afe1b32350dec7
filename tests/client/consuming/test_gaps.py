"""What the random histories do not reach of a read model's contract for removed events."""

import asyncio
import sqlite3
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
from msgspec.structs import replace

from allsource.client import (
    Backoff,
    EventNotHandled,
    EventsDeleted,
    Gap,
    InvalidRequest,
    NewEvent,
    RetentionPolicy,
    SqliteTable,
    WaitTimeout,
)
from allsource.client.consuming import consumer, gap_stop, retry_reports
from allsource.cluster.consumer_groups import coordinator
from allsource.common.groups.erasure_progress import erasure_progress
from allsource.node.requests.write.batcher import Batcher
from allsource.storage.model.appends import decision
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deletion.deletions import Deletion
from allsource.storage.reading import taking
from tests.client.consuming.members import running, until_state
from tests.support.stores import on_a_node
from tests.waiting import DEADLINE_S, until

pytestmark = pytest.mark.long


@pytest.fixture
async def bank(new_store, monkeypatch):
    monkeypatch.setattr(consumer, "BEAT_S", 0.05)
    monkeypatch.setattr(gap_stop, "CHECK_S", 0.05)
    monkeypatch.setattr(retry_reports, "QUIET_S", 0.05)
    monkeypatch.setattr(coordinator, "SETTLING_US", 50_000)
    with new_store(partitions=1) as store, closing(sqlite3.connect(":memory:")) as database:
        async with store.client(timeout_s=60) as client:
            yield Bank(client, database)


class Bank:
    def __init__(self, client, database):
        self.client, self.group, self.database = client, client.group("g"), database
        database.execute("CREATE TABLE paid (stream, version)")
        self.table = SqliteTable(database)

    @property
    def rows(self):
        return self.database.execute("SELECT * FROM paid").fetchall()

    async def write(self, stream, *types):
        return await self.client.append(stream, [NewEvent.json(each, 1) for each in types or ["Paid"]])

    async def lose(self, stream, *types):
        """Append events, and truncate them."""
        result = await self.write(stream, *types)
        await self.client.truncate(stream, before=result.streams[0].last_version + 1)
        return result

    async def add(self, event, connection):
        connection.execute("INSERT INTO paid VALUES (?, ?)", [event.stream, event.version])

    def clear(self, connection):
        connection.execute("DELETE FROM paid")

    def member(self, handler=None, **options):
        usual = {"table": self.table, "types": ["Paid"], "retry": Backoff(1)}
        return self.client.read_model("g", **usual | options)(handler or self.add)

    async def run(self, member=None, **options):
        """Run a member until the group has caught up."""
        async with running(member or self.member(**options)) as member:
            await until(lambda: member.partitions)
            await self.group.caught_up(timeout_s=DEADLINE_S)

    async def stops(self, member=None, **options):
        """The streams at whose gaps a member stops."""
        with pytest.raises(ExceptionGroup) as raised:
            await self.run(member, **options)
        [error] = raised.value.exceptions
        assert (type(error), error.details["reason"]) == (EventNotHandled, "gap")
        return error.details["streams"]


async def test_a_stop_is_reported_and_ends_when_its_gaps_are_accepted(bank):
    await bank.run()
    lost = await bank.lose("a")
    with pytest.raises(WaitTimeout):  # no member runs, and no stored event is left
        await bank.group.wait_for(lost, timeout_s=0.1)
    with pytest.raises(WaitTimeout):
        await bank.group.caught_up(timeout_s=0.1)
    later = await bank.write("b")
    async with running(bank.member()) as member:
        state = await until_state(bank.client, lambda state: state.failures and state.retries)
        assert (state.status, "'a'" in state.last_error, bank.rows) == ("failing", True, [])
        assert "accept-gaps" in consumer.waits_for(member)
        async with asyncio.timeout(DEADLINE_S):
            for timeout_s in (0.5, 2, 8, 32):  # the wait must get far enough to find the cause
                with pytest.raises(WaitTimeout) as raised:
                    await bank.group.wait_for(later, timeout_s=timeout_s)
                if raised.value.details.get("reason") == "gap":
                    break
        assert raised.value.details["streams"] == ["a"]

        assert await bank.group.accept_gaps() == [Gap(0, "a", ("Paid",))]
        await bank.group.wait_for(later, timeout_s=DEADLINE_S)
        await until_state(bank.client, lambda state: state.status == "running" and not state.retries)
    assert bank.rows == [("b", 1)]


@on_a_node
async def test_raise_ends_the_run_and_skip_passes_every_gap(bank):
    await bank.write("a")
    await bank.lose("b")
    with pytest.raises(EventsDeleted) as raised:
        await asyncio.wait_for(bank.member(on_deleted="raise").run(), DEADLINE_S)
    assert raised.value.details == {"partition": 0, "count": 1, "last": 2, "stream": "b", "streams": ["b"]}
    assert await bank.stops() == ["b"]
    await bank.run(on_deleted="skip")  # the failure of the member before does not end this wait
    await bank.run()
    assert bank.rows == [("a", 1)]


async def test_events_that_a_handler_has_ignored_are_no_gap(bank):
    @bank.client.consumer("g", table=bank.table)
    async def handle(event, context):
        if event.type == "Paid":
            with bank.database:
                bank.table.advance(context)

    await bank.write("a", "Paid", "Ignored")
    await bank.run(handle)
    await bank.client.truncate("a", before=3)
    for _ in range(2):
        await bank.write("b", "Ignored")
        await bank.run(handle)


async def test_a_restored_table_stops_at_the_events_that_it_needs_again(bank):
    await bank.write("a")
    await bank.run()
    with closing(sqlite3.connect(":memory:")) as dump:
        bank.database.backup(dump)
        await bank.write("b")
        await bank.run()
        await bank.client.delete("b")
        await bank.lose("c")
        await bank.group.accept_gaps()
        await bank.run()
        dump.backup(bank.database)
    async with running(bank.member()):
        state = await until_state(bank.client, lambda state: state.failures)
    assert "'b', 'c'" in state.last_error


@on_a_node
async def test_deleted_events_before_the_start_are_no_gap(bank):
    await bank.lose("a")
    [*_, newest] = [event async for event in bank.client.scan(prefix="$")]
    start = newest.timestamp + timedelta(microseconds=1)
    await until(lambda: datetime.now(UTC) > start)
    await bank.write("a")
    await bank.run(start=start)
    await bank.member(start=start).rebuild(bank.clear)
    await bank.run(start=start)
    assert bank.rows == [("a", 2)]


@on_a_node
async def test_a_parked_event_that_is_deleted_stays_parked_until_it_is_accepted(bank):
    async def add(event, connection):
        assert event.version > 1
        await bank.add(event, connection)

    async with running(bank.member(add, poison="park")):
        await bank.write("a")
        await until_state(bank.client, lambda state: state.parked and state.partitions[0].position)
        await bank.client.delete("a")
        await bank.group.replay()
        with pytest.raises(EventNotHandled):
            await bank.group.caught_up(timeout_s=DEADLINE_S)
        assert await bank.group.accept_gaps() == [Gap(0, "a", ("Paid",))]
        await until_state(bank.client, lambda state: not state.parked)
        await bank.group.wait_for(await bank.write("a"), timeout_s=DEADLINE_S)
    assert bank.rows == [("a", 2)]


@on_a_node
async def test_a_removal_without_types_counts_as_selected(bank, monkeypatch):
    """As the records of 0.13 are."""
    with monkeypatch.context() as patch:
        patch.setattr(decision, "with_taken", lambda state, *_: replace(state, taken=None))
        await bank.lose("pings", "Pinged", "Paid")
        await bank.write("quote", "Quoted")
        await bank.client.delete("quote")
    with pytest.raises(EventsDeleted) as raised:
        await bank.member().rebuild(bank.clear)
    assert raised.value.details["streams"] == ["pings"]
    await bank.member().rebuild(bank.clear, on_deleted="skip")
    await bank.lose("pings", "Pinged")
    await bank.client.erase("quote")
    await bank.run()
    await bank.run(types=["Paid", "Refunded"])


@on_a_node
@pytest.mark.parametrize("has_refund", [False, True])
async def test_a_member_from_before_a_wider_filter_takes_over_only_if_no_event_needs_it(bank, has_refund):
    async with running(bank.member()) as old:
        await until(lambda: old.partitions)
        async with running(bank.member(types=["Paid", "Refunded"])) as new:
            await until(lambda: new.partitions and not old.partitions)
            await bank.group.wait_for(
                await bank.write("a", "Refunded" if has_refund else "Paid"), timeout_s=DEADLINE_S
            )
        if has_refund:
            await until_state(bank.client, lambda state: "reset-filter" in state.last_error)
        else:
            await bank.group.wait_for(await bank.write("a"), timeout_s=DEADLINE_S)


@on_a_node
async def test_a_wider_filter_is_refused_after_a_rollback_only_for_the_events_since(bank):
    wide = ["Paid", "Refunded"]
    await bank.run()
    for _ in range(2):
        await bank.run(types=wide)
        await bank.write("a", "Refunded", "Paid")
        await bank.run(types=wide)
        await bank.run()
    await bank.write("a", "Refunded", "Paid")
    await bank.run()
    with pytest.raises(InvalidRequest) as raised:
        await asyncio.wait_for(bank.member(types=wide).run(), DEADLINE_S)
    assert (raised.value.details["reason"], raised.value.details["version"]) == ("filter_gap", 5)


@on_a_node
@pytest.mark.parametrize("resets", [False, True])
async def test_an_erasure_reaches_the_rows_of_an_earlier_filter(bank, resets):
    async def forget(notice, connection):
        connection.execute("DELETE FROM paid WHERE stream = ?", [notice.stream])

    async def progress():
        return await erasure_progress(bank.client, "g", 1, [0], NUMBER_MAX)

    for stream, kind in ("a-1", "Refunded"), ("b-1", "Paid"), ("b-2", "Paid"):
        await bank.write(stream, kind)
    await bank.client.erase("b-2")
    await bank.write("a-2")
    await bank.run(types=["Paid", "Refunded"], on_erased=forget)
    if resets:
        await bank.group.reset_filter()
    await bank.run(prefix="a-", on_erased=forget)
    await bank.client.erase("a-1")
    await bank.run(prefix="a-", on_erased=forget)
    assert (bank.rows, await progress()) == ([("b-1", 1), ("a-2", 1)], "clear")

    await bank.client.erase("b-1")
    assert await progress() == "narrowed"
    await bank.member(prefix="a-").rebuild(bank.clear)
    await bank.run(prefix="a-")
    assert await progress() == "clear"


async def test_a_removal_without_types_of_events_that_were_passed_is_no_gap(bank, monkeypatch):
    monkeypatch.setattr(decision, "with_taken", lambda state, *_: replace(state, taken=None))
    await bank.write("a")
    await bank.write("pings", "Pinged")
    await bank.run()
    await bank.write("pings", "Pinged")
    await bank.client.truncate("pings", before=2)
    await bank.write("a")
    await bank.run()
    assert bank.rows == [("a", 1), ("a", 2)]


async def test_versions_that_an_import_has_skipped_count_as_selected_unless_their_stream_was_deleted(bank):
    await bank.client._remove(Deletion("truncate", "a", before=4, skip_to=3), None)
    await bank.client._remove(Deletion("truncate", "b", before=4, skip_to=3, deleted_at=3), None)
    assert await bank.stops() == ["a"]


@on_a_node
async def test_retention_records_the_types_however_long_that_takes(bank, monkeypatch):
    resume, late = Batcher.resume_search, []

    def resume_late(batcher, context, search, *, ok):
        late.append(search)
        context.started_us = -context.deadline_us
        resume(batcher, context, search, ok=ok)

    monkeypatch.setattr(taking, "STEP_WORK", 1)
    monkeypatch.setattr(Batcher, "resume_search", resume_late)
    for _ in range(5):
        await bank.write("pings", "Pinged")
    await bank.client.set_retention([RetentionPolicy("pings", max_count=1)])
    async with asyncio.timeout(DEADLINE_S):
        while (await bank.client.stream_info("pings")).first_version < 5:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    assert len(late) > 1
    await bank.member().rebuild(bank.clear)


@on_a_node
async def test_a_rebuild_is_not_refused_while_the_log_still_shows_the_unknown_types(bank, monkeypatch):
    monkeypatch.setattr(decision, "with_taken", lambda state, *_: replace(state, taken=None))
    await bank.lose("pings", "Pinged")
    await bank.write("a")
    await bank.member().rebuild(bank.clear)
    await bank.run()
    assert bank.rows == [("a", 1)]
