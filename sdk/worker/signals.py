"""Catches the signals that stop a worker, in its own process only.

A forked child inherits the handlers but not the worker, so it would ignore `terminate()`. It gets the
earlier handlers back. The signals are blocked during the fork, or the child would lose one that is sent
before then.
"""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

_replaced: dict[int, tuple[Any, Any]] = {}
"""By signal, the worker's handler and the one before it."""
_forking = threading.local()


@contextmanager
def caught(on_signal: Callable[[str], None]) -> Iterator[None]:
    """Pass the name of each stop signal to `on_signal`. Call it in the main thread."""

    def handler(number: int, _: object) -> None:
        on_signal(signal.Signals(number).name)

    numbers = [signal.SIGTERM, signal.SIGINT]
    # `nohup` ignores SIGHUP, and an application may use it to reload something.
    if hasattr(signal, "SIGHUP") and signal.getsignal(signal.SIGHUP) == signal.SIG_DFL:
        numbers.append(signal.SIGHUP)
    for number in numbers:
        _replaced[number] = handler, signal.signal(number, handler)
    try:
        yield
    finally:
        _restore()


def _restore() -> None:
    """A handler that the application has installed since then stays."""
    while _replaced:
        number, (ours, before) = _replaced.popitem()
        if signal.getsignal(number) is ours:
            signal.signal(number, signal.SIG_DFL if before is None else before)


def _block() -> None:
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, list(_replaced)) if _replaced else None


def _unblock() -> None:
    if (mask := getattr(_forking, "mask", None)) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _in_child() -> None:
    try:
        _restore()
    finally:
        _unblock()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_in_child)
