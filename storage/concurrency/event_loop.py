"""The event loop of nodes and commands, and the background tasks that must stay alive in it.

asyncio stores a task's exception until somebody awaits the task, and nobody awaits a task that is meant to
run forever. Without a restart, one unexpected error would end its work silently.
"""

import asyncio
from collections.abc import Awaitable, Callable

from allsource.storage.concurrency.threads import greenlet_starter
from allsource.storage.model.backoff import backoff_s

RESTART_S = 1.0
"""The pause before the first restart. It doubles while the task keeps failing."""
RESTART_MAX_S = 30.0


def new_event_loop() -> asyncio.AbstractEventLoop:
    """uvloop's loop if it is installed, else asyncio's, which is slower."""
    try:
        import uvloop
    except ImportError:
        return asyncio.new_event_loop()
    return uvloop.new_event_loop()


def has_other_work(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether the running loop may have anything to do besides the calling task: another task, a callback,
    a timer, a signal handler, or a file other than its own wake-up socket and one pipe of the caller.

    asyncio has no public way to tell. The answer is therefore True for every loop but asyncio's own, such
    as uvloop, and under gevent, where the loop shares its thread with greenlets.
    """
    if type(loop).run_forever is not asyncio.BaseEventLoop.run_forever or greenlet_starter() is not None:
        return True
    state = vars(loop)
    try:
        if state["_ready"] or state["_scheduled"] or state["_signal_handlers"]:
            return True
        return len(state["_selector"].get_map()) > 2 or len(asyncio.all_tasks(loop)) > 1
    except KeyError:
        return True


async def keep_running(work: Callable[[], Awaitable[object]], name: str) -> None:
    """Run `work()` until it returns or is cancelled. After an exception, report it to the loop's exception
    handler, which logs it, and run `work()` again. `name` says what the work is, for the log."""
    loop = asyncio.get_running_loop()
    failures = 0
    while True:
        began = loop.time()
        try:
            await work()
            return
        except Exception as error:
            failures = 1 if loop.time() - began > RESTART_MAX_S else failures + 1
            pause_s = backoff_s(failures, RESTART_S, RESTART_MAX_S)
            message = f"{name} failed unexpectedly, and starts again in {pause_s:g} s"
            loop.call_exception_handler({"message": message, "exception": error})
        await asyncio.sleep(pause_s)
