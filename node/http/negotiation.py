"""Content negotiation (RFC 9110 §12.5): chooses a response's media type by `Accept`."""

from functools import lru_cache

import mimeparse
from aiohttp import web

from allsource.storage.model.errors import Rejected

_HEADER_MAX = 2048
"""The characters of the header that are parsed."""


class NotAcceptable(Rejected):
    """`Accept` excludes every form of the response."""

    code = "not_acceptable"


def preferred_type(request: web.BaseRequest, offers: tuple[str, ...]) -> str:
    """The offer that the caller prefers. The first offer is the default."""
    return _preferred(_accept(request), offers) or offers[0]


def check_acceptable(request: web.BaseRequest, offers: tuple[str, ...]) -> None:
    """Raise `NotAcceptable` if the caller excludes the default with `q=0` and accepts no other offer."""
    if not _preferred(_accept(request), offers):
        raise NotAcceptable(f"the header Accept excludes what this route returns: {', '.join(offers)}")


def _accept(request: web.BaseRequest) -> str:
    if "Accept" not in request.headers:  # for a malformed request, aiohttp supplies an empty `dict`
        return ""
    return ",".join(request.headers.getall("Accept"))[:_HEADER_MAX]


@lru_cache(maxsize=64)
def _preferred(accept: str, offers: tuple[str, ...]) -> str:
    """Empty if no offer is acceptable. At equal weights, the default precedes the offers that only a
    wildcard matches. It follows those that are named, because HTTP libraries add it to the header."""
    parts = accept.lower().replace('"', "").split(",")
    ranges = [part for part in parts if part.partition(";")[0].count("/") == 1]  # others would raise
    named = {part.partition(";")[0].strip() for part in ranges}
    ascending = [*reversed(offers), *(offer for offer in reversed(offers[1:]) if offer in named)]
    is_default_allowed = mimeparse.quality(offers[0], ",".join([*ranges, "*/*"]))
    return mimeparse.best_match(ascending, ",".join(ranges)) or (offers[0] if is_default_allowed else "")
