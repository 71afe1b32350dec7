"""Leadership under partial link failures, tested with explicit schedules on the simulated cluster.

In each situation, some leader must commit soon, and leadership must then be stable.
"""

from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from allsource.cluster.consensus.messages import Role
from tests.seeds import draw_seed
from tests.simulation.calm import PAUSE_MEMORY, SECOND, SUSPICION, SYNC_US, Cluster
from tests.simulation.draw import draw_plan
from tests.simulation.history import OK, REFUSED
from tests.simulation.invariants import Violation
from tests.simulation.network import DATA
from tests.simulation.plan import Fault
from tests.simulation.simulation import Simulation

pytestmark = pytest.mark.long


def test_an_idle_leader_whose_data_connections_hang_is_replaced() -> None:
    """Seed 102911: n2 leads partition 1, has no pending work, and all nodes receive its heartbeats. It
    hears only n4, and nothing that it would send to n4 arrives. Requests for it must not hang until their
    deadlines."""
    cluster = Cluster(4, partitions=3, real_node=True)
    assert cluster.simulation.replicas[1] == ("n2", "n3", "n4")
    assert cluster.owners()[1] == "n2"
    cluster.network.cut("n1", "n2")
    cluster.network.cut("n2", "n4", (DATA,))
    cluster.network.cut("n3", "n2")
    cluster.pass_time(3 * SUSPICION)
    assert cluster.owners()[1] in ("n3", "n4")
    settled = cluster.elections()
    appended = [cluster.append(1, at=node_id) for node_id in ("n1", "n3", "n4")]
    cluster.pass_time(SUSPICION)
    assert [operation.outcome for operation in appended] == [OK] * 3
    cluster.pass_time(30 * SECOND)
    assert cluster.elections() == settled, "who does not reach a majority does not want the lead back"


