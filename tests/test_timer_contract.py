"""One test for each numbered sentence of "Timers in handlers" in docs/guarantees.md."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any
from uuid import uuid5

import aiohttp
import pytest

from allsource import (
    AppendResult,
    Backoff,
    Client,
    Context,
    Event,
    EventIdConflict,
    InvalidRequest,
    NewEvent,
    Timer,
    TimerFired,
    WrongExpectedVersion,
    open_repository,
)
from tests.storage.timer_contract import NEVER, NOW, after_firing, event, names, stored, timer
from tests.support.consumers import Running
from tests.support.http_workers import HttpWorker, call
from tests.support.server_fixtures import memory_node
from tests.waiting import DEADLINE_S

HOUR = timedelta(hours=1)
Handle = Callable[[Event], Awaitable[object]]


node = memory_node(partitions=1)


def derived(handled: Event, type_: str, purpose: str = "due") -> NewEvent:
    return NewEvent.json(type_, handled.version, id=uuid5(handled.uuid, purpose))


async def send(client: Client, *types: str) -> AppendResult:
    """Append events for the group to handle."""
    return await client.append("in", [event(each) for each in types])


async def types_in(client: Client, stream: str) -> list[str]:
    return [each.type for each in await stored(client, stream)]


@asynccontextmanager
async def running(member: Any) -> AsyncIterator[None]:
    """Run a member of the group, and let it leave at the end."""
    async with Running() as members:
        task = members.start(member)
        yield
        member.stop()
        await asyncio.wait_for(task, DEADLINE_S)


async def handle_until(client: Client, last: AppendResult, handle: Handle, batch: int = 0) -> None:
    """Run a Python member until the group has handled this append."""

    async def handler(events: Any, context: Context) -> None:
        for each in events if batch else [events]:
            await handle(each)

    async with running(client.consumer("g", prefix="in", batch=batch, retry=Backoff(5, 0.001))(handler)):
        await client.group("g").wait_for(last, timeout_s=DEADLINE_S)


def open_and_close(client: Client) -> Handle:
    """A handler that sets a timer for `Open`, and cancels it for any other event."""

    async def handle(each: Event) -> None:
        if each.type == "Open":
            await client.append("order", [], timers=[Timer("t", NEVER, derived(each, "Due"))])
        else:
            await client.append("order", [], cancel_timers=["t"])

    return handle


async def test_1_a_timer_fires_once_and_never_early_and_changes_with_its_append(node, client) -> None:
    placed = await client.append("order", event(), timers=[timer("t", HOUR)])
    with pytest.raises(WrongExpectedVersion):
        await client.append("order", event(), 7, timers=[timer("other", NOW)], cancel_timers=["t"])
    node.advance(HOUR / 2)
    assert (await types_in(client, "order"), await names(client, "order")) == (["Placed"], ["t"])
    for _ in range(2):
        node.advance(HOUR)
        _, fired = await stored(client, "order")
        assert fired.timestamp_us >= placed.timestamp_us + HOUR // timedelta(microseconds=1)


async def test_2_a_cancellation_prevents_the_event_or_raises_and_writes_nothing(node, client) -> None:
    for stream in ("early", "late"):
        await client.append(stream, [], timers=[timer("t", HOUR)])
    await client.append("early", event("Paid"), cancel_timers=["t"])
    node.advance(HOUR)
    with pytest.raises(TimerFired):
        await client.append("late", event("Paid"), cancel_timers=["t"], timers=[timer("next")])
    assert (await types_in(client, "early"), await types_in(client, "late")) == (["Paid"], ["Due"])
    assert await names(client, "late") == []


async def test_2_a_stream_remembers_the_last_1024_firings_until_it_is_deleted() -> None:
    async with open_repository("memory://") as store:
        for numbers in (range(1), range(1, 1025)):
            await store.append("order", [], timers=[timer(f"t{n}", NOW) for n in numbers])
            await after_firing(store, "order")
        await store.append("order", [], cancel_timers=["t0"])
        with pytest.raises(TimerFired) as raised:
            await store.append("order", [], cancel_timers=[f"t{n}" for n in range(1, 1025)])
        assert len(raised.value.details["names"]) == 1024
        await store.delete("order")
        await store.append("order", [], cancel_timers=["t1024"])


async def test_3_a_derived_id_with_a_delay_or_a_computed_time_identifies_a_timer(node, client) -> None:
    async def handle(each: Event) -> None:
        for name, due in (("delay", HOUR), ("time", each.timestamp + HOUR)):
            await client.append("order", [], timers=[Timer(name, due, derived(each, name))])

    last = await send(client, "Open")
    for _ in range(2):
        await handle_until(client, last, handle)
        node.advance(2 * HOUR)
        assert sorted(await types_in(client, "order")) == ["delay", "time"]
        await client.group("g").reset()


async def test_4_a_batch_is_divided_if_the_handler_lets_batch_overlaps_pass(client) -> None:
    handle, reasons = open_and_close(client), []

    async def watched(each: Event) -> None:
        try:
            await handle(each)
        except InvalidRequest as error:
            reasons.append(error.details["reason"])
            raise

    await handle_until(client, await send(client, "Open", "Close"), watched, batch=10)
    await client.group("g").reset()
    await handle_until(client, await send(client, "Close", "Open"), watched, batch=10)
    assert set(reasons) == {"batch_overlaps"}
    assert [each.event.data for each in await client.timers("order")] == [b"4"]


@pytest.mark.parametrize("batch", [0, 10])
@pytest.mark.parametrize("outcome", ["Paid", "Refunded"])
async def test_4_the_outputs_for_success_and_for_timer_fired_share_an_id(client, outcome, batch) -> None:
    async def handle(each: Event) -> None:
        try:
            await client.append("order", derived(each, "Paid", "outcome"), cancel_timers=["t"])
        except TimerFired:
            await client.append("order", derived(each, "Refunded", "outcome"))
        except EventIdConflict:
            pass  # the other output is stored

    last = await send(client, "Pay")
    for has_fired in (
        outcome == "Refunded",
        outcome != "Refunded",
    ):  # the second delivery finds the opposite
        await client.append("order", [], timers=[timer("t", NOW if has_fired else NEVER)])
        await after_firing(client, "order", *([] if has_fired else ["t"]))
        await handle_until(client, last, handle, batch)
        await client.group("g").reset()
    assert [each for each in await types_in(client, "order") if each != "Due"] == [outcome]
    assert await names(client, "order") == ([] if has_fired else ["t"])


@pytest.mark.parametrize("batch", [0, 10])
@pytest.mark.parametrize("last_type", ["Open", "Close"])
async def test_5_a_failure_or_a_reset_leaves_the_newer_timer_of_another_writer(
    client, last_type, batch
) -> None:
    handle, newer = open_and_close(client), []

    async def failing_once(each: Event) -> None:
        await handle(each)
        if each.version == 3 and not newer:
            await client.append("order", [], timers=[timer("t", data="newer")])
            newer.extend(await client.timers("order"))
            raise RuntimeError("the handler fails after its change")

    last = await send(client, "Close", "Open", last_type)
    for _ in range(2):
        await handle_until(client, last, failing_once, batch)
        assert await client.timers("order") == newer != []
        await client.group("g").reset()


@pytest.mark.parametrize("type_", ["Open", "Close"])
@pytest.mark.parametrize("has_one_name", [True, False], ids=["one name", "256 names"])
async def test_6_this_holds_for_the_last_256_timers_and_changes(client, has_one_name, type_) -> None:
    """The other writer's timer is the last of the 256."""
    seen: list[object] = []

    def name_of(version: int) -> str:
        return "t1" if has_one_name else f"t{version}"

    async def handle(each: Event) -> None:
        name = name_of(each.version)
        if type_ == "Open":
            await client.append("order", [], timers=[Timer(name, NEVER, derived(each, "Due"))])
        else:
            await client.append("order", [], cancel_timers=[name])
        seen.append(each.version)

    last = await send(client, *[type_] * 255)
    await handle_until(client, last, handle)
    await client.append("order", [], timers=[timer("t1", data="newer")])
    before = await client.timers("order")
    await client.group("g").reset()
    await handle_until(client, last, handle)
    assert (seen.count(1), await client.timers("order")) == (2, before)


