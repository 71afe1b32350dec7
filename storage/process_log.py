"""The log of a node or a worker on standard error, for people or for log collectors.

A node's `info` reports changes of state (leaders, peers, starts and stops), never single requests: at
20,000 requests a second, logging would be most of the work. Every line has `node`; `partition` and `term`
appear where they apply. Leadership changes share a line.

Logging never raises and never blocks (RULES.md rule 31). The exception is `critical`, which
precedes an exit and waits briefly for its line to be written. Tracebacks omit the values of variables,
which may hold bodies and secrets and are costly to render.

Standard error can fail: its reader may die (EPIPE) or stop reading, and its disk may be full (ENOSPC). A
node that blocks there looks dead to its peers, and an exception in the middle of a decision would skip the
rest of it and could lose an append (RULES.md rule 31). So callers only put lines into a bounded queue,
which a dedicated thread writes. Lines that do not fit or cannot be written are dropped and counted. When
writing works again, one line reports the count.

Invariant: `LogSink.write` takes microseconds and never raises, whatever the descriptor does. Only `drain`
waits, and only until its timeout. A forked child of a worker writes its lines itself.
"""

import logging
import os
import select
import sys
import threading
import time
from collections.abc import Callable, Iterator, MutableMapping, Sequence
from contextlib import contextmanager
from io import StringIO
from typing import Any, TextIO

import structlog
from structlog.typing import ExcInfo, FilteringBoundLogger, Processor

from allsource.config.schema import LogSettings
from allsource.storage.model.printable import printable, printable_lines

LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}

CRITICAL_DRAIN_S = 0.1
"""How long a `critical` line waits to be written. It may be the only record of why the process exits."""
SHUTDOWN_DRAIN_S = 0.5
"""How long a graceful shutdown waits for the remaining lines."""

QUEUED_BYTES_MAX = 1 << 20
"""The queue limit. A node logs a few kilobytes a minute, so a reader that lags further has stopped."""
LINE_BYTES_MAX = 16 << 10
"""Longer lines are truncated, so that one message cannot fill the queue."""
_CUT = b" ... (cut)"

Output = Callable[[bytes], object]
"""Writes all the bytes or raises. May block."""


@contextmanager
def node_log(settings: LogSettings, node_id: str, *first: Processor) -> Iterator[FilteringBoundLogger]:
    """Set up the node's log for the `with` block. structlog, `logging` (used by asyncio and aiohttp) and
    everything printed to standard error go through one sink. `first` is as for `ProcessLog`."""
    log = ProcessLog(settings, {"node": node_id}, structlog.contextvars.merge_contextvars, *first)
    structlog.configure(**log.wiring, logger_factory=lambda *_: _SinkLogger(log.sink))
    root, bridge, stderr = logging.getLogger(), log.bridge(logging.WARNING), sys.stderr
    root.addHandler(bridge)
    sys.stderr = SinkStream(log.sink, stderr)  # implements the methods in use
    try:
        yield structlog.get_logger().bind(node=node_id)
    finally:
        sys.stderr.flush()
        sys.stderr = stderr
        root.removeHandler(bridge)
        log.sink.drain(SHUTDOWN_DRAIN_S)


class ProcessLog:
    """A sink on standard error, and the ways to write to it. It changes nothing global. `origin` has the
    fields of every line, and the processors `first` run before the usual ones."""

    def __init__(
        self,
        settings: LogSettings,
        origin: dict[str, str],
        *first: Processor,
        line_bytes_max: int = LINE_BYTES_MAX,
    ) -> None:
        self._origin = origin
        self._render = Renderer([*first, *_processors(settings, colors=sys.stderr.isatty())])
        self.sink = LogSink(output_to(sys.stderr), self._missing, line_bytes_max)
        self.wiring: dict[str, Any] = {
            "processors": [self._render],
            "wrapper_class": structlog.make_filtering_bound_logger(LEVELS[settings.level]),
            "context_class": dict,
            "cache_logger_on_first_use": False,
        }
        """The arguments that connect structlog to it."""

    def logger(self) -> FilteringBoundLogger:
        """A logger that does not depend on structlog's configuration."""
        logger: Any = structlog.wrap_logger(_SinkLogger(self.sink), **self.wiring)
        bound: FilteringBoundLogger = logger.bind(**self._origin)
        return bound

    def bridge(self, level: int) -> logging.Handler:
        """A handler for the records of `logging`."""
        return _Bridge(self._render, self.sink, self._origin, level)

    def _missing(self, lines: int) -> str:
        event = "log lines before this one could not be written"
        return self._render(None, "warning", {"event": event, "lines": lines, **self._origin})


