"""Machines with several `processes`: their supervisor, changes of the count, drills and restores."""

import asyncio
import json
import os
import re
import signal
import socket
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import yaml

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.processes import NodeProcess, kill_all, until
from allsource.cli.control.status import ClusterStatus
from allsource.cli.targets import connect
from allsource.client import Client, NewEvent, Timer
from allsource.cluster.membership.replica_names import node_of
from allsource.config.load import load_settings
from allsource.config.machines import AUTO_PROCESSES_MAX, nodes_to_run, with_nodes
from allsource.config.schema import Settings
from allsource.node.replica.exit import EXIT_STORAGE
from allsource.storage.open import open_storage
from integration.harness import (
    CLIENT_SECRET,
    CROWDED_SUSPICION,
    DEADLINE_S,
    PATIENCE_S,
    Clusters,
    enable_tls,
    faults,
    wait_for,
    written_to,
)
from tests.support.command_line import ALLSOURCE, allsource, exists, launched

STREAMS = [f"s-{number}" for number in range(20)]


class Machine(NodeProcess):
    """`allsource node` for one entry."""

    def __init__(self, config: Path, machine_id: str, *prefix: str) -> None:
        self._log = config.parent / f"{machine_id}.log"
        super().__init__(
            machine_id, [*prefix, *ALLSOURCE, "node", str(config), "--id", machine_id], output=self._log
        )

    def log(self) -> str:
        return self._log.read_text()

    def children(self) -> list[int]:
        """Every process that the supervisor has ever started."""
        return [int(pid) for pid in re.findall(r"started a node.* pid=(\d+)", self.log())]

    async def stop(self) -> int:
        self.terminate()
        return await self.ended(PATIENCE_S)


@asynccontextmanager
async def supervised(
    config: Path, *prefix: str
) -> AsyncIterator[tuple[ClusterProcess, dict[str, Machine]]]:
    """Start the machines of a file, each through the command `prefix`. In the cluster, a node's process
    is its machine's supervisor."""
    settings = load_settings(config)
    machines = {entry.id: Machine(config, entry.id, *prefix) for entry in settings.machines}
    nodes: dict[str, Any] = {node.id: machines[node.machine_id] for node in settings.all_nodes}
    async with ClusterProcess(config, nodes=nodes) as cluster:
        for machine in machines.values():
            machine.start()
        try:
            yield cluster, machines
        finally:
            kill_all(list(machines.values()))
            children = [pid for machine in machines.values() for pid in machine.children()]
            await until(lambda: not any(map(exists, children)), PATIENCE_S, "the supervised nodes to end")


def set_processes(config: Path, processes: int | str | None) -> None:
    document = yaml.safe_load(config.read_text())
    for entry in document["nodes"]:
        entry.pop("processes", None)
        entry.update({} if processes is None else {"processes": processes})
    config.write_text(yaml.safe_dump(document, sort_keys=False))


async def command(*arguments: str | Path) -> str:
    done = await asyncio.to_thread(allsource, *arguments)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


async def status_of(cluster: ClusterProcess, node_id: str = "n1") -> ClusterStatus:
    status = await cluster.status(node_id)
    assert status is not None
    return status


async def fill(cluster: ClusterProcess) -> None:
    async with connect(cluster.settings) as client:
        for stream in STREAMS:
            await client.append(stream, [NewEvent("Noted", b"{}")], expected_version="any")


async def assert_filled(config: Path) -> None:
    async with connect(load_settings(config)) as client:
        assert [len((await client.read_stream(stream)).events) for stream in STREAMS] == [1] * len(STREAMS)


def assert_no_machine_ever_had_two_votes(settings: Settings) -> None:
    """The logs of the stopped nodes hold every set of voters that was in force."""
    for node in settings.nodes:
        store = open_storage(
            backend="rocksdb",
            data_dir=node.data_dir,
            cluster_id=settings.cluster_id,
            node_id=node.id,
            partitions=settings.partitions,
        )
        with closing(store):
            logs = [store.load(partition) for partition in range(settings.partitions + 1)]
        history = [configuration.voters for log in logs for _, configuration in log.configurations]
        assert history
        for voters in history:
            machines = sorted(settings.node(node_of(voter)).machine_id for voter in voters)
            assert machines == ["n1", "n2", "n3"], voters


