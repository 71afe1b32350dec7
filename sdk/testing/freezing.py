"""Keeps the monotonic clock running for allsource and asyncio while a test freezes time.

Elections, deadlines and every `asyncio.sleep` need that clock. time-machine leaves it alone, but freezegun
stops it. Its public remedy, the ignore list, does not help here: it applies to five frames of the stack,
so it would also give the real date to a handler that allsource calls.
"""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module
from threading import Lock
from typing import Any
from unittest.mock import patch

from allsource.storage.model.errors import InvalidRequest

_EXEMPT = ("allsource.", "asyncio.")
_REAL_OF_FAKE = {"_get_fake_monotonic": "real_monotonic", "_get_fake_monotonic_ns": "real_monotonic_ns"}
"""Functions of `freezegun.api`. Its replacements of the monotonic clocks call the first of each pair."""
_CHECKS = 100
"""The clock gets this many milliseconds to move, because it may be coarse."""


class _Exemption:
    """Patches freezegun while at least one node runs. Nodes can stop in any order."""

    def __init__(self) -> None:
        self._lock, self._patches, self._nodes = Lock(), ExitStack(), 0

    def __enter__(self) -> None:
        with self._lock:
            if not self._nodes and (api := _freezegun()) is not None:
                for fake, real in _REAL_OF_FAKE.items():
                    if hasattr(api, fake) and hasattr(api, real):
                        clock = _by_caller(getattr(api, real), getattr(api, fake))
                        self._patches.enter_context(patch.object(api, fake, clock))
            self._nodes += 1

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._nodes -= 1
            if not self._nodes:
                self._patches.close()


_exemption = _Exemption()


@contextmanager
def monotonic_clock_running() -> Iterator[None]:
    """The lifetime of a node. Raises `InvalidRequest` as `check_clock` does."""
    with _exemption:
        check_clock()
        yield


def check_clock() -> None:
    """Raises `InvalidRequest` if a node cannot work with the clock as the test has frozen it."""
    freezes = getattr(sys.modules.get("freezegun.api"), "freeze_factories", ())
    if freezes and hasattr(freezes[-1], "step_width"):
        raise InvalidRequest(
            "freezegun's auto_tick_seconds moves the time whenever it is read, and the test's node reads it"
            " constantly. Use tick=True, or move the time yourself"
        )
    before = time.monotonic()
    for _ in range(_CHECKS):
        if time.monotonic() != before:
            return
        time.sleep(0.001)
    raise InvalidRequest(
        "time.monotonic is frozen, so the test's node would wait forever. Freeze the time with time-machine"
        " 3 or freezegun 1.5, and do not replace time.monotonic"
    )


def _freezegun() -> Any:
    """Imported now, because the test may import it only after the node has started."""
    try:
        return import_module("freezegun.api")
    except ImportError:
        return None


def _by_caller(real: Callable[[], float], fake: Callable[[], float]) -> Callable[[], float]:
    def clock() -> float:
        caller = sys._getframe(2).f_globals.get("__name__", "")  # frame 1 is freezegun's `time.monotonic`
        return real() if caller.startswith(_EXEMPT) else fake()

    return clock
