"""Cross-origin resource sharing (CORS) for the console pages of the cluster's members.

A page whose node has died continues through another member, which is another origin. The middleware calls
`allow` for a request from a member's origin; `guards` rejects every other origin. The page sends its token
in `Authorization`. Credentials that a browser adds itself, such as client certificates, are never allowed.
"""

from __future__ import annotations

from aiohttp import web

from allsource.node.http.responses import Answer

PREFLIGHT_MAX_AGE_S = 600
"""How long a browser may reuse a preflight. The origin of each request is still checked."""

_PREFLIGHT_HEADERS = {
    "Access-Control-Allow-Methods": "GET, HEAD, POST, PUT, DELETE",
    "Access-Control-Allow-Headers": "authorization, content-type, if-match, last-event-id",
    "Access-Control-Max-Age": str(PREFLIGHT_MAX_AGE_S),
}
_ALLOWED_ORIGIN = web.RequestKey("allowed_origin", str)


def allow(request: web.BaseRequest) -> None:
    """Let the page that sent this request read the response."""
    request[_ALLOWED_ORIGIN] = request.headers["Origin"]


def is_preflight(request: web.BaseRequest) -> bool:
    """Whether a browser is asking for permission to send a request. A preflight has no credential."""
    return request.method == "OPTIONS" and "Access-Control-Request-Method" in request.headers


def preflight_response() -> web.Response:
    """The response to a preflight from an allowed origin. It is the same for every path."""
    return Answer(status=204, headers=_PREFLIGHT_HEADERS)


def add_headers(request: web.BaseRequest, response: web.StreamResponse) -> None:
    """Add the CORS headers, if `allow` was called for the request."""
    if (origin := request.get(_ALLOWED_ORIGIN)) is not None:
        response.headers["Access-Control-Allow-Origin"] = origin
        response.headers["Access-Control-Expose-Headers"] = "ETag, Retry-After"
        response.headers.add("Vary", "Origin")
