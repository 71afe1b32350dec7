"""Content negotiation (RFC 9110 §12.5): chooses a response's media type by `Accept`.

A node never compresses, so `Accept-Encoding` matters only if it excludes `identity`.
"""

from __future__ import annotations

import re
from functools import lru_cache

from aiohttp import web

from allsource.storage.model.errors import Rejected

_HEADER_MAX = 2048
"""The characters of a header that are parsed. Later elements are ignored."""
_QUOTED = re.compile(r'"(?:[^"\\]++|\\.)*+"')
_WEIGHT = re.compile(r";\s*q\s*=\s*([01](?:\.[0-9]*)?|\.[0-9]+)\s*(?:;|$)")


class NotAcceptable(Rejected):
    """`Accept` or `Accept-Encoding` excludes every form of the response."""

    code = "not_acceptable"


def preferred_type(request: web.BaseRequest, offers: tuple[str, ...]) -> str:
    """The offer that the caller prefers. The first offer is the default."""
    return _preferred(_header(request, "Accept"), offers) or offers[0]


def check_acceptable(request: web.BaseRequest, offers: tuple[str, ...]) -> None:
    """Raise `NotAcceptable` if the caller excludes the default with `q=0` and accepts no other offer."""
    if _preferred(_header(request, "Accept"), offers) is None:
        raise NotAcceptable(f"the header Accept excludes what this route returns: {', '.join(offers)}")
    codings = _weights(_header(request, "Accept-Encoding"))
    if codings.get("identity", codings.get("*")) == 0:
        raise NotAcceptable("responses are never compressed, so Accept-Encoding must not exclude identity")


def _header(request: web.BaseRequest, name: str) -> str:
    if name not in request.headers:  # for a malformed request, aiohttp supplies an empty `dict`
        return ""
    text = ",".join(request.headers.getall(name, ()))
    return text if len(text) <= _HEADER_MAX else text[:_HEADER_MAX].rpartition(",")[0]


@lru_cache(maxsize=64)
def _weights(header: str) -> dict[str, float]:
    """The weight of each element. Other parameters are ignored, and an invalid weight counts as 1."""
    weights: dict[str, float] = {}
    for element in _QUOTED.sub('""', header.lower()).split(","):
        name, weight = element.partition(";")[0].strip(), _WEIGHT.search(element)
        weights[name] = max(weights.get(name, 0.0), min(1.0, float(weight[1])) if weight else 1.0)
    return weights


@lru_cache(maxsize=64)
def _preferred(accept: str, offers: tuple[str, ...]) -> str | None:
    """The offer with the highest weight, which the most specific matching range gives it.

    At equal weights, a named type precedes one that only a wildcard matches. Among named types the default
    is last, because HTTP libraries add it to what a program asks for.
    """
    weights, default = _weights(accept), offers[0]

    def weight(offer: str) -> float | None:
        ranges = (offer, f"{offer.partition('/')[0]}/*", "*/*")
        return next((weights[media_range] for media_range in ranges if media_range in weights), None)

    named = [offer for offer in (*offers[1:], default) if offer in weights]
    best = max([*named, *offers], key=lambda offer: weight(offer) or 0)
    if weight(best):
        return best
    return default if weight(default) is None else None
