"""When a time without writes begins and ends. Node a watches one partition, and times are milliseconds."""

from allsource.cluster.membership.liveness import DOWN, FailureDetector
from allsource.cluster.membership.registry import NodeRegistry
from allsource.node.activity.failovers import FailoverWatch, LeaderRecord, NodeRecord

MS = 1000
TIMES = {"heartbeat_us": 100 * MS, "suspicion_us": 500 * MS}


class View:
    """Node a's registry and failure detector. `leader` has led since before the time 1000."""

    def __init__(self, leader: str | None = "b") -> None:
        self.registry = NodeRegistry(1, members=("a", "b", "c"))
        self.detector = FailureDetector("a", "bc", now=0, **TIMES)
        self.watch = FailoverWatch(self.registry, self.detector, now=0, **TIMES)
        self.ms = 0
        self.run_until(200, "bc")
        self.elect(leader, 1)
        self.run_until(1000, "bc")

    def run_until(self, end: int, beating: str) -> None:
        """Let time pass, with a heartbeat from each of these peers at every multiple of 100."""
        while self.ms < end:
            self.ms += 10
            for peer in beating if self.ms % 100 == 0 else ():
                self.detector.record_contact(peer, self.ms * MS)
                self.watch.record_heartbeat(peer, self.ms * MS)
            self.poll()

    def poll(self) -> None:
        self.detector.tick(self.ms * MS)
        for peer in "bc":
            self.registry.set_node_health(peer, self.detector.state(peer) != DOWN)
        self.watch.poll(self.ms * MS)

    def elect(self, leader: str | None, term: int) -> None:
        self.registry.record_leader(0, leader, term)
        self.poll()

    def kill(self, peer: str) -> None:
        self.detector.lost(peer, self.ms * MS)
        self.watch.lost(peer, self.ms * MS)
        self.detector.refused(peer, self.ms * MS)
        self.poll()

    def leaders(self) -> list[tuple[int, str | None]]:
        records = self.watch.timeline.after(0)[2]
        return [(one.at // MS, one.leader) for one in records if isinstance(one, LeaderRecord)]

    def states(self, node: str) -> list[tuple[int, str]]:
        records = self.watch.timeline.after(0)[2]
        return [
            (one.at // MS, one.state) for one in records if isinstance(one, NodeRecord) and one.node == node
        ]


def test_the_start_of_this_node_is_not_an_outage() -> None:
    timeline = View().watch.timeline
    assert timeline.after(0) == (["b"], {"a": "up", "b": "up", "c": "up"}, [])
    assert timeline.since == 200 * MS


def test_a_partition_that_finds_no_leader_after_the_start_is_an_outage() -> None:
    view = View(leader=None)
    view.run_until(5000, "bc")
    view.elect("b", 1)
    assert view.watch.timeline.after(0)[0] == [None]
    assert view.leaders() == [(5000, "b")]


def test_a_killed_leader_worked_until_its_connection_closed() -> None:
    view = View()
    view.run_until(1070, "bc")
    view.kill("b")
    view.run_until(1110, "c")
    view.elect("c", 2)
    assert view.leaders() == [(1070, None), (1110, "c")]
    assert view.states("b") == [(1070, "down")]


def test_a_paused_leader_worked_until_its_last_heartbeat() -> None:
    view = View()
    view.run_until(1540, "c")
    view.elect("c", 2)
    assert view.leaders() == [(1000, None), (1540, "c")]
    assert view.states("b") == [(1000, "suspect"), (1500, "down")]


def test_a_leader_that_hangs_before_it_is_killed_worked_until_its_last_heartbeat() -> None:
    view = View()
    view.run_until(1400, "c")
    view.kill("b")
    assert view.leaders() == [(1000, None)]


def test_peers_may_replace_a_paused_leader_before_this_node_declares_it_down() -> None:
    view = View()
    view.run_until(1450, "c")
    view.elect("c", 2)
    assert view.leaders() == [(1000, None), (1450, "c")]


def test_a_transfer_is_not_dated_back() -> None:
    view = View()
    view.run_until(1080, "bc")
    view.elect(None, 2)
    view.run_until(1090, "bc")
    view.elect("c", 2)
    assert view.leaders() == [(1080, None), (1090, "c")]


def test_a_leader_without_a_majority_stopped_when_it_lost_the_majority() -> None:
    view = View(leader="a")
    view.kill("b")
    view.run_until(2050, "c")
    view.kill("c")
    view.run_until(2600, "")
    view.elect(None, 1)
    assert view.leaders() == [(2050, None)]


def test_this_node_reports_its_own_pause_and_not_as_a_time_without_writes() -> None:
    view = View(leader="a")
    view.ms = 4090
    view.run_until(4100, "bc")
    view.elect("b", 2)
    assert view.states("a") == [(1000, "down"), (4100, "up")]
    assert view.leaders() == [(4100, None), (4100, "b")]


def test_a_peer_that_has_not_noticed_a_failure_does_not_end_the_outage() -> None:
    view = View()
    view.run_until(1510, "c")
    view.registry.leader_hints.heard("c", 0, "b", 1)
    view.run_until(1600, "c")
    view.registry.leader_hints.heard("c", 0, "", 1)
    view.run_until(3000, "c")
    assert view.leaders() == [(1000, None)]


def test_a_leader_that_only_peers_hear_has_no_time_without_writes() -> None:
    view = View()
    view.run_until(1510, "c")
    view.registry.leader_hints.heard("c", 0, "b", 1)
    view.run_until(9000, "c")
    assert view.leaders() == [(1000, None), (1000, "b")]
    view.registry.leader_hints.heard("c", 0, "", 1)
    view.poll()
    assert view.leaders()[2:] == [(9000, None)]


def test_a_member_that_leaves_is_removed() -> None:
    view = View()
    view.registry.unregister_node("c")
    assert view.watch.poll(view.ms * MS) == ["c"]
    assert view.states("c") == [(1000, "removed")]
    assert list(view.watch.timeline.states) == ["a", "b"]
