"""Completes or refuses the work that a callback has returned instead of doing it.

A lambda or a plain decorator hides an `async def` or a generator from any check of the function. Only the
result of a call shows that its body is still to be run. An awaitable is awaited where there is an event
loop. A generator is refused, because nobody knows what its values are for, and so are the coroutines in a
collection, which may be meant to run in turn or together.
"""

import asyncio
import inspect
from collections.abc import Callable, Coroutine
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


def as_async(function: Callable[..., Any], what: str = "the handler") -> Callable[..., Any]:
    """The function as an `async def`, whose result is for `finish`. It stands for an `async def`, so it
    raises `HandlerFailed` if it returns nothing to await."""

    async def call(*arguments: Any) -> Any:
        result = function(*arguments)
        if inspect.isawaitable(result) or isinstance(result, Future):
            return result
        check_has_run(result, what)
        raise _not_run(what, "no awaitable", "Return the coroutine, or make it an `async def`")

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
    """Raise `HandlerFailed` if the result is an awaitable, a generator that has not ended, or a collection
    with coroutines that have not begun."""
    if _is_unfinished_generator(result):
        raise _not_run(what, "a generator", "Remove its `yield`, or iterate over the generator")
    if inspect.isawaitable(result):
        if inspect.iscoroutine(result):
            result.close()
        raise _not_run(what, "an awaitable", "Await it in an `async def`, which needs a `Client`")
    if unstarted := _unstarted_in(result):
        for each in unstarted:
            each.close()
        raise _not_run(what, "coroutines", "Await each of them in an `async def`, which needs a `Client`")


def _not_run(what: str, kind: str, advice: str) -> HandlerFailed:
    return HandlerFailed(f"{what} has returned {kind}, so its work is not done. {advice}", reason=_NOT_RUN)


def _unstarted_in(result: object) -> list[Coroutine[Any, Any, Any]]:
    if not isinstance(result, (list, tuple, set, dict)):
        return []
    return [
        each
        for each in (result.values() if isinstance(result, dict) else result)
        if inspect.iscoroutine(each) and inspect.getcoroutinestate(each) == inspect.CORO_CREATED
    ]


def _is_unfinished_generator(result: object) -> bool:
    if inspect.isgenerator(result):
        return inspect.getgeneratorstate(result) != inspect.GEN_CLOSED
    return inspect.isasyncgen(result) and inspect.getasyncgenstate(result) != inspect.AGEN_CLOSED


def has_not_run(error: BaseException) -> bool:
    """Whether this module has raised this. All events would fail alike, so none is parked."""
    return isinstance(error, HandlerFailed) and error.details.get("reason") == _NOT_RUN
