"""Random histories of a read model and its store, checked against the contract in `docs/guarantees.md`.

The reference model keeps every event, and so needs no summary of the deleted ones. A step that can race
with a running member waits for it, so each history has one right outcome.
"""

import asyncio
import random
import sqlite3
from contextlib import suppress
from dataclasses import dataclass

from allsource.client import EventNotHandled, EventsDeleted, InvalidRequest, NewEvent, SqliteTable
from allsource.client.consuming.consumer import has_group, waits_for
from allsource.storage.groups.group_records import subjects_of
from allsource.storage.model.deletion.deletions import expiry
from tests.waiting import DEADLINE_S, until

NARROW, WIDE, OTHER = ("Paid",), ("Paid", "Refunded"), "Pinged"
STREAMS = ("shop-1", "shop-2", "shop-3", "shop-4", "other-1")


@dataclass(eq=False)
class Stored:
    stream: str
    version: int
    type: str
    partition: int
    position: int
    is_erased: bool = False
    is_gone: bool = False
    has_lost_its_stream: bool = False

    @property
    def key(self):
        return self.stream, self.version


class History:
    """`run` raises `AssertionError` at the first difference from the contract."""

    def __init__(self, client, seed, scavenge):
        self.client, self.group, self.scavenge = client, client.group("g"), scavenge
        self.random = random.Random(seed)
        self.is_ordered, self.has_transaction = self.random.random() < 0.3, self.random.random() < 0.7
        self.on_erased = self.random.choice([None, "keep", *[self.forget] * self.has_transaction])
        self.database = sqlite3.connect(":memory:")
        for table in ("calls", "rows"):
            self.database.execute(f"CREATE TABLE {table} (stream, version)")
        self.table = SqliteTable(self.database)
        self.events, self.types, self.steps = [], NARROW, []
        self.member = self.task = None
        self.exists = self.is_paused = self.was_wide = False
        self.absent, self.accepted = set(), set()
        """The events of the streams that were deleted before it began, and the accepted gaps."""
        self.unseen = set()
        """All events that were gone when it began."""
        self.erased_streams, self.owed_notices = set(), set()
        self.refiltered = set()
        """The streams that had erased events at a change of the filter, whose notices are read again."""
        self.given_erased = []

    async def run(self, count):
        writes = [self.append] * 6 + [self.erase, self.delete, self.truncate, self.expire, self.clean]
        changes = [self.start] * 3 + [self.stop, self.crash, self.pause, self.rebuild, self.change_filter]
        try:
            for number in range(count):
                step = self.random.choice(writes if number < count // 4 else writes + changes)
                self.steps.append(step.__name__)
                await step()
                await self.settle()
            await self.start()
            await self.settle(accepts=True)
        finally:
            with suppress(EventsDeleted):  # `check_stop` has reported it
                await self.stop()
            self.database.close()

    # -- the application

    async def handle(self, event, connection):
        self.given_erased += [event] * event.erased
        for table in ("calls", "rows"):
            connection.execute(f"INSERT INTO {table} VALUES (?, ?)", [event.stream, event.version])

    async def handle_and_advance(self, event, context):
        with self.database:
            self.table.advance(context)
            await self.handle(event, self.database)

    async def forget(self, notice, connection):
        for row in connection.execute("SELECT * FROM rows WHERE stream = ?", [notice.stream]).fetchall():
            if notice.removes(row[1]):
                connection.execute("DELETE FROM rows WHERE stream = ? AND version = ?", row)

    def clear(self, connection):
        connection.execute("DELETE FROM calls")
        connection.execute("DELETE FROM rows")

    def consumer(self):
        options = {"table": self.table, "prefix": "shop-", "types": self.types, "ordered": self.is_ordered}
        if self.has_transaction:
            return self.client.read_model("g", on_erased=self.on_erased, **options)(self.handle)
        return self.client.consumer("g", on_erased=self.on_erased, **options)(self.handle_and_advance)

    # -- the reference model

    def stored_in(self, table):
        keys = self.database.execute(f"SELECT * FROM {table}").fetchall()
        assert len(keys) == len(set(keys)), "an event has taken effect twice"
        return {event for event in self.events if event.key in keys}

    def selected(self):
        return {e for e in self.events if e.stream.startswith("shop-") and e.type in self.types}

    def unhandled(self):
        return {e for e in self.selected() - self.stored_in("calls") - self.absent if not e.is_erased}

    def gaps(self):
        return {event for event in self.unhandled() - self.accepted if event.is_gone}

    def begin(self):
        self.exists, self.accepted = True, set()
        self.absent = {event for event in self.events if event.has_lost_its_stream}
        self.refiltered = set()
        self.unseen = {event for event in self.events if event.is_gone}
        self.erased_streams, self.owed_notices = set(), set()

    # -- writes

    async def append(self):
        stream = self.random.choice(STREAMS)
        types = self.random.choices([*WIDE, OTHER], [3, 1, 4], k=self.random.randint(1, 3))
        version = len([event for event in self.events if event.stream == stream])
        result = await self.client.append(stream, [NewEvent.json(each, "data") for each in types])
        for n, each in enumerate(types):
            self.events.append(
                Stored(stream, version + n + 1, each, result.partition, result.first_position + n)
            )

    def events_of_a_stream(self, *, live):
        events = [event for event in self.events if not (live and event.is_gone)]
        stream = events and self.random.choice(events).stream
        return [event for event in events if event.stream == stream]

    async def erase(self):
        is_whole = self.random.random() < 0.5
        if events := self.events_of_a_stream(live=not is_whole):
            events = events if is_whole else [self.random.choice(events)]
            await self.client.erase(events[0].stream, None if is_whole else [events[0].version])
            self.erased_streams.add(events[0].stream)
            for event in events:
                if event in self.stored_in("calls") and not event.is_erased:
                    self.owed_notices.add(event)
                event.is_erased = True

    async def delete(self):
        if events := self.events_of_a_stream(live=True):
            await self.client.delete(events[0].stream)
            for event in self.events:
                if event.stream == events[0].stream:
                    event.is_gone = event.has_lost_its_stream = True

    async def truncate(self, *, by_retention=False):
        if events := self.events_of_a_stream(live=True):
            events = events[: self.random.randint(1, len(events))]
            stream, before = events[0].stream, events[-1].version + 1
            if by_retention:
                await self.client._remove(expiry(stream, before), None)
            else:
                await self.client.truncate(stream, before=before)
            for event in events:
                event.is_gone = True

    async def expire(self):
        await self.truncate(by_retention=True)

    async def clean(self):
        await self.scavenge()

    # -- the read model's life

    async def start(self):
        """Returns the error if the member's filter is refused."""
        if self.is_paused:
            self.is_paused = False
            await self.group.resume()
        if self.task is None:
            if not self.exists:
                self.begin()
            self.member = self.consumer()
            task = self.task = asyncio.create_task(self.member.run())
            await until(lambda: task.done() or (self.member.partitions and has_group(self.member)))
            if task.done():
                self.task = None
                return task.exception()
        return None

    async def stop(self):
        if (task := self.task) is not None:
            self.task = None
            self.member.stop()
            await task

    async def crash(self):
        """End a member during an append."""
        if (task := self.task) is not None and not self.is_paused:
            await self.append()
            self.task = None
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    async def pause(self):
        if self.task is not None:
            self.is_paused = True
            await self.group.pause()
            await until(lambda: not self.member.partitions)

    async def rebuild(self, *, accepts=False):
        await self.stop()
        lost = {e for e in self.selected() if e.is_gone and not (e.is_erased or e.has_lost_its_stream)}
        before = self.stored_in("calls")
        try:
            await self.consumer().rebuild(self.clear)
        except EventsDeleted as error:
            assert lost, "a rebuild was refused without a gap"
            assert set(error.details["streams"]) == {event.stream for event in lost}  # noqa: PT017
            assert self.stored_in("calls") == before, "a refused rebuild has cleared the table"
            if not accepts and self.random.random() < 0.5:
                return
            await self.consumer().rebuild(self.clear, on_deleted="skip")
        else:
            assert not lost, "a rebuild has cleared the table before a gap"
        self.begin()
        self.accepted, self.is_paused = lost, False
        await self.start()

    async def change_filter(self):
        if not self.exists:
            return
        await self.start()
        await self.settle(accepts=True)
        await self.stop()
        before, self.types = self.unhandled(), WIDE if self.types == NARROW else NARROW
        self.was_wide = True
        self.refiltered |= {event.stream for event in self.events if event.is_erased}
        missed = self.unhandled() - before  # it has caught up, so it has passed them
        if (error := await self.start()) is None:
            assert not any(event.is_gone for event in missed - self.accepted), "a gap was passed over"
        else:
            assert isinstance(error, InvalidRequest), error
            assert missed, f"a filter was refused without a missed event: {error}"
            await self.rebuild(accepts=True)

    # -- checks

    async def settle(self, *, accepts=False):
        """Wait for a running member, and compare its table with the reference model."""
        if self.task is None or self.is_paused:
            return
        if gaps := self.gaps():
            await self.check_stop(gaps)
            if not accepts and self.random.random() < 0.5:
                await self.stop()
                return
            assert {gap.stream for gap in await self.group.accept_gaps()} == {e.stream for e in gaps}
            self.accepted |= gaps
        assert await self.wait() != "gap", "the read model has stopped without a gap"
        assert not self.given_erased, "the handler has got an erased event"
        assert all(event.is_gone for event in self.unhandled()), "a stored event is missing"
        await self.check_notices()

    async def wait(self):
        """The reason for which the group has not handled everything."""
        try:
            await self.group.caught_up(timeout_s=DEADLINE_S)
        except EventNotHandled as error:
            return error.details["reason"]
        return None

    async def check_stop(self, gaps):
        waiting = asyncio.create_task(self.wait())
        await asyncio.wait([waiting, self.task], return_when=asyncio.FIRST_COMPLETED)
        waiting.cancel()
        assert not self.task.done(), "a stop has ended the member"
        assert await waiting == "gap", "the read model has passed a gap"
        assert "accept-gaps" in waits_for(self.member), "the health probe does not report the stop"
        for gap in gaps:
            later = {e for e in self.stored_in("calls") if e.partition == gap.partition}
            assert all(event.position < gap.position for event in later), "an event has overtaken a gap"

    async def check_notices(self):
        parked = await self.group.parked()
        subjects = set((await subjects_of(self.client, parked)).values())
        if self.on_erased is None:
            # The store cannot show that the table lacks an event that was deleted after it began.
            in_doubt = {e for e in self.selected() - self.unseen if e.is_gone} | self.stored_in("calls")
            in_doubt |= {
                e for e in self.events if self.was_wide and e.type in WIDE
            }  # it may have passed them
            assert {event.stream for event in self.owed_notices} <= subjects, "an erasure has no notice"
            allowed = self.erased_streams & {event.stream for event in in_doubt} | self.refiltered
            assert subjects <= allowed, "a needless notice"
            for notice in parked:
                await self.group.discard(notice.stream, notice.version)
        else:
            assert not parked
            kept = self.stored_in("rows")
            assert self.on_erased == "keep" or not self.owed_notices & kept, "erased data has stayed"
            assert all(e.is_erased or e.is_gone for e in self.stored_in("calls") - kept)
        self.erased_streams, self.owed_notices = set(), set()
