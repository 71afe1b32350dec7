"""Linearizable reads: how they are confirmed, what they see, and when they must not be served."""

from allsource.cluster.consensus.messages import (
    AppendReply,
    GroupStatus,
    ReadResult,
    ReadRound,
    ReadRoundReply,
    Role,
)
from allsource.cluster.consensus.reads import ASK_ALL_EVERY, THRIFTY_US, ReadRounds
from tests.cluster.consensus.bench import Bench
from tests.storage.logs import part


def leader(commit: bool = True) -> tuple[Bench, ReadRounds]:
    bench = Bench()
    bench.elect()
    if commit:
        bench.accept("b")
    return bench, ReadRounds({0: bench.group}, retry_us=100_000, incarnation=1)


START = 1 << 32
"""The base of the round numbers in a node's first process."""


def answer(number: int, term: int = 1) -> ReadRoundReply:
    """A peer's confirmation of the `number`th round for partition 0."""
    return ReadRoundReply(START + number, [(0, term, 0)])


def propose(bench: Bench) -> int:
    bench.group.propose([part("s", 1)], 0)
    bench.sync()
    return bench.group.log.last_index


def test_a_confirmed_read_sees_the_commit_index_from_the_start_of_its_round() -> None:
    _, reads = leader()
    reads.ask(0, "r", 0)
    questions = list(reads.begin(0))
    assert questions == [("b", ReadRound(START + 1, [(0, 1)])), ("c", ReadRound(START + 1, [(0, 1)]))]
    assert reads.take_results() == []
    reads.on_reply("c", answer(1), 0)
    assert reads.take_results() == [ReadResult("r", 0, 2, True)]


def test_a_read_that_arrives_during_a_round_needs_the_next_one() -> None:
    _, reads = leader()
    reads.ask(0, "early", 0)
    list(reads.begin(0))
    reads.ask(0, "late", 0)
    reads.on_reply("b", answer(1), 0)
    assert [r.context for r in reads.take_results()] == ["early"]


def test_no_read_before_an_entry_of_the_current_term_is_committed() -> None:
    bench, reads = leader(commit=False)
    reads.ask(0, "r", 0)
    assert list(reads.begin(0)) == []
    bench.accept("b")
    assert len(list(reads.begin(0))) == 2


def test_a_reply_to_an_older_round_confirms_nothing() -> None:
    _, reads = leader()
    reads.ask(0, "r", 0)
    list(reads.begin(0))
    assert reads.retry(200_000)
    assert [m.round for _, m in reads.begin(200_000) if isinstance(m, ReadRound)] == [START + 2] * 2
    reads.on_reply("b", answer(1), 200_000)
    assert reads.take_results() == []
    reads.on_reply("b", answer(2), 200_000)
    assert [r.ok for r in reads.take_results()] == [True]


def test_a_reply_to_an_earlier_process_of_this_node_confirms_nothing() -> None:
    """The reply to the earlier process's third round arrives when the new process has also sent three."""
    bench, _ = leader()
    reads = ReadRounds({0: bench.group}, retry_us=100_000, incarnation=2)
    for moment in (0, 200_000, 400_000):
        reads.retry(moment)
        if not moment:
            reads.ask(0, "r", 0)
        numbers = [m.round for _, m in reads.begin(moment) if isinstance(m, ReadRound)]
    assert numbers == [2 * START + 3] * 2
    reads.on_reply("b", answer(3), 400_000)
    assert reads.take_results() == []


def test_a_reply_in_another_term_confirms_nothing() -> None:
    _, reads = leader()
    reads.ask(0, "r", 0)
    list(reads.begin(0))
    for term in (0, 2):
        reads.on_reply("b", answer(1, term), 0)
    assert reads.take_results() == []
    reads.on_reply("b", answer(1), 0)
    assert [r.ok for r in reads.take_results()] == [True]


def test_lost_leadership_rejects_waiting_in_flight_and_early_reads() -> None:
    bench, reads = leader()
    reads.ask(0, "early", propose(bench))
    list(reads.begin(0))
    reads.on_reply("b", answer(1), 0)
    reads.ask(0, "asked", 0)
    list(reads.begin(0))
    reads.ask(0, "waiting", 0)
    bench.group.beat("b", GroupStatus(0, 9, "b", 0), 0)
    reads.lost(0)
    results = reads.take_results()
    assert {r.context for r in results} == {"early", "asked", "waiting"}
    assert not any(r.ok for r in results)
    reads.ask(0, "too late", 0)
    assert [r.ok for r in reads.take_results()] == [False]


