"""`OrderedMerge` over a model of partitions with skewed clocks, slow commits and slow reads."""

import random
from dataclasses import dataclass, field

import pytest

from allsource.storage.model.events import Event
from allsource.storage.model.reads import ordering
from allsource.storage.model.reads.ordering import Fetch, OrderedMerge
from allsource.storage.model.reads.subscriptions import EVENT_BYTES, Delivery, Span, size_of

WANTED, UNWANTED, DELETED = "Wanted", "Unwanted", "Deleted"
Place = tuple[int, int]


def event_at(partition: int, position: int, time_us: int, kind: str = WANTED, size: int = 0) -> Event:
    return Event("s", position, partition, position, time_us, bytes(16), kind, bytes(size), b"", 1)


def places(events: list[Event]) -> list[Place]:
    return [(event.partition, event.position) for event in events]


def log_of(partition: int, *times: int, kind: str = WANTED, size: int = 0) -> list[Event]:
    return [event_at(partition, at, time_us, kind, size) for at, time_us in enumerate(times, 1)]


def span_in(log: list[Event], fetch: Fetch) -> Span:
    """A node's response, which examines `limit` events whether they match or not."""
    seen = log[fetch.first - 1 :][: fetch.limit]
    return Span(
        fetch.first,
        fetch.first + len(seen),
        len(log),
        [event for event in seen if event.type == WANTED],
        sum(event.type == DELETED for event in seen),
        seen[-1].timestamp_us if seen else 0,
    )


def merge_of(count: int, page: int = 4, bytes_max: int = 1 << 30, reads_ahead: bool = True) -> OrderedMerge:
    return OrderedMerge(
        dict.fromkeys(range(count), 1), page=page, bytes_max=bytes_max, reads_ahead=reads_ahead
    )


def run_round(merge: OrderedMerge, logs: list[list[Event]]) -> list[Event]:
    for fetch in merge.begin_round():
        merge.add(fetch.partition, span_in(logs[fetch.partition], fetch))
    return [event for delivery in iter(merge.release, None) for event in delivery.events]


def replay(merge: OrderedMerge, logs: list[list[Event]]) -> list[Event]:
    events = []
    for _ in range(10_000):
        events += run_round(merge, logs)
        if merge.is_complete:
            return events
    raise AssertionError("the merge makes no progress")


