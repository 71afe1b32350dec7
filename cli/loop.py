"""The event loop for commands: uvloop where available, as in the nodes."""

import asyncio
import signal
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from allsource.cli.output import note
from allsource.storage.concurrency.event_loop import new_event_loop

QUIET_S = 5.0
"""How long a command may wait without saying why."""


def run_loop[Result](main: Coroutine[Any, Any, Result]) -> Result:
    """Run `main` to completion. Ctrl-C, SIGTERM and SIGHUP cancel it, so that it cleans up, and then raise
    `KeyboardInterrupt`."""
    received: list[signal.Signals] = []
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        try:
            return runner.run(_until_signal(main, received))
        except asyncio.CancelledError:
            if received:
                raise KeyboardInterrupt from None
            raise


@contextmanager
def waiting_for(what: str) -> Iterator[None]:
    """Surrounds an `await` that has no deadline. If it takes long, the command says what it waits for."""
    timer = asyncio.get_running_loop().call_later(QUIET_S, note, f"allsource: waiting for {what}")
    try:
        yield
    finally:
        timer.cancel()


async def _until_signal[Result](
    main: Coroutine[Any, Any, Result], received: list[signal.Signals]
) -> Result:
    task = asyncio.current_task()
    assert task is not None

    def stop(number: signal.Signals) -> None:
        received.append(number)
        task.cancel()

    loop, numbers = asyncio.get_running_loop(), []
    with suppress(NotImplementedError):  # Windows, where the runner still handles Ctrl-C
        for number in (getattr(signal, name) for name in ("SIGTERM", "SIGHUP") if hasattr(signal, name)):
            loop.add_signal_handler(number, stop, number)
            numbers.append(number)
    try:
        return await main
    finally:
        for number in numbers:  # a closed uvloop loop would keep the handlers and swallow signals
            loop.remove_signal_handler(number)
