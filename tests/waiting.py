"""Waiting for a condition instead of for time to pass."""

import asyncio
import threading
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest

DEADLINE_S = 60.0
"""Far longer than any step takes. A test that reaches this timeout fails."""


async def until(condition: Callable[[], bool], what: str = "", pause_s: float = 0.001) -> None:
    """Return as soon as `condition()` holds; fail at the deadline. A costly condition, such as one that
    connects to a database, needs a longer pause. In a long wait, a short pause grows to 5 ms."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    while not condition():
        waited_s = loop.time() - began
        assert waited_s < DEADLINE_S, f"waited {DEADLINE_S:g} s in vain {what}"
        await asyncio.sleep(max(pause_s, min(waited_s / 10, 0.005)))


def block_calls(
    monkeypatch: pytest.MonkeyPatch, owner: ModuleType | type, function: str
) -> tuple[threading.Event, threading.Event]:
    """Block a function of a module or class in whichever thread calls it. The first event signals the call,
    and the function continues when the second event is set."""
    begun, go_on = threading.Event(), threading.Event()
    original = getattr(owner, function)

    def slowly(*arguments: Any) -> Any:
        begun.set()
        assert go_on.wait(DEADLINE_S)
        return original(*arguments)

    monkeypatch.setattr(owner, function, slowly)
    return begun, go_on
