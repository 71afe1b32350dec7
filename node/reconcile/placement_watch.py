"""Gathers the observations for the repair, the replacement and the relief, and reports their decisions.

Every node runs this. Only the `Controller` of the map's leader applies a decision.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import NamedTuple

from structlog.typing import FilteringBoundLogger

from allsource.cluster.consensus.multiraft import MultiRaft
from allsource.cluster.membership.absence import Absences, RepairReport, silences
from allsource.cluster.membership.cluster_map import ClusterMap, MemberState
from allsource.cluster.membership.decisions import Action, Decision, EmptyDisk, Observations
from allsource.cluster.membership.inventory import Inventory
from allsource.cluster.membership.registry import Readiness
from allsource.cluster.membership.relief import BackOff, Relief, reliefs
from allsource.cluster.membership.repair import Outlook, outlooks, with_overdue
from allsource.cluster.membership.replacement import Replacement, is_wiped, replacements
from allsource.cluster.membership.status import ClusterWarning
from allsource.node.observe.audit import Audit
from allsource.node.reconcile.placement_warnings import (
    empty_disk_warnings,
    lost_node_warnings,
    tight_machine_warnings,
)

AUDITED_AS = "(cluster)"
"""The actor of a decision in the audit log."""

_LOGGED = {
    Action.REASSIGN: "a node is lost: moving its replicas to other members",
    Action.KEEP: "a lost node has returned: it keeps the replicas that have not moved yet",
    Action.READMIT: "a lost node has stayed up: giving it replicas again",
    Action.REPLACE: "a node runs on an empty data directory: replacing its old one",
    Action.GIVE_UP: "a machine lacks disk space: it gives up unfinished copies",
    Action.RELIEVE: "a machine is short of disk space: moving a replica to another",
}


class _Verdicts(NamedTuple):
    """What follows from one set of observations, for one version of the map."""

    map_version: int
    inventory: Inventory
    replacements: dict[str, Replacement]
    outlooks: dict[str, Outlook]
    reliefs: dict[str, Relief]


class PlacementWatch:
    """This node's view of the members that are silent, lost or empty, and of the tight machines."""

    def __init__(
        self,
        core: MultiRaft,
        newest_map: Callable[[], ClusterMap],
        reassign_after_us: int,
        *,
        waiting_peers: Collection[str],
        empty_disks: Callable[[], Mapping[str, EmptyDisk]],
        inventory: Callable[[], Inventory],
        steady_us: Callable[[], int],
        audit: Audit,
        log: FilteringBoundLogger,
    ) -> None:
        """`waiting_peers` always holds the peers that wait for their disks."""
        self._core = core
        self._map = newest_map
        self._waiting_peers = waiting_peers
        self._empty_disks = empty_disks
        self._inventory = inventory
        self._steady_us = steady_us
        self._audit = audit
        self._log = log
        self._polled_at = steady_us()
        self._absences = Absences()
        self._wiped: set[tuple[str, str]] = set()
        """Each member and its data directory, if an empty one was the last at its address."""
        self._up_us: dict[str, int] = {}
        self._report = RepairReport(reassign_after_us)
        self._back_off = BackOff()
        self._given_up: set[tuple[str, int]] = set()
        self._verdicts: _Verdicts | None = None
        """Each poll discards them."""
        self.decisions: Counter[Action] = Counter()
        """The decisions that this node has committed."""
        self.poll()

    def poll(self) -> None:
        """Advance the counts, and renew the heartbeats' report. Call this once per heartbeat interval."""
        core, present, now = self._core, self._map(), self._steady_us()
        # A node that is paused or cut off learns nothing about the others.
        elapsed_us = min(now - self._polled_at, core.config.suspicion_us) if self._is_in_touch() else 0
        self._polled_at, self._verdicts = now, None
        unheard = [member for member in present.members if not self._hears(member.id, now)]
        empty_disks = self._empty_disks()
        self._wiped &= {(member.id, member.replica_id) for member in unheard}
        for member in unheard:
            if disk := empty_disks.get(member.id):
                self._absences.runs_empty(member, disk.running_us)
                if is_wiped(member, disk):
                    self._wiped.add((member.id, member.replica_id))
        counts = self._absences.advance(unheard, self._peer_reports(now).values(), elapsed_us)
        self._up_us = {
            node: self._up_us.get(node, -elapsed_us) + elapsed_us
            for node in present.lost
            if core.reaches(node) and (node in self._up_us or self._hears(node, now))
        }
        self._report = RepairReport(self._report.reassign_after_us, counts)
        core.announce_repair(self._report)

    def _is_in_touch(self) -> bool:
        """A removed node runs a little longer, and no member sends it heartbeats."""
        present, core = self._map(), self._core
        return present.member(core.node_id) is not None and core.registry.quorum_is_up(present.control)

    def _hears(self, node: str, now: int) -> bool:
        """A peer whose disk is full or hangs is down for consensus, but it is not lost."""
        core = self._core
        is_stalled = node in core.stuck_peers or node in self._waiting_peers
        return node == core.node_id or is_stalled or core.hears(node, now)

    def _peer_reports(self, now: int) -> dict[str, RepairReport]:
        beats = self._core.newest_beats.items()
        return {peer: beat.repair for peer, beat in beats if beat.repair and self._core.hears(peer, now)}

    def _observe(self, now: int) -> Observations:
        core = self._core
        reports = {core.node_id: self._report, **self._peer_reports(now)}
        silent_us = silences(reports)
        for node, own_us in self._report.unheard:
            member = self._map().member(node)
            if node in silent_us and member is not None and member.state is MemberState.JOINING:
                silent_us[node] = min(silent_us[node], own_us)  # peers may count for its old directory
        latest = {peer: beat.repair for peer, beat in core.newest_beats.items()} | reports
        running = [member.id for member in self._map().members if member.id not in silent_us]
        return Observations(
            reports,
            silent_us,
            settings_us=[each.reassign_after_us if each else None for each in map(latest.get, running)],
            full=[node for node in running if core.registry.readiness(node) is Readiness.YIELDS],
            up_us=self._up_us,
            inventory=self._inventory(),
            backing_off=self._back_off.machines(now),
            given_up=self._given_up,
            empty_disks=self._empty_disks(),
        )

    # -- decisions

    def _judged(self) -> _Verdicts:
        """Nothing is due while this node reaches no quorum of the map's voters."""
        present = self._map()
        if self._verdicts is None or self._verdicts.map_version != present.version:
            seen = self._observe(self._steady_us())
            due = (outlooks(present, seen), reliefs(present, seen)) if self._is_in_touch() else ({}, {})
            inventory = with_overdue(present, seen)
            self._verdicts = _Verdicts(present.version, inventory, replacements(present, seen), *due)
        return self._verdicts

    def inventory(self) -> Inventory:
        """The inventory, with the nodes that are overdue."""
        return self._judged().inventory

    def outlooks(self) -> dict[str, Outlook]:
        """See `repair.outlooks`."""
        return self._judged().outlooks

    def replacements(self) -> dict[str, Replacement]:
        """See `replacement.replacements`."""
        return self._judged().replacements

    def wiped(self) -> set[str]:
        """The members that run on an empty directory, or did so before they stopped."""
        return {*self.replacements(), *(node for node, _ in self._wiped)}

    def due(self) -> Decision | None:
        """The decision to apply to the map in use, if any. Missing replicas get space first."""
        _, _, of_empty_disks, of_nodes, of_machines = self._judged()
        decisions = [each.decision for each in of_empty_disks.values()]
        decisions += [each.decision for each in of_nodes.values()]
        decisions += [each.decision for each in of_machines.values()]
        return next(filter(None, decisions), None)

    def record(self, decision: Decision, version: int) -> None:
        """Report a decision that this node has committed as this version of the map."""
        action, node, rows = decision.action, decision.node, decision.rows
        self.decisions[action] += 1
        if action is Action.GIVE_UP:
            self._back_off.begin(node, self._report.reassign_after_us, self._steady_us())
            self._given_up.update((node, partition) for partition in rows)
        is_loss = action in (Action.REASSIGN, Action.REPLACE, Action.GIVE_UP)
        write = self._log.warning if is_loss else self._log.info
        write(_LOGGED[action], member=node, version=version, **{"partitions": sorted(rows)} if rows else {})
        self._audit.acted(AUDITED_AS, "", f"{action} {node}", "done", map_version=version)

    # -- the status

    def _shown(self) -> dict[str, Outlook]:
        """A late heartbeat is not worth a report."""
        lost, reaches = self._map().lost, self._core.reaches
        return {node: each for node, each in self.outlooks().items() if node in lost or not reaches(node)}

    def wait_s(self, node: str) -> int | None:
        """See `NodeView.reassign_in_s`."""
        return _seconds(self._shown().get(node, Outlook()).wait_us)

    def replacement_wait_s(self, node: str) -> int | None:
        """See `NodeView.replace_in_s`."""
        return _seconds(self.replacements().get(node, Replacement()).wait_us)

    def is_unrelieved(self, node: str) -> bool:
        """Whether the node's machine is tight, and cannot give a replica away."""
        return (
            self._judged().reliefs.get(self._map().machines().get(node, ""), Relief()).obstacle is not None
        )

    def warnings(self) -> Iterator[ClusterWarning]:
        """Why replicas stay, and what happens to empty disks."""
        control = self._map().control
        leaders = map(self._core.leader_of, range(control))
        are_led = all(leader and self._core.registry.is_healthy(leader) for leader in leaders)
        down = {node: each for node, each in self._shown().items() if node not in self.replacements()}
        yield from empty_disk_warnings(self.replacements())
        yield from lost_node_warnings(down, control, are_led=are_led)
        yield from tight_machine_warnings(self._judged().reliefs)


def _seconds(wait_us: int | None) -> int | None:
    return None if wait_us is None else -(-wait_us // 10**6)