def test_requests_are_relayed_when_the_data_connection_to_a_healthy_leader_hangs() -> None:
    cluster = Cluster(3, real_node=True)
    assert cluster.owners() == ("n1",)
    settled = cluster.elections()
    cluster.network.cut("n2", "n1", (DATA,))
    cluster.pass_time(2 * SUSPICION)
    appended = cluster.append(at="n2")
    cluster.pass_time(SUSPICION // 5)
    assert appended.outcome == OK
    assert cluster.elections() == settled


def test_a_node_that_reaches_no_peer_rejects_at_once() -> None:
    cluster = Cluster(3, real_node=True)
    for peer in ("n1", "n3"):
        cluster.network.cut("n2", peer, (DATA,))
    cluster.pass_time(2 * SUSPICION)
    appended = cluster.append(at="n2")
    cluster.pass_time(SUSPICION)
    assert appended.outcome == REFUSED, "each of five attempts, and nothing happened"


def test_one_dead_node_and_one_cut_link_do_not_move_leadership_back_and_forth() -> None:
    """Four nodes: with n1 dead, n2 and n3 cannot reach each other and assign its partitions differently."""
    cluster = Cluster(4, partitions=32)
    cluster.nodes["n1"].crash()
    cluster.pass_time(3 * SECOND)
    assert Counter(cluster.owners()).most_common() == [("n2", 11), ("n3", 11), ("n4", 10)]
    cluster.network.cut("n2", "n3")
    cluster.network.cut("n3", "n2")
    cluster.pass_time(3 * SECOND)
    settled = cluster.elections()
    cluster.pass_time(10 * SECOND)
    assert cluster.elections() == settled, cluster.simulation.history.elections[settled:]
    cluster.network.heal()
    cluster.nodes["n1"].start()
    cluster.pass_time(4 * SECOND)
    assert Counter(cluster.owners()) == {"n1": 8, "n2": 8, "n3": 8, "n4": 8}


def test_a_flapping_link_moves_a_partition_less_and_less_often() -> None:
    """n1 is intermittently reachable. Each return changes the view, and each transfer costs a no-op."""
    cluster = Cluster(3)
    before = cluster.elections()
    for _ in range(20):
        for peer in ("n2", "n3"):
            cluster.network.cut("n1", peer)
            cluster.network.cut(peer, "n1")
        cluster.pass_time(SUSPICION * 3 // 2)
        cluster.network.heal()
        cluster.pass_time(SECOND)
    assert cluster.elections() - before < 20
    cluster.pass_time(6 * SECOND)
    assert cluster.owners() == ("n1",)


def test_a_leader_that_sends_heartbeats_but_cannot_replicate_is_replaced() -> None:
    """Its heartbeats pass but its entries do not. Two healthy followers commit without it."""
    cluster = Cluster(3)
    gray = cluster.leader().name
    cluster.lose_appends_of(gray)
    assert cluster.time_to_commit() < 2 * SUSPICION
    assert cluster.leader().name != gray
    cluster.pass_time(57 * SECOND)
    assert cluster.elections() < 12, "asking for it back must become rare"


def test_a_leader_whose_data_connection_recovers_gets_its_partition_back() -> None:
    cluster = Cluster(3)
    gray = cluster.leader().name
    send = cluster.network.send_data
    cluster.lose_appends_of(gray)
    cluster.time_to_commit()
    assert cluster.leader().name != gray
    cluster.network.send_data = send  # type: ignore[method-assign]
    cluster.pass_time(20 * SECOND)
    assert cluster.leader().name == gray


def test_a_leader_that_hears_a_majority_but_cannot_reach_one_is_replaced() -> None:
    """Five nodes, two dead, one direction of one link cut: the leader hears three and reaches two."""
    cluster = Cluster(5, factor=5)
    leader = cluster.leader().name
    others = [node for node in cluster.nodes.values() if node.name != leader]
    for node in others[2:]:
        node.crash()
    cluster.pass_time(3 * SECOND)
    cluster.network.cut(leader, others[0].name)
    assert cluster.time_to_commit() < 2 * SUSPICION
    cluster.pass_time(5 * SECOND)
    settled = cluster.elections()
    cluster.pass_time(30 * SECOND)
    assert cluster.elections() == settled, "who reaches no majority does not want to be given the lead"


def test_a_slow_link_fault_ends_when_its_last_message_arrives() -> None:
    """Guards against a false alarm of the checker, which must not treat the fault as over when the link is
    fast again. One heartbeat stays in flight for three more suspicion timeouts and delays all later ones,
    so the leader of two nodes loses its follower. That election has a cause."""
    cluster = Cluster(2, factor=2)
    settled = cluster.elections()
    cluster.append()
    cluster.pass_time(SUSPICION // 10)  # the data connection was just used, so it needs no echo now
    cluster.network.slow_down("n1", "n2", 3 * SUSPICION // cluster.plan.network.delay_us)
    cluster.pass_time(cluster.plan.consensus.heartbeat_us)
    assert cluster.network.slow_until > cluster.world.now + 2 * SUSPICION
    cluster.simulation._restore_everybody()
    cluster.simulation._demand_agreement()
    assert cluster.elections() > settled, "nothing happened that the judge could have misjudged"


def test_the_quiet_period_starts_after_held_messages_arrive() -> None:
    """Guards against a false alarm of the checker (seed 538). A leader tells its successor to campaign, and
    then abandons the transfer. The message arrives 200 ms later, when all is healthy, and the successor
    campaigns. That election is harmless and has a cause."""
    cluster = Cluster(3)
    cluster.network.hoard("n1", "n2", copied=True)
    cluster.append()
    cluster.pass_time(SUSPICION)
    cluster.network.release("n1", "n2", 5 * SUSPICION, 6 * SUSPICION)
    assert cluster.network.slow_until >= cluster.world.now + 5 * SUSPICION


def test_an_isolation_ends_when_the_next_heartbeat_arrives() -> None:
    """Guards against a false alarm of the checker (seed 1004122), which must not treat an isolation as over
    when the links are repaired. The leader was cut off for less than the suspicion timeout, still leads,
    and accepts a write. But its next heartbeat is not due yet, and only heartbeats prove liveness (rule
    25). The silence reaches the suspicion timeout, and the followers elect another leader. That election
    has a cause."""
    heartbeat_us = SUSPICION * 2 // 5  # the third heartbeat comes after the suspicion timeout
    cluster = Cluster(3, heartbeat_us=heartbeat_us, ordered=False)
    leader = cluster.leader()
    settled = cluster.elections()
    beat = leader.core._beat_sequence
    while leader.core._beat_sequence == beat:
        cluster.pass_time(100)
    cluster.pass_time(3_000)  # the heartbeat has arrived
    cluster.append()
    cluster.pass_time(5_000)
    others = [name for name in cluster.nodes if name != leader.name]
    for name in others:
        cluster.network.cut(leader.name, name)
        cluster.network.cut(name, leader.name)
    cluster.pass_time(2 * heartbeat_us)  # two heartbeats are lost
    cluster.network.heal()
    assert cluster.time_to_commit() < heartbeat_us // 2
    assert (cluster.leader(), cluster.elections()) == (leader, settled)
    cluster.simulation._restore_everybody()
    cluster.simulation._demand_agreement()
    assert cluster.elections() > settled, "nothing happened that the judge could have misjudged"


def test_an_election_won_before_the_quiet_period_but_reported_in_it_is_allowed() -> None:
    """Guards against a false alarm of the checker (seed 804618). n2 wins term 7 while its disk has no space
    for the term's first entry. A node with a full disk retries four times a second, so n2 reports the win
    after healing, when n1 has led term 8 for 75 ms. No leader was deposed, and no node has voted since."""
    cluster = Cluster(3, real_node=True)
    n1, n2 = cluster.nodes["n1"], cluster.nodes["n2"]
    group = n2.core.groups[0]
    n1.crash()
    while group.role is not Role.CANDIDATE or n2.disk.durable[0].hard.vote != "n2":
        cluster.pass_time(10)
    n2.no_room = True  # its own vote is durable, and the other votes are in flight
    won = group.term
    n1.start()
    cluster.pass_time(4 * SUSPICION)
    assert n2.driver is not None
    while n2.driver.replica.next_deadline - n2.clock() < SUSPICION // 4:
        cluster.pass_time(1000)  # the next attempt is not just now
    assert (cluster.owners(), 0 in n2.leading) == (("n1",), False)
    settled = cluster.elections()
    cluster.simulation._restore_everybody()
    cluster.simulation._demand_agreement()
    told = cluster.simulation.history.elections[settled]
    assert (told.node, told.term) == ("n2", won), (
        "nothing was told late that the judge could have misjudged"
    )


def test_an_election_in_the_quiet_period_is_a_violation() -> None:
    cluster = Cluster(3, real_node=True)
    cluster.world.after(SUSPICION // 10, cluster.leader().crash)
    with pytest.raises(Violation, match="leaders stay"):
        cluster.simulation._demand_quiet(2, 0)


def test_on_slow_disks_each_leadership_transfer_is_one_election_in_one_term() -> None:
    """Syncs take a third of the suspicion timeout. Guards against transfers that take up to twelve terms
    and three seconds."""
    cluster = Cluster(5, factor=5)
    for node in cluster.nodes.values():
        node.sync_factor = SUSPICION // 3 // SYNC_US
    for _ in range(4):
        cluster.append()
        cluster.pass_time(400_000)
    owner = cluster.leader()
    before = owner.core.term_of(0)
    for full in (True, False):
        owner.yield_leadership(full)
        cluster.pass_time(2 * SUSPICION)
        assert (cluster.leader() is owner) != full
    assert owner.core.term_of(0) == before + 2


def test_slow_disks_on_all_nodes_depose_no_leader() -> None:
    """Syncs of nine tenths of the suspicion time: acknowledgements are late, entries arrive at once."""
    cluster = Cluster(3)
    settled = cluster.elections()
    for node in cluster.nodes.values():
        node.sync_factor = SUSPICION * 9 // 10 // SYNC_US
    for _ in range(20):
        cluster.append()
        cluster.pass_time(700_000)
    cluster.pass_time(2 * SECOND)
    assert cluster.elections() == settled
    assert {operation.outcome for operation in cluster.simulation.history.appends} == {OK}


# -- "Leadership" in docs/guarantees.md (rule 48)

BALANCED = {"n1": 2, "n2": 2, "n3": 2}
WITHOUT_N3 = {"n1": 3, "n2": 3}


@pytest.mark.parametrize("real_node", [False, True])
def test_a_node_yields_from_its_third_pause_until_the_pauses_have_ended(real_node) -> None:
    cluster = Cluster(3, partitions=6, real_node=real_node)
    for _ in range(3):
        assert cluster.shares() == BALANCED
        cluster.pause("n3")
    settled = cluster.elections()
    for _ in range(7):
        cluster.pause("n3")
    cluster.pass_time(PAUSE_MEMORY - 2 * SECOND)
    assert (cluster.shares(), cluster.elections()) == (WITHOUT_N3, settled)
    cluster.pass_time(2 * SECOND)
    assert cluster.shares() == BALANCED


def test_a_node_whose_disk_stalls_repeatedly_yields() -> None:
    cluster = Cluster(3, partitions=6, real_node=True)
    sick = cluster.nodes["n3"]
    for _ in range(3):
        assert cluster.shares() == BALANCED
        sick.sync_factor = 3 * SUSPICION // SYNC_US
        cluster.append()
        cluster.pass_time(SUSPICION)
        sick.sync_factor = 1
        cluster.pass_time(4 * SECOND)
    assert (cluster.shares(), sick.core.pauses.series) == (WITHOUT_N3, {"sync": 3})


def test_nodes_that_pause_together_do_not_yield() -> None:
    cluster = Cluster(3, partitions=6)
    for _ in range(4):
        cluster.pause(*cluster.nodes)
    assert not any(node.core.pauses.should_yield for node in cluster.nodes.values())


def test_if_all_nodes_yield_all_lead() -> None:
    cluster = Cluster(3, partitions=6)
    for name in [*cluster.nodes] * 4:
        cluster.pause(name)
    cluster.pass_time(3 * SECOND)
    assert all(node.core.pauses.should_yield for node in cluster.nodes.values())
    assert cluster.shares() == BALANCED
    cluster.cordon(*cluster.nodes)
    assert cluster.shares() == BALANCED


def test_a_cordoned_node_votes_and_replicates_and_leads_only_if_no_other_can() -> None:
    cluster = Cluster(3, partitions=6)
    cluster.cordon("n3")
    assert cluster.shares() == WITHOUT_N3
    cluster.nodes["n1"].crash()
    cluster.time_to_commit()
    cluster.pass_time(2 * SECOND)
    assert cluster.shares() == {"n2": 6}
    cluster.nodes["n2"].yield_leadership(True)  # its disk is full
    cluster.pass_time(2 * SECOND)
    assert cluster.shares() == {"n3": 6}
    cluster.nodes["n2"].yield_leadership(False)
    cluster.nodes["n1"].start()
    cluster.cordon()
    assert cluster.shares() == BALANCED


def test_all_checkers_hold_under_random_pauses_and_cordons() -> None:
    """Each node learns of a cordon at another time, so the views differ."""
    random = Random(seed := draw_seed())
    plan = draw_plan(seed, "calm")
    timeout = plan.consensus.suspicion_us
    pauses = (
        Fault("pause", n * 4 * timeout, random.randint(timeout, 3 * timeout), (0,)) for n in range(1, 5)
    )
    crash = Fault("crash_leader", random.randrange(18 * timeout), timeout, (0,))
    simulation = Simulation(
        replace(
            plan,
            consensus=replace(plan.consensus, pause_memory_us=5 * timeout),
            load=replace(plan.load, clients=1),
            duration_us=20 * timeout,
            faults=(*pauses, crash),
        )
    )
    cordoned = tuple(node.name for node in simulation.nodes if random.random() < 0.4)
    for node in simulation.nodes:
        simulation.world.at(random.randrange(8 * timeout), node.cordon, cordoned)
        simulation.world.at(random.randrange(14 * timeout, 20 * timeout), node.cordon, ())
    simulation.run()
