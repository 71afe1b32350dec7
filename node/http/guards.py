"""Request guards: against foreign web pages, unsigned membership changes and a wrong founding id.

The HTTP API may be configured to require no credential (`callers`). A page on the web must still not be
able to make a browser append events or create checkpoints on a local or internal node:

* A **cross-origin** request is recognized by `Origin` and `Sec-Fetch-Site`, which scripts cannot change.
  (Without these, a page could only send text/plain or a form, and `bodies` rejects both from a browser.)
  The exceptions are the console of another member, and the origins in `http.allowed_origins`.
* **DNS rebinding** points the page's own name at the node's address, which makes the node same-origin. That
  name appears in `Host`, so only known names are served: `localhost`, those in the config file and this
  machine's. An IP address cannot be rebound and is always served.

A membership change must be signed with the cluster secret (`config.admin_key`).

A console page whose node has died continues through another member, which is another origin. The middleware
calls `allow_origin` for such a request (CORS), and for one from an allowed web application. The page sends
its token in `Authorization`. Credentials that a browser adds itself, such as client certificates, are never
allowed.
"""

import ipaddress
from collections.abc import Iterable, Mapping
from functools import lru_cache
from urllib.parse import urlsplit

from aiohttp import web

from allsource.cluster.protocol.origin import FOUNDING_HEADER
from allsource.config.admin_key import SIGNATURE_HEADER, fault_of
from allsource.node.http.clock import CLOCK_HEADER
from allsource.node.http.proxies import Forwarded
from allsource.node.http.responses import Answer
from allsource.storage.model.errors import Rejected

_NAME_MAX = 253
"""Characters of a host name (RFC 1035 §2.3.4)."""

_OWN_SITES = ("none", "same-origin")

PREFLIGHT_MAX_AGE_S = 600
"""How long a browser may reuse a preflight. The origin of each request is still checked."""

_PREFLIGHT_HEADERS = {
    "Access-Control-Allow-Methods": "GET, HEAD, POST, PUT, DELETE, QUERY",
    "Access-Control-Allow-Headers": (
        "authorization, content-type, idempotency-key, x-allsource-request-key, if-match, if-none-match, "
        f"last-event-id, x-request-timeout, {CLOCK_HEADER.lower()}, {FOUNDING_HEADER.lower()}"
    ),
    "Access-Control-Max-Age": str(PREFLIGHT_MAX_AGE_S),
}
_EXPOSED_HEADERS = f"ETag, Retry-After, {CLOCK_HEADER}, {FOUNDING_HEADER}"
_ALLOWED_ORIGIN = web.RequestKey("allowed_origin", str)
_FOUNDING_ID = web.RequestKey("founding_id", str)


class HostRefused(Rejected):
    """The request's `Host` is not a name of this node."""

    code = "host_refused"


class CrossSite(Rejected):
    """The request came from a web page of another origin."""

    code = "cross_site"


class NotSigned(Rejected):
    """A membership change or a backup request was not signed with the cluster secret."""

    code = "not_signed"


class WrongCluster(Rejected):
    """The request names another founding id than that of this node's cluster."""

    code = "wrong_cluster"


class Hosts:
    """The host names that a node accepts. `*.example.org` matches every subdomain, and `*` any name."""

    def __init__(self, names: Iterable[str] = ()) -> None:
        lowered = {name.lower().rstrip(".") for name in names}
        self._any = "*" in lowered
        self._names = {"localhost", *lowered}
        self._suffixes = tuple(name[1:] for name in lowered if name.startswith("*."))
        self._remembered = lru_cache(maxsize=256)(self._is_known)

    def __contains__(self, host: str) -> bool:
        return len(host) <= _NAME_MAX and self._remembered(host)

    def _is_known(self, host: str) -> bool:
        name = host.lower().rstrip(".")
        if self._any or name in self._names or name.endswith((".localhost", *self._suffixes)):
            return True
        try:
            ipaddress.ip_address(name)
        except ValueError:
            return False
        return True


def check_host(headers: Mapping[str, str], hosts: Hosts, forwarded: Forwarded) -> None:
    """Raise `HostRefused` if the request names an unknown host. A request without `Host` passes.

    The hosts that a trusted proxy reports replace `Host`. All must be known, because a proxy may keep a
    value that its client sent.
    """
    for host in forwarded.hosts or (headers.get("Host", ""),):
        if host and _name_of(host) not in hosts:
            raise HostRefused(
                f"this node does not accept the host name {host[:100]!r}; to allow it, add it to "
                f"http.allowed_hosts in the config file{_proxy_hint(headers, forwarded)}"
            )


