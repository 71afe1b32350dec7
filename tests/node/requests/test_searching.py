"""Reads by label in the read engine: bounded work, the committed index, scopes, and the merge's cursor."""

from random import Random
from unittest import mock

import pytest

from allsource.node.requests.read.reads import RESTRICTED_SEARCH_US
from allsource.storage.model.labels import Match
from allsource.storage.model.reads.finding import (
    FindCursor,
    FindEvents,
    Found,
    FoundPage,
    MergedFind,
    Scope,
)
from allsource.storage.reading.searching import LOOKUPS_MAX
from tests.node.requests.read_path import Log
from tests.seeds import draw_seed
from tests.storage.logs import labelled


def log_of(*appends: tuple[str, str], per_entry: int = 100) -> Log:
    """A log with one event for each `(stream, labels)`."""
    log = Log()
    for at in range(0, len(appends), per_entry):
        some = appends[at : at + per_entry]
        log.write(*[labelled(log.made((stream, 1)), *labels.split()) for stream, labels in some])
    return log


def count_lookups(log: Log, monkeypatch: pytest.MonkeyPatch) -> list[object]:
    lookups: list[object] = []
    original = type(log.storage).label_slices

    def counted(*arguments, **options):
        lookups.append(arguments)
        return original(*arguments, **options)

    monkeypatch.setattr(type(log.storage), "label_slices", counted)
    return lookups


def positions(page: FoundPage) -> list[int]:
    return [event.position for event in page.events()]


@pytest.mark.parametrize("forward", [True, False])
@pytest.mark.parametrize("rare", ["a", "z"])
def test_the_rarest_label_sets_the_cost(rare, forward, monkeypatch) -> None:
    log = log_of(*[("s", f"m {rare}" if number % 1000 == 500 else "m") for number in range(1, 5001)])
    lookups = count_lookups(log, monkeypatch)
    for labels in (("m", rare), (rare, "m")):
        lookups.clear()
        page = log.pages.find(FindEvents(0, labels, forward=forward), log.index)
        assert (sorted(positions(page)), page.next_from) == ([500, 1500, 2500, 3500, 4500], 0)
        assert len(lookups) < 10


def test_a_page_does_not_validate_the_labels_again() -> None:
    log, read = log_of(("s", "a")), FindEvents(0, ("a",))
    with mock.patch("allsource.storage.model.labels.check_label") as check:
        page = log.pages.find(read, log.index)
        assert len(Found.of(read, page, page.events()).events) == 1
    check.assert_not_called()


@pytest.mark.parametrize("forward", [True, False])
def test_a_search_without_matches_continues_in_bounded_pages(forward, monkeypatch) -> None:
    log = log_of(
        ("s{t}", "a b"), *[("s{t}", "ab"[number % 2]) for number in range(15_000)], ("s{t}", "a b")
    )
    lookups, read = count_lookups(log, monkeypatch), FindEvents(0, ("a", "b"), forward=forward)
    pages = [log.pages.find(read, log.index)]
    while pages[-1].next_from:
        assert len(lookups) <= LOOKUPS_MAX + 4
        assert pages[-1].next_us == log.events[pages[-1].next_from - 1].timestamp_us
        lookups.clear()
        pages.append(log.pages.find(read._replace(from_number=pages[-1].next_from), log.index))
    assert len(pages) > 2
    assert sorted(position for page in pages for position in positions(page)) == [1, 15_002]
    tagged = log.tag(log.index, tag="t", query=(Match(["a", "b"]),), forward=forward)
    assert (len(tagged.events()), tagged.next_from) == (1, pages[0].next_from)


def test_a_search_sees_only_what_is_committed() -> None:
    log = log_of(*[("s{t}", "a")] * 6, per_entry=2)
    for tag in ("", "t"):
        for options in ({}, {"since_us": 1}, {"forward": False}, {"forward": False, "until_us": 10**9}):
            page = log.pages.find(FindEvents(0, ("a",), tag, **options), 2)
            assert (sorted(positions(page)), page.last_number, page.next_from) == ([1, 2, 3, 4], 4, 0)
        assert positions(log.pages.find(FindEvents(0, ("a",), tag, since_us=2500), 2)) == []
    assert log.entries.get(0, 3) is None


def test_a_page_does_not_depend_on_the_labels_of_hidden_streams() -> None:
    scope = Scope(("x",), ("mine-",), ("t",), ("u-",))
    streams = ["other", "mine-1", "xy", "x", "{tt}", "a{t}", "$group/g", "{u-1}", "other"]
    visible = streams[1::2]
    secret = log_of(*[(stream, "a") for stream in streams], per_entry=1)
    public = log_of(*[(stream, "a" if stream in visible else "b") for stream in streams], per_entry=1)
    for forward in (True, False):
        for start in range(len(streams) + 1):
            for limit in (1, 2, 9):
                read = FindEvents(0, ("a",), "", start, limit, forward, scope=scope)
                one, other = (log.pages.find(read, log.index) for log in (secret, public))
                assert positions(one) == positions(other)
                assert one._replace(slices=()) == other._replace(slices=())
    assert positions(secret.pages.find(read._replace(from_number=0), secret.index)) == [8, 6, 4, 2]


def test_a_long_run_of_hidden_events_does_not_show_in_a_page() -> None:
    log = log_of(("mine", "a"), *[("other", "a")] * 8000, ("mine", "a"))
    read = FindEvents(0, ("a",), local=True, scope=Scope(("mine",), (), (), ()))
    log.core.commit = log.index
    (page,) = log.ask(read, local=True)
    assert (positions(page), page.next_from) == ([1], 2)
    (page,) = log.ask(read._replace(from_number=2), local=True)
    assert (positions(page), page.next_from) == ([8002], 0)
    log.core.now = RESTRICTED_SEARCH_US  # a search of any length must still advance
    (page,) = log.ask(read._replace(from_number=2), local=True)
    assert (positions(page), page.next_from > 2) == ([], True)


@pytest.mark.parametrize("forward", [True, False])
def test_a_cursor_resumes_anywhere_even_among_equal_timestamps(forward) -> None:
    seed = draw_seed()
    random = Random(seed)
    logs = [
        log_of(*[("s", random.choice(["a", "a", "b"])) for _ in range(30)], per_entry=random.randint(1, 9))
        for _ in range(4)
    ]
    wanted = [
        (event.timestamp_us, partition, event.position)
        for partition, log in enumerate(logs)
        for event in log.partition(log.index).events()
        if event.labels == ("a",)
    ]
    seen, cursor = [], None
    while True:
        first = FindEvents(0, ("a",), limit=random.randint(1, 9), forward=forward)
        merge = MergedFind(first, len(logs), random.randint(1, 5), cursor)
        for _ in range(random.randint(1, 3)):
            for read in merge.questions():
                log = logs[read.partition]
                page = log.pages.find(read._replace(partition=0), log.index)._replace(
                    partition=read.partition
                )
                merge.answered(read, Found.of(read, page, page.events()))
            seen += [(event.timestamp_us, event.partition, event.position) for event in merge.take()]
        if merge.cursor is None:
            break
        cursor = FindCursor.parse(str(merge.cursor))
    assert seen == sorted(wanted, reverse=not forward)
