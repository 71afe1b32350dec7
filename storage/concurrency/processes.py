"""Worker processes, for work that the GIL would serialize.

`Workers` lends them to an event loop, and `in_processes` spreads a generator function over several.

They are new interpreters, because a forked child cannot use RocksDB. Unlike those of `multiprocessing`,
they do not import the main module, and end when their parent does. Their files must tolerate a kill.
"""

import asyncio
import os
import pickle
import selectors
import socket
import struct
import subprocess
import sys
import threading
import traceback
from collections import deque
from collections.abc import AsyncIterator, Callable, Generator, Iterable, Sequence
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from itertools import islice
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from allsource.storage.model.errors import AllsourceError, StorageFault

CALL_S = 300.0
"""A worker that takes longer for one call hangs."""
_EXIT_POLL_S = 0.01
_LENGTH = struct.Struct("!Q")
"""Precedes each pickled call and reply."""
_PROGRAM = f"import sys; sys.path[:] = sys.argv[2:]; from {__name__} import serve; serve(int(sys.argv[1]))"


class Worker:
    """A process that runs one function at a time. Use either `call`, or `send` and `receive`."""

    def __init__(self, temporary: Path | None = None) -> None:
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
                start_new_session=True,  # the terminal's Ctrl-C is for the parent
            )
            self.socket = socket.socket(fileno=ours.detach())
        self.socket.setblocking(True)
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._is_busy = True

    def send[*Arguments](self, function: Callable[[*Arguments], object], *arguments: *Arguments) -> None:
        """Begin a call. The `socket` becomes readable when it has ended."""
        self._is_busy = True
        with suppress(ConnectionError):  # `receive` reports it
            _write(self.socket, (function, arguments))

    def receive(self) -> Any:
        """Wait for the call's result. Raises what the function raises, or `OSError` if the worker dies."""
        if (reply := _read(self.socket)) is None:
            status = self._process.wait()
            raise OSError(f"a worker process ended with status {status}; check the free memory")
        self._is_busy = False
        return _result_in(reply)

    async def call[*Arguments, T](
        self, function: Callable[[*Arguments], T], *arguments: *Arguments, timeout_s: float = CALL_S
    ) -> T:
        """Raises an `AllsourceError` if the function fails, or `OSError` if the worker dies or hangs."""
        if self._streams is None:
            self._streams = await asyncio.open_unix_connection(sock=self.socket, limit=1 << 20)
        reader, writer = self._streams
        try:
            if writer.is_closing():
                raise EOFError
            writer.writelines(_framed((_as_storage_call, (function, *arguments))))
            async with asyncio.timeout(timeout_s):
                reply = await reader.readexactly(*_LENGTH.unpack(await reader.readexactly(_LENGTH.size)))
        except EOFError:
            raise OSError("a worker process has ended; check the free memory") from None
        except TimeoutError:
            raise OSError(f"a worker process did not respond for {timeout_s:.0f} s") from None
        result: T = _result_in(reply)
        return result

    async def end(self) -> None:
        """Kill the process, and wait until it has released its files."""
        self._process.kill()
        while self._process.poll() is None:  # noqa: ASYNC110
            await asyncio.sleep(_EXIT_POLL_S)
        self.close()

    def close(self) -> None:
        """Like `end`, but blocks. After `receive`, the process removes its temporary files first."""
        if self._streams is None:
            self.socket.close()
        elif not self._streams[1].is_closing():
            self._streams[1].transport.abort()
        with self._process:
            if self._is_busy:
                self._process.kill()
            self._process.wait()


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
            worker.close()


def in_processes[Item, T](
    work: Callable[[Item], Iterable[T]], items: Sequence[Item], processes: int
) -> Generator[T]:
    """Yield the results of `work` for all items; those of one item in order. A worker is at most one result
    ahead of the caller. With one process, or if no worker can start, the work runs in this one. Otherwise
    `work` is pickled, once for each worker. Raises like `Worker.receive`. Closing it ends the workers."""
    waiting = deque(items)
    with ExitStack() as undo:
        if not (workers := _start_workers(min(processes, len(items)), undo)):
            for item in items:
                yield from work(item)
            return
        busy = undo.enter_context(selectors.DefaultSelector())
        for worker in workers:
            worker.send(_first_result, waiting.popleft(), work)
            busy.register(worker.socket, selectors.EVENT_READ, worker)
        while busy.get_map():
            for ready, _ in busy.select():
                if results := ready.data.receive():
                    ready.data.send(_next_result)
                    yield from results
                elif waiting:
                    ready.data.send(_first_result, waiting.popleft(), None)
                else:
                    busy.unregister(ready.fileobj)


def _start_workers(count: int, undo: ExitStack) -> list[Worker]:
    """Start all workers or none: at a limit on processes, the work could not start its threads."""
    if count > 1:
        with suppress(OSError), ExitStack() as attempt:
            workers = [attempt.enter_context(closing(Worker())) for _ in range(count)]
            for worker in workers:
                worker.send(os.getpid)
                worker.receive()
            undo.push(attempt.pop_all())
            return workers
    return []


def _framed(value: object) -> list[bytes]:
    """A call or a reply, in pieces. Unlike `pickle.dumps`, this does not copy a large batch."""
    pieces: list[bytes] = []
    pickle.dump(value, SimpleNamespace(write=pieces.append))
    return [_LENGTH.pack(sum(map(len, pieces))), *pieces]


def _write(peer: socket.socket, value: object) -> None:
    peer.sendall(b"".join(_framed(value)))


def _read(peer: socket.socket) -> bytes | None:
    """The next pickle, or None if the peer has ended. The sides take turns, so no other one follows."""
    with suppress(ConnectionError, struct.error), peer.makefile("rb") as stream:
        (size,) = _LENGTH.unpack(stream.read(_LENGTH.size))
        if len(content := stream.read(size)) == size:
            return content
    return None


def _result_in(reply: bytes) -> Any:
    result, error = pickle.loads(reply)
    if error is not None:
        raise error
    return result


# -- in the worker

_current = SimpleNamespace()
"""The `work` of `in_processes`, and the remaining `results` of an item."""


def serve(descriptor: int) -> None:
    """Execute the calls that arrive on a socket."""
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    with suppress(ConnectionError), socket.socket(fileno=descriptor) as parent:
        while call := _read(parent):
            try:
                function, arguments = pickle.loads(call)
                reply = function(*arguments), None
            except Exception as error:
                error.add_note(f"In a worker process:\n{traceback.format_exc()}")
                reply = None, error  # type: ignore[assignment]
            _write(parent, reply)


def _exit_with_parent() -> None:
    """The parent never writes to this pipe, so the read returns when it has ended, however it did."""
    os.read(0, 1)
    os._exit(0)


def _as_storage_call(function: Callable[..., object], *arguments: object) -> object:
    try:
        return function(*arguments)
    except AllsourceError:
        raise
    except Exception as error:
        raise StorageFault(f"a worker process failed: {error!r}") from error


def _first_result(item: object, work: Callable[[Any], Iterable[object]] | None) -> list[object]:
    _current.work = work or _current.work
    _current.results = iter(_current.work(item))
    return _next_result()


def _next_result() -> list[object]:
    """Empty after an item's last result."""
    return list(islice(_current.results, 1))
