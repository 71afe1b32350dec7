"""Completes or refuses the work that a callback has returned instead of doing it.

A lambda or a plain decorator hides an `async def` or a generator from any check of the function. Only the
result of a call shows that its body is still to be run. An awaitable is awaited where there is an event
loop. A generator is refused, because nobody knows what its values are for.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial, wraps
from typing import Any

from allsource.client.errors import HandlerFailed
from allsource.storage.model.arguments import is_async

_NOT_RUN = "not_run"


def may_be_async(function: object) -> bool:
    """Whether it is an `async def`, a wrapper of one, or a lambda, which cannot be declared as one. Any
    other function probably blocks, and must not run in the event loop."""
    if is_async(function):
        return True
    if isinstance(function, partial):
        return may_be_async(function.func)
    if wrapped := getattr(function, "__wrapped__", None):
        return may_be_async(wrapped)
    for cell in getattr(function, "__closure__", None) or ():  # a decorator without `wraps`
        with suppress(ValueError):  # the variable has no value yet
            if is_async(cell.cell_contents):
                return True
    return getattr(function, "__name__", None) == "<lambda>"


def as_async(function: Callable[..., Any]) -> Callable[..., Any]:
    """The function as an `async def`, whose result is for `finish`."""

    async def call(*arguments: Any) -> Any:
        return function(*arguments)

    return function if is_async(function) else wraps(function)(call)


async def finish(result: object, what: str = "the handler") -> None:
    """Await the work in a result. Raises its error, and as `check_has_run` does."""
    while isinstance(result, Future) or inspect.iscoroutine(result) or asyncio.isfuture(result):
        result = await (asyncio.wrap_future(result) if isinstance(result, Future) else result)
    if inspect.isawaitable(result):
        await result  # only once, because the object of an ORM returns itself
    else:
        check_has_run(result, what)


def finish_blocking(result: object) -> None:
    """`finish` for the handler of a `BlockingClient`."""
    check_has_run(result.result() if isinstance(result, Future) else result)


def check_has_run(result: object, what: str = "the handler") -> None:
    """Raise `HandlerFailed` if the result is an awaitable or a generator that has not ended."""
    if _is_unfinished_generator(result):
        kind, advice = "a generator", "Remove its `yield`, or iterate over the generator"
    elif inspect.isawaitable(result):
        kind, advice = "an awaitable", "Await it in an `async def`, which needs a `Client`"
    else:
        return
    if inspect.iscoroutine(result):
        result.close()
    raise HandlerFailed(f"{what} has returned {kind}, so its work is not done. {advice}", reason=_NOT_RUN)


def _is_unfinished_generator(result: object) -> bool:
    if inspect.isgenerator(result):
        return inspect.getgeneratorstate(result) != inspect.GEN_CLOSED
    return inspect.isasyncgen(result) and inspect.getasyncgenstate(result) != inspect.AGEN_CLOSED


def has_not_run(error: BaseException) -> bool:
    """Whether `check_has_run` has raised this. All events would fail alike, so none is parked."""
    return isinstance(error, HandlerFailed) and error.details.get("reason") == _NOT_RUN
