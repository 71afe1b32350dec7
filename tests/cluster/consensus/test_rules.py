"""One group against RULES.md. Each test is named after the rule that it checks."""

import pytest

from allsource.cluster.consensus.environment import ConsensusConfig
from allsource.cluster.consensus.link_health import LinkHealth
from allsource.cluster.consensus.messages import (
    Append,
    AppendReply,
    CommitNotice,
    GroupStatus,
    Message,
    RequestVote,
    Role,
    TimeoutNow,
    VoteReply,
)
from allsource.storage.model.entry import NewAppend, decode_entry
from allsource.storage.model.log import HardState
from tests.cluster.consensus.bench import SECOND, Bench, entry, noop
from tests.storage.logs import part


def one_append(n: int = 1) -> list[NewAppend]:
    return [part("s", n)]


# rule 1: sync before sending


def test_rule_1_a_vote_is_sent_only_after_it_is_durable() -> None:
    bench = Bench()
    bench.ask_vote("b", 1, (1, 0))
    assert bench.group.now_out == []
    assert bench.group.durable_out == [("b", VoteReply(0, 1, True, False))]
    write = bench.write()
    assert write is not None
    assert write.hard == HardState(1, "b", 1)


def test_rule_1_accepted_and_rejected_appends_wait_for_the_sync() -> None:
    bench = Bench()
    bench.append("b", 1, (1, 0), [noop(2, 1)])
    bench.append("b", 1, (7, 1), [])
    assert bench.group.now_out == []
    assert [m.accepted for _, m in bench.group.durable_out if isinstance(m, AppendReply)] == [True, False]


def test_rule_1_the_leader_counts_itself_only_when_its_own_disk_has_the_entry() -> None:
    bench = Bench()
    bench.elect()
    bench.accept("b")
    assert bench.group.commit == 2
    bench.group.propose(one_append(), 0)
    bench.accept("b", 3)
    assert bench.group.commit == 2, "one follower and an unsynced leader are not a majority"
    bench.sync()
    assert bench.group.commit == 3


# -- rule 2: a sync acknowledges (term, index)


def test_rule_2_a_sync_of_an_overwritten_entry_is_ignored() -> None:
    bench = Bench()
    bench.append("b", 1, (1, 0), [noop(2, 1), entry(3, 1, 1)])
    bench.write()
    bench.append("c", 2, (1, 0), [noop(2, 2), entry(3, 2, 1)])
    bench.group.persisted(1, 3, bench.now)
    assert bench.group.durable_index == 1
    bench.write()
    bench.group.persisted(2, 3, bench.now)
    assert bench.group.durable_index == 3


# rule 3: only entries of the current term commit by counting


def test_rule_3_an_older_terms_entry_commits_only_with_one_of_the_current_term() -> None:
    """Raft, figure 8."""
    bench = Bench([1, 2])
    bench.elect()
    assert bench.group.term == 3
    bench.accept("b", 3)
    assert bench.group.commit == 1, "a majority has entry 3, but of term 2"
    bench.accept("b", 4)
    assert bench.group.commit == 4


# -- rule 4: truncation


def test_rule_4_a_late_append_truncates_nothing() -> None:
    bench = Bench()
    bench.append("b", 1, (1, 0), [noop(2, 1), entry(3, 1, 1), entry(4, 1, 2)])
    bench.append("b", 1, (1, 0), [noop(2, 1)])
    assert bench.group.log.last_index == 4


def test_rule_4_a_conflict_truncates_from_there_and_storage_is_told() -> None:
    bench = Bench([1, 1, 1])
    bench.append("b", 2, (2, 1), [entry(3, 2)])
    write = bench.write()
    assert write is not None
    assert write.truncate_from == 3
    assert [e.index for e in write.entries] == [3]
    assert bench.group.log.last_index == 3
    assert bench.group.log.next_position == 3


# -- rule 5: the follower's commit index


def test_rule_5_commit_follows_only_what_was_verified_against_this_leader() -> None:
    bench = Bench([1, 1, 1])
    bench.append("b", 2, (2, 1), [], commit=4)
    assert bench.group.commit == 2, "entries 3 and 4 may differ from the leader's"
    bench.append("b", 2, (2, 1), [entry(3, 2)], commit=1)
    assert bench.group.commit == 2, "never back"


def test_rule_5_the_leaders_commit_index_is_known_before_it_can_be_adopted() -> None:
    """Operators see a replica's lag, which it learns from an append, a notice or a heartbeat."""
    bench = Bench()
    bench.append("b", 1, (1, 0), [noop(2, 1)], commit=5)
    assert (bench.group.commit, bench.group.leader_commit) == (2, 5)
    bench.step("b", CommitNotice(0, 1, 7))
    assert (bench.group.commit, bench.group.leader_commit) == (2, 7)
    bench.group.beat("b", GroupStatus(0, 1, "b", 9), bench.now)
    assert (bench.group.commit, bench.group.leader_commit) == (2, 9)
    bench.append("b", 1, (2, 1), [entry(3, 1, 1)], commit=3)
    assert (bench.group.commit, bench.group.leader_commit) == (3, 9)


