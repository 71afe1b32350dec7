"""Writes log lines to a file descriptor without ever blocking the caller or raising.

Standard error can fail: its reader may die (EPIPE) or stop reading, and its disk may be full (ENOSPC). A
node that blocks there looks dead to its peers, and an exception in the middle of a decision would skip the
rest of it and could lose an append (RULES.md rule 31). So callers only put lines into a bounded queue,
which a dedicated thread writes. Lines that do not fit or cannot be written are dropped and counted. When
writing works again, one line reports the count.

Invariant: `write` takes microseconds and never raises, whatever the descriptor does. Only `drain` waits,
and only until its timeout.
"""

from __future__ import annotations

import os
import select
import threading
import time
from collections.abc import Callable
from typing import TextIO

QUEUED_BYTES_MAX = 1 << 20
"""The queue limit. A node logs a few kilobytes a minute, so a reader that lags further has stopped."""
LINE_BYTES_MAX = 16 << 10
"""Longer lines are truncated, so that one message cannot fill the queue."""
_CUT = b" ... (cut)"

Output = Callable[[bytes], object]
"""Writes all the bytes or raises. May block."""


class LogSink:
    """A bounded queue of log lines and its writer thread. `note` formats the line about dropped lines."""

    def __init__(self, output: Output, note: Callable[[int], str]) -> None:
        self._output = output
        self._note = note
        self._lines: list[bytes] = []
        self._queued_bytes = 0
        self._writing = False
        self._missing = 0
        self.lost = 0
        """Lines that were never written, since the start."""
        # Re-entrant, because a finalizer or signal handler may log while this thread holds the lock.
        self._changed = threading.Condition(threading.RLock())
        self._thread = threading.Thread(target=self._run, name="log", daemon=True)
        self._thread.start()

    def write(self, line: str) -> None:
        """Queue a line, or drop it if the queue is full."""
        raw = line.encode("utf-8", "backslashreplace")
        if len(raw) > LINE_BYTES_MAX:
            raw = raw[: LINE_BYTES_MAX - len(_CUT)] + _CUT
        with self._changed:
            if self._queued_bytes + len(raw) > QUEUED_BYTES_MAX:
                self._lose(1)
                return
            self._lines.append(raw)
            self._queued_bytes += len(raw)
            self._changed.notify_all()

    def drain(self, timeout_s: float) -> bool:
        """Wait until every line is written or dropped. Returns False on timeout."""
        end = time.monotonic() + timeout_s
        with self._changed:
            while self._lines or self._writing:
                left = end - time.monotonic()
                if left <= 0:
                    return False
                self._changed.wait(left)
        return True

    def _lose(self, lines: int) -> None:
        self._missing += lines
        self.lost += lines

    def _run(self) -> None:
        """The writer thread. It runs until the process exits."""
        while True:
            with self._changed:
                while not self._lines:
                    self._changed.wait()
                # Take the list without copying it: an allocation may run a finalizer that logs.
                lines, missing = self._lines, self._missing
                self._lines = []
                self._queued_bytes = 0
                self._writing = True
            written = self._put(lines, missing)
            with self._changed:
                self._writing = False
                if written:
                    self._missing -= missing
                else:
                    self._lose(len(lines))
                self._changed.notify_all()

    def _put(self, lines: list[bytes], missing: int) -> bool:
        try:
            if missing:
                lines = [*lines, self._note(missing).encode("utf-8", "backslashreplace")]
            self._output(b"\n".join(lines) + b"\n")
        except Exception:  # no failure of the log may affect the node
            return False
        return True


def output_to(stream: TextIO) -> Output:
    """An `Output` to the stream's descriptor, bypassing its buffer and lock; to the stream if it has
    none."""
    try:
        descriptor = stream.fileno()
    except (OSError, ValueError):
        return lambda raw: stream.write(raw.decode("utf-8", "backslashreplace"))
    return lambda raw: _write_all(descriptor, raw)


def _write_all(descriptor: int, raw: bytes) -> None:
    left = memoryview(raw)
    while left:
        try:
            left = left[os.write(descriptor, left) :]
        except BlockingIOError:  # another user of the descriptor made it non-blocking
            room = select.poll()
            room.register(descriptor, select.POLLOUT)
            room.poll()


class SinkStream:
    """Replaces `sys.stderr`, so that output of libraries, warnings and the interpreter also goes through
    the sink. Text is forwarded in complete lines."""

    encoding = "utf-8"
    errors = "backslashreplace"

    def __init__(self, sink: LogSink, instead_of: TextIO) -> None:
        self._sink = sink
        self._instead_of = instead_of
        self._begun = ""

    def write(self, text: str) -> int:
        """Buffer text, and forward each complete line."""
        *lines, self._begun = (self._begun + text).split("\n")
        for line in lines:
            self._sink.write(line)
        if len(self._begun) > LINE_BYTES_MAX:
            self.flush()
        return len(text)

    def flush(self) -> None:
        """Forward the incomplete line."""
        if self._begun:
            begun, self._begun = self._begun, ""
            self._sink.write(begun)

    def fileno(self) -> int:
        """The descriptor of the replaced stream."""
        return self._instead_of.fileno()

    def isatty(self) -> bool:
        """False: a program that writes to a terminal would use colours and move the cursor."""
        return False