def test_a_read_waits_for_the_index_that_it_must_see() -> None:
    bench, reads = leader()
    index = propose(bench)
    reads.ask(0, "r", index)
    list(reads.begin(0))
    reads.on_reply("b", answer(1), 0)
    assert reads.take_results() == []
    bench.accept("b")
    reads.committed(0)
    assert reads.take_results() == [ReadResult("r", 0, index, True)]


def test_a_read_beyond_the_log_ends_once_leadership_is_confirmed() -> None:
    """Otherwise the read would wait forever, and be checked again at every commit."""
    bench, reads = leader()
    index = propose(bench)
    for wanted in (index + 1, 10**15):
        reads.ask(0, wanted, wanted)
    list(reads.begin(0))
    assert reads.take_results() == [], "a leader that was deposed may lack what others acknowledged"
    (number,) = reads._rounds
    reads.on_reply("b", ReadRoundReply(number, [(0, bench.group.term, 0)]), 0)
    assert reads.take_results() == [ReadResult(wanted, 0, 2, True) for wanted in (index + 1, 10**15)]
    assert not reads._confirmed


def test_a_commit_serves_the_early_reads_that_it_covers_in_order_of_their_index() -> None:
    bench, reads = leader()
    first, second = propose(bench), propose(bench)
    for context, index in (("late", second), ("soon", first), ("late too", second)):
        reads.ask(0, context, index)
    list(reads.begin(0))
    (number,) = reads._rounds
    reads.on_reply("b", ReadRoundReply(number, [(0, bench.group.term, 0)]), 0)
    bench.step("b", AppendReply(0, bench.group.term, True, first, 0))
    reads.committed(0)
    assert [r.context for r in reads.take_results()] == ["soon"]
    bench.step("b", AppendReply(0, bench.group.term, True, second, 0))
    reads.committed(0)
    assert [r.context for r in reads.take_results()] == ["late", "late too"]


def followed_for(bench: Bench, reads: ReadRounds, beats: int, *, delay: int = 0) -> None:
    """Both followers' heartbeats name this leader. With a `delay`, b answers every round that late."""
    answers: list[tuple[int, ReadRoundReply]] = []
    for _ in range(beats * 10):
        reads.retry(bench.now)
        for peer, question in reads.begin(bench.now):
            if peer == "b" and delay and isinstance(question, ReadRound):
                answers.append(
                    (
                        bench.now + delay,
                        ReadRoundReply(question.round, [(*share, 0) for share in question.groups]),
                    )
                )
        while answers and answers[0][0] <= bench.now:
            if reads.on_reply("b", answers.pop(0)[1], bench.now):
                bench.node.link_moved("b", bench.now)
        for peer in ("b", "c"):
            bench.group.beat(peer, GroupStatus(0, bench.group.term, "a", 0, 2), bench.now)
        bench.pass_time(10_000)


def test_rule_35_a_leader_whose_read_rounds_are_not_answered_steps_down() -> None:
    """Heartbeats arrive, read rounds hang, and there are no appends. Otherwise the reads would wait
    forever."""
    bench, reads = leader()
    followed_for(bench, reads, 50)
    assert bench.group.leadership is not None, "nobody waits for anything"
    reads.ask(0, "r", 0)
    followed_for(bench, reads, 4)
    assert bench.group.leadership is not None
    followed_for(bench, reads, 4)
    assert bench.group.leadership is None
    stood = bench.group.term
    bench.pass_time(bench.node.config.suspicion_us)
    assert (bench.group.role, bench.group.term) == (Role.FOLLOWER, stood), "the others stand first"


def test_rule_35_occasionally_answered_reads_do_not_depose_the_leader() -> None:
    bench, reads = leader()
    for number in range(1, 11):
        reads.ask(0, number, 0)
        followed_for(bench, reads, 4)
        assert reads.on_reply("b", ReadRoundReply(max(reads._rounds), [(0, 1, 0)]), bench.now)
        assert [r.context for r in reads.take_results()] == [number]
    followed_for(bench, reads, 50)
    assert bench.group.leadership is not None


