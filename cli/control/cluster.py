"""A cluster of child processes, for the drills, the benchmark and the integration tests.

`ClusterProcess` starts nodes, injects faults and polls their status, using only the files, signals and HTTP
API that an operator has. The caller judges the results.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, Protocol

import aiohttp
import click
import yaml

from allsource.cli.control.ports import LOOPBACK, free_ports
from allsource.cli.control.processes import Killable, NodeProcess, kill_all, node_command, stop_all
from allsource.cli.control.status import ClusterStatus, founding_conflict
from allsource.cli.web import web_of
from allsource.cluster.membership.changes import founding_map
from allsource.cluster.membership.placement import ReplicaSets
from allsource.config.listening import local_address, local_http_address
from allsource.config.load import load_settings
from allsource.config.machines import stored_nodes, with_nodes
from allsource.config.schema import Settings
from allsource.config.values import AUTO, written_address

READY_TIMEOUT_S = 60.0
"""How long a cluster may take to start on a busy machine. It is reached only when something is wrong."""

_POLL_S = 0.02
_POLLED_NODES = 6
"""Above this size, the polling interval grows like the cost of a round: every node describes every node."""
_STOP_GRACE_S = 10.0
_HTTP_TIMEOUT = aiohttp.ClientTimeout(total=10)


class ClusterFault(click.ClickException):
    """The cluster did not reach an expected state. The message includes the last lines of its logs."""


class ControlledNode(Killable, Protocol):
    """The operations on a node's process; see `processes.NodeProcess`."""

    node_id: str

    @property
    def pid(self) -> int: ...

    @property
    def running(self) -> bool: ...

    @property
    def exit_status(self) -> int | None: ...

    def start(self) -> None: ...

    def terminate(self) -> None: ...

    def pause(self) -> None: ...

    def resume(self) -> None: ...

    def cpu_seconds(self) -> float: ...


def write_config(
    directory: Path,
    node_ids: list[str],
    *,
    each_node: Mapping[str, str] | None = None,
    processes: int | Mapping[str, int] = 0,
    **settings: Any,
) -> Path:
    """Write `directory/cluster.yaml`: these nodes on free loopback ports, their data in `directory`.
    `each_node` has further settings of every node. `processes` sets that key of every entry, or by id."""
    counts = dict.fromkeys(node_ids, processes) if isinstance(processes, int) else processes
    ports = free_ports(2 * len(node_ids), span=max([1, *counts.values()]))
    nodes = [
        {
            "id": node_id,
            "host": LOOPBACK,
            "port": ports.pop(),
            "http_port": ports.pop(),
            "data_dir": str(directory / node_id),
            **({"processes": counts[node_id]} if counts.get(node_id) else {}),
            **(each_node or {}),
        }
        for node_id in node_ids
    ]
    path = directory / "cluster.yaml"
    path.touch(mode=0o600)
    path.write_text(yaml.safe_dump({**settings, "nodes": nodes}, sort_keys=False))
    return path


def local_settings(config: Path) -> Settings:
    """The settings of a cluster on this machine, with the optional nodes that have run here."""
    settings = load_settings(config)
    automatic = [entry for entry in settings.machines if entry.processes == AUTO]
    return with_nodes(settings, [node for entry in automatic for node in stored_nodes(settings, entry)])