@pytest.mark.fresh
async def test_the_supervisor_restarts_reloads_and_stops_its_nodes(clusters) -> None:
    config = await enable_tls(clusters.config(1, processes=2, partitions=32))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0allsource-test-{os.getpid()}")
        manager.settimeout(PATIENCE_S)
        async with supervised(config, "env", f"NOTIFY_SOCKET=@allsource-test-{os.getpid()}") as (
            cluster,
            machines,
        ):
            machine = machines["n1"]
            assert await asyncio.to_thread(manager.recv, 64) == b"READY=1"
            await cluster.settled()
            await fill(cluster)

            machine.hang_up()  # with TLS it reloads, and stops nothing
            os.kill((await status_of(cluster, "n1-2")).pid, signal.SIGKILL)
            await until(lambda: len(machine.children()) == 3, PATIENCE_S, "a restart")
            await cluster.settled()
            await assert_filled(config)

            second = await asyncio.to_thread(allsource, "node", config, "--id", "n1")
            assert second.returncode == EXIT_STORAGE, "the directories are locked"

            assert await machine.stop() == 0
            assert len(machine.children()) == 3
            assert not any(map(exists, machine.children()))
            assert len(re.findall(r"\] stopped ", machine.log())) == 2, "both stopped gracefully"


@pytest.mark.parametrize("processes", [1, 2])
async def test_a_machine_reports_its_start_although_a_node_is_faulty(clusters, processes) -> None:
    config = clusters.config(1, processes=processes, partitions=2)
    for node in load_settings(config).nodes[1:]:
        node.data_dir.mkdir()
        (node.data_dir / "FORMAT").write_text("damaged")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(f"\0allsource-test-{os.getpid()}")
        manager.settimeout(PATIENCE_S)
        async with supervised(config, "env", f"NOTIFY_SOCKET=@allsource-test-{os.getpid()}") as (
            _,
            machines,
        ):
            assert await asyncio.to_thread(manager.recv, 64) == b"READY=1"
            assert await machines["n1"].stop() == 0
        manager.setblocking(False)
        with pytest.raises(BlockingIOError):  # a supervised node sends nothing itself
            manager.recv(64)


async def test_processes_rise_and_fall_under_writers(clusters: Clusters) -> None:
    """In between, a killed supervisor takes its nodes with it, and the other machines continue."""
    config = clusters.config(3, processes=2, partitions=4, suspicion_timeout=CROWDED_SUSPICION)
    everyone = load_settings(config)
    set_processes(config, None)
    async with supervised(config) as (cluster, machines):
        await cluster.settled()
        async with written_to(cluster) as writers:
            set_processes(config, 2)
            for machine in machines.values():
                assert await machine.stop() == 0
                machine.start()
                await cluster.ready(machine.node_id)
            await command("cluster", "apply", config, "--yes")
            cluster.settings = everyone
            cluster.nodes = {node.id: machines[node.machine_id] for node in everyone.nodes}
            await cluster.settled()
            for replicas in cluster.replicas():
                assert sorted(everyone.node(node).machine_id for node in replicas) == ["n1", "n2", "n3"]
            assert {node for replicas in cluster.replicas() for node in replicas} == set(cluster.ids)
            assert "6 members on 3 machines" in await command("cluster", "status", "--config", config)

            victim = machines["n2"]
            kill_all([victim])
            await until(lambda: not any(map(exists, victim.children())), PATIENCE_S, "its nodes to end")
            assert await writers.all_accept(writers.now(), PATIENCE_S) == []
            assert "machine n2: 0 of 2 nodes up" in await command("status", "--config", config)

            set_processes(config, 1)
            victim.start()  # before the change is applied, so n2-2 is still a member
            await cluster.ready("n2", "n2-2")
            await command("cluster", "apply", config, "--yes")
            cluster.settings = load_settings(config)
            for machine in machines.values():
                await until(
                    lambda machine=machine: sum(map(exists, machine.children())) == 1,
                    PATIENCE_S,
                    "a node to leave",
                )
            await cluster.settled()
        assert await faults(cluster, writers.history) == []
        victim.hang_up()  # there is nothing to reload
        assert await victim.ended(PATIENCE_S) == 0


