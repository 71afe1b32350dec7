"""Who may ask through a browser: nobody but pages that this node itself would have served. And who may
change the cluster's members: whoever knows the nodes' key (`config.admin_key`).

Where the cluster knows no users (`callers`), the HTTP port asks for no password. On a developer's machine
or inside a network that is no reason for a page somewhere on the web to append events or make
checkpoints, which a browser would do for it:

* a **cross-origin** request is known by `Origin` and `Sec-Fetch-Site`, which scripts cannot change.
  (Without these, a page could only send text/plain or a form, and `bodies` refuses both from a browser.)
* **DNS rebinding** makes the node same-origin with a page: the page's own name is pointed at the node's
  address. The name stands in `Host`. So names are served that are known: `localhost`, those of the
  configuration and this machine's. An address that is written as numbers cannot be rebound, and is
  always served.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Mapping
from functools import lru_cache
from urllib.parse import urlsplit

from allsource.config.admin_key import SIGNATURE_HEADER, fault_of
from allsource.node.http.bodies import is_from_browser
from allsource.storage.model.errors import Rejected

_NAME_MAX = 253
"""Characters of a host name (RFC 1035 §2.3.4)."""

_OWN_SITES = ("none", "same-origin")


class HostRefused(Rejected):
    """The `Host` of a request is no name of this node."""

    code = "host_refused"


class CrossSite(Rejected):
    """A page of another origin asked."""

    code = "cross_site"


class NotSigned(Rejected):
    """A change of the members came without the proof that its sender knows the nodes' key."""

    code = "not_signed"


class WrongCluster(Rejected):
    """The request names another founding id than that of this node's cluster."""

    code = "wrong_cluster"


class Hosts:
    """The names under which a node is served; `*.example.org` is each name below it, `*` is any.
    With `only_for_browsers`, other programs may use any name (`compat.FORMS`, `any_host`)."""

    def __init__(self, names: Iterable[str] = (), *, only_for_browsers: bool = False) -> None:
        self.only_for_browsers = only_for_browsers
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


def check_source(headers: Mapping[str, str], hosts: Hosts) -> None:
    """Raise `HostRefused` or `CrossSite` if a browser may have been led here. Programs that send none of
    the headers are served."""
    host = headers.get("Host")
    if host and _name_of(host) not in hosts and (not hosts.only_for_browsers or _may_be_browser(headers)):
        shown = host[:100]
        raise HostRefused(
            f"this node does not serve under the name {shown!r}; if it should, add the name to "
            "http.allowed_hosts in the configuration"
        )
    site = headers.get("Sec-Fetch-Site", "none").lower()
    origin = headers.get("Origin")
    if site not in _OWN_SITES or (origin is not None and not _same(origin, host or "")):
        raise CrossSite("a web page of another origin may not use this API; a program sends no Origin")


def check_founding(meant: str, ours: str) -> None:
    """Raise `WrongCluster` if a caller means another founding of the cluster. A node without an id is not a
    member yet, or has just joined; it cannot tell."""
    if meant and ours and meant != ours:
        raise WrongCluster(
            f"this node belongs to the cluster with founding id {ours}, not {meant[:64]!r}: the cluster "
            "was re-created, or a wiped node has founded a second one. Nothing was done",
            founding_id=ours,
        )


def check_signed(
    headers: Mapping[str, str], secrets: Iterable[str], method: str, target: str, body: bytes
) -> None:
    """Raise `NotSigned` unless the request carries its seal."""
    fault = fault_of(headers.get(SIGNATURE_HEADER, ""), secrets, method, target, body)
    if fault is not None:
        raise NotSigned(
            f"who changes the cluster's members signs it with the nodes' key ({SIGNATURE_HEADER}):"
            f" `allsource cluster` does, with the cluster's file. Here {fault}"
        )


def _may_be_browser(headers: Mapping[str, str]) -> bool:
    """Over plain HTTP, a same-origin GET has neither `Origin` nor `Sec-Fetch-Site`."""
    return is_from_browser(headers) or headers.get("User-Agent", "").startswith("Mozilla/")


def _name_of(host: str) -> str:
    """The name or address in a `Host`, without its port."""
    if host.startswith("["):
        return host[1:].partition("]")[0]
    return host.partition(":")[0]


def _same(origin: str, host: str) -> bool:
    """Whether an origin is the one that was asked. A proxy may have changed the scheme."""
    try:
        parts = urlsplit(origin)
        port = parts.port
    except ValueError:
        return False
    asked = _name_of(host).lower()
    asked_port = host.rpartition(":")[2] if not host.endswith("]") and ":" in host else ""
    is_usual = port in (None, 80, 443) and asked_port in ("", "80", "443")
    return parts.hostname == asked and (is_usual or str(port) == asked_port)
