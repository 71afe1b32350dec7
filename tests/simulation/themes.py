"""Themes: schedules that the random mix produces too rarely, each named after the situation that it
targets.

Each theme exists because it catches mutants that other schedules miss.
"""

from collections.abc import Callable
from dataclasses import replace
from random import Random

from allsource.cluster.consensus.multiraft import ConsensusConfig
from allsource.config.schema import NODES_MAX, Limits
from tests.simulation import emptying, filling
from tests.simulation.disasters import DISASTERS
from tests.simulation.losses import EPISODES, EPISODES_IN_A_RUN
from tests.simulation.mixture import KINDS, draw_faults, draw_targets
from tests.simulation.plan import (
    HARMLESS,
    MEMBERSHIP,
    MILLISECOND,
    SECOND,
    DiskPlan,
    Fault,
    LoadPlan,
    NetworkPlan,
    Plan,
)
from tests.support.conditional_writers import WRITERS


def _mixed(plan: Plan, random: Random) -> Plan:
    return plan


def _one_kind(plan: Plan, random: Random) -> Plan:
    """Faults of a single kind, such as only crashes or only cuts."""
    kind = random.choice(list(KINDS))
    return replace(
        plan, faults=draw_faults(random, {kind: 1.0}, plan.nodes, plan.consensus, plan.duration_us)
    )


def _figure_8(plan: Plan, random: Random) -> Plan:
    """Figure 8 of the Raft paper: leaders fail as soon as they are elected or anything commits, and entries
    are sent one by one (rule 3)."""
    kinds = ("crash_on_election", "crash_on_election", "crash_on_commit")
    plan = _one_group(plan, random)
    messages = random.choice((1, 2, 64))
    return replace(
        plan,
        consensus=replace(plan.consensus, append_bytes_max=1, inflight_messages_max=messages),
        network=replace(plan.network, delay_us=random.choice((300, 1500, 5000))),
        disk=DiskPlan(50, 50),
        faults=_scatter(plan, random, 30, kinds, (0.1, 0.3, 0.6, 1.2)),
    )


def _late_syncs(plan: Plan, random: Random) -> Plan:
    """A leader with a long uncommitted tail is cut off while its disk hangs. Its syncs complete after it is
    deposed, for entries that no longer exist (rule 2). Clients do not retry those appends, so the log is
    still shorter than that tail when the node leads again."""
    plan = _one_group(plan, random)
    return replace(
        plan,
        network=replace(plan.network, delay_us=50, jitter_us=50),
        disk=DiskPlan(50, 10_000),
        load=replace(_busy(plan, random.choice((24, 40)), 12), attempts=1),
        faults=_scatter(plan, random, 6, ("isolate_and_stall_leader",), (1.2, 1.6)),
    )


