"""The steps of a torture run. Each step documents the precondition under which the cluster must survive
it."""

import asyncio
import json
import shutil
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from enum import StrEnum
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import yaml

from allsource.cli.admin import AdminError
from allsource.cli.control.cluster import ClusterFault
from allsource.cli.control.processes import NodeProcess, node_command
from allsource.cli.drill.readback import DirectReader
from allsource.cli.drill.repairs import is_placed
from allsource.cli.members.api import ClusterApi, OutdatedPlan
from allsource.cluster.membership.cluster_map import ClusterMap, MemberState
from allsource.cluster.membership.status import NodeView
from allsource.node.replica.exit import EXIT_DAMAGED, EXIT_LEFT, EXIT_STORAGE
from allsource.storage.model.errors import AllsourceError
from tests.network.cluster import LanCluster
from tests.network.lan import Lan
from tests.network.scenarios import SCENARIOS

MEMBERS_MIN = 3
PATIENCE_S = 180.0
NOTICED_S = 30.0
"""How soon a read of all events finds corruption. A corrupt index may go unnoticed until it is used."""
CHECKPOINT_TIMEOUT_S = 30
CUTS = ("isolate", "mute", "deaf", "bridge", "one link one way", "flapping")
REASSIGN_AFTER_S = 6
LOSSES = ("lose", "lose_for_a_while", "lose_two", "lose_during_change", "reach_partly", "come_and_go")
"""The steps in which a node is away for about `reassign_after`, or longer."""
EMPTYINGS = (
    *("empty", "empty_two", "empty_during_refill"),
    *("return_before_decision", "return_after_decision", "return_during_refill", "return_after_refill"),
)
"""The steps in which a node restarts on an empty directory, and no command replaces it."""


class Stage(StrEnum):
    """How far the replacement of an empty disk has come."""

    ANNOUNCED = "before the decision"
    DECIDED = "just after the decision"
    REFILLING = "during the refill"
    REFILLED = "after the refill"


class OldDisk(NamedTuple):
    """The data directory that was taken from a node."""

    node_id: str
    replica_id: str
    path: Path


def _is_in_order(node: NodeView) -> bool:
    return node.membership == MemberState.MEMBER and node.state == "up" and not (node.damaged or node.lost)


async def _command(*arguments: object) -> dict[str, Any]:
    """The JSON result of an `allsource` command, with its standard error under `stderr`."""
    command = [sys.executable, "-m", "allsource", *map(str, arguments), "--json"]
    process = await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    output, errors = await process.communicate()
    return {**json.loads(output or "{}"), "stderr": errors.decode()}


