"""Refuses the result of a callback whose work has not run.

A plain decorator hides an `async def` or a generator from any check of the function. Only the result of a
call shows that its body is still to be run.
"""

from __future__ import annotations

import inspect

from allsource.client.errors import HandlerFailed

_NOT_RUN = "not_run"


def check_has_run(result: object, what: str = "the handler") -> None:
    """Raise `HandlerFailed` if the result is an awaitable or a generator."""
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        kind, advice = "a generator", "Remove its `yield`"
    elif inspect.isawaitable(result):
        kind = "an awaitable"
        advice = (
            "Await it in an `async def`, which needs a `Client`. A decorator's wrapper must be an"
            " `async def` too"
        )
    else:
        return
    if inspect.iscoroutine(result):
        result.close()
    raise HandlerFailed(f"{what} has returned {kind}, so its work is not done. {advice}", reason=_NOT_RUN)


def has_not_run(error: BaseException) -> bool:
    """Whether `check_has_run` has raised this. All events would fail alike, so none is parked."""
    return isinstance(error, HandlerFailed) and error.details.get("reason") == _NOT_RUN
