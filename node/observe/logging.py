"""The node's log on standard error, for people or for log collectors.

`info` reports changes of state (leaders, peers, starts and stops), never single requests: at 20,000
requests a second, logging would be most of the work. Every line has `node`; `partition` and `term` appear
where they apply. Leadership changes share a line (`leadership`).

Logging never raises and never blocks (RULES.md rule 31; `log_sink`). The exception is `critical`, which
precedes an exit and waits briefly for its line to be written. Tracebacks omit the values of variables,
which may hold bodies and secrets and are costly to render.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterator, MutableMapping, Sequence
from contextlib import contextmanager
from io import StringIO
from typing import Any, TextIO

import structlog
from structlog.typing import ExcInfo, FilteringBoundLogger, Processor

from allsource.config.schema import LogSettings
from allsource.node.observe.log_sink import LogSink, SinkStream, output_to
from allsource.storage.model.printable import printable, printable_lines

_LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}

CRITICAL_DRAIN_S = 0.1
"""How long a `critical` line waits to be written. It may be the only record of why the process exits."""
SHUTDOWN_DRAIN_S = 0.5
"""How long a graceful shutdown waits for the remaining lines."""


@contextmanager
def node_log(settings: LogSettings, node_id: str) -> Iterator[FilteringBoundLogger]:
    """Set up the node's log for the `with` block. structlog, `logging` (used by asyncio and aiohttp) and
    everything printed to standard error go through one sink."""
    stderr = sys.stderr
    render = Renderer(_processors(settings, colors=stderr.isatty()))

    def missing(lines: int) -> str:
        event = "log lines before this one could not be written"
        return render(None, "warning", {"event": event, "lines": lines, "node": node_id})

    sink = LogSink(output_to(stderr), missing)
    structlog.configure(
        processors=[render],
        wrapper_class=structlog.make_filtering_bound_logger(_LEVELS[settings.level]),
        logger_factory=lambda *_: _SinkLogger(sink),
        cache_logger_on_first_use=False,
    )
    root = logging.getLogger()
    handler = _Bridge(render, sink, node_id)
    root.addHandler(handler)
    sys.stderr = SinkStream(sink, stderr)  # implements the methods in use
    logger: Any = structlog.get_logger()
    bound: FilteringBoundLogger = logger.bind(node=node_id)
    try:
        yield bound
    finally:
        sys.stderr.flush()
        sys.stderr = stderr
        root.removeHandler(handler)
        sink.drain(SHUTDOWN_DRAIN_S)


def _processors(settings: LogSettings, *, colors: bool) -> list[Processor]:
    shared: list[Processor] = [
        structlog.contextvars.merge_contextvars,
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

    def __init__(self, render: Renderer, sink: LogSink, node_id: str) -> None:
        super().__init__(logging.WARNING)
        self._render = render
        self._sink = sink
        self._node_id = node_id

    def emit(self, record: logging.LogRecord) -> None:
        try:
            event = {"event": record.getMessage(), "logger": record.name, "node": self._node_id}
        except Exception:  # arguments that do not fit their format
            event = {"event": str(record.msg), "logger": record.name, "node": self._node_id}
        if record.exc_info:
            event["exc_info"] = record.exc_info  # type: ignore[assignment]
        self._sink.write(self._render(None, record.levelname.lower(), event))
