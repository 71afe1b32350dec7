"""Asks the running members whether a partition still has a quorum, before `unsafe-recover` overrules it."""

import asyncio
from collections.abc import Sequence
from http import HTTPStatus
from typing import NamedTuple

from allsource.cli.admin import AdminClient, AdminError
from allsource.cli.control.status import ClusterStatus, NodeTooOld
from allsource.cli.web import web_of
from allsource.cluster.consensus.quorum import has_majority
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.replica_names import node_of
from allsource.config.schema import Settings
from allsource.config.values import written_address
from allsource.storage.model.log import PartitionState

_TIMEOUT_S = 5.0


class Survivor(NamedTuple):
    """A member that runs."""

    node: str
    status: ClusterStatus | None
    """None if it does not reveal its status. It may then have any replica."""

    def has_replica(self, partition: int) -> bool:
        """Whether it has an intact replica. Every member has one of the cluster map, which has no view."""
        if (status := self.status) is None:
            return True
        if any(node.id == self.node and partition in node.damaged for node in status.nodes):
            return False
        return all(v.commit_index and not v.damaged for v in status.partitions if v.partition == partition)

    def leads(self, partition: int) -> bool:
        return self.status is not None and partition in self.status.owned_by(self.node)


async def find_survivors(
    settings: Settings, cluster_map: ClusterMap, node_id: str, founding_id: str
) -> list[Survivor]:
    """The other members that respond and have their data. The file's addresses override the map's."""
    addresses = {each.id: written_address(each.host, each.http_port) for each in cluster_map.members}
    addresses |= {each.id: written_address(each.host, each.http_port) for each in settings.nodes}
    addresses.pop(node_id, None)

    async def ask(node: str) -> Survivor | None:
        try:
            status = ClusterStatus.read(await admin.request_json("GET", addresses[node], "/v1/cluster"))
        except AdminError as error:
            is_refused = error.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
            return Survivor(node, None) if is_refused else None
        except NodeTooOld:
            return Survivor(node, None)
        except ValueError:  # another program has that port
            return None
        # A node with an empty directory has no founding id.
        is_member = (status.node, status.founding_id) == (node, founding_id) and founding_id
        return Survivor(node, status) if is_member else None

    async with AdminClient(web_of(settings), _TIMEOUT_S) as admin:
        return [survivor for survivor in await asyncio.gather(*map(ask, addresses)) if survivor]


def able_to_serve(state: PartitionState, node_id: str, survivors: Sequence[Survivor]) -> list[str]:
    """The running nodes that have this partition, if it needs no recovery: one of them leads it, they form
    a quorum once `node_id` starts, or `node_id` has nothing of it. `state` is the log on `node_id`."""
    holders = [each.node for each in survivors if each.has_replica(state.partition)]
    if not state.configurations or any(each.leads(state.partition) for each in survivors):
        return holders
    configuration = state.configurations[-1].configuration
    present = [voter for voter in configuration.members() if node_of(voter) in (*holders, node_id)]
    others = [node_of(voter) for voter in present if node_of(voter) != node_id]
    return others if has_majority(configuration, present) else []
