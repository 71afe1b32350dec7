"""Worker processes, as an event loop uses them. They end by a kill, which their files tolerate."""

from __future__ import annotations

import asyncio
import os
import pickle
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TypeVar, TypeVarTuple

from allsource.node.copying import jobs
from allsource.storage.model.errors import AllsourceError

CALL_S = 300.0
"""A worker that takes longer for one page hangs."""
_EXIT_POLL_S = 0.01
_PROGRAM = f"import sys; sys.path[:] = sys.argv[2:]; import {jobs.__name__} as j; j.serve(int(sys.argv[1]))"

_T = TypeVar("_T")
_Arguments = TypeVarTuple("_Arguments")


class Worker:
    """A process that runs one function of `jobs` at a time."""

    def __init__(self, temporary: Path | None) -> None:
        if not sys.executable or getattr(sys, "frozen", False):  # that would run the application
            raise OSError("there is no Python interpreter for a worker process")
        ours, theirs = socket.socketpair()
        with ours, theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-c", _PROGRAM, str(theirs.fileno()), *sys.path],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                env=None if temporary is None else {**os.environ, "TMPDIR": str(temporary)},
                start_new_session=True,  # the terminal's Ctrl-C is for the node
            )
            self._socket = socket.socket(fileno=ours.detach())
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def call(
        self, function: Callable[[*_Arguments], _T], *arguments: *_Arguments, timeout_s: float = CALL_S
    ) -> _T:
        """Raises the function's `AllsourceError`, or `OSError` if the worker dies or hangs."""
        if self._streams is None:
            self._streams = await asyncio.open_unix_connection(sock=self._socket, limit=1 << 20)
        reader, writer = self._streams
        try:
            if writer.is_closing():
                raise EOFError
            writer.writelines(jobs.framed((function, arguments)))
            async with asyncio.timeout(timeout_s):
                head = await reader.readexactly(jobs.LENGTH.size)
                result: _T = pickle.loads(await reader.readexactly(*jobs.LENGTH.unpack(head)))
        except EOFError:
            raise OSError("a worker process has ended; check the free memory") from None
        except TimeoutError:
            raise OSError(f"a worker process did not respond for {timeout_s:.0f} s") from None
        if isinstance(result, AllsourceError):
            raise result
        return result

    async def end(self) -> None:
        """Kill the process, and wait until it has released its files."""
        self._process.kill()
        while self._process.poll() is None:  # noqa: ASYNC110
            await asyncio.sleep(_EXIT_POLL_S)
        self.end_now()

    def end_now(self) -> None:
        """Like `end`, but blocks."""
        with self._process:
            self._process.kill()
        if self._streams is None:
            self._socket.close()
        elif not self._streams[1].is_closing():
            self._streams[1].transport.abort()


class Workers:
    """Starts workers on demand, and reuses them. They keep their temporary files in `temporary`."""

    def __init__(self, temporary: Path | None = None) -> None:
        self._temporary = temporary
        self._all: set[Worker] = set()
        self._idle: list[Worker] = []
        self._ending: asyncio.Task[None] | None = None

    @asynccontextmanager
    async def borrow(self) -> AsyncIterator[Worker]:
        """A worker for the caller alone. An error ends it, because its state is then unknown."""
        worker = self._idle.pop() if self._idle else Worker(self._temporary)
        self._all.add(worker)
        try:
            yield worker
        except BaseException:
            await self._end(worker)
            raise
        self._idle.append(worker)

    async def end_idle(self) -> None:
        """End the workers that are not borrowed."""
        while self._idle:
            await self._end(self._idle.pop())

    def end_idle_soon(self) -> None:
        """Like `end_idle`, in the background."""
        if self._idle and (self._ending is None or self._ending.done()):
            self._ending = asyncio.create_task(self.end_idle(), name="ending idle workers")

    async def _end(self, worker: Worker) -> None:
        await worker.end()
        self._all.discard(worker)

    def stop(self) -> None:
        """End all workers. This blocks."""
        if self._ending is not None:
            self._ending.cancel()
        for worker in self._all:
            worker.end_now()
