"""Reads by position, prefix, type and time, against a plain filter over the same events."""

from __future__ import annotations

import random
from itertools import product
from typing import Any

import pytest

from allsource.cluster.protocol.requests import of_types
from allsource.config.schema import Limits
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.entry import Entry
from allsource.storage.model.events import Event
from allsource.storage.model.log import PartitionWrite
from allsource.storage.model.reads.pages import ReadTag
from allsource.storage.reading import runs as runs_module
from allsource.storage.reading.entries import RecentEntries
from allsource.storage.reading.reader import LogReader
from tests.node.requests.read_path import Log
from tests.storage.logs import LogModel

TYPES = ("Opened", "Paid", "Closed")
STREAMS = ("a-1", "a-2", "b-1", "{t}a-3")


class Steps(Log):
    """Several entries share a time."""

    def time_us(self, index: int) -> int:
        return 1000 + index // 3 * 10


def random_log(seed: int) -> Steps:
    chance = random.Random(seed)
    log = Steps()
    for _ in range(60):
        streams = chance.sample(STREAMS, chance.randint(0, 3))
        appends = [
            log.made(
                (stream, chance.choice((1, 1, 2, 9))), type=chance.sample(TYPES, chance.choice((1, 2)))
            )
            for stream in streams
        ]
        log.write(*appends)
    return log


def is_wanted(event: Event, asked: dict[str, Any]) -> bool:
    return (
        event.stream.startswith(asked.get("prefix", ""))
        and event.type in (asked.get("types") or TYPES)
        and event.type not in asked.get("not_types", ())
        and event.timestamp_us >= asked.get("since_us", 0)
        and (not asked.get("until_us") or event.timestamp_us <= asked["until_us"])
    )


def read_on(log: Log, bound: int, asked: dict[str, Any], start: int = 0) -> list[Event]:
    """Read all pages, and check that each one advances the position."""
    found: list[Event] = []
    forward = asked.get("forward", True)
    while True:
        page = log.partition(bound, from_position=start, **asked)
        found += of_types(page.events(), asked.get("types", ()), asked.get("not_types", ()))
        if not 1 <= page.next_from <= page.last_position:
            assert page.next_from == (page.last_position + 1 if forward else 0)
            return found
        assert not start or (page.next_from > start if forward else page.next_from < start)
        start = page.next_from


