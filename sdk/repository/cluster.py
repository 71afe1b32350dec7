"""`ClusterRepository`: an `EventStreamRepository` over the nodes of a cluster.

Its address is `allsource://host:port,host:port?secret=...`. A typo, such as a missing `?` or an unescaped
`#`, can put the secret anywhere in the address. So no error here quotes a part that could contain it.
"""

import os
import ssl
from collections.abc import (
    Iterable,
    Iterator,
    Mapping,
)
from dataclasses import dataclass, field
from functools import partial
from urllib.parse import unquote

from allsource.client.arguments import tls_context
from allsource.client.cluster_map import read_address
from allsource.config.placeholders import variable_in
from allsource.config.text_file import trimmed
from allsource.repository.api import EventStreamRepository
from allsource.repository.cluster_engine import ClusterEngine, RepositoryClient
from allsource.storage.model.arguments import describe_value
from allsource.storage.model.errors import InvalidRequest

SCHEME = "allsource"
SECRET_VARIABLE = "ALLSOURCE_SECRET"
"""The environment variable that supplies the secret if the address has none."""
_ADDRESS_OPTIONS = ("secret", "cluster_id", "name", "timeout_s", "ca", "cert", "key", "founding_id")
_FORM = f"write {SCHEME}://host:port,host:port?secret=..."


class ClusterRepository(EventStreamRepository):
    """A cluster as a repository, for one event loop. Use it with `async with`, which can be repeated.

    An append returns when a quorum of the partition's replicas has it on disk, and a read sees every append
    that was acknowledged before. An append without a response is retried with the same ids until
    `timeout_s`. It then raises `OutcomeUnknown`, or `Unavailable` if it certainly had no effect.

    The nodes' limits and clocks apply. A call's own `timeout_s` covers all its requests, and `consistency`
    and `token` are as in `Client.read_stream`. `scavenge` raises `InvalidRequest`, and `checkpoint` raises
    `CheckpointsUnsupported`. Both say what to do instead.
    """

    def __init__(
        self,
        addresses: str | Iterable[str],
        *,
        secret: str,
        cluster_id: str = "",
        name: str = "",
        timeout_s: float = 5.0,
        tls: ssl.SSLContext | None = None,
        founding_id: str = "",
    ) -> None:
        """Arguments as for `Client`; raises `InvalidRequest`. Opening raises `ConnectionRefused` or
        `Unavailable`."""
        self._addresses = (addresses,) if isinstance(addresses, str) else tuple(addresses)
        connect = partial(
            RepositoryClient,
            self._addresses,
            secret=secret,
            cluster_id=cluster_id,
            name=name,
            timeout_s=timeout_s,
            tls=tls,
        )
        super().__init__(ClusterEngine(connect, founding_id))

    def __repr__(self) -> str:
        return f"<ClusterRepository {','.join(self._addresses)}>"


def open_cluster(address: str) -> ClusterRepository:
    """The repository at an address that begins with `allsource:`."""
    parsed = read_cluster_address(address, os.environ)
    return ClusterRepository(
        parsed.hosts,
        secret=parsed.secret,
        cluster_id=parsed.cluster_id,
        founding_id=parsed.founding_id,
        name=parsed.name,
        timeout_s=parsed.timeout_s,
        tls=tls_context(parsed.ca, parsed.cert, parsed.key) if parsed.ca else None,
    )


# -- the address


@dataclass(frozen=True, slots=True)
class ClusterAddress:
    """The arguments of a `ClusterRepository`."""

    hosts: tuple[str, ...]
    """Each as `host:port`."""
    secret: str = field(repr=False)
    cluster_id: str
    name: str
    timeout_s: float
    ca: str = ""
    """The file of the nodes' CA. Without it, the connection is not encrypted."""
    cert: str = ""
    """The file of the optional client certificate. `key` is the file of its private key."""
    key: str = ""
    founding_id: str = ""


def read_cluster_address(text: str, environment: Mapping[str, str]) -> ClusterAddress:
    """Parse an address. Hosts and values are percent-decoded, and `+` stays a plus. Raises
    `InvalidRequest`."""
    scheme, separator, rest = trimmed(text).partition("://")
    if scheme.lower() != SCHEME or not separator:
        raise InvalidRequest(f"invalid cluster address: {_FORM}")
    if "#" in rest:
        raise InvalidRequest(f"the address has a #: {_FORM}; in a value it is written %23")
    place, _, query = rest.partition("?")
    hosts = tuple(_hosts(place))
    options = dict(_options(query))
    if not options.get("ca") and (options.get("cert") or options.get("key")):
        raise InvalidRequest(
            "the address has a client certificate but no CA, so the connection would not use TLS; "
            "add ca=FILE with the CA of the nodes' certificates"
        )
    if options.get("key") and not options.get("cert"):
        raise InvalidRequest("the address has a key and no cert=FILE, the certificate that it belongs to")
    secret = options.get("secret") or trimmed(environment.get(SECRET_VARIABLE, ""))
    if not secret and not options.get("cert"):  # a certificate can authenticate a user
        raise InvalidRequest(
            f"the address has no secret: {_FORM}, or set the environment variable {SECRET_VARIABLE}. It is "
            "the client secret in the cluster's configuration file"
        )
    return ClusterAddress(
        hosts,
        secret,
        options.get("cluster_id", ""),
        options.get("name", ""),
        _seconds(options.get("timeout_s", "5")),
        options.get("ca", ""),
        options.get("cert", ""),
        options.get("key", ""),
        options.get("founding_id", ""),
    )


def _hosts(text: str) -> Iterator[str]:
    text = text.removesuffix("/")
    if "@" in text:
        raise InvalidRequest(f"the address has an @: {_FORM}; the secret is an option after the ?")
    if "=" in text or "&" in text:
        raise InvalidRequest(f"the address has options without a ? before them: {_FORM}")
    if "/" in text:
        raise InvalidRequest(f"the address has a path, and a cluster has none: {_FORM}")
    if not text:
        raise InvalidRequest(f"the address names no node: {_FORM}")
    for host in text.split(","):
        decoded = _decoded(trimmed(host))
        read_address(decoded)
        yield decoded


def _options(query: str) -> Iterator[tuple[str, str]]:
    seen = set()
    for option in query.split("&") if query else ():
        name, separator, value = option.partition("=")
        if not separator:
            raise InvalidRequest("an option of the address is name=value; in a value, & is written %26")
        if name not in _ADDRESS_OPTIONS:
            raise InvalidRequest(
                f"the address has an unknown option; the options are {', '.join(_ADDRESS_OPTIONS)}"
            )
        if name in seen:
            raise InvalidRequest(f"the address has the option {name} twice")
        if variable_in(value, is_secret=True):
            raise InvalidRequest(
                f"the option {name} of the address has a variable that was not expanded; expand it first, "
                f"or leave the secret to {SECRET_VARIABLE}. To keep the text as it is, write $ as %24"
            )
        seen.add(name)
        yield name, _decoded(value)


def _decoded(text: str) -> str:
    try:
        return unquote(text, errors="strict")
    except UnicodeDecodeError:
        raise InvalidRequest("a part of the address is not UTF-8 when its %xx are decoded") from None


def _seconds(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        raise InvalidRequest(f"timeout_s is a number of seconds, not {describe_value(text)}") from None
