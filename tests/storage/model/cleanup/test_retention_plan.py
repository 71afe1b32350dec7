"""The planner, over a store in memory. An entry's timestamp is its index."""

from random import Random

import pytest

from allsource.storage.memory import MemoryStorage
from allsource.storage.model.cleanup.retention_plan import PAUSE_MIN_US, GroupPosition, RetentionPlanner
from allsource.storage.model.cleanup.retention_sizes import PrefixSize
from allsource.storage.model.deletion.deletions import deletion, erasure, expiry, truncation
from allsource.storage.model.deletion.retention import RetentionPolicy
from allsource.storage.model.deletion.views import state_at
from allsource.storage.model.stream_names.groups import scope_of
from tests.storage.contract import PARTITIONS, P
from tests.storage.scavenge_contract import ALWAYS, STREAMS, A, B, Writer

AGE_US = 1000


@pytest.fixture
def storage():
    return MemoryStorage(cluster_id="c", node_id="n1", partition_count=PARTITIONS)


@pytest.fixture
def writer(storage):
    return Writer(storage)


def planner_of(writer, prefix="", **limits):
    return RetentionPlanner(writer.storage, (RetentionPolicy(prefix, **limits),))


def plan(writer, planner, now_us=None, bound=None, groups=(), exact=False):
    steps = planner.round(now_us or writer.last, {P: bound or writer.last}, groups={P: groups}, exact=exact)
    return [one for one in steps if one]


def apply(writer, planner, **options):
    found = plan(writer, planner, **options)
    for one in found:
        if one.events:
            writer.remove(expiry(one.stream, one.before))
    return found


def first_version(writer, stream):
    return state_at(writer.storage, P, stream)[0].first_version


def append(writer, stream, times, count=1):
    for _ in range(times):
        writer.write(writer.request(stream, count))


def test_max_age_deletes_what_is_old_enough_and_only_once(writer):
    append(writer, A, 10, count=2)
    planner = planner_of(writer, max_age="1ms")
    assert not plan(writer, planner, now_us=AGE_US, exact=True)
    assert [one.before for one in apply(writer, planner, now_us=AGE_US + 4, exact=True)] == [9]
    assert not plan(writer, planner, now_us=AGE_US + 4, exact=True)
    assert [one.events for one in apply(writer, planner, now_us=AGE_US + 10)] == [12]
    assert not plan(writer, planner, now_us=9 * AGE_US, exact=True)
    append(writer, A, 1)
    assert [one.before for one in plan(writer, planner, now_us=9 * AGE_US)] == [22]


@pytest.mark.parametrize("limits", [{"max_count": 200}, {"max_age": "0.2ms"}, {"max_bytes": 90_000}])
def test_a_busy_stream_gets_few_records(writer, limits):
    planner, records = planner_of(writer, **limits), 0
    for _ in range(600):
        append(writer, A, 1)
        records += len(apply(writer, planner))
    assert 0 < records <= 30
    assert len(writer.data) < 400


def test_a_small_excess_goes_when_the_writers_pause(writer):
    append(writer, A, 1, count=101)
    planner = planner_of(writer, max_count=100)
    assert not plan(writer, planner)
    assert [one.before for one in plan(writer, planner, now_us=PAUSE_MIN_US + 1)] == [2]


def test_uncommitted_events_do_not_displace_committed_ones(writer):
    append(writer, A, 10)
    assert [one.before for one in plan(writer, planner_of(writer, max_count=3), bound=5)] == [3]
    assert [one.before for one in plan(writer, planner_of(writer, max_age="1ms"), 10**6, bound=5)] == [6]


def test_policies_without_streams_are_searched_in_steps(writer):
    policies = tuple(RetentionPolicy(f"unused-{number}", max_count=1) for number in range(20))
    assert list(RetentionPlanner(writer.storage, policies).round(1, {P: 0})) == [None] * len(policies)


