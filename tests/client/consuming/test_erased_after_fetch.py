"""Once a receipt no longer waits for a group, no call starts with data that a member had fetched."""

import asyncio
import sqlite3
import threading
from contextlib import asynccontextmanager, closing

import pytest

from allsource.client import Backoff, NewEvent, Park, RetryAfter, SqliteTable
from allsource.client.consuming import consumer, erasure_watch, shared_state
from allsource.client.consuming.erasure_watch import ErasureWatch, WatchedClaim
from allsource.cluster.consumer_groups import coordinator
from allsource.storage.model.errors import Unavailable
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.groups import mark_of_group
from tests.client.consuming.members import running, until_state
from tests.support.stores import on_a_node
from tests.waiting import DEADLINE_S, until

pytestmark = pytest.mark.long

PARTITIONS = 2
FIRST, ADA, BOB, *_ = (name for n in range(20) if partition_of(name := f"c-{n}", PARTITIONS) == 0)
EVE = next(name for n in range(20) if partition_of(name := f"c-{n}", PARTITIONS) == 1)


@pytest.fixture(autouse=True)
def _fast_members(monkeypatch):
    monkeypatch.setattr(consumer, "BEAT_S", 0.05)
    monkeypatch.setattr(shared_state, "TICK_S", 0.05)
    monkeypatch.setattr(coordinator, "SETTLING_US", 50_000)
    monkeypatch.setattr(erasure_watch, "KNOWN_S", DEADLINE_S)


@pytest.fixture
async def mailer(new_store):
    with new_store(partitions=PARTITIONS) as node:
        async with node.client(timeout_s=DEADLINE_S) as client:
            for stream in (FIRST, ADA, BOB, EVE):
                await client.append(stream, NewEvent.json("Registered", stream), labels=[stream])
            yield Mailer(node, client)


class Mailer:
    """A handler whose first call lasts until the test ends it."""

    def __init__(self, node, client):
        self.node, self.client = node, client
        self.has_started, self.may_continue = asyncio.Event(), asyncio.Event()
        self.sent = []

    async def handle(self, events, _):
        self.sent += [e.json() for e in (events if isinstance(events, list) else [events]) if not e.erased]
        self.has_started.set()
        await self.may_continue.wait()

    @asynccontextmanager
    async def in_first_call(self, member):
        """The block runs during the first call. The member then handles the rest."""
        async with running(member), asyncio.timeout(DEADLINE_S):
            try:
                await self.has_started.wait()
                yield
            finally:
                self.may_continue.set()
            await until_state(self.client, lambda state: not (state.lag or state.parked))

    async def awaited(self):
        """The groups for whose members a receipt waits."""
        groups = [copy for copy in (await self.client.erasure_receipt()).copies if copy.kind == "group"]
        assert all(copy.is_in_progress for copy in groups)
        return [copy.name for copy in groups]

    async def until_not_awaited(self):
        while await self.awaited():  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    async def erase(self, *streams):
        for stream in streams:
            await self.client.erase(stream)
        await self.until_not_awaited()


@pytest.mark.parametrize(
    "options",
    [{}, {"concurrency": 4}, {"ordered": True}, {"batch": 1}],
    ids=lambda options: next(iter(options), "plain"),
)
@on_a_node
async def test_no_call_starts_with_data_that_was_fetched_before_its_erasure(mailer, options):
    member = mailer.client.consumer("g", total_concurrency=1, **options)(mailer.handle)
    async with mailer.in_first_call(member):
        erased = {ADA, EVE} - set(mailer.sent)
        await mailer.erase(*erased)
    assert set(mailer.sent) == {FIRST, ADA, BOB, EVE} - erased


async def test_a_read_model_that_keeps_erased_data_gets_none_after_the_receipt(mailer):
    with closing(sqlite3.connect(":memory:")) as database:
        options = {"table": SqliteTable(database), "prefix": [FIRST, ADA, BOB], "on_erased": "keep"}
        async with mailer.in_first_call(mailer.client.read_model("g", **options)(mailer.handle)):
            await mailer.erase(ADA)
    assert mailer.sent == [FIRST, BOB]


@on_a_node
async def test_a_blocking_handler_gets_no_erased_data_after_the_receipt(mailer):
    may_continue, sent = threading.Event(), []

    def handle(event, _):
        sent.append(None if event.erased else event.json())
        assert may_continue.wait(DEADLINE_S)

    with mailer.node.blocking_client(timeout_s=DEADLINE_S) as client:
        member = client.consumer("g")(handle)
        working = asyncio.create_task(asyncio.to_thread(member.run))
        try:
            async with asyncio.timeout(DEADLINE_S):
                await until(lambda: FIRST in sent)
                await mailer.erase(ADA)
                may_continue.set()
                await until(lambda: BOB in sent)
        finally:
            may_continue.set()
            member.stop()
            await working
    assert ADA not in sent


