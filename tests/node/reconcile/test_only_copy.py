"""Complete nodes keep a replica that may be the last one, and replace it if an intact one exists."""

from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial

import pytest
import structlog

from allsource.cli.control.ports import free_ports
from allsource.client import NewEvent
from allsource.cluster.membership import changes
from allsource.cluster.membership.cluster_map import Member
from allsource.node.reconcile import controller as controller
from allsource.storage.model.errors import Corrupt
from tests.node.members import streams_in, until
from tests.support.nodes import Nodes, settings_in

pytestmark = pytest.mark.long

CONTROL = 8


@pytest.fixture(autouse=True)
def _quick_and_quiet(monkeypatch):
    monkeypatch.setattr(controller, "STEP_EVERY_S", 0.05)
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())


@asynccontextmanager
async def running(directory, size):
    """A cluster with its first map and an event in every partition."""
    async with Nodes(settings_in(directory, size)) as nodes:
        async with nodes.client() as client:
            for partition in range(CONTROL):
                await client.append(streams_in(partition, 1)[0], [NewEvent.json("T", partition)])
        await nodes.settled()
        yield nodes


def member(nodes, node):
    return nodes.running[node].parts.participation.member


def entries_on_disk(nodes, node, partition):
    return nodes.running[node].parts.storage.load(partition).last_index


async def find_damage(nodes, node, partition):
    member(nodes, node).driver.quarantine(partition, Corrupt("a bad record"))
    await until(lambda: partition in member(nodes, node).placement.damage.found)


async def test_the_only_replica_stays_although_the_map_has_a_new_number_for_it(tmp_path):
    async with running(tmp_path, 1) as nodes:
        n1, alone = member(nodes, "n1"), changes.members_of(nodes.settings)
        for wanted in ([*alone, Member("n2", "127.0.0.1", *free_ports(2))], alone):
            await n1.placement.controller.change(
                partial(changes.apply, wanted=wanted, replication_factor=1)
            )
        partition = next(p for p in range(CONTROL) if n1.placement.reconciler.map.generation_at(p, "n1"))
        before = entries_on_disk(nodes, "n1", partition)
        await find_damage(nodes, "n1", partition)
        await n1.placement.controller.change(lambda now: replace(now, version=now.version + 1))
        n1.placement.controller.eraser.poll()
        assert entries_on_disk(nodes, "n1", partition) == before > 0
        assert partition in n1.placement.damage.found


async def test_a_corrupt_replica_stays_if_the_others_have_undetected_corruption(tmp_path):
    async with running(tmp_path, 3) as nodes:
        partition = next(
            p for p in range(CONTROL) if member(nodes, "n1").placement.reconciler.map.nodes_of(p)[0] == "n2"
        )
        for node in ("n2", "n3"):
            storage = nodes.running[node].parts.storage

            def scan(wanted, *bounds, intact=storage.scan):
                if wanted == partition:
                    raise Corrupt("a bad record")
                return intact(wanted, *bounds)

            storage.scan = scan
        await find_damage(nodes, "n1", partition)
        await until(lambda: any(member(nodes, node).placement.damage.found for node in ("n2", "n3")))
        await until(member(nodes, "n1").placement.controller.eraser.reading.done)
        for node in nodes.running:
            assert member(nodes, node).placement.reconciler.generation_of(partition) == 0
            assert entries_on_disk(nodes, node, partition) > 0


async def test_corrupt_replicas_of_the_map_are_replaced_at_a_voter_and_a_non_voter(tmp_path):
    async with running(tmp_path, 4) as nodes:
        voters = member(nodes, "n1").placement.reconciler.map.nodes_of(CONTROL)
        for node in (*(nodes.running.keys() - voters), voters[0]):
            await find_damage(nodes, node, CONTROL)
            one = member(nodes, node)
            await until(
                lambda one=one: (
                    one.placement.reconciler.generation_of(CONTROL) and one.replica.commit_index(CONTROL)
                )
            )
            assert one.placement.damage.found == {}


async def test_two_corrupt_replicas_of_five_are_both_replaced(tmp_path):
    async with running(tmp_path, 5) as nodes:
        n1 = member(nodes, "n1")
        wanted = changes.members_of(nodes.settings)
        await n1.placement.controller.change(partial(changes.apply, wanted=wanted, replication_factor=5))

        def has_left_the_joint_configuration(node):
            core = member(nodes, node).core
            return core.votes(0) and core.groups[0].log.configuration[:3] == (voters, (), ())

        voters = tuple(sorted(n1.placement.reconciler.map.replicas[0]))
        await until(lambda: all(map(has_left_the_joint_configuration, nodes.running)))
        damaged = [n1, member(nodes, "n2")]
        for one in damaged:
            one.driver.quarantine(0, Corrupt("a bad record"))
        await until(lambda: all(one.core.votes(0) and not one.placement.damage.found for one in damaged))


async def test_surplus_replicas_are_erased_when_one_replica_is_left(tmp_path):
    async with running(tmp_path, 2) as nodes:
        wanted = changes.members_of(nodes.settings)
        await member(nodes, "n1").placement.controller.change(
            partial(changes.apply, wanted=wanted, replication_factor=1)
        )

        def copies(partition):
            return sum(entries_on_disk(nodes, node, partition) > 0 for node in nodes.running)

        await until(lambda: all(copies(partition) == 1 for partition in range(CONTROL)))
