"""Rounds with cursors plan the same as a walk over all streams. An entry's timestamp is its index."""

from random import Random

import pytest

from allsource import InMemoryEventStreamRepository, NewEvent
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.cleanup import retention_cache, retention_cursor, retention_plan
from allsource.storage.model.cleanup.retention_plan import GroupPosition, RetentionPlanner
from allsource.storage.model.cleanup.retention_sizes import PrefixSize
from allsource.storage.model.deletion.deletions import expiry
from allsource.storage.model.deletion.retention import RetentionPolicy, policy_for
from allsource.storage.model.errors import DiskFull
from allsource.storage.model.recovery.forced import RESTORED
from tests.seeds import draw_seed
from tests.storage.contract import PARTITIONS, P
from tests.storage.scavenge_contract import ALWAYS, TAG, A, Writer

NAMES = [f"{prefix}{{{TAG}}}{number}" for prefix in ("s", "sub") for number in range(12)]
LIMITS = [
    {"max_age": "0.04ms"},
    {"max_count": 2},
    {"max_count": 10},
    {"max_bytes": 6000},
    {"max_age": "0.08ms", "max_count": 10, "max_bytes": 20_000},
]


@pytest.fixture(autouse=True)
def every_value_is_stored(monkeypatch):
    monkeypatch.setattr(retention_cache, "SAVE_AFTER", 1)


def new_writer(seed=0):
    return Writer(MemoryStorage(cluster_id="c", node_id="n1", partition_count=PARTITIONS), seed)


class ComparedPlanner(RetentionPlanner):
    """Also examines every stream, and keeps the results in `walked`."""

    def _plan_partition(self, start, bound, limits, **options):
        policy = self.policies[start.policy]
        for name, head in self._store.streams(P):
            if policy_for(self.policies, name) is policy:
                stream = retention_plan._LiveVersions(self._store, P, name, head, bound)
                self.walked.append(stream.expired(policy.prefix, limits))
        return super()._plan_partition(start, bound, limits, **options)


def size_of(storage, policies, policy, bound):
    size = PrefixSize(storage, policies, policy)
    list(size.measure({P: bound}))
    return max(size.total, policy.size)  # below the limit, it is only a bound


def write_some(writer, random):
    for _ in range(random.choice((0, 1, 1, 2, 5))):
        writer.act()
        writer.write(writer.request(random.choice(NAMES), random.choice((1, 1, 3, 11))))


@pytest.mark.long
@pytest.mark.parametrize("pending_max", [0, 2, 1000])
@pytest.mark.parametrize("limits", LIMITS, ids=lambda limits: "-".join(map(str, limits.values())))
def test_rounds_plan_what_a_walk_over_all_streams_does(monkeypatch, limits, pending_max):
    seed = draw_seed()
    writer, random = new_writer(seed), Random(seed)

    def at_random(self, count):
        yield
        return random.random() < 0.8

    monkeypatch.setattr(retention_plan._Search, "has_more_streams_than", at_random)
    monkeypatch.setattr(retention_plan, "_PAGE_BYTES", 2000)
    monkeypatch.setattr(retention_plan, "PAUSE_MIN_US", 15)
    monkeypatch.setattr(retention_cursor, "PENDING_MAX", pending_max)
    storage, outer = writer.storage, RetentionPolicy("s", **limits)
    planner, bound, planned = ComparedPlanner(storage, (outer,)), 0, 0
    for _ in range(60):
        write_some(writer, random)
        bound = max(bound, writer.last - random.choice((0, 0, 3)))
        if random.random() < 0.1:
            writer.scavenge(random.choice((0, ALWAYS)))
            bound = writer.last
        if random.random() < 0.2:  # a restart, perhaps with other policies
            nested = (outer, RetentionPolicy("sub", **random.choice(LIMITS)))
            policies = random.choice((planner.policies, (outer,), nested))
            planner = ComparedPlanner(storage, policies, saves=random.random() < 0.7)
        position = random.randint(0, storage.load(P).next_position)
        groups = random.choice(([], [GroupPosition("g", position, parked={A: [3]})]))
        now_us = max(0, writer.last + random.choice((0, 0, 0, 0, -30, 10, -writer.last)))
        planner.walked = []
        steps = planner.round(now_us, {P: bound}, groups={P: groups}, exact=random.random() < 0.2)
        if random.random() < 0.1:  # an abandoned round
            list(zip(range(random.randrange(8)), steps, strict=False))
            continue
        found = sorted(filter(None, steps))
        assert found == sorted(filter(None, planner.walked))
        planned += len(found)
        if outer.size and random.random() < 0.2:
            cached = size_of(storage, planner.policies, outer, bound)
            with monkeypatch.context() as patch:
                patch.setattr(storage, "get_meta", lambda key: None)
                assert cached == size_of(storage, planner.policies, outer, bound)
        for expired in found:
            if expired.events and random.random() < 0.8:  # the others fail
                writer.remove(expiry(expired.stream, expired.before))
    assert planned


