"""Where a node listens, which node of a file belongs to this machine, and what the cluster exposes.

`host`, `port` and `http_port` are advertised: peers and clients connect to them, and the cluster map holds
them. The `listen` settings concern only the node's own sockets, and no other node learns them.

The exposure is reported in the log, in `status` and `launch`, and in the error that asks for `insecure:
true`. Only the local machine can reach a loopback address; on any other address, connections should be
encrypted and authenticated. What counts is the address that a node listens on, not the one that it
advertises.
"""

from allsource.config.schema import NodeSettings, Settings
from allsource.config.values import is_ip_address, is_loopback, is_unspecified, split_listen_address

ALL_ADDRESSES = "::"
"""Every IPv6 and IPv4 address of the machine."""

_NOT_ENCRYPTED = "nothing is encrypted, so others on the network can read and change what is sent"
_PARTLY_ENCRYPTED = "TLS is optional, so others on the network can read and change what is sent without it"
_NOT_AUTHENTICATED = (
    "the HTTP API requires no authentication, so anyone who can reach it can read and append"
)


def listen_address(settings: Settings, node: NodeSettings) -> tuple[str, int]:
    """The host and port that the node binds for peers and native clients."""
    host, port = split_listen_address(node.listen)
    return host or settings.listen or (ALL_ADDRESSES if port else node.host), port or node.port


def http_listen_address(settings: Settings, node: NodeSettings) -> tuple[str, int]:
    """The host and port that the node binds for HTTP."""
    host, port = split_listen_address(node.http_listen)
    is_only_setting = port and not (node.listen or settings.listen)
    default = ALL_ADDRESSES if is_only_setting else listen_address(settings, node)[0]
    return host or settings.http_listen or default, port or node.http_port


def local_address(settings: Settings, node: NodeSettings) -> tuple[str, int]:
    """Where a native client on the node's own machine connects. The advertised address may work only from
    outside."""
    return _from_own_machine(settings, listen_address(settings, node), (node.host, node.port))


def local_http_address(settings: Settings, node: NodeSettings) -> tuple[str, int]:
    """Like `local_address`, for HTTP."""
    return _from_own_machine(settings, http_listen_address(settings, node), (node.host, node.http_port))


def _from_own_machine(
    settings: Settings, bound: tuple[str, int], advertised: tuple[str, int]
) -> tuple[str, int]:
    if bound == advertised or settings.tls.is_on:  # a certificate names the advertised host
        return advertised
    host, port = bound
    return "127.0.0.1" if is_unspecified(host) else host, port


def nodes_named(settings: Settings, host_name: str) -> list[NodeSettings]:
    """The entries whose id or host is a machine's host name. If there are none, those for which one of
    the two names only adds a domain to the other: `db1` and `db1.example.com`."""
    wanted = _canonical(host_name)

    def names(node: NodeSettings) -> list[str]:
        return [_canonical(name) for name in (node.id, node.host) if not is_ip_address(name)]

    return [node for node in settings.machines if wanted in names(node)] or [
        node
        for node in settings.machines
        if any(name.startswith(f"{wanted}.") or wanted.startswith(f"{name}.") for name in names(node))
    ]


def _canonical(name: str) -> str:
    return name.lower().removesuffix(".")


# -- exposure to the network


def reachable_nodes(settings: Settings) -> list[tuple[NodeSettings, str]]:
    """The nodes that other machines can connect to, each with a host on which it listens for them."""
    return [
        (node, host)
        for node in settings.nodes
        for host, _ in (listen_address(settings, node), http_listen_address(settings, node))
        if not is_loopback(host)
    ]


def transition_of(settings: Settings) -> str:
    """The transitional modes in use, on any address, as a sentence without its full stop; empty if none."""
    clauses = []
    if settings.tls.is_optional:
        clauses.append(f"connections without TLS are accepted (tls.mode: {settings.tls.mode})")
    if settings.auth.is_optional:
        clauses.append("HTTP requests without a token are accepted (auth.anonymous: allow)")
    return "; ".join(clauses)


def exposure_of(settings: Settings) -> str:
    """What others on the network can do, as a sentence without its full stop; empty if nothing."""
    if not reachable_nodes(settings):
        return ""
    clauses = [] if settings.tls.is_on else [_NOT_ENCRYPTED]
    if settings.tls.is_optional:
        clauses.append(_PARTLY_ENCRYPTED)
    is_http_local = all(is_loopback(http_listen_address(settings, node)[0]) for node in settings.nodes)
    if settings.allows_anonymous and not is_http_local:
        clauses.append(_NOT_AUTHENTICATED)
    return "; ".join(clauses)