def test_rule_35_a_read_delayed_by_a_local_pause_does_not_depose_the_leader() -> None:
    bench, reads = leader()
    reads.ask(0, "r", 0)
    followed_for(bench, reads, 1)
    bench.now += 5_000_000
    bench.group.discount_pause(5_000_000, bench.now)
    bench.pass_time(0)
    assert bench.group.leadership is not None


def test_replies_that_arrive_after_the_first_timeout_still_count() -> None:
    """With a fixed timeout, every attempt would expire before its replies arrived."""
    bench, reads = leader()
    for number in range(10):
        reads.ask(0, number, 0)
        followed_for(bench, reads, 8, delay=150_000)
        assert [r.context for r in reads.take_results()] == [number]
    assert bench.group.leadership is not None


def test_a_reply_also_confirms_earlier_rounds() -> None:
    bench, reads = leader()
    for context in ("lost", "answered"):
        reads.ask(0, context, 0)
        list(reads.begin(0))
    reads.on_reply("b", answer(2), 0)
    assert [r.context for r in reads.take_results()] == ["lost", "answered"]
    leadership = bench.group.leadership
    assert leadership is not None
    # No round is outstanding. A leftover first round would depose the leader (seed 509494).
    assert leadership.read_round_sent(7) == 7


def test_a_round_with_late_replies_does_not_block_others() -> None:
    _, reads = leader()
    for moment in (0, 110_000, 210_000):
        reads.retry(moment)
        reads.ask(0, moment, 0)
        list(reads.begin(moment))
    reads.ask(0, "new", 0)
    assert list(reads.begin(320_000))


def test_rounds_are_few_and_shared() -> None:
    _, reads = leader()
    for n in range(10):
        reads.ask(0, n, 0)
        list(reads.begin(0))
    reads.on_reply("b", answer(1), 0)
    reads.on_reply("b", answer(2), 0)
    list(reads.begin(0))
    reads.on_reply("c", answer(3), 0)
    assert [r.context for r in reads.take_results()] == list(range(10))


def test_a_single_voter_confirms_itself() -> None:
    bench = Bench(voters=("a",))
    bench.pass_time(1_000_000)
    bench.sync()
    bench.sync()
    reads = ReadRounds({0: bench.group}, retry_us=100_000, incarnation=1)
    reads.ask(0, "r", 0)
    assert list(reads.begin(0)) == []
    assert reads.take_results() == [ReadResult("r", 0, 2, True)]


# -- thrifty rounds


def round_at(reads: ReadRounds, now: int) -> tuple[list[str], int]:
    """Start a round for a new read. Returns the peers that it asks, and its number."""
    reads.ask(0, now, 0)
    questions = reads.begin(now)
    return [peer for peer, _ in questions], questions[0][1].round - START  # type: ignore[union-attr]


def after_a_reply_of(peer: str) -> ReadRounds:
    _, reads = leader()
    assert round_at(reads, 0) == (["b", "c"], 1)
    reads.on_reply(peer, answer(1), 100)
    reads.take_results()
    return reads


def test_a_round_that_follows_closely_asks_only_the_peer_that_replied() -> None:
    reads = after_a_reply_of("c")
    assert round_at(reads, 200) == (["c"], 2)
    assert reads.take_results() == []
    reads.on_reply("c", answer(2), 300)
    assert [result.ok for result in reads.take_results()] == [True]
    assert round_at(reads, 200 + THRIFTY_US) == (["b", "c"], 3)


def test_a_silent_peer_delays_a_thrifty_round_only_briefly() -> None:
    reads = after_a_reply_of("c")
    round_at(reads, 200)
    assert reads.next_deadline(100_000) == 200 + THRIFTY_US
    assert reads.retry(200 + THRIFTY_US)
    assert [peer for peer, _ in reads.begin(200 + THRIFTY_US)] == ["b", "c"]
    assert reads.next_deadline(100_000) == 100_000
    reads.on_reply("b", answer(3), 300 + THRIFTY_US)
    assert [result.context for result in reads.take_results()] == [200]
    assert round_at(reads, 400 + THRIFTY_US) == (["b"], 4)


def test_some_rounds_ask_all_voters_to_find_a_faster_peer() -> None:
    reads = after_a_reply_of("c")
    for now in range(200, 200 + ASK_ALL_EVERY):
        peers, number = round_at(reads, now)
        reads.on_reply(peers[0], answer(number), now)
    assert round_at(reads, 1000)[0] == ["b"]