def expired_events(writer, max_count=2):
    planner = RetentionPlanner(writer.storage, (RetentionPolicy("", max_count=max_count),))
    return sum(each.events for each in planner.round(1, {P: writer.last}) if each)


@pytest.mark.parametrize("change", ["restored", "other term", "shorter", "damaged"])
def test_the_cursor_of_another_log_is_ignored(monkeypatch, change):
    old, new, meta = new_writer(), new_writer(), {}
    monkeypatch.setattr(old.storage, "stage_meta", meta.update)
    old.write(old.request(A))
    old.write()
    assert expired_events(old) == 0
    (key,) = meta
    new.storage.put_meta(meta | {"restored": {RESTORED: b"1"}, "damaged": {key: b"?"}}.get(change, {}))
    new.term += change == "other term"
    new.write(new.request(A, 5))
    if change != "shorter":
        new.write()
    assert expired_events(new) == 3


def test_a_lower_limit_applies_to_streams_that_the_cursor_has_passed():
    writer = new_writer()
    writer.write(writer.request(A, 5))
    assert [expired_events(writer, max_count) for max_count in (5, 2)] == [0, 3]


def test_a_round_continues_if_its_cursor_cannot_be_stored(monkeypatch):
    def refuse(values):
        raise DiskFull("no space")

    writer = new_writer()
    writer.write(writer.request(A, 5))
    monkeypatch.setattr(writer.storage, "stage_meta", refuse)
    assert expired_events(writer) == 3


def count_read_entries(monkeypatch, storage):
    """A list that receives the length of each page that is read from the log."""
    lengths, entries = [], storage.entries

    def counted(*arguments):
        page = entries(*arguments)
        lengths.append(len(page))
        return page

    monkeypatch.setattr(storage, "entries", counted)
    return lengths


async def filled(repository, streams, size):
    """Appends an incompressible event to each stream. Returns the storage and its bounds."""
    for stream in streams:
        await repository.append(stream, NewEvent("E", Random(0).randbytes(size), encoding=1))
    storage = repository._engine._storage
    return storage, {p: storage.load(p).last_index for p in range(storage.partition_count)}


async def test_the_size_of_a_single_stream_at_its_limit_outlasts_a_restart(monkeypatch):
    async with InMemoryEventStreamRepository() as repository:
        storage, bounds = await filled(repository, ["log"] * 1800, 520)
        policies = (RetentionPolicy("log", max_bytes=1 << 20),)
        assert not any(RetentionPlanner(storage, policies).round(1, bounds))
        lengths = count_read_entries(monkeypatch, storage)
        assert not any(RetentionPlanner(storage, policies).round(1, bounds))
        assert sum(lengths) <= len(bounds)  # one entry identifies each log


async def test_a_round_lists_the_heads_instead_of_reading_large_events(monkeypatch):
    async with InMemoryEventStreamRepository() as repository:
        names = [f"scan-{{a}}{number}" for number in range(60)]
        storage, bounds = await filled(repository, names, 10)
        planner = RetentionPlanner(storage, (RetentionPolicy("scan-", max_count=1),))
        assert not any(planner.round(1, bounds))
        _, bounds = await filled(repository, names[:40], 50_000)
        lengths = count_read_entries(monkeypatch, storage)
        assert sum(each.events for each in planner.round(1, bounds) if each) == 40
        assert sum(lengths) < 10