async def test_6_a_reset_needs_the_ids_of_the_appended_events_which_outlast_their_deletion(client) -> None:
    async def handle(each: Event) -> None:
        await client.append("order", derived(each, "Opened", "output"), timers=[timer_of(each)])

    def timer_of(each: Event) -> Timer:
        return Timer("t", NEVER, derived(each, "Due"))

    last = await send(client, "Open")
    await handle_until(client, last, handle)
    await client.delete("order")
    await client.group("g").reset()
    await handle_until(client, last, handle)
    assert (await stored(client, "order"), await names(client, "order")) == ([], [])


@pytest.mark.parametrize("last_type", ["Open", "Close"])
async def test_7_an_http_worker_gets_the_same_with_one_append_and_a_derived_id(
    node, client, last_type
) -> None:
    newer: list[object] = []

    async def handler(each: Event, context: Context) -> None:
        body: dict[str, Any] = {
            "events": [{"type": "Done", "data": 1, "id": str(uuid5(each.uuid, "done"))}]
        }
        if each.type == "Open":
            due = {"type": "Due", "data": 1, "id": str(uuid5(each.uuid, "due"))}
            body["timers"] = [{"name": "t", "delay_ms": 3_600_000, "event": due}]
        else:
            body["cancel_timers"] = ["t"]
        await call(http, "POST", f"{node.http}/v1/streams/order/events", body)
        if each.version == 3 and not newer:
            await client.append("order", [], timers=[timer("t", data="newer")])
            newer.extend(await client.timers("order"))
            raise RuntimeError("the worker fails after its append")

    last = await send(client, "Close", "Open", last_type)
    async with aiohttp.ClientSession() as http:
        for _ in range(2):
            async with running(HttpWorker(lambda: [node.http], "g", handler, prefixes=["in"])):
                await client.group("g").wait_for(last, timeout_s=DEADLINE_S)
            assert await client.timers("order") == newer != []
            assert await types_in(client, "order") == ["Done"] * 3
            await client.group("g").reset()
