"""Tells operators what happens to a lost node, an empty disk or a tight machine, and what to do.

All nodes use the same words, so that a command shows each warning once.
"""

from collections.abc import Iterator, Mapping

from allsource.cluster.membership.decisions import Obstacle
from allsource.cluster.membership.relief import Relief
from allsource.cluster.membership.repair import Outlook
from allsource.cluster.membership.replacement import Replacement
from allsource.cluster.membership.status import ClusterWarning
from allsource.storage.model.printable import pluralize

_ADVICE = {
    Obstacle.DISABLED: "Start it, or run `allsource cluster remove {node} --dead`.",
    Obstacle.PAUSED: "Run `allsource cluster resume`.",
    Obstacle.UNREPORTED: "Check that all members reach each other.",
    Obstacle.CORDONED: "Start it, or run `allsource cluster uncordon {node}`.",
    Obstacle.STILL_CORDONED: "After its maintenance, run `allsource cluster uncordon {node}`.",
    Obstacle.NO_RECEIVER: "Start it, replace it, or add a machine in its zone.",
    Obstacle.CORDONED_RECEIVERS: "Start it, or uncordon another member.",
    Obstacle.NO_LEADER: "Start it, or another node that has these partitions.",
    Obstacle.NO_SPACE: "Start it, add a node, or free disk space on the other members.",
    Obstacle.OWN_SPACE: "Free disk space on {node}.",
    Obstacle.UNREACHABLE: "Check the address of {node}, and the firewall of its port.",
}
_NEEDED_ADVICE = "Start it: some partitions have no leader."
_TIGHT_ADVICE = {
    Obstacle.DISABLED: "Free space, enlarge its disk, or give `reassign_after` a time.",
    Obstacle.PAUSED: _ADVICE[Obstacle.PAUSED],
    Obstacle.UNREPORTED: _ADVICE[Obstacle.UNREPORTED],
    Obstacle.CORDONED: "Free space, enlarge its disk, or run `allsource cluster uncordon`.",
    Obstacle.CHECKPOINTED: "Remove all checkpoints, which `allsource checkpoint` lists, and any"
    " snapshots of its file system.",
    Obstacle.ALREADY_HELD: "Free space, enlarge its disk, or add one more machine, in its zone if any.",
    Obstacle.INCOMPLETE: "Free space, or start the nodes that are down.",
}
_ROOM_ADVICE = "Free space, enlarge its disk, or add a machine."
_REPLACE = "`allsource cluster replace {node}`"
_EMPTY_ADVICE = {
    None: f"If its old directory exists, put it back before then. To replace it now, run {_REPLACE}.",
    Obstacle.NEEDED: "Start the nodes that are down, or put its old directory back. If a majority is lost"
    " for good, see `allsource unsafe-recover`.",
    Obstacle.LEAVING: "It exits when it has left. To keep it, run `allsource cluster cancel`.",
    Obstacle.PAUSED: _ADVICE[Obstacle.PAUSED],
    Obstacle.CORDONED: "Put its old directory back, or run `allsource cluster uncordon {node}`.",
    Obstacle.OWN_SPACE: "Check that its volume is mounted, and free space or enlarge the disk.",
    Obstacle.CANNOT_JOIN: "Its log has the reason. It must reach a member's HTTP port, and its config file"
    " must fit the cluster.",
    Obstacle.ANOTHER_REPLACEMENT: "It is next. `allsource cluster status` shows the copies.",
}
_BY_HAND_ADVICE = f"Put its old directory back, or run {_REPLACE}."


def empty_disk_warnings(replacements: Mapping[str, Replacement]) -> Iterator[ClusterWarning]:
    """A warning for each member that runs on an empty data directory."""
    for node, (_, obstacle, _) in replacements.items():
        fate = "will be replaced automatically" if obstacle is None else f"is not replaced while {obstacle}"
        yield ClusterWarning(
            kind="empty_disk",
            message=f"{node} runs on an empty data directory, and {fate}",
            advice=_EMPTY_ADVICE.get(obstacle, _BY_HAND_ADVICE).format(node=node),
        )


def lost_node_warnings(
    outlooks: Mapping[str, Outlook], control: int, *, are_led: bool
) -> Iterator[ClusterWarning]:
    """Unless all partitions `are_led`, a quorum may need a node, so it must not be removed or replaced."""
    advice = _ADVICE
    if not are_led:
        advice = advice | dict.fromkeys((Obstacle.DISABLED, Obstacle.NO_RECEIVER), _NEEDED_ADVICE)
    for node, outlook in outlooks.items():
        for obstacle, partitions in outlook.stays.items():
            count = len({*partitions} - {control})
            held = [pluralize(count, "replica")] if count else []
            held += ["its vote on the cluster map"] if control in partitions else []
            state = f"is down and keeps {' and '.join(held)}" if held else "gets no replicas back"
            yield ClusterWarning(
                kind="lost_node",
                message=f"{node} {state}: {obstacle}",
                advice=advice[obstacle].format(node=node),
            )


def tight_machine_warnings(reliefs: Mapping[str, Relief]) -> Iterator[ClusterWarning]:
    """A warning for each machine that nothing can relieve."""
    for machine, (_, obstacle) in sorted(reliefs.items()):
        if obstacle is not None:
            yield ClusterWarning(
                kind="disk_space",
                message=f"{machine} is short of disk space, and keeps its replicas: {obstacle}",
                advice=_TIGHT_ADVICE.get(obstacle, _ROOM_ADVICE),
            )