def test_a_leader_reports_the_lag_of_its_followers() -> None:
    bench = Bench()
    bench.elect()

    def told() -> dict[str, tuple[int | None, bool]]:
        assert bench.group.leadership is not None
        return {f.follower: (f.lag, f.replicating) for f in bench.group.leadership.followers()}

    assert told() == {"b": (None, False), "c": (None, False)}, "nobody has answered yet"
    bench.accept("b", 1)
    bench.accept("c")
    assert told() == {"b": (1, True), "c": (0, True)}
    bench.group.propose(one_append(), 0)
    assert told() == {"b": (2, True), "c": (1, True)}
    bench.group.peer_reachable("c", bench.now)
    assert told() == {"b": (2, True), "c": (1, False)}, "what was under way to it is lost"


def test_rule_5_what_an_older_leader_verified_does_not_count_for_the_next() -> None:
    bench = Bench()
    bench.append("b", 1, (1, 0), [noop(2, 1), entry(3, 1, 1)])
    bench.step("c", CommitNotice(0, 2, 3))
    bench.append("c", 2, (1, 0), [], commit=3)
    assert bench.group.commit == 1


def test_rule_5_a_failed_candidacy_does_not_keep_the_old_verification() -> None:
    bench = Bench()
    bench.append("b", 1, (1, 0), [noop(2, 1), entry(3, 1, 1)])
    bench.group.leader_down("b", bench.now)
    bench.pass_time(SECOND)
    bench.step("c", VoteReply(0, 2, True, True))
    assert bench.group.role == Role.CANDIDATE
    bench.append("c", 2, (1, 0), [], commit=3)
    assert bench.group.commit == 1


# -- rules 11 and 12: pre-vote, CheckQuorum, stickiness


def test_rule_11_a_pre_vote_changes_neither_term_nor_vote() -> None:
    bench = Bench()
    bench.ask_vote("b", 9, (1, 0), pre=True)
    assert bench.last_sent() == ("b", VoteReply(0, 9, True, True))
    assert (bench.group.term, bench.group.vote) == (0, "")
    assert bench.write() is None


def test_rule_11_an_old_leader_is_answered_and_steps_down() -> None:
    old = Bench()
    old.elect()
    new = Bench(hard=HardState(5, "", 1))
    new.append("a", 1, (1, 0), [])
    _, reply = new.last_sent()
    assert isinstance(reply, AppendReply)
    old.step("b", reply)
    assert old.group.leadership is None
    assert old.group.term == 5


def test_rule_11_a_leader_without_an_answering_majority_steps_down() -> None:
    bench = Bench()
    bench.elect()
    bench.pass_time(300_000)
    assert bench.group.leadership is not None
    bench.pass_time(300_000)
    assert bench.group.leadership is None


def test_rule_11_heartbeats_of_the_same_term_count_as_replies() -> None:
    bench = Bench()
    bench.elect()
    bench.accept("b")
    for _ in range(20):
        bench.group.beat("b", GroupStatus(0, bench.group.term, "a", 0), bench.now)
        bench.pass_time(100_000)
    assert bench.group.leadership is not None


def test_rule_12_a_voter_with_a_live_leader_refuses_and_keeps_its_term() -> None:
    bench = Bench()
    bench.append("b", 1, (1, 0), [])
    bench.ask_vote("c", 2, (9, 1))
    bench.ask_vote("c", 2, (9, 1), pre=True)
    assert bench.group.term == 1
    assert [m.granted for _, m in bench.sent() if isinstance(m, VoteReply)] == [False]


def test_rule_12_the_local_registry_declaring_the_leader_down_frees_the_vote() -> None:
    bench = Bench()
    bench.append("b", 1, (1, 0), [])
    bench.group.leader_down("c", bench.now)
    bench.ask_vote("c", 2, (9, 1))
    assert bench.group.term == 1, "it was another node that went down"
    bench.group.leader_down("b", bench.now)
    bench.ask_vote("c", 2, (9, 1))
    assert (bench.group.term, bench.group.vote) == (2, "c")


def test_rule_12_a_transfer_bypasses_leader_stickiness() -> None:
    bench = Bench()
    bench.append("b", 1, (1, 0), [])
    bench.ask_vote("c", 2, (9, 1), transfer=True)
    assert (bench.group.term, bench.group.vote) == (2, "c")


def test_rule_12_silence_beyond_the_suspicion_timeout_frees_the_vote() -> None:
    bench = Bench()
    bench.append("b", 1, (1, 0), [])
    bench.now += bench.node.config.suspicion_us
    bench.ask_vote("c", 2, (9, 1))
    assert bench.group.vote == "c"


