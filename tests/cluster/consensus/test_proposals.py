"""Appends that are proposed together form one entry, with one index, one message and one size."""

from random import Random

from allsource.cluster.consensus.environment import ConsensusConfig
from allsource.cluster.consensus.messages import Append
from allsource.cluster.consensus.multiraft import MultiRaft
from allsource.storage.model.entry import Append as StoredAppend
from allsource.storage.model.entry import Mark, NewAppend, Place, decode_entry
from tests.cluster.consensus.bench import Bench, core_of
from tests.simulation.disk import SimDisk
from tests.storage.logs import part


def leader(**knobs: int) -> Bench:
    bench = Bench(config=ConsensusConfig(**knobs))
    bench.elect()
    bench.accept("b")
    bench.sent()
    return bench


def test_an_entry_holds_its_appends_in_order_each_with_its_own_position() -> None:
    bench = leader()
    marks = NewAppend(StoredAppend((), (Mark("m", 3, 1),)), ())
    entry = bench.group.propose([part("s", 1, 2), marks, part("t", 1)], 7)
    assert entry.appends == (part("s", 1, 2).append, marks.append, part("t", 1).append)
    assert [entry.stored(ordinal).first_position for ordinal in range(3)] == [1, 3, 3]
    assert entry.next_position == bench.group.log.next_position == 4
    write = bench.write()
    assert write is not None
    assert [decode_entry(one.record) for one in write.entries] == [entry]


def test_a_leader_keeps_an_entry_in_memory_until_the_slowest_follower_has_it() -> None:
    bench = leader()

    def propose_and_see_kept() -> list[int]:
        log = bench.group.log
        bench.group.propose([part("s", log.next_position, data=Random(1).randbytes(3000))], 7)
        bench.write()
        return [index for index in range(3, log.last_index + 1) if log.in_memory(index)]

    assert [propose_and_see_kept() for _ in range(2)] == [[3], [3, 4]]
    bench.accept("b")
    assert propose_and_see_kept() == [3, 4, 5]
    bench.accept("c", 3)
    assert propose_and_see_kept() == [4, 5, 6]
    bench.accept("c")
    bench.accept("b")
    assert propose_and_see_kept() == [7]


def test_marks_alone_take_no_position() -> None:
    bench = leader()
    before = bench.group.log.next_position
    entry = bench.group.propose([NewAppend(StoredAppend((), (Mark("m", 3, 1),)), ())], 7)
    assert entry.first_position == entry.next_position == before
    assert bench.group.propose([part("s", 1)], 7).first_position == before


def test_timestamps_never_decrease_when_the_leaders_clock_goes_back() -> None:
    """Reads by time use binary search."""
    bench = leader()
    times = [
        bench.group.propose([part("s", n)], time).timestamp_us for n, time in enumerate((70, 50, 90), 1)
    ]
    assert times == [70, 70, 90]


def test_the_next_index_is_that_of_the_next_entry() -> None:
    core = alone()
    for number in range(1, 4):
        place = Place(core.next_index(0), 1)
        entry = core.propose(0, [part("s", 2 * number - 1), part("s", 2 * number)], 0)
        assert place.index == entry.index
        assert entry.stored(place.ordinal).parts[0].first_version == 2 * number


def alone() -> MultiRaft:
    """The leader and only replica of one partition."""
    disk = SimDisk([0])
    core = core_of(disk, ["a"])
    core.tick(0)  # no time passes: there is no other voter to wait for
    while (ready := core.ready()) is not None:
        disk.write(ready.writes)
        core.persisted(ready.number, 0)
    return core


def test_the_only_voter_leads_at_once() -> None:
    assert alone().can_propose(0)


def test_an_entry_is_never_split_and_an_oversized_one_is_sent_alone() -> None:
    bench = leader(append_bytes_max=1000)
    small = bench.group.propose([part("s", 1)], 0)
    large = bench.group.propose([part(f"s{n}", 1, data=bytes(100)) for n in range(20)], 0)
    last = bench.group.propose([part("s", 2)], 0)
    assert len(large.record) > 2000
    to_b = [m.entries for peer, m in bench.sent() if peer == "b" and isinstance(m, Append)]
    assert to_b == [[small], [large], [last]]


def test_all_bytes_of_an_entry_are_uncommitted_until_it_is_committed() -> None:
    bench = leader(uncommitted_bytes_max=2000)
    entry = bench.group.propose([part(f"s{n}", 1, data=bytes(100)) for n in range(20)], 0)
    assert bench.group.leadership is not None
    assert bench.group.leadership.uncommitted_bytes == len(entry.record) > 2000
    assert not bench.group.can_propose()
    bench.sync()
    bench.accept("b")
    assert bench.group.can_propose()
    assert bench.group.leadership.uncommitted_bytes == 0
