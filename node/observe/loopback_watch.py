"""Warns about host names that resolve to a loopback address, and so separate a node from its peers."""

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from structlog.typing import FilteringBoundLogger

from allsource.cluster.sockets.resolver import Resolver
from allsource.config.listening import listen_address
from allsource.config.schema import Settings
from allsource.config.values import is_ip_address, is_loopback

LOOKUP_RETRY_S = 2.0
"""The interval between lookups of the names that have not resolved yet."""


class LoopbackHost(NamedTuple):
    """A node's host that is a loopback address on this machine, and what to do about it."""

    node: str
    host: str
    advice: str


def loopback_hosts(
    settings: Settings, node_id: str, addresses: Mapping[str, Sequence[str]]
) -> Iterator[LoopbackHost]:
    """The hosts that separate this node from its peers. `addresses` has the hosts that have resolved."""

    def is_local(host: str) -> bool:
        return host in addresses and all(map(is_loopback, addresses[host]))

    if all(is_local(node.host) for node in settings.nodes if node.host in addresses):
        return
    me = settings.node(node_id)
    peers = [node for node in settings.nodes if node is not me]
    if any(node.host in addresses and not is_local(node.host) for node in peers):
        bound, _ = listen_address(settings, me)
        if is_loopback(me.host):
            yield LoopbackHost(me.id, me.host, "set `host` to an address that the peers can connect to")
        elif is_local(bound) and not is_loopback(bound):  # an explicit loopback listener is behind a proxy
            advice = "the peers cannot connect to this node; set `listen: 0.0.0.0`, or correct /etc/hosts"
            yield LoopbackHost(me.id, bound, advice)
    for peer in peers:
        if is_local(peer.host):
            advice = "this node looks for that peer on its own machine; correct its `host` or /etc/hosts"
            yield LoopbackHost(peer.id, peer.host, advice)


async def warn_about_loopback(settings: Settings, node_id: str, log: FilteringBoundLogger) -> None:
    """Log each of the `loopback_hosts` once. Returns when every host has resolved.

    Debian maps a machine's own name to 127.0.1.1 in `/etc/hosts`. A node that listens on that name starts
    without an error, and no peer can connect to it.
    """
    hosts = {node.host for node in settings.nodes} | {listen_address(settings, settings.node(node_id))[0]}
    addresses = {host: [host] for host in hosts if is_ip_address(host) or is_loopback(host)}
    resolver = Resolver()
    reported: set[LoopbackHost] = set()

    async def look_up(host: str) -> None:
        with suppress(OSError):  # includes the timeout
            addresses[host] = await asyncio.wait_for(resolver.resolve(host), LOOKUP_RETRY_S)

    while len(settings.nodes) > 1:
        await asyncio.gather(*map(look_up, hosts - addresses.keys()))
        for loopback in loopback_hosts(settings, node_id, addresses):
            if loopback not in reported:
                reported.add(loopback)
                log.warning(
                    "a host resolves to a loopback address, but other nodes are on other machines",
                    host_of=loopback.node,
                    host=loopback.host,
                    address=addresses[loopback.host][0],
                    advice=loopback.advice,
                )
        if hosts <= addresses.keys():
            return
        await asyncio.sleep(LOOKUP_RETRY_S)
