"""What operators do over HTTP, written down: who, from where, what, and what came of it."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import TypeVar

from aiohttp import web

from allsource.node.admission.users import User
from allsource.node.http.callers import caller_of
from allsource.node.observe.audit import Audit
from allsource.storage.model.errors import AllsourceError

_T = TypeVar("_T")


async def written_down(
    audit: Audit,
    request: web.Request,
    what: str,
    act: Awaitable[_T],
    user: User | None = None,
    *,
    repeats: bool = False,
) -> _T:
    """What the act returns or raises. `user`: who does it, if that is not the request's caller. `repeats`:
    a program does it, and asks each second until it may."""
    who, address = (user or caller_of(request).user).name, request.remote or ""
    try:
        found = await act
    except Exception as error:  # one of ours has a code too: what was begun may stand
        code = error.code if isinstance(error, AllsourceError) else AllsourceError.code
        (audit.turned_away if repeats else audit.acted)(who, address, what, code)
        raise
    audit.acted(who, address, what, "done")
    return found
