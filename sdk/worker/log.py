"""A worker's log on standard error: its own lines, and the records of `logging`.

The process belongs to the application, so structlog's configuration and `sys.stderr` stay as they are. So
does a handler with a filter or a formatter class of its own. It may mask secrets, so the worker does not
repeat the application's records that are meant for it.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from structlog.typing import FilteringBoundLogger

from allsource.config.schema import LogSettings
from allsource.node.observe.logging import LEVELS, SHUTDOWN_DRAIN_S, ProcessLog

LINE_BYTES_MAX = 256 << 10
"""A chain of tracebacks through a framework is longer than any line of a node."""
_MASK_NOTHING = ("RequireDebugTrue", "RequireDebugFalse", "ColoredLevelFormatter")
"""What Django and pytest install in every project."""


@contextmanager
def worker_log(
    settings: LogSettings, name: str
) -> Iterator[tuple[FilteringBoundLogger, Callable[[], None]]]:
    """Yields the worker's logger, and a function to call once the application has configured `logging`."""
    root, level = logging.getLogger(), LEVELS[settings.level]
    log = ProcessLog(settings, {"worker": name}, line_bytes_max=LINE_BYTES_MAX)
    bridge = log.bridge(level)
    bridge.addFilter(_is_for_the_worker)
    level_before, last_resort = root.level, logging.lastResort
    replaced: list[logging.Handler] = []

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


def _is_for_the_worker(record: logging.LogRecord) -> bool:
    masking = [handler for handler in _handlers_of(record.name) if _may_mask(handler)]
    if _is_ours(record.name):
        return not any(_is_on_stderr(each) and record.levelno >= each.level for each in masking)
    return not masking


def _is_ours(logger: str) -> bool:
    return logger.partition(".")[0] == "allsource"


def _handlers_of(name: str) -> Iterator[logging.Handler]:
    logger: logging.Logger | None = logging.getLogger(name)
    while logger is not None:
        yield from logger.handlers
        logger = logger.parent


def _is_on_stderr(handler: logging.Handler) -> bool:
    return isinstance(handler, logging.StreamHandler) and handler.stream in (sys.stderr, sys.__stderr__)


def _may_mask(handler: logging.Handler) -> bool:
    rules: list[object] = [each for each in handler.filters if each is not _is_for_the_worker]
    if handler.formatter is not None and any(
        getattr(type(handler.formatter), method, None) is not getattr(logging.Formatter, method)
        for method in ("format", "formatMessage", "formatException")
    ):
        rules.append(handler.formatter)
    return any(type(rule).__name__ not in _MASK_NOTHING for rule in rules)
