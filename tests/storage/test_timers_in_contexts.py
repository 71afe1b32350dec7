"""A context never changes which appends of timers are retries."""

from contextlib import nullcontext
from datetime import timedelta
from itertools import count, product
from uuid import UUID

import pytest

from allsource import EventIdConflict, NewEvent, Timer, context, open_repository
from allsource.storage.model.timer_state.timer_records import REQUESTS_MAX
from tests.support.samples import slow_after

HOUR = timedelta(hours=1)
CONTEXTS = {
    "constant": lambda step: context(metadata={"service": "shop"}),
    "changing": lambda step: context(metadata={"request": step}, labels=[f"request:{step}"]),
    "empty at first": lambda step: context(metadata={"request": step} if step else {}),
    "only at first": lambda step: nullcontext() if step else context(metadata={"request": step}),
}


def calls_with(labels):
    """By name, whether a call has an event, the timers that it sets, and those that it cancels."""
    timer = Timer("t", HOUR, NewEvent.json("Due", 1, id=UUID(int=1)), labels)
    other = Timer("u", HOUR, NewEvent.json("Due", 1, id=UUID(int=2)), labels)
    return {
        "set": (False, [timer], []),
        "set with an event": (True, [timer], []),
        "set other data": (False, [timer._replace(event=timer.event._replace(data=b"2"))], []),
        "set other metadata": (
            False,
            [timer._replace(event=timer.event._replace(metadata=b'{"a":1}'))],
            [],
        ),
        "move": (False, [timer._replace(due=2 * HOUR)], []),
        "set both": (False, [timer, other], []),
        "swap": (False, [other], ["t"]),
        "cancel": (False, [], ["t"]),
    }


async def outcomes(events, stream, calls, context_at):
    seen = []
    for step, (has_event, timers, cancelled) in enumerate(calls):
        sent = [NewEvent.json("Noted")] if has_event else []
        try:
            with context_at(step):
                done = await events.append(stream, sent, timers=timers, cancel_timers=cancelled)
            outcome = done.duplicate
        except EventIdConflict as conflict:
            outcome = conflict.details["reason"]
        seen.append((outcome, sorted((each.name, each.event.data) for each in await events.timers(stream))))
    return seen


@pytest.mark.parametrize("labels", slow_after(1, [("own",), ()]))
async def test_every_three_calls_have_the_same_outcomes_with_and_without_contexts(labels):
    calls, streams, results = calls_with(labels), map(str, count()), set()
    async with open_repository("memory://") as events:
        for names in product(calls, repeat=3):
            sequence = [calls[name] for name in names]
            expected = await outcomes(events, next(streams), sequence, lambda _: nullcontext())
            results |= {outcome for outcome, _ in expected}
            for kind, context_at in CONTEXTS.items():
                assert await outcomes(events, next(streams), sequence, context_at) == expected, (
                    kind,
                    names,
                )
    assert results == {False, True, "timer_moved"}


@pytest.mark.parametrize("kind", CONTEXTS)
@pytest.mark.parametrize("changing", ["metadata", "labels"])
async def test_a_timeout_slides_with_its_own_metadata_or_labels(kind, changing):
    async with open_repository("memory://") as events:
        for step in range(4):
            metadata, labels = ({"last": step}, []) if changing == "metadata" else (None, [f"last:{step}"])
            timer = Timer("idle", HOUR, NewEvent.json("Idle", id=UUID(int=1), metadata=metadata), labels)
            for is_retry in (False, True):
                with CONTEXTS[kind](2 * step + is_retry):
                    assert (await events.append("a", [], timers=[timer])).duplicate == is_retry


@pytest.mark.parametrize("compare", ["all", "data"])
async def test_further_keys_do_not_change_how_many_appends_a_stream_remembers(compare):
    async with open_repository("memory://") as events:
        requests = count()

        async def is_retry(number):
            timer = Timer("t", HOUR, NewEvent.json("Due", number, id=UUID(int=number + 1)), ["own"])
            with CONTEXTS["changing"](next(requests)):
                return (await events.append("a", [], timers=[timer], compare=compare)).duplicate

        for number in range(REQUESTS_MAX + 1):
            assert not await is_retry(number)
        assert await is_retry(1)
        assert not await is_retry(0)


async def test_a_retry_matches_a_timer_that_was_stored_in_its_context_without_an_own_key():
    def timer(metadata=None):
        return Timer("t", HOUR, NewEvent.json("Due", None, metadata, id=UUID(int=1)))

    async with open_repository("memory://") as events:
        await events.append("s", [], timers=[timer({"request": 3})])
        await events.append("s", [], cancel_timers=["t"])
        with context(metadata={"request": 3}):
            assert (await events.append("s", [], timers=[timer()])).duplicate
        assert await events.timers("s") == []