class Steps:
    """`members`: the nodes that belong to the cluster, or are just joining."""

    def __init__(self, cluster: LanCluster, lan: Lan, chance: Random) -> None:
        self.members: list[str] = []
        self._cluster = cluster
        self._lan = lan
        self._chance = chance
        self._away: set[str] = set()
        """The members that a step keeps down."""

    async def found(self, founders: int, checkpoints: Sequence[Path] = ()) -> None:
        """Start with the first nodes of the config file; the others have not joined yet. With
        `checkpoints`, the founders are restored from them."""
        cluster = self._cluster
        self.members, later = cluster.ids[:founders], cluster.ids[founders:]
        settings = yaml.safe_load(cluster.config.read_text())
        settings["nodes"] = settings["nodes"][:founders]
        first = cluster.config.with_name("founders.yaml")
        first.touch(mode=0o600)
        first.write_text(yaml.safe_dump(settings))
        if checkpoints:
            restored = await _command("restore", *checkpoints, "--into", first)
            assert restored.get("consistent_cut"), f"the restore is not a consistent cut: {restored}"
        whole = dict(cluster.nodes)
        for node_id in self.members:
            inside = ["ip", "netns", "exec", self._lan.namespace(node_id)]
            log = cluster.config.with_name(f"{node_id}.log")
            cluster.nodes[node_id] = NodeProcess(
                node_id, [*inside, *node_command(first, node_id)], output=log
            )
        cluster.lose(*later)
        cluster.start(*self.members)
        await cluster.settled()
        for node_id in self.members:  # use the full config file from now on; no effect
            cluster.kill(node_id)
            cluster.nodes[node_id] = whole[node_id]
            cluster.start(node_id)
            await cluster.settled()

    async def take_one(self, name: str = "") -> str:
        """Run this step or a random one, and return its name."""
        steps = [self.kill, self.kill, self.kill_two, self.pause, self.cut, self.cut, self.damage]
        steps += [self.scavenge] * 2
        steps += [getattr(self, loss) for loss in self._chance.sample(LOSSES, 3)]
        steps += [getattr(self, emptying) for emptying in self._chance.sample(EMPTYINGS, 3)]
        if len(self.members) > MEMBERS_MIN:
            steps += [self.leave, self.replace]
        else:
            steps += [self.replace]
        if len(self.members) < len(self._cluster.ids):
            steps += [self.join, self.join]
        step = getattr(self, name) if name else self._chance.choice(steps)
        await step()
        await asyncio.sleep(self._chance.uniform(0, 2))
        return step.__name__

    # -- what passes

    async def kill(self) -> None:
        """Kill a node with SIGKILL, and restart it soon."""
        await self._kill(self._chance.choice(self.members))

    async def kill_two(self) -> None:
        """Kill two nodes, so that some partitions have no majority for a while. Nothing may be lost."""
        await self._kill(*self._chance.sample(self.members, 2))

    async def _kill(self, *node_ids: str) -> None:
        self._cluster.kill(*node_ids)
        await asyncio.sleep(self._chance.uniform(0, 2))
        self._cluster.start(*node_ids)

    async def pause(self) -> None:
        """SIGSTOP for a while."""
        node = self._cluster.nodes[self._chance.choice(self.members)]
        node.pause()
        await asyncio.sleep(self._chance.uniform(0.1, 3))
        node.resume()

    async def cut(self) -> None:
        """The network fails in some way, and heals."""
        await SCENARIOS[self._chance.choice(CUTS)].cut(self._lan, self._chance)
        await asyncio.sleep(self._chance.uniform(0.3, 4))
        self._lan.heal()

    async def scavenge(self) -> None:
        """Start a scavenge on the nodes that respond, and kill one of them."""
        await _command("scavenge", "--config", self._cluster.config)
        await self.kill()

    async def scavenged_files(self) -> list[Path]:
        """Scavenge every member completely, and list their files. Requires a healthy cluster without
        checkpoints."""
        report = await _command("scavenge", "--wait", "--config", self._cluster.config)
        assert report.get("ok"), f"the scavenge is incomplete: {report}"
        folders = [self._cluster.settings.node(node_id).data_dir for node_id in self.members]
        return [path for folder in folders for path in folder.rglob("*") if path.is_file()]

    async def checkpoint(self) -> list[Path]:
        """Take a backup, often while a node is killed, paused or joining. Requires a healthy cluster: then
        each partition keeps a quorum, so the command must find a cut. Returns the checkpoints."""
        steps = [None, self.kill, self.pause]
        if len(self.members) < len(self._cluster.ids):
            steps.append(self.join)
        step = self._chance.choice(steps)
        options = "--config", self._cluster.config, "--timeout", CHECKPOINT_TIMEOUT_S
        making = asyncio.create_task(_command("checkpoint", "backup", *options))
        if step is not None:
            await asyncio.sleep(self._chance.uniform(0, 2))
            await step()
        made = await making
        assert made.get("cut"), f"the checkpoints have no cut: {made}"
        return [Path(one["path"]) for one in made["nodes"] if one["ok"]]

    # -- lost nodes

    async def lose(self) -> None:
        """Lose nodes one after the other, each after the previous repair. Each then returns, or is removed
        for good."""
        await self._grow_to(MEMBERS_MIN + 1)
        for _ in range(self._chance.randint(1, len(self.members) - MEMBERS_MIN)):
            self._take_away()
            await self._repaired()
        for node_id in sorted(self._away):
            await self._chance.choice([self._bring_back, self._remove_dead])(node_id)

    async def lose_for_a_while(self) -> None:
        """A node returns just before the decision, or at some point of the repair. It is paused and not
        killed, because a start takes longer than most repairs. The next step meets its readmission."""
        await self._grow_to(MEMBERS_MIN + 1)
        node = self._cluster.nodes[self._chance.choice(self.members)]
        self._away.add(node.node_id)
        node.pause()
        if self._chance.random() < 1 / 4:
            await asyncio.sleep(REASSIGN_AFTER_S + self._chance.uniform(-0.5, 1))
        else:
            await self._during_repair(node.node_id)
        node.resume()
        self._away.clear()

    async def lose_two(self) -> None:
        """Lose a second node during a repair, which may cost partitions their quorum. The repair must
        finish when either node returns."""
        await self._grow_to(MEMBERS_MIN + 2)
        await self._during_repair(self._take_away())
        self._take_away()
        await asyncio.sleep(self._chance.uniform(0, 2 * REASSIGN_AFTER_S))
        first, second = self._chance.sample(sorted(self._away), 2)
        await self._bring_back(first)
        await self._repaired()
        await self._bring_back(second)

    async def lose_during_change(self) -> None:
        """During a repair, an operator adds a node, drains another, or removes or replaces the lost one."""
        await self._grow_to(MEMBERS_MIN + 1)
        node_id = self._take_away()
        changes = [partial(self._remove_dead, node_id), partial(self._replace, node_id)]
        if len(self.members) < len(self._cluster.ids):
            changes.append(partial(self.join))
        if len(self._present()) > MEMBERS_MIN:
            changes.append(partial(self._drain, self._chance.choice(self._present())))
        await self._during_repair(node_id)
        await self._chance.choice(changes)()
        await self._repaired()
        if self._away:
            await self._bring_back(node_id)

    async def reach_partly(self) -> None:
        """Only one peer reaches a node, which must keep its replicas."""
        await self._grow_to(MEMBERS_MIN + 1)
        node_id, peer, *others = self._chance.sample(self.members, len(self.members))
        for other in others:
            self._lan.cut(node_id, other)
        for _ in range(2 * REASSIGN_AFTER_S):
            await asyncio.sleep(1)
            assert not await self._is_lost(node_id, peer), f"{node_id} is lost, although {peer} hears it"
        self._lan.heal()

    async def come_and_go(self) -> None:
        """A node goes down and up several times, each for more or less than `reassign_after`."""
        await self._grow_to(MEMBERS_MIN + 1)
        node_id = self._chance.choice(self.members)
        for act in (self._cluster.kill, self._cluster.start) * 3:
            act(node_id)
            await asyncio.sleep(self._chance.uniform(0.2, 1.6) * REASSIGN_AFTER_S)

    def _present(self) -> list[str]:
        return [node_id for node_id in self.members if node_id not in self._away]

    async def _grow_to(self, count: int) -> None:
        while len(self.members) < count:
            await self.join()
        await self.make_well()

    def _take_away(self) -> str:
        node_id = self._chance.choice(self._present())
        self._away.add(node_id)
        self._cluster.kill(node_id)
        return node_id

    async def _bring_back(self, node_id: str) -> None:
        self._away.remove(node_id)
        self._cluster.start(node_id)

    async def _remove_dead(self, node_id: str) -> None:
        await self._change("remove", node=node_id, dead=True)
        self._away.remove(node_id)
        self._cluster.lose(node_id)
        self.members.remove(node_id)

    async def _is_lost(self, node_id: str, asked: str) -> bool:
        self._supervise()
        status = await self._cluster.status(asked)
        return status is not None and any(node.lost for node in status.nodes if node.id == node_id)

    async def _during_repair(self, node_id: str) -> None:
        """Wait for the decision, and then for 10 ms to 5 s, since the first steps are the shortest."""
        is_lost = partial(self._is_lost, node_id, self._present()[0])
        await self._cluster.until(is_lost, f"{node_id} to be marked as lost", PATIENCE_S)
        await asyncio.sleep(0.01 * 500 ** self._chance.random())

    async def _repaired(self) -> None:
        async def is_repaired() -> bool:
            self._supervise()
            statuses = await asyncio.gather(*map(self._cluster.status, self._present()))
            return all(status is not None and is_placed(status, self._present()) for status in statuses)

        await self._cluster.until(is_repaired, f"the repair of {sorted(self._away)}", PATIENCE_S)

    # -- empty disks

    async def empty(self) -> None:
        """A disk is lost for good. Requires all other replicas to be healthy."""
        old = await self._empty_one()
        await self._reach(Stage.REFILLED, old)
        shutil.rmtree(old.path)

    async def return_before_decision(self) -> None:
        await self._return_at(Stage.ANNOUNCED, await self._empty_one())

    async def return_after_decision(self) -> None:
        await self._return_at(Stage.DECIDED, await self._empty_one())

    async def return_during_refill(self) -> None:
        await self._return_at(Stage.REFILLING, await self._empty_one())

    async def return_after_refill(self) -> None:
        await self._return_at(Stage.REFILLED, await self._empty_one())

    async def empty_two(self) -> None:
        """Empty two replicas of a partition at once. Neither node may be replaced until the old directory
        of one has restored the quorum."""
        await self.make_well()
        now = await self._map()
        row = now.nodes_of(self._chance.randrange(now.partitions))
        first, second = await self._empty(*self._chance.sample(row, 2))
        for old in (first, second):
            await self._until_shown(old)
        await asyncio.sleep(self._chance.uniform(1.2, 2) * REASSIGN_AFTER_S)
        for old in (first, second):
            assert not await self._is_replaced(old), f"{old.node_id} was replaced without a quorum"
        assert await self._put_back(first), f"the old directory of {first.node_id} was refused"
        await self._return_at(self._chance.choice(list(Stage)), second)

    async def empty_during_refill(self) -> None:
        """Empty a second disk during a replacement. Some partitions may then need its old directory."""
        first = await self._empty_one()
        await self._reach(self._chance.choice([Stage.DECIDED, Stage.REFILLING]), first)
        (second,) = await self._empty(self._chance.choice(sorted({*self.members} - {first.node_id})))
        await asyncio.sleep(self._chance.uniform(0, 2 * REASSIGN_AFTER_S))
        await self._put_back(second)
        await self.make_well()
        shutil.rmtree(first.path)

    async def _empty_one(self) -> OldDisk:
        """Often there is no spare. Otherwise the repair competes with the replacement."""
        if len(self.members) > MEMBERS_MIN and self._chance.random() < 1 / 3:
            await self.leave()
        await self.make_well()
        (old,) = await self._empty(self._chance.choice(self.members))
        return old

    async def _empty(self, *node_ids: str) -> list[OldDisk]:
        """Restart these nodes on empty directories, and keep the old ones."""
        now, olds = await self._map(), []
        self._cluster.kill(*node_ids)
        for node_id in node_ids:
            directory = self._cluster.settings.node(node_id).data_dir
            kept = directory.rename(directory.with_suffix(".old"))
            olds.append(OldDisk(node_id, now.member(node_id).replica_id, kept))
        self._cluster.start(*node_ids)
        return olds

    async def _is_replaced(self, old: OldDisk) -> bool:
        self._supervise()
        return old.replica_id in (await self._map()).removed

    async def _until_shown(self, old: OldDisk) -> None:
        async def is_shown() -> bool:
            statuses = filter(None, await asyncio.gather(*map(self._cluster.status, self.members)))
            empty = {node.id for status in statuses for node in status.nodes if node.empty_disk}
            return old.node_id in empty or await self._is_replaced(old)

        await self._cluster.until(is_shown, f"the status to show {old.node_id} as empty", PATIENCE_S)

    async def _reach(self, stage: Stage, old: OldDisk) -> None:
        """Wait for a stage. A busy machine may be further already."""

        async def has_joined() -> bool:
            self._supervise()
            return bool((await self._map()).member(old.node_id).replica_id)

        if stage is Stage.ANNOUNCED:
            await self._until_shown(old)
            await asyncio.sleep(self._chance.uniform(0, REASSIGN_AFTER_S - 1))
            return
        is_replaced = partial(self._is_replaced, old)
        await self._cluster.until(is_replaced, f"the replacement of {old.node_id}", PATIENCE_S)
        if stage is Stage.REFILLING:
            await self._cluster.until(has_joined, f"{old.node_id} to join", PATIENCE_S)
            await asyncio.sleep(0.01 * 200 ** self._chance.random())
        elif stage is Stage.REFILLED:
            await self.make_well()

    async def _return_at(self, stage: Stage, old: OldDisk) -> None:
        await self._reach(stage, old)
        is_accepted = await self._put_back(old)
        print(f"{'':11}{old.node_id} returns {stage}: {'accepted' if is_accepted else 'refused'}")
        assert stage is Stage.ANNOUNCED or not is_accepted, (
            f"{old.node_id} serves from a replaced directory"
        )
        await self.make_well()

    async def _put_back(self, old: OldDisk) -> bool:
        """Restart a node on its old directory, and return whether the cluster accepts that. At first, only
        clients may reach it. A refused node continues on its new directory, or on another empty one."""
        node = self._cluster.nodes[old.node_id]
        directory = self._cluster.settings.node(old.node_id).data_dir
        self._cluster.kill(old.node_id)
        directory.mkdir(exist_ok=True)  # the node may not have come so far
        new = directory.rename(directory.with_suffix(".new"))
        old.path.rename(directory)
        logged = len(self._cluster.log(old.node_id))
        self._away.add(old.node_id)
        is_cut_off = self._chance.random() < 1 / 2
        for peer in self._present() if is_cut_off else ():
            self._lan.cut(old.node_id, peer)
        node.start()
        if is_cut_off:
            await asyncio.sleep(self._chance.uniform(2, 5))
            self._lan.heal()

        async def is_decided() -> bool:
            self._supervise()
            return not node.running or await self._cluster.is_ready(old.node_id)

        await self._cluster.until(is_decided, f"{old.node_id} to be ready or to exit", PATIENCE_S)
        is_accepted = node.running
        if not is_accepted:
            last_words = self._cluster.log(old.node_id)[logged:][-1000:]
            assert node.exit_status == EXIT_LEFT, (
                f"{old.node_id} ended with {node.exit_status}: {last_words}"
            )
            assert "has removed" in last_words, f"{old.node_id} gives no reason: {last_words}"
            assert await self._is_replaced(old), f"{old.node_id} is refused, but was not replaced"
            shutil.rmtree(directory)
            if self._chance.random() < 2 / 3:
                new.rename(directory)
            node.start()
        shutil.rmtree(new, ignore_errors=True)
        self._away.remove(old.node_id)
        return is_accepted

    # -- who belongs to the cluster

    async def join(self) -> None:
        """Add a node with an empty disk. The next step starts without waiting for the join to finish."""
        node_id = self._chance.choice([one for one in self._cluster.ids if one not in self.members])
        shutil.rmtree(self._cluster.settings.node(node_id).data_dir, ignore_errors=True)
        self.members = sorted([*self.members, node_id])
        self._cluster.found(node_id)
        self._cluster.start(node_id)

    async def leave(self) -> None:
        """Drain a member, which then exits by itself."""
        await self.make_well()
        await self._drain(self._chance.choice(self.members))

    async def _drain(self, node_id: str) -> None:
        await self._change("remove", node=node_id)
        await self._cluster.until(partial(self._has_ended, node_id), f"{node_id} to be drained", PATIENCE_S)
        self._cluster.lose(node_id)
        self.members.remove(node_id)

    async def _has_ended(self, node_id: str) -> bool:
        self._supervise(leaving=node_id)  # its partitions wait for the nodes that are to take them
        node = self._cluster.nodes[node_id]
        return not node.running and node.exit_status != EXIT_DAMAGED

    async def replace(self) -> None:
        """Destroy and replace a disk. Requires all other replicas to be healthy. The next step may start
        once the new disk has joined."""
        await self.make_well()
        await self._replace(self._chance.choice(self.members))

    async def _replace(self, node_id: str) -> None:
        """The command races with the automatic replacement, and either may win."""
        (old,) = await self._empty(node_id)
        shutil.rmtree(old.path)
        self._away.discard(node_id)
        await self._change("replace", lambda now: old.replica_id in now.removed, node=node_id)
        await self.make_well()

    async def damage(self) -> None:
        """Flip a bit in a file of one node. Requires all other replicas to be healthy. If the corruption
        goes unnoticed for a while, it is reverted. A node that cannot start without that file is
        replaced."""
        await self.make_well()
        node_id = self._chance.choice(self.members)
        files = self._cluster.settings.node(node_id).data_dir.rglob("*.sst")
        self._cluster.kill(node_id)
        file = max(files, key=lambda one: one.stat().st_size, default=None)
        if file is None:
            self._cluster.start(node_id)
            return
        whole = file.read_bytes()
        damaged = bytearray(whole)
        damaged[self._chance.randrange(len(whole) // 2)] ^= 1 << self._chance.randrange(8)
        file.write_bytes(damaged)
        partitions = await self._verify(node_id)
        before = await self._map()
        self._cluster.start(node_id)

        async def is_settled() -> bool:
            if not self._cluster.nodes[node_id].running:
                if self._has_refused(node_id, file):
                    return True
                self._supervise()
            has_started = await self._cluster.status(node_id) is not None
            return has_started and await self._are_renewed(node_id, partitions, before)

        try:
            await self._cluster.until(is_settled, f"{node_id} to begin {partitions} anew", NOTICED_S)
        except ClusterFault:
            self._cluster.kill(node_id)
            if file.exists():
                file.write_bytes(whole)
            self._cluster.start(node_id)
        if self._has_refused(node_id, file):
            await self._replace(node_id)

    def _has_refused(self, node_id: str, file: Path) -> bool:
        """Whether the node exited during startup because of this file."""
        ended = self._cluster.nodes[node_id].exit_status == EXIT_STORAGE
        return ended and file.name in self._cluster.log(node_id).splitlines()[-1]

    async def _verify(self, node_id: str) -> list[int]:
        """The partitions in which a full scan of a stopped node finds corruption."""
        found = await _command("verify", self._cluster.config, "--id", node_id)
        return [one["partition"] for one in found.get("partitions", ()) if one["faults"]]

    async def _map(self) -> ClusterMap:
        async with ClusterApi(self._cluster.settings) as api:
            return await api.map()

    async def _are_renewed(self, node_id: str, damaged: list[int], before: ClusterMap) -> bool:
        """Whether the node has dropped its corrupt replicas. It finds corruption when a read hits it, or in
        its daily scrub."""
        settings = self._cluster.settings
        node = settings.node(node_id)
        with suppress(ClusterFault, OSError, AllsourceError):  # it may be exiting because of the corruption
            async with DirectReader(
                node.host, node.port, settings.client_secret, settings.cluster_id
            ) as reader:
                for partition in damaged:
                    await reader.log(partition, local=True)
        now = await self._map()
        kept = [one for one in damaged if before.generation_at(one, node_id) is not None]
        return all(now.generation_at(one, node_id) != before.generation_at(one, node_id) for one in kept)

    async def _change(
        self, name: str, is_done: Callable[[ClusterMap], bool] = lambda now: False, **wish: object
    ) -> None:
        """Retry a change until it succeeds or `is_done`. The cluster may change the map meanwhile, and a
        node that was just killed may still be considered alive."""
        refusal: Exception | None = None
        for _ in range(int(PATIENCE_S)):
            try:
                async with ClusterApi(self._cluster.settings) as api:
                    now = await api.map()
                    if not is_done(now):
                        await api.change(name, {"map_version": now.version, **wish})
                    return
            except (AdminError, OutdatedPlan) as error:
                refusal = error
                await asyncio.sleep(1)
        assert refusal is not None
        raise refusal

    async def make_well(self) -> float:
        """Heal the network. Returns how long the cluster takes to match the cluster map."""
        self._lan.heal()
        return await self._cluster.until(self._is_well, "all to be as the map says", PATIENCE_S)

    def _supervise(self, leaving: str = "") -> None:
        """Restart nodes that exited because their database found corruption, as a supervisor would. The
        only other node that may exit is the one that is `leaving`."""
        for node_id in self._present():
            node = self._cluster.nodes[node_id]
            if not node.running and (node_id != leaving or node.exit_status == EXIT_DAMAGED):
                assert node.exit_status == EXIT_DAMAGED, f"{node_id} has ended: {node.exit_status}"
                node.start()

    async def _is_well(self) -> bool:
        self._supervise()
        statuses = await asyncio.gather(*[self._cluster.status(node_id) for node_id in self.members])
        if any(status is None for status in statuses):
            return False
        seen = [status for status in statuses if status is not None]
        return (
            len({status.map_version for status in seen}) == 1
            and not any(status.moves for status in seen)
            and all(
                sorted(node.id for node in status.nodes) == self.members
                and all(_is_in_order(node) for node in status.nodes)
                and all(one.owner == one.wanted[0] for one in status.partitions)
                for status in seen
            )
        )
