"""Where the members listen, and which changes of their addresses are safe.

Three sources name a member's address: the cluster map, this node's config file, and the member itself in
its handshake. They disagree after a node has moved and before `allsource cluster apply` has updated the
map, and the map cannot be updated until a quorum has met. A node therefore dials all three. That is safe,
because the handshake proves who answers (RULES.md rule 10).
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from allsource.cluster.membership.cluster_map import ClusterMap, Member
from allsource.storage.model.errors import InvalidRequest

Address = tuple[str, int]
"""Host and port."""

_WILDCARDS = ("0.0.0.0", "::")


class Endpoint(NamedTuple):
    """Where a node listens."""

    host: str
    port: int
    http_port: int

    @classmethod
    def of(cls, member: Member) -> Endpoint:
        """The endpoint that a map or a file gives to a member."""
        return cls(member.host, member.port, member.http_port)

    @property
    def address(self) -> Address:
        """The address for peers and native clients."""
        return self.host, self.port


class AddressBook(Mapping[str, Address]):
    """What one node knows about the members' addresses. As a mapping: the address of each for clients."""

    def __init__(
        self,
        node_id: str,
        listed: Iterable[Member],
        newest_map: Callable[[], ClusterMap],
        reached_at: Callable[[str], Address | None],
    ) -> None:
        """`listed`: the nodes of this node's file. `reached_at`: where a peer is connected, if it is."""
        self._node_id = node_id
        self._listed = {member.id: Endpoint.of(member) for member in listed}
        self._announced = {node_id: self._listed[node_id]}
        self._map = newest_map
        self._reached_at = reached_at

    def announce(self, peer: str, endpoint: Endpoint) -> Address:
        """Note where a member says that it listens. Returns the address to dial."""
        self._announced[peer] = endpoint
        return self._dialable(peer, endpoint).address

    def alternatives(self, peer: str) -> list[Address]:
        """The addresses to dial besides the one in the map."""
        known = (self._announced.get(peer), self._listed.get(peer))
        return [self._dialable(peer, endpoint).address for endpoint in known if endpoint is not None]

    def locate(self, member: Member) -> Endpoint:
        """Where the member listens, as far as this node can tell: the map decides while it is not
        connected."""
        in_map, reached = Endpoint.of(member), self._reached_at(member.id)
        if reached is None and member.id != self._node_id:
            return in_map
        if (announced := self._announced.get(member.id)) is not None:
            return self._dialable(member.id, announced)
        known = (in_map, self._listed.get(member.id, in_map))
        assert reached is not None, "this node knows its own endpoint"
        return next(
            (endpoint for endpoint in known if endpoint.address == reached),
            Endpoint(*reached, member.http_port),
        )

    def _dialable(self, node: str, endpoint: Endpoint) -> Endpoint:
        """A node that listens on all interfaces is dialled by the host in the map."""
        member = self._map().member(node) if endpoint.host in _WILDCARDS else None
        return endpoint if member is None else endpoint._replace(host=member.host)

    def __getitem__(self, node: str) -> Address:
        member = self._map().member(node)
        if member is None:
            raise KeyError(node)
        return self.locate(member).address

    def __iter__(self) -> Iterator[str]:
        return (member.id for member in self._map().members)

    def __len__(self) -> int:
        return len(self._map().members)


class AddressChange(NamedTuple):
    """A member whose host, port or HTTP port differs between two maps."""

    node: str
    before: Endpoint
    after: Endpoint


def address_changes(before: ClusterMap, after: ClusterMap) -> tuple[AddressChange, ...]:
    """The members of both maps whose endpoint differs."""
    return tuple(
        AddressChange(member.id, Endpoint.of(known), Endpoint.of(member))
        for member in after.members
        if (known := before.member(member.id)) is not None and Endpoint.of(known) != Endpoint.of(member)
    )


def check_reachable(
    before: ClusterMap,
    after: ClusterMap,
    listening: Mapping[str, Address],
    voters: Mapping[int, Collection[str]],
) -> None:
    """Raise `InvalidRequest` if `after` moves running nodes to addresses at which they do not listen, and a
    partition or the map then has no majority at the addresses in the map.

    `listening`: where each running node listens. `voters`: the nodes that vote, by partition, as far as the
    caller knows them; the rows of `before` stand in for the rest."""
    if len(after.members) == 1:  # no peer dials it
        return
    addresses = {member.id: (member.host, member.port) for member in after.members}
    reachable = {
        node for node, at in listening.items() if node in addresses and _serves(at, addresses[node])
    }
    cut_off = [
        change.node
        for change in address_changes(before, after)
        if change.before.address != change.after.address and change.node in listening.keys() - reachable
    ]
    for partition in (before.control, *range(before.partitions)):
        row = set(voters.get(partition) or before.nodes_of(partition))
        if row.intersection(cut_off) and 2 * len(row & reachable) <= len(row):
            what = before.name_of(partition)
            faults = "; ".join(
                f"{node} listens at {_written(listening[node])}, not at {_written(addresses[node])}"
                for node in cut_off
            )
            raise InvalidRequest(
                f"the new addresses would cut off the majority of {what}: {faults}. Nothing was changed. If"
                " the file is out of date, correct it. To move these nodes, first restart them with the new"
                " file, then apply it",
                reason="cuts_off_majority",
                nodes=cut_off,
            )


def _written(address: Address) -> str:
    return f"{address[0]}:{address[1]}"


def _serves(listener: Address, address: Address) -> bool:
    host, port = listener
    return port == address[1] and (host == address[0] or host in _WILDCARDS)
