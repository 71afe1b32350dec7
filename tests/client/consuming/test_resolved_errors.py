"""Scavenging removes the text of a failure once the failure is resolved, and not before."""

import asyncio

import pytest

from allsource.client import Backoff, HandlerFailed, NewEvent
from allsource.client.consuming import consumer, retry_reports
from allsource.cluster.consumer_groups import coordinator
from allsource.database.store import Store
from allsource.testing.node import MemoryNode
from allsource.testing.store import MemoryStore
from tests.client.consuming.members import running, until_state
from tests.support.consumers import until_parked
from tests.waiting import DEADLINE_S

ADDRESS = "ada@example.org"
FOR_AN_HOUR = Backoff(2, 3600, 3600)


class Mailer:
    """A group whose errors quote an address that is not part of the event."""

    def __init__(self, node, client):
        self.node, self.client, self.group, self.fails = node, client, client.group("g"), True

    def member(self, model=None, **options):
        @self.client.consumer(
            "g", types=["T"], table=model and model.table, **{"retry": Backoff(1), **options}
        )
        async def handle(event, context):
            if self.fails:
                raise ValueError(ADDRESS)
            if model:
                with model.db:
                    model.table.advance(context)

        return handle

    async def handle_all(self, model=None, **options):
        self.fails = False
        async with running(self.member(model, **options)):
            await self.group.replay()
            await self.group.caught_up(timeout_s=DEADLINE_S)

    async def quotations_after_scavenge(self):
        """The kind of stream of each record that has the address."""
        if isinstance(self.node, MemoryNode):
            scavenger = self.node._node.parts.participation.member.tasks.scavenger
            await asyncio.to_thread(self.node._thread.wait, scavenger.request())
        elif isinstance(self.node, MemoryStore):
            await self.node._thread.wait_async(self.node._engine.scavenge())
        else:
            async with Store(self.node.address, maintains=False) as store:
                await store.scavenge()
        events = (await self.client.read_partition(0)).events
        return [event.stream.split("/")[2] for event in events if ADDRESS.encode() in event.data]


@pytest.fixture
async def mailer(new_store, monkeypatch):
    monkeypatch.setattr(consumer, "BEAT_S", 0.05)
    monkeypatch.setattr(coordinator, "SETTLING_US", 50_000)
    monkeypatch.setattr(retry_reports, "QUIET_S", 0.02)
    with new_store(partitions=1) as node:
        async with node.client(timeout_s=60) as client:
            await client.append("s", NewEvent.json("T"))
            yield Mailer(node, client)


@pytest.mark.parametrize("outcome", ["handled", "handled with a table", "discarded", "deleted"])
async def test_the_error_of_a_parked_event(mailer, model, outcome):
    model = model if "table" in outcome else None
    async with running(mailer.member(model, poison="park")):
        await until_parked(mailer.client, 1)
    assert await mailer.quotations_after_scavenge() == ["parked"]
    if "handled" in outcome:
        await mailer.handle_all(model, poison="park")
    else:
        await (mailer.group.discard("s") if outcome == "discarded" else mailer.group.delete())
    assert await mailer.quotations_after_scavenge() == []


@pytest.mark.parametrize("outcome", ["handled", "handled with a table", "skipped", "deleted"])
async def test_the_errors_of_a_retry_and_of_a_stopped_member(mailer, model, outcome):
    model = model if "table" in outcome else None
    with pytest.raises(HandlerFailed):
        await asyncio.wait_for(mailer.member(model).run(), DEADLINE_S)
    async with running(mailer.member(model, retry=FOR_AN_HOUR)):
        await until_state(mailer.client, lambda state: state.retries)
    assert await mailer.quotations_after_scavenge() == ["failures", "retries"]
    if "handled" in outcome:
        await mailer.handle_all(model)
    else:
        await (mailer.group.skip(0, 1) if outcome == "skipped" else mailer.group.delete())
    assert await mailer.quotations_after_scavenge() == []


async def test_an_event_that_fails_again_keeps_only_its_new_errors(mailer):
    for _ in range(2):
        await mailer.group.reset()
        async with running(mailer.member(poison="park")):
            await until_parked(mailer.client, 1)
    async with running(mailer.member(poison="park", retry=FOR_AN_HOUR)):
        await mailer.group.replay()
        await until_state(mailer.client, lambda state: state.retries)
        assert await mailer.quotations_after_scavenge() == ["parked", "retries"]
    assert ADDRESS in (await mailer.group.parked())[0].error