def test_only_the_longest_prefix_applies(writer):
    append(writer, A, 5)
    append(writer, STREAMS[3], 5)
    planner = RetentionPlanner(
        writer.storage, (RetentionPolicy("", max_count=1), RetentionPolicy("s", max_count=4))
    )
    assert {one.stream: one.events for one in apply(writer, planner)} == {A: 1, STREAMS[3]: 4}
    assert not plan(writer, planner, exact=True), "the two deletion records are exempt"


def test_the_slowest_group_that_follows_a_stream_holds_it_back(writer):
    writer.write(writer.request(B, 2), writer.request(A, 4))
    append(writer, A, 6)
    groups = [
        GroupPosition("fast", 9),
        GroupPosition("slow", 4, scope_of("s")),
        GroupPosition("other", 0, scope_of("x")),
    ]
    planner = planner_of(writer, max_count=2)
    (found,) = apply(writer, planner, groups=groups)
    assert (found.before, found.events, found.held, found.held_by) == (3, 2, 6, "slow")
    (found,) = plan(writer, planner, groups=groups)
    assert (found.events, found.held) == (0, 6)
    (found,) = plan(writer, planner_of(writer, max_count=2, wait_for_groups=False), groups=groups)
    assert (found.before, found.held_by) == (9, "")


def measured(writer, policy):
    size = PrefixSize(writer.storage, (policy,), policy)
    list(size.measure({P: writer.last}))
    return size.total


def test_max_bytes_cuts_inside_an_append(writer):
    append(writer, A, 1, count=20)
    limit = measured(writer, RetentionPolicy("", max_bytes=1)) // 4 + 1
    assert [one.before for one in plan(writer, planner_of(writer, max_bytes=limit))] == [16]


@pytest.mark.parametrize("command", [truncation(A, 16), erasure(A, range(1, 16))])
def test_scavenging_does_not_change_the_size_of_what_is_left(writer, command):
    append(writer, A, 1, count=20)
    writer.remove(command)
    before = measured(writer, RetentionPolicy("", max_bytes=1))
    writer.scavenge(0)
    assert measured(writer, RetentionPolicy("", max_bytes=1)) == before


@pytest.mark.parametrize("command", [deletion(B), erasure(B)])
def test_removed_events_do_not_count_towards_max_bytes(writer, command):
    append(writer, A, 20)
    planner = planner_of(writer, max_bytes=measured(writer, RetentionPolicy("", max_bytes=1)))
    append(writer, B, 20)
    assert plan(writer, planner, exact=True)
    writer.remove(command)
    assert not plan(writer, planner, exact=True)


def test_later_rounds_do_not_read_the_log_again(writer, monkeypatch):
    append(writer, A, 50)
    planner = planner_of(writer, max_age="1d", max_count=99, max_bytes="1GB")
    plan(writer, planner)
    for name in ("entries", "entries_at"):
        monkeypatch.setattr(writer.storage, name, None)
    assert not plan(writer, planner)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(8))
def test_rounds_agree_with_a_model_amid_deletions_and_scavenging(storage, seed):
    writer, random = Writer(storage, seed), Random(seed)
    planner = planner_of(writer, max_age="0.04ms", max_count=6)
    by_size = planner_of(writer, max_bytes=4000)
    for _ in range(25):
        for _ in range(8):
            writer.act()
        writer.scavenge(random.choice((0, ALWAYS)))
        now_us, position = writer.last, random.randint(0, storage.load(P).next_position)
        kept = {
            key
            for key, event in writer.data.items()
            if event.position > position
            or (event.timestamp_us > now_us - 40 and event.version > storage.head(P, key[0]).version - 6)
        }
        apply(writer, planner, groups=[GroupPosition("g", position)], exact=True)
        assert set(writer.data) == kept
        before = dict(writer.data)
        apply(writer, by_size, exact=True)
        newest_gone = max((e.position for key, e in before.items() if key not in writer.data), default=0)
        assert all(event.position > newest_gone for event in writer.data.values())
        assert measured(writer, by_size.policies[0]) <= 4000
        assert not newest_gone or measured(writer, by_size.policies[0]) > 2000
