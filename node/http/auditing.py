"""Writes audit records for administrative HTTP requests: who, from where, what, and the result."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import TypeVar

from aiohttp import web

from allsource.node.admission.users import User
from allsource.node.http.callers import caller_of
from allsource.node.observe.audit import Audit
from allsource.storage.model.errors import AllsourceError

_T = TypeVar("_T")


async def audited(
    audit: Audit,
    request: web.Request,
    what: str,
    act: Awaitable[_T],
    user: User | None = None,
    *,
    repeats: bool = False,
) -> _T:
    """Await `act` and audit its outcome.

    `user` overrides the request's caller. `repeats` marks an action that a program retries every second,
    whose failures are logged at a limited rate.
    """
    who, address = (user or caller_of(request).user).name, request.remote or ""
    try:
        found = await act
    except Exception as error:  # audit internal errors too: the action may have taken effect
        code = error.code if isinstance(error, AllsourceError) else AllsourceError.code
        (audit.on_rejected if repeats else audit.acted)(who, address, what, code)
        raise
    audit.acted(who, address, what, "done")
    return found