@dataclass
class World:
    """Writers that each append an effect of their previous event, and one reader. Each step is one thing
    that happens: an append, a commit, a read being served, or its response arriving."""

    seed: int
    is_finite: bool = False
    causes: dict[Place, Place] = field(default_factory=dict)
    delivered: list[Event] = field(default_factory=list)
    deleted: int = 0

    def __post_init__(self) -> None:
        self.random = rnd = random.Random(self.seed)
        count = rnd.randint(2, 6)
        self.logs: list[list[Event]] = [[] for _ in range(count)]
        self.uncommitted: list[list[Event]] = [[] for _ in range(count)]
        self.skews = [rnd.randint(0, rnd.choice([0, 20, 10**6])) for _ in range(count)]
        self.steps_per_us = rnd.choice([1, 10, 10**6])
        self.kinds = [WANTED] * rnd.choice([1, 8]) + [UNWANTED, DELETED] * rnd.choice([0, 1])
        self.writers: list[Event | None] = [None] * rnd.randint(1, 8)
        self.now = 0
        self.in_flight: dict[tuple[int, bool], Fetch | Span] = {}
        for _ in range(rnd.choice([0, 300])):
            self.write()
        self.stored = [event for log in self.logs for event in log]
        self.merge = merge_of(
            count, rnd.choice([1, 3, 50]), rnd.choice([1, 20_000, 1 << 30]), bool(self.seed % 3)
        )
        self.cursor = dict.fromkeys(range(count), 1)

    def write(self) -> None:
        rnd, self.now = self.random, self.now + 1
        partition = rnd.randrange(len(self.logs))
        log, uncommitted = self.logs[partition], self.uncommitted[partition]
        if uncommitted and rnd.random() < 0.7:
            log.append(uncommitted.pop(0))
            return
        writer = rnd.randrange(len(self.writers))
        cause = self.writers[writer]
        if cause is not None and cause.position > len(self.logs[cause.partition]):
            return  # its writer still waits for the result
        times = [event.timestamp_us for event in (log + uncommitted)[-1:]]
        times += [cause.timestamp_us + 1] if cause else []
        time_us = max([self.now // self.steps_per_us + self.skews[partition], *times])
        position = len(log) + len(uncommitted) + 1
        effect = event_at(partition, position, time_us, rnd.choice(self.kinds), rnd.choice([0, 0, 3000]))
        uncommitted.append(effect)
        self.writers[writer] = effect
        if cause is not None:
            self.causes[partition, position] = cause.partition, cause.position

    def read(self) -> None:
        merge, rnd = self.merge, self.random
        self.in_flight |= {(fetch.partition, False): fetch for fetch in merge.begin_round()}
        if merge.is_idle:
            self.in_flight = {(fetch.partition, True): fetch for fetch in merge.polls()} | self.in_flight
        if self.in_flight:
            partition, is_poll = key = rnd.choice(list(self.in_flight))
            state, log = self.in_flight[key], self.logs[partition]
            if isinstance(state, Fetch):
                replica = log[: max(0, len(log) - rnd.randint(0, 2))] if is_poll else log
                self.in_flight[key] = span_in(replica, state)
            else:
                del self.in_flight[key]
                (merge.add_polled if is_poll else merge.add)(partition, state)
        if rnd.random() < 0.5 and (delivery := merge.release()) is not None:
            self.deliver(delivery)

    def deliver(self, delivery: Delivery) -> None:
        ends_scan = self.is_finite and self.merge.is_complete
        for event in self.merge.without_later(delivery.events) if ends_scan else delivery.events:
            assert self.cursor[event.partition] <= event.position < delivery.ends[event.partition]
            self.cursor[event.partition] = event.position + 1
            self.delivered.append(event)
        self.cursor |= delivery.ends
        self.deleted += delivery.deleted

    def step(self, share_of_writes: float) -> None:
        (self.write if self.random.random() < share_of_writes else self.read)()

    def early_effects(self) -> list[Place]:
        """The delivered events that came before a wanted cause, or before a wanted cause of a cause."""
        seen: set[Place] = set()
        early = []
        for place in places(self.delivered):
            cause = self.causes.get(place)
            while cause is not None and self.logs[cause[0]][cause[1] - 1].type != WANTED:
                cause = self.causes.get(cause)
            if cause is not None and cause not in seen:
                early.append(place)
            seen.add(place)
        return early


def followed(seed: int) -> World:
    """A world whose reader has followed the writers, and caught up after they stopped."""
    world = World(seed)
    for _ in range(600):
        world.step(0.4)
    for _ in range(100_000):
        if all(world.cursor[number] > len(log) for number, log in enumerate(world.logs)):
            return world
        world.read()
    raise AssertionError(f"seed {seed}: the reader does not catch up")


def test_every_event_comes_once_and_after_its_causes() -> None:
    for seed in range(100):
        world = followed(seed)
        stored = [event for log in world.logs for event in log]
        assert world.early_effects() == [], f"seed {seed}"
        assert sorted(places(world.delivered)) == places([each for each in stored if each.type == WANTED])
        assert world.deleted == sum(event.type == DELETED for event in stored), f"seed {seed}"


def test_the_model_catches_a_reader_that_trusts_a_single_round(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ordering, "is_later_round", lambda absent_in, known_in: absent_in >= known_in)
    assert any(followed(seed).early_effects() for seed in range(100))


def test_a_scan_ends_while_writers_go_on_and_has_the_causes_of_all_its_events() -> None:
    for seed in range(100):
        world = World(seed, is_finite=True)
        for _ in range(50_000):
            world.step(0.3)
            if world.merge.is_complete:
                break
        assert world.merge.is_complete, f"seed {seed}"
        assert world.early_effects() == [], f"seed {seed}"
        assert {event for event in world.stored if event.type == WANTED} <= set(world.delivered)


@pytest.mark.parametrize("page", [1, 2, 7, 1000])
def test_a_replay_is_sorted_by_timestamp_partition_and_position_at_any_page_size(page: int) -> None:
    rnd = random.Random(page)
    logs = [log_of(number, *sorted(rnd.choices(range(1, 6), k=rnd.randrange(40)))) for number in range(5)]
    stored = [event for log in logs for event in log]
    assert replay(merge_of(5, page), logs) == sorted(stored, key=lambda event: event.timestamp_us)


def test_full_pages_of_one_timestamp_do_not_stall_the_merge() -> None:
    logs = [log_of(number, *[7] * 20) for number in range(3)]
    assert replay(merge_of(3), logs) == [*logs[0], *logs[1], *logs[2]]


def test_a_live_event_waits_for_a_second_round_which_finds_its_cause() -> None:
    merge, cause, effect = merge_of(2), event_at(0, 1, 10), event_at(1, 1, 11)
    assert run_round(merge, [[], [effect]]) == []
    assert run_round(merge, [[cause], [effect]]) + run_round(merge, [[cause], [effect]]) == [cause, effect]
    assert merge.is_idle
    assert merge.begin_round() == []


def test_a_filtered_page_without_events_lets_older_events_pass() -> None:
    logs = [log_of(0, 5, 500), log_of(1, *range(10, 1000, 10), kind=UNWANTED)]
    assert run_round(merge_of(2), logs) == logs[0][:1]


def test_partitions_that_are_always_busy_do_not_hold_back_an_event_from_the_future() -> None:
    merge, logs = merge_of(3), [log_of(0, 10**12), [], []]
    delivered = []
    for now in range(1, 6):
        for number in (1, 2):
            logs[number].append(event_at(number, now, now))
        delivered += run_round(merge, logs)
    assert logs[0][0] in delivered


def test_deleted_events_are_released_alone_and_before_what_they_may_have_caused() -> None:
    merge, [first, later] = merge_of(2), [event_at(0, 1, 1), event_at(0, 4, 9)]
    merge.begin_round()
    merge.add(0, Span(1, 2, 4, [first]), Span(2, 4, 4, [], 2), Span(4, 5, 4, [later]))
    merge.add(1, Span(1, 3, 2, log_of(1, 5, 20)))
    assert list(iter(merge.release, None)) == [
        Delivery([first], {0: 2}),
        Delivery([], {0: 4}, 2),
        Delivery([event_at(1, 1, 5), later], {0: 5, 1: 2}),
    ]


def test_nothing_is_released_while_a_partition_does_not_respond() -> None:
    merge = merge_of(2)
    first, _ = merge.begin_round()
    merge.add(0, span_in(log_of(0, 1, 2), first))
    assert (merge.release(), merge.begin_round()) == (None, [])


def test_a_subset_of_the_partitions_is_read_from_the_given_positions() -> None:
    logs = [log_of(number, 1, 2, 3) for number in range(4)]
    merge = OrderedMerge({3: 2, 1: 3}, page=10, bytes_max=1 << 20)
    assert places(replay(merge, logs)) == [(3, 2), (1, 3), (3, 3)]
    assert merge.positions == {1: 4, 3: 4}


def test_the_held_events_stay_within_the_limit_when_their_size_jumps() -> None:
    small = log_of(1, *range(100, 400))
    large = [event._replace(data=bytes(5000)) if event.position > 100 else event for event in small]
    logs = [log_of(0, *[1] * 300, *[250] * 2000), large, [each._replace(partition=2) for each in large]]
    merge, delivered = merge_of(3, 1000, 120_000), []
    while not merge.is_complete:
        for fetch in merge.begin_round():
            merge.add(fetch.partition, span_in(logs[fetch.partition], fetch))
        assert merge.held_bytes <= 120_000
        if delivery := merge.release():
            assert size_of(delivery.events) <= 120_000 + EVENT_BYTES
            delivered += delivery.events
    assert len(delivered) == sum(map(len, logs))


def test_events_of_a_few_kilobytes_are_read_about_once() -> None:
    logs = [log_of(number, *range(500), size=2000) for number in range(4)]
    merge, read = merge_of(4, 1000, 2 << 20), 0
    while not merge.is_complete:
        for fetch in merge.begin_round():
            merge.add(fetch.partition, span := span_in(logs[fetch.partition], fetch))
            read += len(span.events)
        merge.release()
    assert read < 1.1 * sum(map(len, logs))


def test_without_reading_ahead_only_a_partition_that_holds_nothing_is_read() -> None:
    logs = [log_of(0, *range(1, 20)), log_of(1, *range(100, 120))]
    merge = merge_of(2, reads_ahead=False)
    assert run_round(merge, logs) == logs[0][:4]
    assert [fetch.partition for fetch in merge.begin_round()] == [0]