def _processors(settings: LogSettings, *, colors: bool) -> list[Processor]:
    shared: list[Processor] = [
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    if settings.format == "json":
        plain = structlog.tracebacks.ExceptionDictTransformer(show_locals=False, use_rich=False)
        return [*shared, structlog.processors.ExceptionRenderer(plain), structlog.processors.JSONRenderer()]
    console = structlog.dev.ConsoleRenderer(colors=colors, exception_formatter=_plain_traceback)
    return [*shared, _make_printable, console]


def _make_printable(_: Any, __: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    """Escape control characters, since a peer's text may reach a terminal. Non-strings use `repr`."""
    for key, value in event.items():
        if isinstance(value, str):
            event[key] = printable(value)
    return event


def _plain_traceback(output: TextIO, exc_info: ExcInfo) -> None:
    rendered = StringIO()
    structlog.dev.plain_traceback(rendered, exc_info)
    output.write(printable_lines(rendered.getvalue()))


class Renderer:
    """Runs a chain of processors and returns the line. Never raises, even if a logged object's `repr`
    does."""

    def __init__(self, processors: Sequence[Processor]) -> None:
        self._processors = processors

    def __call__(self, logger: Any, level: str, event: MutableMapping[str, Any]) -> str:
        words = str(event.get("event"))
        try:
            made: Any = event
            for processor in self._processors:
                made = processor(logger, level, made)
            return str(made)
        except Exception as error:
            return printable(
                f"[{level}] {words} (its details could not be rendered: {type(error).__name__})"
            )


class _SinkLogger:
    """What structlog hands rendered lines to."""

    def __init__(self, sink: LogSink) -> None:
        self._sink = sink
        self.debug = self.info = self.warning = self.warn = self.error = self.exception = sink.write
        self.msg = self.log = sink.write

    def critical(self, line: str) -> None:
        """Write the process's last line, and wait briefly for it."""
        self._sink.write(line)
        self._sink.drain(CRITICAL_DRAIN_S)

    fatal = critical


class _Bridge(logging.Handler):
    """Forwards the standard library's log records to the sink."""

    def __init__(self, render: Renderer, sink: LogSink, origin: dict[str, str], level: int) -> None:
        super().__init__(level)
        self._render = render
        self._sink = sink
        self._origin = origin

    def emit(self, record: logging.LogRecord) -> None:
        try:
            event = {"event": record.getMessage(), "logger": record.name, **self._origin}
        except Exception:  # arguments that do not fit their format
            event = {"event": str(record.msg), "logger": record.name, **self._origin}
        if record.exc_info:
            event["exc_info"] = record.exc_info  # type: ignore[assignment]
        self._sink.write(self._render(None, record.levelname.lower(), event))


class LogSink:
    """A bounded queue of log lines and its writer thread. `note` formats the line about dropped lines."""

    def __init__(
        self, output: Output, note: Callable[[int], str], line_bytes_max: int = LINE_BYTES_MAX
    ) -> None:
        self._line_bytes_max = line_bytes_max
        self._pid = os.getpid()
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
        if len(raw) > self._line_bytes_max:
            raw = raw[: self._line_bytes_max - len(_CUT)] + _CUT
        if os.getpid() != self._pid:  # a forked child has no writer thread, and exits without a drain
            self._put([raw], 0)
            return
        with self._changed:
            if self._queued_bytes + len(raw) > QUEUED_BYTES_MAX:
                self._lose(1)
                return
            self._lines.append(raw)
            self._queued_bytes += len(raw)
            self._changed.notify_all()

    def drain(self, timeout_s: float) -> bool:
        """Wait until every line is written or dropped. Returns False on timeout."""
        if os.getpid() != self._pid:
            return True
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
    except OSError, ValueError:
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
