"""A node whose database server is unavailable holds no request until its deadline."""

import pytest

from allsource.cluster.membership.registry import Readiness
from allsource.cluster.protocol.requests import AppendResult
from allsource.storage.interface import Refusal
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.errors import Unavailable
from tests.node.appends import append, events
from tests.node.members import Cluster, until


class SharedServer(MemoryStorage):
    """A storage in a server that all nodes lose at the same moment."""

    outage: str | None = None

    def pressure(self) -> Refusal | None:
        return Refusal(Unavailable, self.outage) if self.outage else None

    def stop_waiting(self) -> None: ...

    def report_failed_syncs(self, report: object) -> None: ...


def leaders_stay(cluster: Cluster) -> bool:
    return all(
        member.core.registry.readiness(node) is Readiness.YIELDS
        and not any(map(member.replica.is_handing_over, range(8)))
        for member in cluster.members.values()
        for node in cluster.members
    )


async def test_every_node_rejects_an_append_with_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.node.members.MemoryStorage", SharedServer)
    async with Cluster(3) as cluster:
        monkeypatch.setattr(SharedServer, "outage", "the server is down")
        await until(lambda: leaders_stay(cluster))
        for node in cluster.members:
            error = await cluster.ask(node, append(("a", events())))
            assert isinstance(error, Unavailable)
            assert "the server is down" in error.message
        monkeypatch.setattr(SharedServer, "outage", None)
        result = await cluster.ask("n1", append(("a", events())))
        assert isinstance(result, AppendResult)
        assert result.streams == (("a", 1, 1),)