async def test_events_and_timers_arrive_once_when_a_machine_is_killed_while_processes_rise(
    clusters: Clusters,
) -> None:
    config = clusters.config(3, processes=2, partitions=6, suspicion_timeout=CROWDED_SUSPICION)
    everyone = load_settings(config)
    set_processes(config, None)
    orders, handled = [f"order-{number}" for number in range(120)], set()

    async def place(client: Client, streams: list[str]) -> None:
        for number, stream in enumerate(streams):
            timer = Timer("payment", timedelta(seconds=number / 6), NewEvent.json("TimedOut"))
            await client.append(stream, NewEvent.json("Placed"), timers=[timer])

    async def handle(event, context) -> None:
        handled.add((event.stream, event.type))

    async with supervised(config) as (cluster, machines):
        await cluster.settled()
        client = Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=DEADLINE_S)
        async with client, written_to(cluster) as writers:
            member = client.consumer("billing", prefix="order-")(handle)
            working = asyncio.create_task(member.run())
            await place(client, orders[:60])
            set_processes(config, 2)
            await command("cluster", "apply", config, "--yes", "--no-wait")
            for machine in (machines["n3"], machines["n1"]):  # n2 is killed before it has its second node
                assert await machine.stop() == 0
                machine.start()
                await cluster.ready(machine.node_id)
            await place(client, orders[60:])

            victim = machines["n2"]
            kill_all([victim])
            await until(lambda: not any(map(exists, victim.children())), PATIENCE_S, "its nodes to end")
            assert await writers.all_accept(writers.now(), PATIENCE_S) == [], "the others have a quorum"
            await until(lambda: len(handled) == 2 * len(orders), PATIENCE_S, "the group to get each timer")

            async def says_why() -> bool:
                status = await command("cluster", "status", "--config", config)
                return any("cannot move yet" in line and "n2-2" in line for line in status.splitlines())

            await wait_for(cluster, says_why, "the status to name the node that the moves wait for")
            victim.start()
            await command("cluster", "apply", config, "--yes")
            cluster.settings = everyone
            cluster.nodes = {node.id: machines[node.machine_id] for node in everyone.nodes}
            await cluster.settled()
            member.stop()
            await working
            stored = Counter([(event.stream, event.type) async for event in client.scan(prefix="order-")])
            assert stored == dict.fromkeys(handled, 1)
        assert await faults(cluster, writers.history) == []
    assert_no_machine_ever_had_two_votes(everyone)


async def test_the_status_says_why_timers_wait_for_an_awaited_machine(clusters: Clusters) -> None:
    config = clusters.config(2, partitions=2, replication_factor=1)
    wider, document = config.with_name("wider.yaml"), yaml.safe_load(config.read_text())
    wider.write_text(config.read_text())
    config.write_text(yaml.safe_dump({**document, "nodes": document["nodes"][:1]}))
    cluster = await clusters.adopt(config)
    await cluster.start_all()
    await command("cluster", "apply", wider, "--yes", "--no-wait")
    async with connect(cluster.settings) as client:
        await client.append("order", [], timers=[Timer("payment", timedelta(0), NewEvent.json("TimedOut"))])

    async def says_why() -> bool:
        timers = (await status_of(cluster)).timers
        return timers is not None and "clock" in timers.waiting

    await wait_for(cluster, says_why, "the status to say why the timer waits")
    assert "TIMERS cannot fire" in await command("status", "--config", config)


async def test_auto_follows_the_cores_and_drops_no_node(clusters: Clusters) -> None:
    config = clusters.config(1, processes=AUTO_PROCESSES_MAX, partitions=2)
    set_processes(config, "auto")
    count = len(nodes_to_run(load_settings(config), "n1"))
    assert count <= 2, "two partitions leave no work for a third process"
    async with supervised(config) as (cluster, machines):
        await cluster.ready("n1")
        await fill(cluster)

        async def have_joined() -> bool:
            return [node.membership for node in (await status_of(cluster)).nodes] == ["member"] * count

        await wait_for(cluster, have_joined, "the further nodes to join")
        cluster.settings = with_nodes(cluster.settings, cluster.settings.nodes_of("n1")[:count])
        plan = json.loads(await command("cluster", "apply", config, "--json", "--yes"))
        assert (plan["joins"], plan["leaves"]) == ([], [])
        assert await machines["n1"].stop() == 0

    async with supervised(config, "taskset", "-c", str(min(os.sched_getaffinity(0)))) as (cluster, _):
        assert len(cluster.ids) == count
        await cluster.settled()
        await assert_filled(config)


async def test_a_backup_is_restored_into_other_processes(clusters: Clusters, tmp_path: Path) -> None:
    old = await clusters.start(1, processes=2, partitions=4)
    await fill(old)
    await command("backup", tmp_path / "backups", "--config", old.config)
    await old.stop()
    assert "n1-2" in await command("verify", old.config, "--id", "n1-2")
    config = clusters.config(1, "restored", processes=3, partitions=4)
    restored = json.loads(
        await command("restore", tmp_path / "backups", "--into", config, "--id", "n1", "--json")
    )
    assert list(restored["nodes"]) == ["n1", "n1-2", "n1-3"]
    async with launched(config) as launch:
        await launch.until(lambda: bool(launch.told("ready")), "the restored cluster")
        assert launch.told("ready")[0]["nodes"] == ["n1", "n1-2", "n1-3"]
        await assert_filled(config)


async def test_a_drill_kills_a_whole_machine(clusters: Clusters) -> None:
    config = clusters.config(3, processes=2, partitions=6, suspicion_timeout=CROWDED_SUSPICION)
    report = json.loads(
        await command("drill", "kill-machine", "--config", config, "--rounds", "1", "--json")
    )
    assert (report["ok"], report["nodes"]) == (True, 6)
    first, second = report["rounds"][0]["victims"]
    assert second == f"{first}-2"