async def test_a_receipt_waits_for_a_member_that_does_not_confirm_until_it_has_passed(mailer, monkeypatch):
    monkeypatch.setattr(ErasureWatch, "tick", lambda self: None)  # as in release 0.13
    async with mailer.in_first_call(mailer.client.consumer("g", prefix="c-")(mailer.handle)):
        await until(lambda: FIRST in mailer.sent)
        await mailer.client.append(f"{{{FIRST}}}-other", NewEvent.json("Noted", 1))
        await mailer.erase(f"{{{FIRST}}}-other")
        await mailer.client.erase(ADA)
        assert await mailer.awaited() == ["g"]
        mailer.may_continue.set()
        await mailer.until_not_awaited()


@on_a_node
async def test_a_receipt_does_not_wait_for_a_stopped_group(mailer):
    mailer.may_continue.set()
    async with mailer.in_first_call(mailer.client.consumer("g")(mailer.handle)):
        pass
    async with asyncio.timeout(DEADLINE_S):
        await mailer.erase(ADA)


@on_a_node
async def test_a_member_keeps_its_claim_if_it_has_fetched_none_of_the_erased_data(mailer):
    async def generation():
        return (await mailer.client.read_mark(0, mark_of_group("g"))).generation

    async with mailer.in_first_call(mailer.client.consumer("g", types=["Registered"])(mailer.handle)):
        await until(lambda: FIRST in mailer.sent)
        before = await generation()
        await mailer.client.append(ADA, NewEvent.json("Noted", 1))
        await mailer.client.erase(ADA, [2])
        await mailer.until_not_awaited()
    assert (await generation(), ADA in mailer.sent) == (before, True)


@on_a_node
async def test_a_claim_is_given_up_for_more_records_than_it_can_remember(mailer, monkeypatch):
    monkeypatch.setattr(erasure_watch, "REMOVALS_MAX", 0)
    monkeypatch.setattr(erasure_watch, "_PAGE", 1)
    async with mailer.in_first_call(mailer.client.consumer("g")(mailer.handle)):
        await until(lambda: FIRST in mailer.sent)
        await mailer.erase(ADA, BOB)
    assert set(mailer.sent) == {FIRST, EVE}


@on_a_node
async def test_a_receipt_does_not_wait_for_the_delay_of_a_retry(mailer):
    async def handle(event, _):
        if not event.erased and event.stream == ADA:
            mailer.has_started.set()
            raise RetryAfter(10 * DEADLINE_S)

    member = mailer.client.consumer("g", retry=Backoff(2, most_s=10 * DEADLINE_S))(handle)
    async with running(member), asyncio.timeout(DEADLINE_S):
        await mailer.has_started.wait()
        await mailer.erase(ADA)


@on_a_node
async def test_a_replay_that_waits_for_its_turn_gets_no_erased_data(mailer):
    has_parked = False

    async def handle(event, context):
        if event.stream == ADA and not has_parked:
            raise Park("later")
        if has_parked:
            await mailer.handle(event, context)

    member, group = mailer.client.consumer("g", total_concurrency=1)(handle), mailer.client.group("g")
    async with running(member), asyncio.timeout(DEADLINE_S):
        await until_state(mailer.client, lambda state: state.parked and not state.lag)
        has_parked = True
        await mailer.client.append(EVE, NewEvent.json("Noted", EVE))
        await mailer.has_started.wait()
        member._shared.erasures.tick = lambda: None  # the receipt does not wait for a replay's turn
        await group.replay()
        await until(lambda: len(member._shared.erasures.calls) == 2)
        await mailer.erase(ADA)
        mailer.may_continue.set()
        await until_state(mailer.client, lambda state: not state.parked)
    assert mailer.sent == [EVE]


@pytest.mark.parametrize("returns", [False, True])
@on_a_node
async def test_a_member_that_was_forgotten_reads_the_erasures_before_a_call(mailer, monkeypatch, returns):
    member, is_silent, beats = mailer.client.consumer("g")(mailer.handle), False, []
    monkeypatch.setattr(ErasureWatch, "tick", lambda self: None)
    monkeypatch.setattr(erasure_watch, "KNOWN_S", 0)
    send = member._access.beat

    async def beat(*arguments, **options):
        beats.append(is_silent)
        if is_silent:
            raise Unavailable("the member is cut off from its coordinator")
        return await send(*arguments, **options)

    member._access = member._access._replace(beat=beat)
    async with mailer.in_first_call(member):
        await until(lambda: FIRST in mailer.sent)
        is_silent = True
        await until(lambda: beats[-1])
        await mailer.client.erase(ADA)
        if returns:
            monkeypatch.setattr(erasure_watch, "KNOWN_S", DEADLINE_S)
            is_silent = False
            await until(lambda: beats[-2:] == [False, False])
        mailer.may_continue.set()
        await until(lambda: BOB in mailer.sent or 0 not in member.partitions)
        is_silent = False
    assert ADA not in mailer.sent


@on_a_node
async def test_a_member_without_work_reads_no_deletion_records(mailer, monkeypatch):
    ticks, reads, tick = [], [], ErasureWatch.tick
    mailer.may_continue.set()
    async with running(mailer.client.consumer("g")(mailer.handle)):
        await until_state(mailer.client, lambda state: state.members and not state.lag)
        monkeypatch.setattr(ErasureWatch, "tick", lambda self: (ticks.append(1), tick(self)))
        monkeypatch.setattr(WatchedClaim, "read_records", reads.append)
        await until(lambda: len(ticks) > 3)
    assert not reads
