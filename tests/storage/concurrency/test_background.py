"""A background task survives an unexpected exception, and reports it."""

import asyncio

from allsource.storage.concurrency import event_loop


async def test_work_starts_again_until_it_returns(monkeypatch):
    monkeypatch.setattr(event_loop, "RESTART_S", 0)
    reported, failures = [], [KeyError("b"), KeyError("a")]
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context))

    async def work():
        if failures:
            raise failures.pop()

    await event_loop.keep_running(work, "the work")
    assert [context["exception"].args for context in reported] == [("a",), ("b",)]