@pytest.mark.parametrize("seed", range(8))
def test_every_filter_shows_what_a_plain_one_would(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    log, chance = random_log(seed), random.Random(seed)
    monkeypatch.setattr(runs_module, "WORK_BYTES_MAX", chance.choice((4, 20_000, 1 << 24)))
    for _ in range(60):
        asked: dict[str, Any] = {"forward": chance.random() < 0.5, "limit": chance.choice((1, 3, 1000))}
        for name, values in (
            ("prefix", ("a", "a-1", "{t}", "none")),
            ("types", (("Paid",), ("Paid", "Closed"), ("Other",))),
            ("not_types", (("Paid",), TYPES)),
            ("since_us", (1, 1050, 1055, 1200, 9999)),
            ("until_us", (1, 1050, 1055, 1200, 9999)),
        ):
            if chance.random() < 0.3:
                asked[name] = chance.choice(values)
        bound = chance.choice((0, 7, 31, 60))
        last = log.partition(bound).last_position
        start = chance.choice((0, chance.randint(1, len(log.events) + 5)))
        expected = [event for event in log.events[:last] if is_wanted(event, asked)]
        if asked["forward"]:
            expected = [event for event in expected if event.position >= start]
        else:
            expected = [event for event in reversed(expected) if event.position <= (start or last)]
        assert read_on(log, bound, asked, start) == expected, (
            f"seed {seed}, bound {bound}, {start}, {asked}"
        )


@pytest.mark.parametrize("forward", [True, False])
def test_all_times_from_all_positions(forward: bool) -> None:
    log = Steps()
    for number in range(12):
        log.append(*([("a", 1 + number % 2)] if number % 5 else []), type="Paid")
    times = (0, 999, 1000, 1005, 1010, 1020, 1030, 1040, 1041)
    for start in range(1, len(log.events) + 1):
        for since_us, until_us in product(times, times):
            asked = {"since_us": since_us, "until_us": until_us, "forward": forward}
            expected = [event for event in log.events if is_wanted(event, asked)]
            if forward:
                expected = [event for event in expected if event.position >= start]
            else:
                expected = [event for event in reversed(expected) if event.position <= start]
            assert read_on(log, 12, asked, start) == expected, (start, asked)


@pytest.mark.parametrize("asked", [{"prefix": "rare"}, {"types": ("Rare",)}, {"not_types": ("T",)}])
@pytest.mark.parametrize("forward", [True, False])
def test_a_scan_for_rare_events_is_bounded_and_has_a_next_page(
    asked: dict[str, Any], forward: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runs_module, "WORK_BYTES_MAX", 200_000)
    log = Log()
    for number in range(1, 1001):
        rare = number == 500
        log.append(("rare" if rare else f"s-{number}", 1), type="Rare" if rare else "T")
    page = log.partition(1000, forward=forward, **asked)
    assert page.slices == ()
    assert 1 < page.next_from < 1000
    assert [event.position for event in read_on(log, 1000, {**asked, "forward": forward})] == [500]


def test_unwanted_chunks_are_not_touched(monkeypatch: pytest.MonkeyPatch) -> None:
    log = Log()
    log.write(log.made(("a", 3), type="A"), log.made(("b", 1), type="B"), log.made(("c", 3), type="C"))
    touched: list[object] = []
    chunk = Entry.chunk
    monkeypatch.setattr(Entry, "chunk", lambda *asked: touched.append(asked) or chunk(*asked))
    for asked in ({"prefix": "b"}, {"types": ("B",)}, {"not_types": ("A", "C")}):
        touched.clear()
        assert [event.position for event in log.partition(1, **asked).events()] == [4]
        assert len(touched) == 1


def test_a_time_is_found_without_reading_what_lies_before_it(monkeypatch: pytest.MonkeyPatch) -> None:
    log = Log()
    for _ in range(1000):
        log.append(("a", 1))
    fetched: list[int] = []
    at = RecentEntries.at
    monkeypatch.setattr(
        RecentEntries, "at", lambda self, p, some, **how: fetched.extend(some) or at(self, p, some, **how)
    )
    read = log.storage.entries
    monkeypatch.setattr(
        log.storage,
        "entries",
        lambda p, first, last, most: fetched.extend(range(first, last + 1)) or read(p, first, last, most),
    )
    page = log.partition(1000, since_us=900_000, until_us=902_000, limit=10)
    assert [event.position for event in page.events()] == [900, 901, 902]
    assert page.next_from == 1001, "nothing later can be wanted"
    assert len(fetched) < 30
    fetched.clear()
    page = log.partition(1000, since_us=100_000, until_us=102_000, limit=10, forward=False)
    assert [event.position for event in page.events()] == [102, 101, 100]
    assert page.next_from == 0
    assert len(fetched) < 30


@pytest.mark.parametrize("forward", [True, False])
def test_a_stream_as_it_was_at_a_time(forward: bool) -> None:
    log = Log()
    for count in (2, 1, 3):
        log.append(("a", count))
        log.append(("b", 1))
    for until_us, last in ((999, 0), (1000, 2), (2999, 2), (3000, 3), (5000, 6), (9000, 6)):
        page = log.stream(6, stream="a", until_us=until_us, forward=forward)
        expected = list(range(1, last + 1))
        assert [event.version for event in page.events()] == (expected if forward else expected[::-1])
        assert (page.current_version, page.next_from) == (6, 0), "the stream's facts are those of today"
    page = log.stream(6, stream="a", until_us=3000, limit=1, from_version=2, forward=forward)
    assert page.next_from == (3 if forward else 1)


@pytest.mark.parametrize("forward", [True, False])
def test_a_stream_and_a_tag_without_some_types(forward: bool) -> None:
    log = Log()
    for type in ("Opened", "Paid", "Paid", "Closed"):
        log.append(("{t}a", 1), type=type)
    for asked, expected in (
        ({"types": ("Paid",)}, [2, 3]),
        ({"not_types": ("Paid",)}, [1, 4]),
        ({"types": ("Paid", "Closed"), "not_types": ("Paid",)}, [4]),
    ):
        in_order = expected if forward else expected[::-1]
        stream = log.stream(4, stream="{t}a", forward=forward, **asked)
        tag = log.tag(4, tag="t", forward=forward, **asked)
        assert [event.version for event in stream.events()] == in_order
        assert [event.tag_number for event in tag.events()] == in_order


def test_a_forward_page_fetches_few_more_entries_than_it_needs(monkeypatch: pytest.MonkeyPatch) -> None:
    log = Log()
    for _ in range(100):
        log.append(("a", 100), size=200)
    fetched, entries = [], log.storage.entries

    def counted(partition: int, first: int, last: int, bytes_max: int) -> list:
        found = entries(partition, first, last, bytes_max)
        fetched.extend(found)
        return found

    monkeypatch.setattr(log.storage, "entries", counted)
    assert log.partition(log.index, limit=2000).events() == log.events[:2000]
    assert 20 <= len(fetched) <= 22


def test_an_ordered_read_says_how_far_a_page_without_events_has_come(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    log, start, reached = random_log(1), 1, []
    monkeypatch.setattr(runs_module, "WORK_BYTES_MAX", 4)
    while start <= len(log.events):
        page = log.partition(60, from_position=start, prefix="none", ordered=True)
        start = page.next_from
        passed, later = log.events[start - 2], log.events[start - 1 :]
        assert passed.timestamp_us <= page.reached_us
        assert all(page.reached_us <= event.timestamp_us for event in later)
        reached.append(page.reached_us)
    assert len(set(reached)) > 10
    assert log.partition(60, prefix="none").reached_us == 0, "other readers get the page that they know"


@pytest.mark.parametrize("forward", [True, False])
def test_a_filtered_page_fetches_an_uncached_entry_once_for_all_its_parts(forward: bool) -> None:
    log, storage = LogModel(0), MemoryStorage(partition_count=1)
    entry = log.events(*[(f"{{t}}-{number}", 1) for number in range(300)])
    storage.write([PartitionWrite(0, entries=[entry])])
    entries = RecentEntries(storage, 0)
    request = ReadTag("t", limit=1000, forward=forward, not_types=("Other",))
    assert len(LogReader(storage, entries, Limits()).read_tag(request, 0, 1).slices) == 300
    assert entries.fetched_bytes == entry.memory_bytes
