"""The HTTP routes that change a cluster's members, over a stub controller."""

from collections.abc import Callable
from typing import Any

from allsource.cluster.membership.changes import founding_map
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.inventory import NOTHING_KNOWN, Inventory
from allsource.config.schema import Limits
from allsource.node.http.app import Access, Administration, Health, make_app
from allsource.node.http.cluster import Change
from allsource.node.observe.audit import Audit
from allsource.storage.model.errors import InvalidRequest, MapChanged
from tests.node.members import settings_for
from tests.toy_service import ToyService

SECRET = "the nodes' key"


class ToyController:
    """A controller that changes an in-memory cluster map."""

    def __init__(self) -> None:
        self.map = self.founding = founding_map(settings_for(3, partitions=32))
        self.down: set[str] = set()
        self.needed: set[str] = set()

    def living(self) -> set[str]:
        return {member.id for member in self.map.members} - self.down

    def inventory(self) -> Inventory:
        return NOTHING_KNOWN

    async def before_change(self) -> ClusterMap:
        return self.founding

    async def do_without(self, node: str) -> None:
        if node in self.needed:
            raise InvalidRequest(f"{node} is needed still")

    async def change(self, make: Change, expected: int | None = None) -> ClusterMap:
        if expected not in (None, self.map.version):
            raise MapChanged("the map has changed", map_version=self.map.version)
        self.map = make(self.map)
        return self.map


def http_app(controller: Callable[[], ToyController | None], audit: Audit | None = None) -> Any:
    return make_app(
        ToyService(),
        limits=Limits(),
        health=Health(metrics_render=lambda: (b"", "text/plain"), readiness=list),
        access=audit and Access(audit=audit),
        administration=Administration(secrets=(SECRET,), controller=controller),
    )
