"""A worker's log on standard error: its own lines, and the records of `logging`.

The process belongs to the application, so structlog's configuration and `sys.stderr` stay as they are. So
does a handler that may mask secrets. Two rules say what the worker prints:

- A record of the application, unless it would bypass such a handler. A plain handler for standard error
  masks nothing, so the worker replaces it, and prints what that would have printed.
- A record of allsource, unless such a handler prints it on the console. A failure must not go unreported.
"""

import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from logging.handlers import MemoryHandler, QueueHandler

from structlog.typing import FilteringBoundLogger

from allsource.config.schema import LogSettings
from allsource.storage.process_log import LEVELS, SHUTDOWN_DRAIN_S, ProcessLog

LINE_BYTES_MAX = 256 << 10
"""A chain of tracebacks through a framework is longer than any line of a node."""
_MASK_NOTHING = ("RequireDebugTrue", "RequireDebugFalse", "ColoredLevelFormatter")
"""What Django and pytest install in every project."""
_FORWARDING = (QueueHandler, MemoryHandler)
"""The handlers behind these cannot be inspected."""


@contextmanager
def worker_log(
    settings: LogSettings, name: str
) -> Iterator[tuple[FilteringBoundLogger, Callable[[], None]]]:
    """Yields the worker's logger, and a function to call once the application has configured `logging`."""
    root, level = logging.getLogger(), LEVELS[settings.level]
    log = ProcessLog(settings, {"worker": name}, line_bytes_max=LINE_BYTES_MAX)
    bridge = log.bridge(level)
    level_before, last_resort = root.level, logging.lastResort
    replaced: list[logging.Handler] = []

    def is_printed(record: logging.LogRecord) -> bool:
        return any(record.levelno >= each.level for each in replaced) or not _would_bypass(record, bridge)

    bridge.addFilter(is_printed)

    def lower_level() -> None:
        root.setLevel(min(root.level, level))  # the application's handlers may want more

    def attach() -> None:
        for handler in list(root.handlers):
            if type(handler) is logging.StreamHandler and _is_on_stderr(handler) and not _may_mask(handler):
                root.removeHandler(handler)  # it would repeat each line in another format
                replaced.append(handler)
        root.addHandler(bridge)
        lower_level()
        for logger in list(root.manager.loggerDict.values()):
            if isinstance(logger, logging.Logger) and _is_ours(logger.name):
                logger.disabled = False

    # `logging.basicConfig` does nothing if the root logger has a handler, so the bridge is not the first.
    logging.lastResort = bridge
    (attach if root.handlers else lower_level)()
    try:
        yield log.logger(), attach
    finally:
        logging.lastResort = last_resort
        root.removeHandler(bridge)
        root.setLevel(level_before)
        for handler in replaced:
            root.addHandler(handler)
        log.sink.drain(SHUTDOWN_DRAIN_S)


def _would_bypass(record: logging.LogRecord, bridge: logging.Handler) -> bool:
    """Whether a handler that may mask is meant to print the record."""
    masking = [each for each in _handlers_of(record.name) if each is not bridge and _may_mask(each)]
    if not _is_ours(record.name):
        return bool(masking)
    return any(
        _is_console(each) and record.levelno >= each.level and each.filter(record) for each in masking
    )


def _is_ours(logger: str) -> bool:
    return logger.partition(".")[0] == "allsource"


def _handlers_of(name: str) -> Iterator[logging.Handler]:
    logger: logging.Logger | None = logging.getLogger(name)
    while logger is not None:
        yield from logger.handlers
        logger = logger.parent


def _is_on_stderr(handler: logging.Handler) -> bool:
    return isinstance(handler, logging.StreamHandler) and handler.stream in (sys.stderr, sys.__stderr__)


def _is_console(handler: logging.Handler) -> bool:
    consoles = sys.stdout, sys.__stdout__, sys.stderr, sys.__stderr__
    return isinstance(handler, logging.StreamHandler) and handler.stream in consoles


def _may_mask(handler: logging.Handler) -> bool:
    if isinstance(handler, _FORWARDING):
        return True
    rules: list[object] = list(handler.filters)
    if handler.formatter is not None and any(
        getattr(type(handler.formatter), method, None) is not getattr(logging.Formatter, method)
        for method in ("format", "formatMessage", "formatException")
    ):
        rules.append(handler.formatter)
    return any(type(rule).__name__ not in _MASK_NOTHING for rule in rules)
