"""Makes an asynchronous block that runs a worker's targets usable with a plain `with` too."""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AsyncContextDecorator, ExitStack
from typing import Any

from allsource.storage.concurrency.loop_thread import LoopThread
from allsource.worker.targets import load


class TargetBlock[A, B](AsyncContextDecorator):
    """`async with` enters `run(target)`. `with` does so in a thread, and passes its value to `blocking`."""

    def __init__(
        self,
        run: Callable[[object], AbstractAsyncContextManager[A]],
        target: object,
        blocking: Callable[[LoopThread, A], B],
    ) -> None:
        self._run, self._target, self._blocking = run, target, blocking

    async def __aenter__(self) -> A:
        self._block = self._run(self._target)
        return await self._block.__aenter__()

    async def __aexit__(self, *raised: Any) -> bool | None:
        return await self._block.__aexit__(*raised)

    def __enter__(self) -> B:
        with ExitStack() as stack:
            self._prepare(stack)
            # Plain factories run in the caller's thread, as they run outside the loop in a worker.
            block = self._run([] if self._target in ((), []) else load(self._target, stack))
            thread = LoopThread("application")
            thread.start()
            stack.callback(thread.stop)
            value = thread.wait(block.__aenter__())
            stack.push(lambda *raised: thread.wait(block.__aexit__(*raised)))
            self._stack = stack.pop_all()
        return self._blocking(thread, value)

    def __exit__(self, *raised: Any) -> bool | None:
        return self._stack.__exit__(*raised)

    def _prepare(self, stack: ExitStack) -> None:
        """The first step of a plain `with`."""
