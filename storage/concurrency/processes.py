"""Runs a generator function for several items in worker processes, for work that the GIL would serialize.

The workers are new interpreters, because a forked child cannot use RocksDB. Unlike those of
`multiprocessing`, they do not import the main module, and they end at their next result if the parent dies.
"""

from __future__ import annotations

import os
import pickle
import selectors
import subprocess
import sys
import traceback
from collections import deque
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import ExitStack, suppress
from typing import IO, Any, TypeVar

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")
_RESULT, _DONE, _FAILED = range(3)
_PROGRAM = f"import sys; sys.path[:] = sys.argv[1:]; from {__name__} import serve; serve()"
_READY = b"allsource worker ready\n"


def in_processes(
    work: Callable[[_Item], Iterable[_Result]], items: Sequence[_Item], processes: int
) -> Generator[_Result, None, None]:
    """Yield the results of `work` for all items; those of one item in order. A worker is at most one result
    ahead of the caller. With one process, or if no worker can start, the work runs in this one. Otherwise
    `work` is pickled, once for each worker. Raises what `work` raises, or `OSError` if a worker dies.
    Closing it ends the workers."""
    waiting = deque(items)
    with ExitStack() as undo:
        if not (workers := _start_workers(min(processes, len(items)), undo)):
            for item in items:
                yield from work(item)
            return
        busy = undo.enter_context(selectors.DefaultSelector())
        for worker in workers:
            worker.send((work, waiting.popleft()))
            busy.register(worker.output, selectors.EVENT_READ, worker)
        while busy.get_map():
            for ready, _ in busy.select():
                kind, value = ready.data.receive()
                if kind == _FAILED:
                    raise value
                if kind == _RESULT:
                    ready.data.send(None)
                    yield value
                elif waiting:
                    ready.data.send(waiting.popleft())
                else:
                    busy.unregister(ready.fileobj)


def _start_workers(count: int, undo: ExitStack) -> list[_Worker]:
    """Start all workers or none: at a limit on processes, the work could not start its threads."""
    if count <= 1 or not sys.executable or getattr(sys, "frozen", False):  # that would run the application
        return []
    with suppress(OSError), ExitStack() as attempt:
        workers = [_Worker(attempt) for _ in range(count)]
        if all(worker.wait_until_ready() for worker in workers):
            undo.push(attempt.pop_all())
            return workers
    return []


class _Worker:
    """A process that runs `serve`. The two sides take turns, so a pipe never holds two messages."""

    def __init__(self, undo: ExitStack) -> None:
        command, pipe = [sys.executable, "-c", _PROGRAM, *sys.path], subprocess.PIPE
        # In a session of its own, it does not receive the terminal's Ctrl-C.
        self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, start_new_session=True)
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._input, self.output = self._process.stdin, self._process.stdout
        self._is_busy = True
        undo.callback(self._end)

    def wait_until_ready(self) -> bool:
        """Skip what the interpreter prints while it starts. Returns False if it ends instead."""
        return any(line.endswith(_READY) for line in self.output)

    def send(self, message: object) -> None:
        self._is_busy = True
        with suppress(BrokenPipeError):  # `receive` reports it
            _send(self._input, message)

    def receive(self) -> Any:
        try:
            message = pickle.load(self.output)
        except (EOFError, pickle.UnpicklingError):
            status = self._process.wait()
            raise OSError(f"a worker process ended with status {status}; check the free memory") from None
        self._is_busy = False
        return message

    def _end(self) -> None:
        if self._is_busy:
            self._process.kill()
        with suppress(BrokenPipeError):
            self._input.close()
        self.output.close()
        self._process.wait()


def _send(pipe: IO[bytes], message: object) -> None:
    pickle.dump(message, pipe, pickle.HIGHEST_PROTOCOL)
    pipe.flush()


def _receive() -> Any:
    try:
        return pickle.load(sys.stdin.buffer)
    except EOFError:
        raise SystemExit from None


def serve() -> None:
    """The main function of a worker. It exits when the parent closes the pipes."""
    with suppress(BrokenPipeError), open(os.dup(1), "wb") as output:
        os.dup2(2, 1)  # what a library prints must not enter the pipe
        output.write(_READY)
        output.flush()
        try:
            work, item = _receive()
            while True:
                for result in work(item):
                    _send(output, (_RESULT, result))
                    _receive()
                _send(output, (_DONE, None))
                item = _receive()
        except Exception as error:
            error.add_note(f"In a worker process:\n{traceback.format_exc()}")
            _send(output, (_FAILED, error))
