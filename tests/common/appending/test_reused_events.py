"""A new `Timer` around a used event is a new setting, unless the call may be a retry."""

from typing import Any
from unittest import mock

import pytest

from allsource import NewEvent, OutcomeUnknown, Timer, open_repository
from allsource.common.appending.causes import HandlerCall
from allsource.storage.model.appends.append import AppendRequest
from tests.storage.timer_contract import NEVER, NOW, after_firing, event, names, stored


async def test_a_retry_after_an_unknown_outcome_may_use_a_new_timer() -> None:
    tick = event("Tick")
    async with open_repository("memory://") as store:
        append = store._engine.append

        async def unanswered(request: AppendRequest, events: Any) -> None:
            await append(request, events)
            raise OutcomeUnknown("the response was lost")

        for count in (1, 2):
            with mock.patch.object(store._engine, "append", unanswered), pytest.raises(OutcomeUnknown):
                await store.append("a", [], timers=[Timer("t", NOW, tick)])
            assert len(await after_firing(store, "a")) == count
            await store.append("b", [], timers=[Timer("t", NOW, tick)])
            assert (await store.append("a", [], timers=[Timer("t", NOW, tick)])).duplicate
            assert len(await after_firing(store, "a")) == count


async def test_a_copy_of_the_event_is_a_retry() -> None:
    """A job queue that delivers a job again deserializes its event again."""
    due = event("Due")
    async with open_repository("memory://") as store:
        await store.append("a", [], timers=[Timer("t", NEVER, due)])
        assert (await store.append("a", [], timers=[Timer("t", NEVER, NewEvent._make(due))])).duplicate


async def test_a_redelivered_handler_sets_no_timer_again() -> None:
    due = event("Due")
    async with open_repository("memory://") as store:
        await store.append("in", event())
        handled = await stored(store, "in")
        for expected in (["t"], []):
            with HandlerCall("g", handled[0].partition, handled):
                await store.append("a", [], timers=[Timer("t", NEVER, due)])
            assert await names(store, "a") == expected
            await store.append("a", [], cancel_timers=["t"])