class ClusterProcess:
    """The nodes of one config file. An async context manager that kills its own processes on exit."""

    def __init__(
        self, config: Path, *, nodes: dict[str, ControlledNode] | None = None, poll_s: float = _POLL_S
    ) -> None:
        """`nodes`: existing processes to use; by default new ones, which log next to the config file.
        `poll_s`: the polling interval while waiting. The short default adds load, since each response takes
        a node a millisecond or more. A large cluster is therefore polled less often."""
        self.config = config
        self.settings = local_settings(config)
        self._poll_s = poll_s * max(1.0, (len(self.settings.nodes) / _POLLED_NODES) ** 2)
        self.is_adopted = nodes is not None
        """Whether another program started the nodes."""
        self._gone: set[str] = set()
        founding = founding_map(self.settings)
        self._map_version = founding.version
        self._refusals: dict[str, str] = {}
        """By node, its error for the latest request for its status."""
        self._replicas = tuple(founding.nodes_of(partition) for partition in range(founding.partitions))
        self.nodes: dict[str, ControlledNode] = nodes if nodes is not None else self._own_nodes()
        self._web = web_of(self.settings)
        self._http: aiohttp.ClientSession | None = None

    def _own_nodes(self) -> dict[str, ControlledNode]:
        return {
            node.id: NodeProcess(
                node.id, node_command(self.config, node.id), output=self._log_path(node.id)
            )
            for node in self.settings.nodes
        }

    def _log_path(self, node_id: str) -> Path:
        return self.config.parent / f"{node_id}.log"

    async def __aenter__(self) -> ClusterProcess:
        self._http = self._web.session(_HTTP_TIMEOUT)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.http.close()
        if not self.is_adopted:
            kill_all(list(self.nodes.values()))

    @property
    def http(self) -> aiohttp.ClientSession:
        """A session for the nodes' HTTP API."""
        assert self._http is not None, "use the cluster as an async context"
        return self._http

    @property
    def ids(self) -> list[str]:
        """The node ids in the order of the file."""
        return [node.id for node in self.settings.nodes]

    @property
    def present(self) -> list[str]:
        """The ids of the nodes that are not permanently lost."""
        return [node_id for node_id in self.ids if node_id not in self._gone]

    @property
    def addresses(self) -> list[str]:
        """`host:port` of the peer protocol, for clients."""
        return [written_address(*self.address_of(node_id)) for node_id in self.ids]

    def address_of(self, node_id: str) -> tuple[str, int]:
        """The host and port of a node's peer protocol. Only a node with a process here is local."""
        node = self.settings.node(node_id)
        return local_address(self.settings, node) if node_id in self.nodes else (node.host, node.port)

    def url(self, node_id: str, path: str = "") -> str:
        """The URL of `path` on a node's HTTP listener."""
        node = self.settings.node(node_id)
        at = (
            local_http_address(self.settings, node)
            if node_id in self.nodes
            else (node.host, node.http_port)
        )
        return self._web.url(written_address(*at), path)

    def replicas(self) -> ReplicaSets:
        """Each partition's target replicas in the newest cluster map seen so far, preferred leader
        first."""
        return self._replicas

    def log(self, node_id: str) -> str:
        """The complete output of a node that we started."""
        path = self._log_path(node_id)
        return path.read_text(errors="replace") if path.exists() else ""

    # -- actions

    def start(self, *node_ids: str) -> None:
        """Start these nodes (all, if none is named)."""
        for node_id in node_ids or self.ids:
            self.nodes[node_id].start()

    def kill(self, *node_ids: str) -> None:
        """`kill -9` of these nodes (all, if none is named) at once."""
        kill_all([self.nodes[node_id] for node_id in node_ids or self.ids])

    def lose(self, *node_ids: str) -> None:
        """Mark these nodes as permanently lost, so that nothing waits for them."""
        self._gone.update(node_ids)

    def read_again(self) -> None:
        """Reload the config file, which may list more nodes."""
        self.settings = local_settings(self.config)
        self.nodes = {**self._own_nodes(), **self.nodes}

    def found(self, *node_ids: str) -> None:
        """Mark these lost or new nodes as present, so that waits include them."""
        self._gone.difference_update(node_ids)

    async def start_all(self) -> None:
        """Start every node and wait until the cluster has settled."""
        self.start()
        await self.settled()

    async def stop(self) -> list[str]:
        """Stop all nodes gracefully. Returns the ids of those that had to be killed."""
        own = [node for node in self.nodes.values() if isinstance(node, NodeProcess)]
        return await stop_all(own, _STOP_GRACE_S)

    # -- queries

    async def get(self, node_id: str, path: str) -> tuple[int, Any] | None:
        """The HTTP status and JSON body of a GET; None if the node does not respond."""
        try:
            async with self.http.get(self.url(node_id, path)) as response:
                return response.status, await response.json()
        except aiohttp.ClientError, TimeoutError, OSError:
            return None

    async def is_ready(self, node_id: str) -> bool:
        """Whether the node says that it is ready."""
        answer = await self.get(node_id, "/health/ready")
        return answer is not None and answer[0] == 200

    async def status(self, node_id: str) -> ClusterStatus | None:
        """The cluster as this node sees it; None if it does not answer."""
        answer = await self.get(node_id, "/v1/cluster")
        self._refusals.pop(node_id, None)
        if answer is None:
            return None
        if answer[0] != 200:
            self._refusals[node_id] = str(answer[1])
            return None
        status = ClusterStatus.read(answer[1])
        if status.map_version > self._map_version:
            self._map_version = status.map_version
            self._replicas = tuple(part.wanted for part in status.partitions)
        return status

    # -- waiting

    async def until(
        self, condition: Callable[[], Awaitable[bool]], what: str, timeout_s: float = READY_TIMEOUT_S
    ) -> float:
        """Wait for a condition and return the seconds it took. Raises `ClusterFault`."""
        started = time.monotonic()
        while not await condition():
            if time.monotonic() - started > timeout_s:
                raise ClusterFault(f"waited {timeout_s:g} s for {what}{self._last_words()}")
            await asyncio.sleep(self._poll_s)
        return time.monotonic() - started

    def _last_words(self) -> str:
        tails = [(node_id, self.log(node_id).splitlines()[-3:]) for node_id in self.ids]
        tails += [(node_id, [f"refuses: {error}"]) for node_id, error in self._refusals.items()]
        return "".join(f"\n  {node_id}: {line}" for node_id, lines in tails for line in lines)

    async def ready(self, *node_ids: str, timeout_s: float = READY_TIMEOUT_S) -> float:
        """Wait until these nodes (by default all present) are ready. Raises `ClusterFault` if one exits."""
        wanted = node_ids or tuple(self.present)

        async def condition() -> bool:
            for node_id in wanted:
                if not self.nodes[node_id].running:
                    status = self.nodes[node_id].exit_status
                    raise ClusterFault(
                        f"{node_id} exited during startup with status {status}{self._last_words()}"
                    )
            return all(await asyncio.gather(*[self.is_ready(node_id) for node_id in wanted]))

        return await self.until(condition, f"{', '.join(wanted)} to be ready", timeout_s)

    async def ended(self, *node_ids: str, timeout_s: float = _STOP_GRACE_S) -> None:
        """Wait until the processes of these nodes are gone. Raises `ClusterFault`."""

        async def condition() -> bool:
            return not any(self.nodes[node_id].running for node_id in node_ids)

        await self.until(condition, f"{', '.join(node_ids)} to end", timeout_s)

    async def settled(self, timeout_s: float = READY_TIMEOUT_S) -> float:
        """Wait until all nodes are ready and agree on the leaders. Each partition must be led by its
        preferred leader, unless that node is permanently lost."""
        taken = await self.ready(timeout_s=timeout_s)

        async def condition() -> bool:
            statuses = await asyncio.gather(*[self.status(node_id) for node_id in self.present])
            if conflict := founding_conflict(statuses):
                raise ClusterFault(conflict)
            owners = {status.owners() if status is not None else () for status in statuses}
            preferred = [group[0] for group in self.replicas()]
            for status in statuses:  # a pausing node changes the preferred leaders without a new map
                if status is not None and status.map_version == self._map_version > 0:
                    preferred = [part.wanted[0] for part in status.partitions]
            return len(owners) == 1 and all(map(self._is_placed, owners.pop(), preferred, strict=False))

        return taken + await self.until(
            condition, "each partition to be on its preferred leader", timeout_s
        )

    def _is_placed(self, owner: str | None, preferred: str) -> bool:
        return owner == preferred if preferred in self.present else owner in self.present

    async def caught_up(self, node_id: str, timeout_s: float = READY_TIMEOUT_S) -> float:
        """Wait until the node's replicas hold everything that was committed before this call.

        Each partition's target is the highest commit index that another replica reports.
        """
        others = [other for other in self.present if other != node_id]
        statuses = [p for p in await asyncio.gather(*[self.status(other) for other in others]) if p]
        mark = [
            max((p.partitions[i].commit_index for p in statuses), default=0)
            for i in range(self.settings.partitions)
        ]
        hosted = [i for i, group in enumerate(self.replicas()) if node_id in group]

        async def condition() -> bool:
            status = await self.status(node_id)
            return status is not None and all(status.partitions[i].commit_index >= mark[i] for i in hosted)

        return await self.until(condition, f"{node_id} to catch up", timeout_s)