def _two_leaders(plan: Plan, random: Random) -> Plan:
    """A leader is isolated or paused while another one is elected (rules 6 and 14)."""
    plan = _one_group(plan, random)
    clients = random.choice((2, 6, 12))
    kinds = ("isolate_leader", "pause_leader")
    return replace(
        plan,
        load=_busy(plan, clients, 300 // clients),
        faults=_scatter(plan, random, 8, kinds, (0.8, 1.2, 1.6, 2.5)),
    )


def _old_messages(plan: Plan, random: Random) -> Plan:
    """Requests and responses from old terms are delivered late. Leaders change quickly, so a message for
    one leader reaches another, or the same one several terms later (rule 34)."""
    plan = _one_group(plan, random)
    suspicion_us = plan.consensus.suspicion_us
    kinds = ("isolate_leader", "pause_leader", "crash_leader", "usurped_leader")
    network = NetworkPlan(
        ordered=False,
        delay_us=50,
        jitter_us=random.choice((50, 1000)),
        late=random.choice((0.05, 0.2)),
        late_us=suspicion_us * random.choice((2, 4)),
        reconnect_us=plan.network.reconnect_us,
    )
    clients = random.choice((6, 12))
    return replace(
        plan,
        turn_us=random.choice((0, 1000, 5000)),
        consensus=replace(plan.consensus, append_bytes_max=random.choice((1, 300, 1 << 20))),
        network=network,
        disk=DiskPlan(50, random.choice((50, 3000))),
        load=replace(_busy(plan, clients, 20), reads=random.choice((0.2, 0.6))),
        faults=_scatter(plan, random, 16, kinds, (0.1, 0.3, 0.8, 1.2, 1.6)),
    )


def _usurped(plan: Plan, random: Random) -> Plan:
    """A leader that does not know that it was replaced gets many requests and stale responses (rule 14)."""
    plan = _one_group(plan, random)
    suspicion_us = plan.consensus.suspicion_us
    return replace(
        plan,
        nodes=3,
        replication_factor=3,
        skew=(1.0,) * 3,
        duration_us=12 * suspicion_us,
        network=NetworkPlan(ordered=False, delay_us=50, jitter_us=50, reconnect_us=10 * MILLISECOND),
        disk=DiskPlan(50, 50),
        load=replace(_busy(plan, 12, 40), reads=0.6, streams=1, exact=0.0, wrong_node=0.3),
        faults=tuple(
            Fault("usurped_leader", at_us, suspicion_us * 3 // 2, (0,))
            for at_us in range(2 * suspicion_us, 11 * suspicion_us, 4 * suspicion_us)
        ),
    )


def _gray(plan: Plan, random: Random) -> Plan:
    """A leader sends heartbeats but cannot replicate, for longer than clients may wait (rule 35). Often
    there are no appends, and only reads wait for it."""
    plan = _one_group(plan, random)
    suspicion_us = plan.consensus.suspicion_us
    duration_us = 40 * suspicion_us
    fault = Fault("data_lanes_leader", 4 * suspicion_us, 32 * suspicion_us, (0,))
    load = LoadPlan(
        clients=2,
        operations=60,
        think_us=duration_us // 60,
        timeout_us=2 * suspicion_us,
        attempts=2,
        reads=random.choice((0, 0.5, 1)),
    )
    network = NetworkPlan(give_up_us=1000 * suspicion_us)
    return replace(
        plan, duration_us=duration_us, network=network, disk=DiskPlan(), load=load, faults=(fault,)
    )


def _idle(plan: Plan, random: Random) -> Plan:
    """An idle leader whose data connections hang, in one or both directions (rule 35)."""
    plan = _one_group(plan, random)
    suspicion_us = plan.consensus.suspicion_us
    kind = random.choice(("data_lanes_leader", "replies_leader"))
    return replace(
        plan,
        duration_us=40 * suspicion_us,
        network=NetworkPlan(give_up_us=1000 * suspicion_us),
        disk=DiskPlan(),
        load=replace(plan.load, clients=0),
        faults=(Fault(kind, 4 * suspicion_us, 32 * suspicion_us, (0,)),),
    )


def _views(plan: Plan, random: Random) -> Plan:
    """One dead node, one cut link and many partitions. Two leaders that disagree on the preferred leader
    must not pass a partition back and forth (rule 36)."""
    plan = replace(_one_group(plan, random), nodes=4, partitions=16, replication_factor=3)
    suspicion_us = plan.consensus.suspicion_us
    dead, *linked = random.sample(range(4), 3)
    faults = (
        Fault("crash", 2 * suspicion_us, 16 * suspicion_us, (dead,)),
        Fault("link", 4 * suspicion_us, 14 * suspicion_us, tuple(linked)),
    )
    return replace(
        plan,
        skew=(1.0,) * 4,
        duration_us=18 * suspicion_us,
        network=NetworkPlan(),
        disk=DiskPlan(),
        load=replace(plan.load, clients=2, operations=20, think_us=suspicion_us),
        faults=faults,
    )


def _late_requests(plan: Plan, random: Random) -> Plan:
    """A request is forwarded, is abandoned with its connection, is rejected on retry, and finally arrives.
    Checks whether the rejection was really definite (contract, line 6). Uses new streams, so that an
    expected version that did not match can match later."""
    plan = _one_group(plan, random)
    suspicion_us = plan.consensus.suspicion_us
    pairs = [(a, b) for a in range(3) for b in range(3) if a != b]
    resets = range(suspicion_us, 12 * suspicion_us, suspicion_us // 5)
    return replace(
        plan,
        nodes=3,
        replication_factor=3,
        skew=(1.0,) * 3,
        duration_us=12 * suspicion_us,
        real_node=True,
        network=NetworkPlan(
            ordered=False, late=0.1, late_us=2 * suspicion_us, reconnect_us=10 * MILLISECOND
        ),
        disk=DiskPlan(50, 50),
        load=replace(_busy(plan, 6, 40), streams=60, exists=16, exact=0.1, wrong_node=0.8, reads=0.1),
        faults=tuple(Fault("reset", at_us, 1, random.choice(pairs)) for at_us in resets),
    )


def _minorities(plan: Plan, random: Random) -> Plan:
    """A leader continues with one follower of four, and their entries are eventually truncated. Messages
    and writes for those entries must not count when they complete later (rules 2 and 34)."""
    plan = replace(_one_group(plan, random), nodes=5, replication_factor=5, skew=(1.0,) * 5)
    kind = random.choice(("minority_echo_leader", "minority_asleep_leader"))
    consensus = replace(
        plan.consensus,
        heartbeat_us=20 * MILLISECOND,
        suspicion_us=160 * MILLISECOND,
        inflight_messages_max=64,
        inflight_bytes_max=8 << 20,
    )
    suspicion_us, network = consensus.suspicion_us, NetworkPlan(delay_us=50, jitter_us=50)
    plan = replace(
        plan,
        duration_us=20 * suspicion_us,
        consensus=consensus,
        turn_us=random.choice((1000, 5000)),
        network=replace(network, reconnect_us=10 * MILLISECOND, give_up_us=1000 * suspicion_us),
        disk=DiskPlan(50, random.choice((300, 5000))),
        faults=tuple(
            Fault(kind, at_us, int(suspicion_us * random.choice((0.5, 0.9, 1.2))), (0,))
            for at_us in range(2 * suspicion_us, 20 * suspicion_us, 5 * suspicion_us)
        ),
    )
    if kind == "minority_asleep_leader":
        return replace(plan, load=replace(_busy(plan, 8, 40), timeout_us=suspicion_us // 3, attempts=8))
    # Many appends that are never committed, and few that replace them.
    busy = replace(_busy(plan, 16, 25), timeout_us=suspicion_us // 10, attempts=1, reads=0.1)
    return replace(plan, turn_us=0, load=busy, network=replace(plan.network, ordered=False))


def _calm(plan: Plan, random: Random) -> Plan:
    """Faults that must not depose a leader (rules 11 and 12). They come one at a time, with time to
    recover, because two at once may cost a majority."""
    slot = 4 * plan.consensus.suspicion_us
    faults = []
    for at_us in range(slot, plan.duration_us, slot):
        kind = random.choice(HARMLESS)
        targets = draw_targets(random, kind, plan.nodes)
        faults.append(Fault(kind, at_us + random.randrange(1000), random.randrange(slot // 2), targets))
    network = replace(plan.network, ordered=True, drop=0.0, duplicate=0.0, late=0.0, jitter_us=300)
    return replace(plan, network=network, disk=DiskPlan(200, 300), faults=tuple(faults))


def _node_code(plan: Plan, random: Random) -> Plan:
    """The real request code: forwarding, parking, appends, responses and reads. Its bugs show when a leader
    is stale, so this theme favours schedules that produce stale leaders."""
    shape = random.choice((_mixed, _two_leaders, _late_syncs, _figure_8))
    return replace(shape(plan, random), real_node=True)


def _grouped(plan: Plan, random: Random) -> Plan:
    """Many appends per loop iteration, to few streams and marks, so that an entry has several appends and
    some are rejected. Leaders lose their proposals, which causes many retries and truncations."""
    plan = _one_group(plan, random)
    suspicion_us = plan.consensus.suspicion_us
    kinds = ("crash_leader", "isolate_leader", "pause_leader", "isolate_and_stall_leader")
    load = _busy(plan, random.choice((8, 16)), 40)
    load = replace(
        load,
        beat_us=load.think_us,
        timeout_us=int(suspicion_us * random.choice((0.3, 4))),
        exact=random.choice((0.1, 0.4)),
        exact_tag=0.2,
        marks=0.3,
    )
    return replace(
        plan,
        turn_us=random.choice((1000, 5000)),
        group_max=random.choice((3, 1000)),
        network=NetworkPlan(),
        disk=DiskPlan(50, random.choice((300, 5000))),
        load=load,
        faults=_scatter(plan, random, random.choice((2, 8)), kinds, (0.1, 0.8, 1.6)),
    )


def _node_grouped(plan: Plan, random: Random) -> Plan:
    """Like `_grouped`, with the real request code."""
    return replace(_grouped(plan, random), real_node=True)


def _conditions(plan: Plan, random: Random) -> Plan:
    """Like `_node_grouped`, with writers whose conditions race. They write more bytes a second than a
    throttled follower could catch up with."""
    plan = _node_grouped(plan, random)
    consensus = replace(plan.consensus, catch_up_bytes_per_s=32 << 20)
    return replace(
        plan, conditional_writers=WRITERS, consensus=consensus, load=replace(plan.load, clients=1)
    )


def _timers(plan: Plan, random: Random) -> Plan:
    """Like `_conditions`, with writers whose cancellations race with the firing of their timers. The
    replicas scavenge, and the leaders' clocks are ahead by up to 50 ms."""
    plan = _conditions(plan, random)
    errors_us = tuple(random.randrange(50_000) for _ in range(plan.nodes))
    return replace(plan, conditional_writers=0, timed_writers=8, wall_errors_us=errors_us)


def _restarts(plan: Plan, random: Random) -> Plan:
    """Followers that restart with a long log, of which the leader verifies one entry at a time (rule 5)."""
    plan = _one_group(plan, random)
    crashes = _scatter(plan, random, 20, ("crash",), (0.1, 0.3, 0.6))
    return replace(
        plan,
        consensus=replace(plan.consensus, append_bytes_max=1, inflight_messages_max=1),
        network=NetworkPlan(delay_us=300, reconnect_us=5 * MILLISECOND),
        disk=DiskPlan(50, 50),
        load=_busy(plan, 8, 40),
        faults=tuple(replace(fault, targets=(random.randrange(plan.nodes),)) for fault in crashes),
    )


def _slow_disks(plan: Plan, random: Random) -> Plan:
    """A sync takes longer than a retry. Elections must wait for it, or no leadership transfer succeeds
    (rule 13)."""
    plan = _one_group(plan, random)
    suspicion_us = plan.consensus.suspicion_us
    return replace(
        plan,
        duration_us=8 * suspicion_us,
        network=NetworkPlan(),
        disk=DiskPlan(suspicion_us // random.choice((4, 6)), suspicion_us // 100),
        faults=(Fault("crash_leader", 4 * suspicion_us, suspicion_us, (0,)),),
    )


def _queues(plan: Plan, random: Random) -> Plan:
    """Slow disks, and more entries (sent one by one) than can be synced in a suspicion timeout. A partition
    must still return to its preferred leader (rule 20)."""
    plan = _slow_disks(plan, random)
    suspicion_us = plan.consensus.suspicion_us
    return replace(
        plan,
        nodes=3,
        replication_factor=3,
        skew=(1.0,) * 3,
        consensus=replace(plan.consensus, append_bytes_max=1, inflight_messages_max=1),
        load=replace(_busy(plan, 12, 40), reads=0.1),
        faults=(Fault("isolate_leader", 5 * suspicion_us, 3 * suspicion_us, (0,)),),
        minority=random.choice(("crash", "isolate")),
    )


def _shell(plan: Plan, random: Random) -> Plan:
    """The real `Replica` with a full disk, and with node code that raises (rules 24 and 31)."""
    plan = replace(_one_group(plan, random), real_node=True)
    kinds = ("stuck_disk", "stuck_disk_leader", "work_raises", "work_raises_leader")
    return replace(
        plan,
        faults=tuple(
            replace(fault, targets=(random.randrange(plan.nodes),))
            for fault in _scatter(plan, random, 10, kinds, (0.3, 0.8, 1.5, 3))
        ),
    )


def _members(plan: Plan, random: Random) -> Plan:
    """Members join, leave and are replaced, replicas are lost, and the map changes before the previous
    change is complete, while nodes crash and links fail (rules 7, 8, 18 and 39)."""
    nodes = random.choice((4, 5, 6))
    suspicion_us = plan.consensus.suspicion_us
    taste = dict.fromkeys(MEMBERSHIP, 1.0) | {"shuffle": 3.0}
    troubles = dict.fromkeys(random.sample(list(KINDS), 6), random.choice((0.0, 0.3, 1.0)))
    duration_us = 30 * suspicion_us
    faults = draw_faults(random, taste | troubles, nodes, plan.consensus, duration_us)
    return replace(
        plan,
        nodes=nodes,
        founders=random.choice((1, 3, 3, 4)),
        partitions=random.choice((1, 2, 3)),
        replication_factor=3,
        consensus=replace(plan.consensus, catch_up_bytes_per_s=32 << 20),
        skew=(1.0,) * nodes,
        duration_us=duration_us,
        faults=faults,
        minority="as_is",
    )


def _full_members(plan: Plan, random: Random) -> Plan:
    """Like `members`, while nodes cannot write for long enough that their replicas move away, and sometimes
    back (rule 57)."""
    plan = _members(plan, random)
    full = [
        replace(fault, targets=(random.randrange(plan.nodes),))
        for fault in _scatter(plan, random, 5, ("stuck_disk",), (2, 4, 8))
    ]
    faults = sorted((*plan.faults, *full), key=lambda fault: fault.at_us)
    return replace(plan, real_node=True, faults=tuple(faults))


def _large(plan: Plan, random: Random) -> Plan:
    """The largest cluster, often with fewer partitions than nodes. Every other one has a cluster map, and
    grows to that size or loses members while the faults go on."""
    suspicion_us = plan.consensus.suspicion_us
    duration_us = 8 * suspicion_us
    has_map = random.random() < 0.5
    taste = KINDS | (dict.fromkeys(MEMBERSHIP, 4.0) if has_map else {})
    faults: tuple[Fault, ...] = ()
    while len(faults) < 8:
        faults = draw_faults(random, taste, NODES_MAX, plan.consensus, duration_us)
    return replace(
        plan,
        nodes=NODES_MAX,
        founders=random.choice((NODES_MAX - 2, NODES_MAX)) if has_map else 0,
        partitions=random.choice((8, 32, 64)),
        replication_factor=random.choice((3, 3, 5)),
        consensus=replace(plan.consensus, catch_up_bytes_per_s=32 << 20),
        load=replace(plan.load, streams=1),
        skew=tuple(random.choice((1.0, random.uniform(0.95, 1.05))) for _ in range(NODES_MAX)),
        duration_us=duration_us,
        faults=faults,
        minority="as_is" if has_map else plan.minority,
    )


def _exchanges(plan: Plan, random: Random) -> Plan:
    """One partition whose voters change constantly while its leaders fail, mostly just after an election or
    a commit, which may be a change of voters. Or the cluster splits in two, and each half would have a
    majority if it could choose its voters alone."""
    suspicion_us = plan.consensus.suspicion_us
    troubles = ("isolate_leader", "crash_leader", "crash_on_commit", "isolate_on_election", "isolate")
    trouble = random.choice((("halves",), random.sample(troubles, 2)))
    faults = [
        Fault(random.choice(("shuffle", "shuffle", "shuffle", "lose", "renew")), at_us, 1, (0,))
        for at_us in range(2 * suspicion_us, 30 * suspicion_us, suspicion_us)
    ]
    for at_us in range(2 * suspicion_us, 30 * suspicion_us, 3 * suspicion_us):
        kind = random.choice(trouble)
        lasts_us = suspicion_us * random.choice((1, 2)) * 3 // 2
        faults.append(
            Fault(kind, at_us + random.randrange(suspicion_us), lasts_us, draw_targets(random, kind, 5))
        )
    return replace(
        _members(plan, random),
        nodes=5,
        founders=random.choice((3, 5)),
        partitions=1,
        skew=(1.0,) * 5,
        disk=DiskPlan(50, 50),
        load=replace(_busy(plan, 4, 60), reads=0.1),
        faults=tuple(sorted(faults, key=lambda fault: fault.at_us)),
    )


def _machines(plan: Plan, random: Random) -> Plan:
    """Machines raise and lower `processes`, often before the last change is complete, while one machine
    after another is down and leaders fail (rule 47). A fourth machine may share a zone with the first."""
    machines = random.choice((3, 4))
    nodes = machines * random.choice((2, 2, 3))
    suspicion_us = plan.consensus.suspicion_us
    plan = replace(_members(plan, random), nodes=nodes, skew=(1.0,) * nodes).lasting(20 * suspicion_us)
    faults = [
        *_scatter(plan, random, random.choice((2, 6)), ("scale",), (1,)),
        *_scatter(plan, random, 3, ("renew", "crash_leader", "isolate_leader"), (0.5, 1.5)),
    ]
    for at_us in range(2 * suspicion_us, plan.duration_us, 6 * suspicion_us):
        machine = tuple(range(random.randrange(machines), nodes, machines))
        faults.append(Fault("crash", at_us, random.randrange(1, 6 * suspicion_us), machine))
    return replace(
        plan,
        machines=machines,
        zones=random.choice((0, 3, 3)),
        founders=random.choice((machines, nodes)),
        partitions=random.choice((2, 4)),
        faults=tuple(sorted(faults, key=lambda fault: fault.at_us)),
    )


def _losses(plan: Plan, random: Random) -> Plan:
    """Nodes stay away for longer than `reassign_after`: first among other faults, and then in episodes
    whose outcome is known (rule 52). Those need heartbeats that arrive, so links and disks are sound."""
    nodes, machines, zones = random.choice(((5, 0, 0), (6, 0, 0), (7, 0, 0), (7, 7, 3), (8, 4, 0)))
    suspicion_us = plan.consensus.suspicion_us
    duration_us = 12 * suspicion_us
    taste = dict.fromkeys(random.sample(list(KINDS), 4), 1.0) | {"renew": 1.0}
    faults = list(draw_faults(random, taste, nodes, plan.consensus, duration_us))
    for node in random.sample(range(nodes), 2):
        at_us, lasts_us = random.randrange(duration_us // 2), int(random.uniform(4, 8) * suspicion_us)
        faults.append(Fault(random.choice(("crash", "pause", "isolate")), at_us, lasts_us, (node,)))
    return replace(
        _members(plan, random),
        nodes=nodes,
        founders=nodes - 1,
        machines=machines,
        zones=zones,
        partitions=random.choice((2, 3, 4)),
        skew=(1.0,) * nodes,
        network=NetworkPlan(ordered=True, delay_us=200, jitter_us=500, give_up_us=2 * suspicion_us),
        disk=DiskPlan(),
        load=replace(plan.load, clients=2, think_us=suspicion_us, operations=80),
        subscribers=0,
        duration_us=duration_us,
        faults=tuple(sorted(faults, key=lambda fault: fault.at_us)),
        reassign_after_us=5 * suspicion_us,
        episodes=tuple(random.sample(list(EPISODES), EPISODES_IN_A_RUN)),
    )


def _filling(plan: Plan, random: Random) -> Plan:
    """Disks of different sizes fill up, while nodes fail and members change (rule 55). Only the true space
    makes a disk full. The heartbeats are slow, so that a measurement is a few of them old."""
    nodes, machines, zones = random.choice(((5, 0, 0), (6, 0, 0), (6, 0, 0), (7, 7, 3), (7, 5, 0)))
    consensus = ConsensusConfig(heartbeat_us=250 * MILLISECOND, suspicion_us=750 * MILLISECOND)
    plan = _losses(replace(plan, consensus=consensus), random)
    kinds = [kind for kind in KINDS if not kind.startswith(("full_disk", "stuck_disk"))]
    taste = dict.fromkeys(random.sample(kinds, 4), 1.0) | {"renew": 0.5}
    faults = draw_faults(random, taste, nodes, consensus, plan.duration_us)[:8]
    away = Fault("crash", random.randrange(plan.duration_us // 2), 8 * SECOND, (random.randrange(nodes),))
    return replace(
        plan,
        nodes=nodes,
        founders=nodes - 1,
        machines=machines,
        zones=zones,
        partitions=random.choice((4, 6, 8)),
        skew=(1.0,) * nodes,
        real_node=True,
        load=replace(plan.load, operations=20, think_us=4 * consensus.suspicion_us),
        faults=tuple(sorted((*faults, away), key=lambda fault: fault.at_us)),
        fills_disks=True,
        episodes=tuple(random.sample(list(filling.EPISODES), filling.EPISODES_IN_A_RUN)),
    )


def _emptying(plan: Plan, random: Random) -> Plan:
    """Members return with empty disks, and their old directories return too (rule 58). A third of the
    clusters have three nodes. One more node may join."""
    layouts = ((3, 3, 0, 0),) * 3 + ((4, 3, 0, 0), (5, 3, 0, 0), (5, 5, 0, 0), (6, 5, 0, 0))
    founders, factor, machines, zones = random.choice((*layouts, (6, 5, 7, 3), (6, 3, 3, 0)))
    plan = _losses(plan, random).lasting(4 * plan.consensus.suspicion_us)
    return replace(
        plan,
        nodes=founders + 1,
        founders=founders,
        replication_factor=factor,
        machines=machines,
        zones=zones,
        skew=(1.0,) * (founders + 1),
        empties_disks=True,
        episodes=tuple(random.sample(list(emptying.EPISODES), EPISODES_IN_A_RUN)),
    )


def _copies(plan: Plan, random: Random) -> Plan:
    """New replicas begin with a copy of a peer's log, which scavenging may have rewritten (rule 53)."""
    plan = replace(random.choice((_members, _exchanges))(plan, random), copies_logs=True)
    if random.random() < 0.5:
        return plan
    return replace(plan, real_node=True, load=replace(plan.load, deletions=0.3))


def _disasters(plan: Plan, random: Random) -> Plan:
    """A cluster whose members come and go is restored from checkpoints, or loses most of its disks and is
    recovered by force; some twice. One node is often down at the end of a life, and misses changes."""
    plan = _members(plan, random)
    suspicion_us = plan.consensus.suspicion_us
    plan = plan.lasting(15 * suspicion_us)
    moves = _scatter(plan, random, 5, ("join", "shuffle", "shuffle"), (1,))
    away = Fault("crash", random.randrange(plan.duration_us // 2), plan.duration_us, (random.randrange(3),))
    faults = (*plan.faults, *moves, *[away] * random.choice((0, 1, 1)))
    return replace(
        plan,
        disasters=tuple(random.choices(list(DISASTERS), (2, 1, 4), k=random.choice((1, 1, 2)))),
        faults=tuple(sorted(faults, key=lambda fault: fault.at_us)),
    )


def _followed(plan: Plan, random: Random) -> Plan:
    """Many subscribers, on replicas that lag, fail or are cut off permanently, and on nodes so busy that an
    entry commits while a read is queued."""
    plan = _one_group(plan, random)
    plan = plan.lasting(8 * plan.consensus.suspicion_us)
    kinds = ("isolate", "pause", "crash_leader", "isolate_leader", "data_lane", "slow_link")
    return replace(
        plan,
        real_node=True,
        subscribers=12,
        reads_in_turn=1,
        turn_us=random.choice((1000, 5000)),
        group_max=1,
        network=replace(plan.network, ordered=True, drop=0.0, duplicate=0.0, late=0.0),
        load=replace(_busy(plan, random.choice((2, 12)), 30), reads=0.1, streams=4),
        faults=draw_faults(random, dict.fromkeys(kinds, 1.0), plan.nodes, plan.consensus, plan.duration_us),
        minority=random.choice(("isolate", "isolate", "as_is")),
    )


def _consumed(plan: Plan, random: Random) -> Plan:
    """A consumer group whose members join, leave, die and are paused, while nodes do the same."""
    plan = _one_group(plan, random)
    plan = plan.lasting(30 * plan.consensus.suspicion_us)
    kinds = ("isolate", "pause", "crash_leader", "isolate_leader")
    return replace(
        plan,
        real_node=True,
        workers=random.choice((1, 2, 3)),
        partitions=random.choice((1, 2, 4)),
        network=replace(plan.network, ordered=True, drop=0.0, duplicate=0.0, late=0.0),
        load=replace(_busy(plan, random.choice((1, 4)), 20), reads=0.1, marks=0.0),
        faults=draw_faults(random, dict.fromkeys(kinds, 0.4), plan.nodes, plan.consensus, plan.duration_us),
        minority="as_is",
    )


def _ordered(plan: Plan, random: Random) -> Plan:
    """Writers react to each other's events in several partitions, and ordered readers follow. The leaders'
    clocks differ by up to 2 s, and nodes are killed."""
    plan = _one_group(plan, random)
    kinds = {"crash": 0.6, "crash_leader": 0.6, "isolate_leader": 0.2, "pause": 0.2}
    errors_us = [0, 2 * SECOND] + [random.randrange(2 * SECOND) for _ in range(plan.nodes - 2)]
    return replace(
        plan,
        real_node=True,
        reacting_writers=random.choice((2, 4)),
        wall_errors_us=tuple(random.sample(errors_us, plan.nodes)),
        partitions=random.choice((2, 3, 6)),
        network=replace(plan.network, ordered=True, drop=0.0, duplicate=0.0, late=0.0),
        load=_busy(plan, 1, 10),
        faults=draw_faults(random, kinds, plan.nodes, plan.consensus, plan.duration_us),
        minority="as_is",
    )


def _absences(plan: Plan, random: Random) -> Plan:
    """Replicas are away while most events are deleted and scavenged, and then catch up over gaps, often
    slowly. A leader that is cut off just after its election returns with a no-op where the others have a
    gap (rule 43)."""
    plan = replace(_one_group(plan, random), nodes=3, replication_factor=3, skew=(1.0,) * 3)
    suspicion_us = plan.consensus.suspicion_us
    faults: list[Fault] = []
    for at_us in (2 * suspicion_us, 11 * suspicion_us):
        if random.random() < 0.5:
            faults += [
                Fault("isolate_leader", at_us, 3 * suspicion_us // 2, (0,)),
                Fault("isolate_at_election", at_us, 6 * suspicion_us, (0,)),
            ]
        else:
            kind = random.choice(("crash", "isolate", "crash_leader"))
            faults.append(Fault(kind, at_us, 4 * suspicion_us, (random.randrange(3),)))
    faults += _scatter(plan, random, 4, ("crash_on_commit", "crash_leader", "pause_leader"), (0.1, 0.5))
    load = replace(
        _busy(plan, 4, 70),
        deletions=0.3,
        reads=0.3,
        exact=0.1,
        exact_tag=0.05,
        streams=random.choice((1, 2)),
        timeout_us=suspicion_us // 2,
        attempts=random.choice((2, 8)),
    )
    return replace(
        plan,
        real_node=True,
        consensus=replace(
            plan.consensus,
            append_bytes_max=random.choice((1, 300, 1 << 20)),
            catch_up_bytes_per_s=random.choice((20_000, 32 << 20)),
        ),
        network=NetworkPlan(delay_us=random.choice((200, 3000)), give_up_us=suspicion_us // 2),
        disk=DiskPlan(50, 300),
        load=load,
        faults=tuple(sorted(faults, key=lambda fault: fault.at_us)),
    )


def _deletion(plan: Plan, random: Random) -> Plan:
    """Another theme in which clients also truncate, delete and erase, and replicas scavenge (rules 43 and
    44)."""
    shapes = (
        _mixed,
        _absences,
        _members,
        _exchanges,
        _figure_8,
        _two_leaders,
        _old_messages,
        _shell,
        _followed,
        _grouped,
    )
    plan = random.choices(shapes, (5, 4, 2, 2, 1, 1, 0.5, 1, 0.5, 0.5))[0](plan, random)
    deletions = plan.load.deletions or random.choice((0.1, 0.3))
    return replace(plan, real_node=True, load=replace(plan.load, deletions=deletions))


def _one_group(plan: Plan, random: Random) -> Plan:
    """One partition on all of a few nodes, for twenty suspicion times."""
    nodes = random.choice((3, 3, 5))
    return replace(
        plan,
        nodes=nodes,
        partitions=1,
        replication_factor=nodes,
        skew=(1.0,) * nodes,
        duration_us=20 * plan.consensus.suspicion_us,
    )


def _busy(plan: Plan, clients: int, operations: int) -> LoadPlan:
    """Clients with long timeouts, which are still waiting when a late response arrives."""
    return replace(
        plan.load,
        clients=clients,
        operations=operations,
        think_us=plan.duration_us // operations,
        timeout_us=4 * plan.consensus.suspicion_us,
    )


def _scatter(
    plan: Plan, random: Random, count: int, kinds: tuple[str, ...], lengths: tuple[float, ...]
) -> tuple[Fault, ...]:
    """This many faults of these kinds, each about one of these multiples of the suspicion time long."""
    faults = [
        Fault(
            random.choice(kinds),
            random.randrange(plan.duration_us),
            int(plan.consensus.suspicion_us * random.choice(lengths) * random.uniform(0.7, 1.3)),
            (0,),
        )
        for _ in range(count)
    ]
    return tuple(sorted(faults, key=lambda fault: fault.at_us))


def _limits(plan: Plan, random: Random) -> Plan:
    """The nodes disagree about the size limits while leaders change, so that a retry can reach a leader
    that would not have accepted its first attempt."""
    plan = _node_code(plan, random)
    limits = [Limits(), Limits(append_events_max=1), Limits(append_events_max=random.choice((1, 2)))]
    random.shuffle(limits)
    return replace(plan, limits=tuple(limits), subscribers=0)


THEMES: dict[str, tuple[float, Callable[[Plan, Random], Plan]]] = {
    "mixed": (6, _mixed),
    "one_kind": (1, _one_kind),
    "figure_8": (1, _figure_8),
    "late_syncs": (0.7, _late_syncs),
    "two_leaders": (1, _two_leaders),
    "old_messages": (1, _old_messages),
    "usurped": (0.3, _usurped),
    "gray": (0.2, _gray),
    "views": (0.2, _views),
    "late_requests": (0.3, _late_requests),
    "minorities": (0.4, _minorities),
    "grouped": (0.7, _grouped),
    "calm": (0.7, _calm),
    "restarts": (0.2, _restarts),
    "shell": (0.5, _shell),
    "node_code": (0, _node_code),
    "node_grouped": (0, _node_grouped),
    "conditions": (0, _conditions),
    "timers": (0, _timers),
    "slow_disks": (0, _slow_disks),
    "queues": (0, _queues),
    "idle": (0, _idle),
    "followed": (0, _followed),
    "consumed": (0, _consumed),
    "ordered": (0, _ordered),
    "members": (2, _members),
    "exchanges": (1, _exchanges),
    "machines": (0, _machines),
    "disasters": (0, _disasters),  # `draw` gives it every other seed of `members`
    "deletion": (0, _deletion),  # `draw` gives it every fifth seed
    "limits": (0, _limits),
    "absences": (0, _absences),
    "large": (0, _large),
    "copies": (0, _copies),
    "losses": (0, _losses),
    "full_members": (0, _full_members),
    "filling": (0, _filling),
    "emptying": (0, _emptying),
}
"""By name: how often a seed draws it, and how it shapes the mixed plan."""
