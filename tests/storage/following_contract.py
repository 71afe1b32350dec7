"""The subscription contract: every stored and new event is delivered once, in order."""

import asyncio
from typing import Literal

import pytest

from allsource import EventStreamRepository
from allsource.common.subscriptions.subscription import Subscription
from allsource.storage.embedded import feed as repository_feed
from allsource.storage.model.answers import StreamAppend
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event, NewEvent
from tests.support.cursors import cursor_after

PATIENCE_S = 60.0


async def take(subscription: Subscription, count: int) -> list[Event]:
    """Return the next events, up to the given count."""
    found: list[Event] = []
    async with asyncio.timeout(PATIENCE_S):
        async for event in subscription:
            found.append(event)
            if len(found) == count:
                break
    return found


def numbers(first: int, last: int) -> list[NewEvent]:
    """Numbered events of type `Even` or `Odd`."""
    return [NewEvent.json("Odd" if number % 2 else "Even", number) for number in range(first, last + 1)]


def payloads(events: list[Event]) -> list[int]:
    return [event.json() for event in events]


class FollowingContract:
    """A part of `RepositoryContract`."""

    async def test_subscribing_to_a_stream(self, events: EventStreamRepository) -> None:
        await events.append_to_stream("s", numbers(1, 3))
        async with events.subscribe(stream="s") as subscription:
            assert payloads(await take(subscription, 3)) == [1, 2, 3]
            coming = asyncio.create_task(take(subscription, 3))
            await events.append_to_stream("another", numbers(0, 0))
            await events.append_to_stream("s", numbers(4, 5))
            await events.append_to_stream("s", numbers(6, 6))
            assert payloads(await coming) == [4, 5, 6]
            cursor = cursor_after(subscription)
        await events.append_to_stream("s", numbers(7, 8))
        async with events.subscribe(stream="s", after=cursor) as subscription:
            assert payloads(await take(subscription, 2)) == [7, 8]

    async def test_caught_up_is_reported_after_a_full_page_too(
        self, events: EventStreamRepository, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(repository_feed, "WAIT_S", 3600.0)
        await events.append_to_stream("s", numbers(1, 1000))
        async with asyncio.timeout(PATIENCE_S), events.subscribe(stream="s") as subscription:
            async for batch in subscription.batches():
                if batch.caught_up:
                    break

    async def test_subscribing_to_a_stream_that_does_not_exist_yet(
        self, events: EventStreamRepository
    ) -> None:
        async with events.subscribe(stream="s") as subscription:
            coming = asyncio.create_task(take(subscription, 1))
            await events.append_to_stream("s", numbers(1, 1))
            assert payloads(await coming) == [1]

    async def test_subscribing_to_a_tag(self, events: EventStreamRepository) -> None:
        async with events.subscribe(tag="t", types=["Odd"]) as subscription:
            coming = asyncio.create_task(take(subscription, 3))
            await events.append(StreamAppend("{t}a", numbers(1, 2)), StreamAppend("{t}b", numbers(3, 4)))
            await events.append_to_stream("{u}a", numbers(9, 9))
            await events.append_to_stream("{t}a", numbers(5, 5))
            found = await coming
        assert [(event.tag_number, event.json()) for event in found] == [(1, 1), (3, 3), (5, 5)]

    async def test_subscribing_to_everything(self, events: EventStreamRepository) -> None:
        for number in range(1, 21):
            await events.append_to_stream(f"s{number % 5}", numbers(number, number))
        async with events.subscribe() as subscription:
            coming = asyncio.create_task(take(subscription, 40))
            for number in range(21, 41):
                await events.append_to_stream(f"s{number % 5}", numbers(number, number))
            found = await coming
        assert sorted(payloads(found)) == list(range(1, 41))
        for partition in {event.partition for event in found}:
            positions = [event.position for event in found if event.partition == partition]
            assert positions == list(range(1, len(positions) + 1))

    async def test_filtering_by_prefix_and_types(self, events: EventStreamRepository) -> None:
        async with events.subscribe(prefix="order-", not_types=["Even"]) as subscription:
            await events.append_to_stream("order-1", numbers(1, 4))
            await events.append_to_stream("orders", numbers(5, 8))
            await events.append_to_stream("order-2", numbers(9, 11))
            assert sorted(payloads(await take(subscription, 4))) == [1, 3, 9, 11]

    @pytest.mark.parametrize("start", ["beginning", "end"])
    async def test_a_caught_up_subscriber_is_notified_at_once(
        self,
        events: EventStreamRepository,
        monkeypatch: pytest.MonkeyPatch,
        start: Literal["beginning", "end"],
    ) -> None:
        """A caught-up subscriber is notified at once, not at the next event or when the long poll times
        out."""
        monkeypatch.setattr(repository_feed, "WAIT_S", 600.0)
        await events.append_to_stream("s", numbers(1, 1))
        async with asyncio.timeout(PATIENCE_S), events.subscribe(start=start) as subscription:
            async for batch in subscription.batches():
                if batch.caught_up:
                    break

    async def test_a_filter_that_never_matches_moves_the_cursor(
        self, events: EventStreamRepository
    ) -> None:
        await events.append_to_stream("s", numbers(1, 5))
        async with (
            asyncio.timeout(PATIENCE_S),
            events.subscribe(stream="s", types=["None"]) as subscription,
        ):
            async for batch in subscription.batches():
                assert batch.events == []
                if batch.caught_up:
                    break
            cursor = subscription.cursor
        await events.append_to_stream("s", numbers(6, 6))
        async with events.subscribe(stream="s", after=cursor) as subscription:
            assert payloads(await take(subscription, 1)) == [6]

    async def test_subscribing_from_the_end_and_from_a_time(self, events: EventStreamRepository) -> None:
        await events.append_to_stream("s", numbers(1, 3))
        await events.append_to_stream("s", numbers(4, 5))
        async with events.subscribe(start="end") as subscription:
            await events.append_to_stream("s", numbers(6, 6))
            assert payloads(await take(subscription, 1)) == [6]
        stored = await events.read_stream("s")
        middle = stored[3].timestamp
        expected = [event.json() for event in stored if event.timestamp >= middle]
        for where in ({"stream": "s"}, {}):
            async with events.subscribe(start=middle, **where) as subscription:  # type: ignore[arg-type]
                assert payloads(await take(subscription, len(expected))) == expected

    async def test_invalid_subscription_arguments_are_rejected(self, events: EventStreamRepository) -> None:
        for wrong in (
            {"stream": ""},
            {"partition": 999},
            {"after": "nothing"},
            {"tag": "t", "stream": "s"},
        ):
            with pytest.raises(InvalidRequest):
                async with events.subscribe(**wrong):  # type: ignore[arg-type]
                    pass