def check_origin(headers: Mapping[str, str], forwarded: Forwarded) -> None:
    """Raise `CrossSite` if a page of another origin caused the request."""
    host = forwarded.hosts[0] if forwarded.hosts else headers.get("Host", "")
    site = headers.get("Sec-Fetch-Site", "none").lower()
    origin = headers.get("Origin")
    if site not in _OWN_SITES or (origin is not None and not _same(origin, host, forwarded.scheme)):
        raise CrossSite(
            "a web page of another origin may not use this API, unless http.allowed_origins in the config "
            "file lists its origin; other clients should send no Origin header"
            + _proxy_hint(headers, forwarded)
        )


def allow_origin(request: web.BaseRequest) -> None:
    """Let the page that sent this request read the response."""
    request[_ALLOWED_ORIGIN] = request.headers["Origin"]


def is_preflight(request: web.BaseRequest) -> bool:
    """Whether a browser is asking for permission to send a request. A preflight has no credential."""
    return request.method == "OPTIONS" and "Access-Control-Request-Method" in request.headers


def preflight_response() -> web.Response:
    """The response to a preflight from an allowed origin. It is the same for every path."""
    return Answer(status=204, headers=_PREFLIGHT_HEADERS)


def add_cors_headers(request: web.BaseRequest, response: web.StreamResponse) -> None:
    """Add the CORS headers, if `allow_origin` was called for the request."""
    if (origin := request.get(_ALLOWED_ORIGIN)) is not None:
        response.headers["Access-Control-Allow-Origin"] = origin
        response.headers["Access-Control-Expose-Headers"] = _EXPOSED_HEADERS
        response.headers.add("Vary", "Origin")


def _proxy_hint(headers: Mapping[str, str], forwarded: Forwarded) -> str:
    if forwarded.hosts or not ("X-Forwarded-Host" in headers or "host=" in headers.get("Forwarded", "")):
        return ""
    return ". The forwarded host was ignored, because the sender's address is not in http.trusted_proxies"


def check_founding(request: web.BaseRequest, ours: str) -> None:
    """Raise `WrongCluster` if a caller means another founding of the cluster. A node without an id is not a
    member yet, or has just joined; it cannot tell."""
    meant = request.headers.get(FOUNDING_HEADER)
    if meant and ours and meant != ours:
        raise WrongCluster(
            f"this node belongs to the cluster with founding id {ours}, not {meant[:64]!r}: the address is "
            "that of another store, the cluster was re-created, or a wiped node has founded a second one. "
            "Nothing was done",
            founding_id=ours,
        )
    request[_FOUNDING_ID] = ours


def add_founding_header(request: web.BaseRequest, response: web.StreamResponse) -> None:
    """Tell a caller that has passed `check_founding` the id, so that it can keep to this cluster."""
    if (ours := request.get(_FOUNDING_ID)) and request.path.startswith("/v1/"):
        response.headers[FOUNDING_HEADER] = ours


def check_signed(
    headers: Mapping[str, str], secrets: Iterable[str], method: str, target: str, body: bytes, what: str
) -> None:
    """Raise `NotSigned` unless the request has a valid signature."""
    fault = fault_of(headers.get(SIGNATURE_HEADER, ""), secrets, method, target, body)
    if fault is not None:
        raise NotSigned(
            f"{what} must be signed with the cluster secret ({SIGNATURE_HEADER}), but "
            f"{fault}. `allsource` signs its requests with the secret in the config file"
        )


def _name_of(host: str) -> str:
    """The name or address in a `Host`, without its port."""
    if host.startswith("["):
        return host[1:].partition("]")[0]
    return host.partition(":")[0]


def _same(origin: str, host: str, scheme: str) -> bool:
    """Whether the origin matches the `Host`. A proxy may change the scheme, so only an `https` that a
    trusted proxy reports is compared. (It reports `http` if another proxy in front of it ends TLS.)"""
    try:
        parts = urlsplit(origin)
        port = parts.port
    except ValueError:
        return False
    if scheme == "https" and parts.scheme != scheme:
        return False
    asked = _name_of(host).lower()
    asked_port = host.rpartition(":")[2] if not host.endswith("]") and ":" in host else ""
    is_usual = port in (None, 80, 443) and asked_port in ("", "80", "443")
    return parts.hostname == asked and (is_usual or str(port) == asked_port)