def test_a_vote_is_given_once_in_a_term_and_only_to_a_log_that_is_new_enough() -> None:
    bench = Bench([1, 2])
    bench.ask_vote("b", 3, (9, 1))
    assert bench.group.vote == "", "term 1 is older than our last entry's term 2"
    bench.ask_vote("b", 4, (3, 2))
    bench.ask_vote("c", 4, (3, 2))
    assert bench.group.vote == "b"
    granted = [(to, m.granted) for to, m in bench.sent() if isinstance(m, VoteReply)]
    assert granted == [("b", False), ("b", True), ("c", False)]


# rule 13: which voter campaigns when


def test_rule_13_the_first_successor_campaigns_at_once_and_the_next_after_a_stagger() -> None:
    for rank in (0, 2):
        bench = Bench()
        bench.node.place = rank
        bench.append("b", 1, (1, 0), [])
        bench.group.leader_down("b", bench.now)
        assert bench.group.deadline == bench.now + rank * bench.node.config.stagger_us


def test_rule_13_a_voter_with_a_newer_log_than_the_candidate_campaigns_itself() -> None:
    bench = Bench([1, 1])
    bench.ask_vote("b", 2, (1, 0), pre=True)
    bench.pass_time(2_000)
    asked = [m for _, m in bench.sent() if isinstance(m, RequestVote)]
    assert asked
    assert all(m.pre for m in asked)


def test_rule_13_a_pre_candidate_yields_to_a_candidate_of_its_term() -> None:
    """Otherwise a node that has the term from the candidate's heartbeat rejects its late request, and both
    campaign in the next term (seed 2312522)."""
    bench = Bench(hard=HardState(6, "", 1))
    bench.pass_time(bench.group.deadline)
    assert bench.group.role is Role.PRECANDIDATE
    bench.ask_vote("b", 6, (1, 0))
    assert bench.last_sent() == ("b", VoteReply(0, 6, True, False))
    bench.step("c", VoteReply(0, 7, True, True))
    assert (bench.group.role, bench.group.term, bench.group.vote) == (Role.FOLLOWER, 6, "b")


def test_rule_13_a_candidates_timeout_allows_for_sync_latency() -> None:
    """Three syncs take 100 ms each, and the retry interval is 60 ms. The chosen successor must not time
    out."""
    bench = Bench()
    bench.node.sync = 100_000
    bench.append("b", 1, (1, 0), [])
    bench.step("b", TimeoutNow(0, 1))
    for _ in range(29):
        bench.pass_time(10_000)
        assert (bench.group.role, bench.group.term) == (Role.CANDIDATE, 2)
    bench.step("c", VoteReply(0, 2, True, False))
    assert bench.group.leadership is not None


def test_rule_13_a_voters_timeout_allows_for_its_candidates_syncs() -> None:
    bench = Bench()
    bench.node.sync = 100_000
    bench.ask_vote("b", 1, (1, 0))
    for _ in range(29):
        bench.pass_time(10_000)
        assert (bench.group.role, bench.group.term) == (Role.FOLLOWER, 1)
    bench.pass_time(10_000)
    assert bench.group.role == Role.PRECANDIDATE


def test_rule_13_the_election_retry_delay_is_bounded_however_slow_the_disk() -> None:
    bench = Bench()
    bench.node.sync = 60 * SECOND
    bench.ask_vote("b", 1, (1, 0))
    bench.pass_time(bench.node.config.suspicion_us)
    assert bench.group.role == Role.PRECANDIDATE


def test_rule_26_a_node_that_distrusts_itself_does_not_campaign() -> None:
    bench = Bench()
    bench.node.trusted = False
    bench.pass_time(10 * SECOND)
    assert bench.sent() == []
    assert bench.group.role == Role.FOLLOWER


# -- rule 20: transfer


def test_rule_20_a_transfer_stops_proposals_waits_for_the_match_and_gives_up_in_time() -> None:
    bench = Bench()
    bench.elect()
    bench.accept("b")
    bench.group.propose(one_append(), 0)
    bench.group.transfer("b", bench.now)
    assert not bench.group.can_propose()
    assert not any(isinstance(m, TimeoutNow) for _, m in bench.sent())
    bench.accept("b")
    assert ("b", TimeoutNow(0, 1)) in bench.sent()
    for _ in range(8):
        bench.accept("b")
        bench.pass_time(100_000)
    assert bench.group.can_propose()


def _handing_over(behind: int) -> tuple[Bench, int]:
    """A leader that starts a transfer to b with `behind` entries in flight, and the suspicion timeout."""
    bench = Bench()
    bench.elect()
    bench.accept("b")
    for _ in range(behind):
        bench.group.propose(one_append(), 0)
    bench.sync()
    bench.sent()
    bench.group.transfer("b", bench.now)
    return bench, bench.node.config.suspicion_us


