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
    connects to a database, needs a longer pause."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + DEADLINE_S
    while not condition():
        assert loop.time() < deadline, f"waited {DEADLINE_S:g} s in vain {what}"
        await asyncio.sleep(pause_s)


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