def test_rule_20_a_transfer_continues_while_earlier_proposals_commit() -> None:
    """With five entries always in flight and two or three commits per suspicion timeout, a fixed deadline
    aborts every transfer, and the preferred leader never gets its partition (seed 706632). While the queue
    drains, a request waits no longer for the transfer than it would wait in the queue."""
    bench, suspicion_us = _handing_over(behind=5)
    last = bench.group.log.last_index
    for index in range(last - 4, last + 1):
        bench.pass_time(suspicion_us - 1)
        assert not bench.group.can_propose()
        bench.accept("b", index)
    assert ("b", TimeoutNow(0, 1)) in bench.sent()


def test_rule_20_a_transfer_is_aborted_when_commits_have_stopped() -> None:
    bench, suspicion_us = _handing_over(behind=2)
    bench.pass_time(suspicion_us // 2)
    bench.accept("b", bench.group.log.last_index - 1)
    bench.pass_time(suspicion_us - 1)
    assert not bench.group.can_propose()
    bench.accept("c", 1)  # c is heard and reachable, so the leader is not deposed
    bench.pass_time(suspicion_us // 4)
    assert bench.group.can_propose()


def test_rule_20_a_transfer_does_not_wait_for_a_slow_successor() -> None:
    """Everything commits immediately with c, so appends must not wait for b's progress."""
    bench, suspicion_us = _handing_over(behind=5)
    bench.accept("c")
    for index in range(bench.group.log.last_index - 4, bench.group.log.last_index - 1):
        bench.pass_time(suspicion_us // 2)
        bench.accept("c")
        bench.accept("b", index)
    assert bench.group.can_propose()


def test_rule_20_the_successor_gets_enough_time_for_its_election() -> None:
    """If the leader proposes again just after a late TimeoutNow, its log is the longer one. It then refuses
    its vote (rule 13) and is elected itself (seed 706632)."""
    bench, suspicion_us = _handing_over(behind=1)
    bench.accept("c")  # the last commit
    bench.pass_time(suspicion_us - 1)
    bench.accept("b")
    assert ("b", TimeoutNow(0, 1)) in bench.sent()
    bench.pass_time(suspicion_us - 1)
    assert not bench.group.can_propose()
    bench.accept("b")
    bench.pass_time(suspicion_us // 4)
    assert bench.group.can_propose()


def test_rule_26_a_leaders_pause_does_not_count_against_its_successor() -> None:
    bench, suspicion_us = _handing_over(behind=1)
    bench.now += 2 * suspicion_us
    bench.group.discount_pause(2 * suspicion_us, bench.now)
    bench.group.tick(bench.now)
    bench.accept("b")
    assert ("b", TimeoutNow(0, 1)) in bench.sent()


def test_rule_20_the_successor_campaigns_without_a_pre_vote() -> None:
    bench = Bench()
    bench.append("b", 1, (1, 0), [])
    bench.step("b", TimeoutNow(0, 1))
    asked = [m for _, m in bench.sent() if isinstance(m, RequestVote)]
    assert asked == [RequestVote(0, 2, 1, 0, False, True)] * 2


# -- rules 21 and 22: flow


def test_rule_21_probing_keeps_one_message_in_flight_replicating_a_window() -> None:
    bench = Bench(config=ConsensusConfig(inflight_messages_max=3))
    bench.elect()
    for n in range(5):
        bench.group.propose(one_append(n + 1), 0)
        assert not [to for to, m in bench.sent() if isinstance(m, Append)], "still probing"
    bench.accept("b", 2)
    bench.write()
    appends = [m for to, m in bench.sent() if to == "b" and isinstance(m, Append)]
    assert [e.index for e in appends[0].entries] == [3, 4, 5, 6, 7]
    for n in range(5):
        bench.group.propose(one_append(n + 6), 0)
        bench.sent()
    assert bench.group.leadership is not None
    assert bench.group.leadership.progress["b"].next == 10, "three messages under way, no more"


def test_rule_21_uncommitted_bytes_are_bounded() -> None:
    bench = Bench(config=ConsensusConfig(uncommitted_bytes_max=200))
    bench.elect()
    bench.accept("b")
    while bench.group.can_propose():
        bench.group.propose(one_append(), 0)
    assert 2 < bench.group.log.last_index < 9
    bench.sync()
    bench.accept("b")
    assert bench.group.can_propose()


def test_rule_22_a_rejection_skips_a_whole_term() -> None:
    follower = Bench([1, 1, 1, 1, 1])
    follower.append("b", 4, (6, 3), [])
    _, reply = follower.last_sent()
    assert reply == AppendReply(0, 4, False, 6, 1, 6)
    leader = Bench([1, 2, 2, 2, 2, 2])
    leader.elect()
    leader.refuse("b", 6, 1)
    _, probe = leader.last_sent()
    assert isinstance(probe, Append)
    assert (probe.prev_index, probe.prev_term) == (2, 1)


def test_rule_34_late_rejections_change_nothing() -> None:
    """Otherwise each causes another probe, and each probe a window of appends: a message storm (seed
    608733)."""
    bench = Bench([1] * 50)
    bench.elect()
    bench.refuse("b", 40, 1)
    assert [m.prev_index for to, m in bench.sent() if to == "b" and isinstance(m, Append)] == [40]
    for prev_index in (50, 49, 41, 39):  # none is the probe after 40
        bench.step("b", AppendReply(0, bench.group.term, False, 30, 1, prev_index))
        assert bench.sent() == []
    bench.accept("b", 40)
    bench.sent()
    for prev_index in (20, 40):  # entries that it already has
        bench.step("b", AppendReply(0, bench.group.term, False, 20, 1, prev_index))
        bench.group.propose(one_append(), 0)
        (append,) = [m for to, m in bench.sent() if to == "b" and isinstance(m, Append)]
        assert append.prev_index == bench.group.log.last_index - 1, "the window streams on"
    last = bench.group.log.last_index
    bench.step("b", AppendReply(0, bench.group.term, False, 40, 1, last - 1))
    assert [m.prev_index for to, m in bench.sent() if to == "b" and isinstance(m, Append)] == [40]


def test_rule_34_the_rejection_of_an_old_term_names_no_append() -> None:
    """An append of n1's term 2, after entry 28, arrives when n1 leads term 5 with 27 entries. To n1, a
    rejection in term 5 that named 28 would be a protocol violation (seed 730260, theme two_leaders)."""
    follower = Bench([1, 1, 1])
    follower.append("b", 5, (4, 1), [])
    follower.sent()
    follower.append("b", 2, (28, 2), [])
    ((_, refusal),) = follower.sent()
    leader = Bench([1, 1, 1], hard=HardState(4, "", 1))
    leader.elect()
    assert leader.group.term == 5
    leader.step("b", refusal)
    assert leader.sent() == []


def test_rule_34_a_late_acceptance_ends_no_probe() -> None:
    bench = Bench([1] * 50)
    bench.elect()
    bench.accept("b", 40)
    bench.sent()
    assert bench.group.leadership is not None
    sent = bench.group.leadership.progress["b"].next - 1
    bench.group.peer_reachable("b", bench.now)
    assert [m.prev_index for to, m in bench.sent() if to == "b" and isinstance(m, Append)] == [sent]
    bench.group.propose(one_append(), 0)
    for late in (30, 45):
        bench.accept("b", late)
        assert bench.sent() == [], "the probe is still the one message under way"


def test_a_follower_that_lost_messages_is_probed_again() -> None:
    bench = Bench()
    bench.elect()
    bench.accept("b")
    bench.group.propose(one_append(), 0)
    assert [to for to, m in bench.sent() if isinstance(m, Append)] == ["b"]
    bench.group.peer_reachable("b", bench.now)
    assert appends_to_b(bench) == [(3, 0)], "rule 50: the entry may only be late"
    bench.refuse("b", 2, 1)
    assert appends_to_b(bench) == [(2, 1)]


def appends_to_b(bench: Bench) -> list[tuple[int, int]]:
    """The `prev_index` and the number of entries of each."""
    appends = [m for to, m in bench.sent() if to == "b" and isinstance(m, Append)]
    return [(m.prev_index, len(m.entries) + len(m.records)) for m in appends]


@pytest.mark.parametrize("message", [TimeoutNow(0, 1), RequestVote(0, 2, 2, 1, False, True)])
def test_rule_13_a_peer_that_comes_back_does_not_restart_an_election(message: Message) -> None:
    """The last heartbeat of a stopped leader can arrive after the EOF of its data connection."""
    bench = Bench([1])
    bench.step("b", message)
    deadline = bench.group.deadline
    bench.group.peer_reachable("c", bench.now)
    assert bench.group.deadline == deadline > bench.now


def test_rule_51_lost_entries_are_sent_again_and_no_longer_count() -> None:
    bench = Bench()
    bench.elect()
    bench.accept("b")
    bench.group.propose(one_append(), 0)
    bench.sent()
    bench.accept("b")
    bench.group.peer_reachable("b", bench.now)
    assert appends_to_b(bench) == [(3, 0)]
    bench.refuse("b", 1, 0)
    assert appends_to_b(bench) == [(1, 2)]
    bench.sync()
    assert bench.group.commit == 2, "it does not fall, and entry 3 is on one disk only"
    bench.accept("b")
    assert bench.group.commit == 3


@pytest.mark.parametrize(("rank", "last", "defers"), [(0, 2, True), (2, 2, False), (2, 3, True)])
def test_rule_49_a_pre_candidate_defers_once_to_a_better_one(rank: int, last: int, defers: bool) -> None:
    bench = Bench([1])
    bench.node.place, bench.node.peer_places = 1, {"b": rank}
    for gives_up in (defers, False):
        bench.pass_time(bench.group.deadline - bench.now)
        bench.ask_vote("b", 2, (last, 1), pre=True)
        assert bench.last_sent() == ("b", VoteReply(0, 2, True, True))
        assert bench.group.role is (Role.FOLLOWER if gives_up else Role.PRECANDIDATE)


@pytest.mark.parametrize(("later_us", "is_granted"), [(100_000, True), (500_000, False)])
def test_rule_49_a_recent_pre_vote_is_granted_when_the_leader_dies(later_us: int, is_granted: bool) -> None:
    bench = Bench([1])
    bench.node.place, bench.node.peer_places = 1, {"b": 0}
    bench.append("c", 1, (2, 1), [])
    bench.ask_vote("b", 2, (2, 1), pre=True)
    assert bench.last_sent() == ("b", VoteReply(0, 1, False, True))
    bench.group.leader_down("c", bench.now + later_us)
    assert bench.sent() == [("b", VoteReply(0, 2, True, True))] * is_granted
    assert (bench.group.term, bench.group.vote) == (1, "")


@pytest.mark.parametrize(("lag_ticks", "keeps_pace"), [(1, True), (3, True), (6, False)])
def test_rule_20_a_follower_keeps_pace_if_it_lags_by_less_than_a_timeout(
    lag_ticks: int, keeps_pace: bool
) -> None:
    bench = Bench()
    bench.elect()
    for _ in range(20):
        index = bench.group.propose(one_append(), 0).index
        bench.sync()
        bench.sent()
        bench.accept("c")
        bench.accept("b", max(2, index - lag_ticks))
        bench.pass_time(bench.node.config.suspicion_us // 4)
    assert bench.group.leadership is not None
    assert bench.group.leadership.progress["b"].keeps_pace is keeps_pace


def test_after_a_probe_the_window_grows_with_the_replies() -> None:
    """A reordering network gets most of a full window rejected. Each rejection would cause a probe, and
    each probe another full window: a message storm (seed 901934, theme members)."""
    bench = Bench([1] * 50, config=ConsensusConfig(append_bytes_max=1, inflight_messages_max=12))
    bench.elect()

    def sent() -> list[int]:
        return [m.prev_index for to, m in bench.sent() if to == "b" and isinstance(m, Append)]

    bench.refuse("b", 1, 1)
    assert sent() == [1]
    bench.accept("b", 2)
    assert sent() == [2, 3, 4, 5]
    bench.accept("b", 4)
    assert sent() == [6, 7, 8, 9], "two in the place of each that was answered"
    bench.accept("b", 10)
    assert sent() == list(range(10, 22)), "and no more than the whole window"
    bench.step("b", AppendReply(0, bench.group.term, False, 10, 1, 15))
    assert sent() == [10]
    bench.accept("b", 11)
    assert sent() == [11, 12, 13, 14]


def test_a_slow_follower_is_sent_nothing_twice() -> None:
    """A new replica takes 200 ms per message. Treating the oldest as lost after 250 ms would resend the
    whole window again and again."""
    bench = Bench(config=ConsensusConfig(append_bytes_max=1))
    bench.elect()
    bench.accept("b")
    for _ in range(4):
        bench.group.propose(one_append(), 0)
    bench.sync()
    assert [len(m.entries) for to, m in bench.sent() if to == "b" and isinstance(m, Append)] == [1] * 4
    for index in range(3, 5):
        bench.pass_time(200_000)
        bench.accept("b", index)
        assert not [m for to, m in bench.sent() if to == "b" and isinstance(m, Append)], index
    bench.group.beat("b", GroupStatus(0, bench.group.term, "a", 0, 5), bench.now)
    for _ in range(2):
        bench.pass_time(200_000)
    assert appends_to_b(bench) == [(6, 0)], "rule 50: silence only causes a question"
    for index in (5, 6):
        bench.accept("b", index)
        assert appends_to_b(bench) == []


def test_rule_23_entries_from_disk_wait_for_the_budget() -> None:
    bench = Bench([1] * 50)
    bench.node.disk_budget = False
    bench.elect()
    bench.refuse("b", 5, 1)
    assert [m for to, m in bench.sent() if to == "b"] == []
    bench.node.disk_budget = True
    _, append = bench.last_sent()
    assert isinstance(append, Append)
    assert decode_entry(append.records[0]).index == 6


def test_rule_25_a_heartbeat_confirms_the_leader_only_in_the_same_term() -> None:
    bench = Bench()
    bench.append("b", 2, (1, 0), [])
    bench.now += bench.node.config.suspicion_us - 1
    bench.group.beat("b", GroupStatus(0, 1, "b", 0), bench.now)
    bench.now += 1
    bench.ask_vote("c", 3, (1, 0))
    assert bench.group.vote == "c", "a beat of term 1 says nothing of term 2"


def test_a_single_voter_leads_and_commits_with_its_own_disk() -> None:
    bench = Bench(voters=("a",))
    bench.pass_time(SECOND)
    assert bench.group.role == Role.CANDIDATE, "its own vote is not durable yet (rule 1)"
    bench.sync()
    assert bench.group.role == Role.LEADER
    assert bench.group.commit == 1
    bench.sync()
    assert bench.group.commit == 2


def test_rule_1_what_was_truncated_before_it_was_written_is_not_acknowledged() -> None:
    """One loop iteration brings one leader's entries and their truncation by the next. The first
    acknowledgement must not be sent after the sync, because its entry never reached the disk (seed
    2000645)."""
    bench = Bench()
    bench.append("b", 1, (1, 0), [noop(2, 1), entry(3, 1, 1)])
    bench.append("c", 2, (1, 0), [noop(2, 2)])
    replies = [(to, m.term, m.index) for to, m in bench.sent() if isinstance(m, AppendReply)]
    assert replies == [("c", 2, 2)]


def test_rule_25_a_leader_is_forgotten_once_its_heartbeat_says_it_does_not_lead() -> None:
    """It stepped down, or restarted in the same term. Followers do not wait for its timeout."""
    bench = Bench()
    bench.append("b", 1, (1, 0), [])
    bench.group.beat("b", GroupStatus(0, 1, "", 0), bench.now)
    assert bench.group.leader is None
    bench.ask_vote("c", 2, (9, 1), pre=True)
    assert [m.granted for _, m in bench.sent() if isinstance(m, VoteReply)] == [True]


def test_rule_26_a_leaders_contact_time_is_not_in_the_future_after_a_local_pause() -> None:
    bench = Bench()
    bench.append("b", 1, (1, 0), [])
    bench.now += SECOND
    bench.group.beat("b", GroupStatus(0, 1, "b", 0), bench.now)
    bench.group.discount_pause(SECOND, bench.now)
    bench.now += bench.node.config.suspicion_us
    bench.ask_vote("c", 2, (9, 1))
    assert bench.group.vote == "c", "silent for the whole suspicion time, it binds nobody"


def test_rule_26_followers_contact_times_are_not_in_the_future_after_a_local_pause() -> None:
    bench = Bench()
    bench.elect()
    bench.accept("b")
    bench.now += SECOND
    bench.accept("b")
    bench.group.discount_pause(SECOND, bench.now)
    bench.pass_time(bench.node.config.suspicion_us)
    assert bench.group.leadership is None, "CheckQuorum counts from when they were heard"


def test_rule_35_a_follower_counts_as_heard_only_if_it_follows() -> None:
    bench = Bench()
    bench.elect()
    bench.accept("b")
    for leader in ("a", "a", "a", "", "", ""):
        bench.group.beat("b", GroupStatus(0, bench.group.term, leader, 0), bench.now)
        bench.pass_time(100_000)
    assert bench.group.leadership is not None
    bench.group.beat("b", GroupStatus(0, bench.group.term, "", 0), bench.now)
    bench.pass_time(100_000)
    assert bench.group.leadership is None


def follower_heartbeats(bench: Bench, count: int, last: int) -> None:
    for _ in range(count):
        bench.group.beat("b", GroupStatus(0, bench.group.term, "a", 0, last), bench.now)
        bench.pass_time(100_000)


def test_rule_35_a_leader_whose_entries_do_not_arrive_steps_down_and_lets_others_campaign() -> None:
    bench = Bench()
    bench.elect()
    bench.accept("b")
    bench.group.propose(one_append(), 0)
    follower_heartbeats(bench, 5, 2)
    assert bench.group.leadership is not None
    follower_heartbeats(bench, 4, 2)
    assert bench.group.leadership is None
    stood = bench.group.term
    bench.pass_time(bench.node.config.suspicion_us)
    assert bench.group.role == Role.FOLLOWER, "the others stand first"
    bench.pass_time(2 * bench.node.config.suspicion_us)
    assert (bench.group.role, bench.group.term) == (Role.PRECANDIDATE, stood)


def test_rule_35_probing_further_back_counts_as_progress() -> None:
    """The follower's log differs in many terms, and each costs a round trip. Together they take longer than
    the suspicion timeout."""
    bench = Bench(terms=range(1, 9))
    bench.elect()
    for index in range(8, 2, -1):
        bench.refuse("b", index, index - 1)
        follower_heartbeats(bench, 4, 2)
        assert bench.group.leadership is not None, index
    for _ in range(2):  # a repeated rejection is not progress
        bench.refuse("b", 2, 2)
        follower_heartbeats(bench, 4, 2)
    assert bench.group.leadership is None


def test_rule_35_entries_that_wait_for_a_followers_disk_have_arrived() -> None:
    bench = Bench()
    bench.elect()
    bench.accept("b")
    bench.group.propose(one_append(), 0)
    follower_heartbeats(bench, 40, 3)
    assert bench.group.leadership is not None
    follower_heartbeats(bench, 40, 3)
    assert bench.group.leadership is None, "but not for ever"


def test_rule_35_the_timeout_for_a_large_entry_allows_for_a_slow_link() -> None:
    lanes = LinkHealth("bc", 500_000, 0)
    lanes.moved("b", 0)
    assert not lanes.moves("b", 0, 500_000)
    assert lanes.moves("b", 8 << 20, 2_400_000)
    assert not lanes.moves("b", 8 << 20, 2_500_000)
    assert not lanes.moves("c", 8 << 20, 0), "never seen to move"


def silent(bench: Bench, *peers: str) -> None:
    """The peers' heartbeats arrive, but their links answer no echo for a suspicion timeout."""
    for peer in peers:
        assert bench.node.lanes.echo_due(peer, bench.now + bench.node.config.suspicion_us) is not None
    bench.now += 2 * bench.node.config.suspicion_us
    for peer in ("b", "c"):
        bench.group.beat(peer, GroupStatus(0, bench.group.term, "a", 0), bench.now)


@pytest.mark.parametrize(
    ("silent_ones", "down", "leads"),
    [("b", "", True), ("bc", "", False), ("b", "c", False), ("", "bc", True), ("bc", "bc", True)],
)
def test_rule_35_an_idle_leader_steps_down_if_live_peers_are_unreachable(
    silent_ones: str, down: str, leads: bool
) -> None:
    """No entry or read is outstanding. If no majority is alive, CheckQuorum decides instead."""
    bench = Bench()
    bench.elect()
    for peer in ("b", "c"):
        bench.accept(peer)
    silent(bench, *silent_ones)
    bench.node.unreachable = set(down)
    bench.pass_time(1)
    assert (bench.group.leadership is not None) is leads
    assert bench.group.declines_leadership(bench.now) is not leads


@pytest.mark.parametrize("commits", [False, True])
def test_rule_35_a_leader_that_loses_its_quorum_before_a_commit_lets_others_lead(commits: bool) -> None:
    bench = Bench()
    bench.elect()
    if commits:
        for peer in ("b", "c"):
            bench.accept(peer)
    bench.node.unreachable = {"b", "c"}
    bench.pass_time(bench.node.config.suspicion_us + 1)
    assert bench.group.leadership is None
    assert bench.group.declines_leadership(bench.now) is not commits


def test_rule_35_a_vote_proves_that_the_voters_link_works() -> None:
    bench = Bench()
    silent(bench, "b", "c")
    assert not bench.node.link_carries("b", bench.now)
    bench.elect("b")
    assert bench.node.link_carries("b", bench.now)


# -- rule 39: replicas vote, and the candidate's log says which


def test_rule_39_the_candidates_log_decides_whose_vote_counts() -> None:
    """An entry that has not arrived yet may have made this replica a voter."""
    bench = Bench(voters=("b", "c", "d"))
    bench.ask_vote("b", 1, (1, 0), pre=True)
    bench.ask_vote("b", 1, (1, 0))
    assert [m.granted for _, m in bench.sent() if isinstance(m, VoteReply)] == [True, True]


def test_rule_39_a_vote_is_given_to_one_replica() -> None:
    """A new replica has lost the old one's state, so it must ask for its own votes."""
    bench = Bench()
    bench.ask_vote("b", 1, (1, 0))
    bench.step("b", RequestVote(0, 1, 1, 0, False, False, replica_generation=7))
    assert [m.granted for _, m in bench.sent() if isinstance(m, VoteReply)] == [True, False]
    assert bench.group.vote == "b"


def test_rule_39_the_vote_of_another_replica_does_not_count() -> None:
    bench = Bench()
    bench.pass_time(SECOND)
    bench.step("b", VoteReply(0, 1, True, True, replica_generation=7))
    assert bench.group.role == Role.PRECANDIDATE
    bench.step("b", VoteReply(0, 1, True, True))
    assert bench.group.role == Role.CANDIDATE
    bench.step("b", VoteReply(0, 1, True, False, replica_generation=7))
    assert bench.group.leadership is None


def test_rule_39_the_acknowledgement_of_another_replica_does_not_count() -> None:
    bench = Bench()
    bench.elect("b")
    bench.step("b", AppendReply(0, bench.group.term, True, 2, 0, replica_generation=7))
    assert bench.group.commit == 1
    bench.accept("b")
    assert bench.group.commit == 2


def test_rule_39_a_non_voter_in_its_own_log_does_not_campaign() -> None:
    bench = Bench(voters=("b", "c", "d"))
    for _ in range(10):
        bench.pass_time(SECOND)
    assert bench.group.role == Role.FOLLOWER
    assert [m for _, m in bench.sent() if isinstance(m, RequestVote)] == []
