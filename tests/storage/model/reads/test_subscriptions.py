"""What a span must cover, and cursors: a written cursor parses back, and other text is rejected."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from allsource.storage.model.errors import Corrupt, InvalidRequest
from allsource.storage.model.events import Event
from allsource.storage.model.partition import partition_of, partition_of_tag
from allsource.storage.model.reads.subscriptions import (
    EventSource,
    Selection,
    Span,
    read_cursor,
    selection_of,
    write_cursor,
)

ALL = Selection()
PARTITION = EventSource("partition", 3)


def event(position: int, stream: str = "s", type: str = "T", version: int = 1, number: int = 0) -> Event:
    return Event(stream, version, 3, position, 0, bytes(16), type, b"1", b"", 0, number)


def at(*positions: int) -> list[Event]:
    return [event(position) for position in positions]


# -- spans


@pytest.mark.parametrize("span", [Span(5, 8, 9, at(5, 6, 7)), Span(5, 5, 4, []), Span(5, 6, 5, at(5))])
def test_a_span_that_covers_the_request_is_accepted(span: Span) -> None:
    span.check(PARTITION, 5, ALL)


@pytest.mark.parametrize(
    "span",
    [
        Span(6, 8, 9, at(6, 7)),  # a gap before it
        Span(4, 8, 9, at(4, 5, 6, 7)),  # goes back
        Span(5, 4, 9, []),
        Span(5, 8, 9, at(5, 7)),  # a gap in it
        Span(5, 8, 9, at(6, 7)),
        Span(5, 8, 9, at(5, 6)),  # a gap at its end
        Span(5, 8, 9, []),
        Span(5, 7, 9, at(5, 6, 7)),  # more than it declares
        Span(5, 8, 9, at(5, 6, 6, 7)),  # a duplicate
        Span(5, 8, 9, at(5, 7, 6)),
    ],
)
def test_a_span_that_does_not_cover_the_request_is_rejected(span: Span) -> None:
    with pytest.raises(Corrupt, match="partition 3"):
        span.check(PARTITION, 5, ALL)


def test_a_filter_allows_gaps_in_spans_but_not_disorder() -> None:
    paid = Selection(types=("Paid",))
    Span(5, 50, 60, at(7, 20)).check(PARTITION, 5, paid)
    Span(5, 50, 60, []).check(PARTITION, 5, paid)
    for span in (Span(5, 50, 60, at(20, 7)), Span(5, 50, 60, at(50)), Span(5, 50, 60, at(4))):
        with pytest.raises(Corrupt):
            span.check(PARTITION, 5, paid)


def test_streams_and_tags_have_numbers_of_their_own() -> None:
    found = [event(10, version=2, number=7), event(30, version=3, number=8)]
    Span(2, 4, 3, found).check(EventSource("stream", 3, "s"), 2, ALL)
    Span(7, 9, 8, found).check(EventSource("tag", 3, "t"), 7, ALL)


# -- selections


def test_the_sources_of_a_selection() -> None:
    assert selection_of("a", None, None, None, (), ()).sources(32) == [
        EventSource("stream", partition_of("a"), "a")
    ]
    assert selection_of(None, "a", None, None, (), ()).sources(32) == [
        EventSource("tag", partition_of_tag("a"), "a")
    ]
    assert selection_of(None, None, 0, None, (), ()).sources(32) == [EventSource("partition", 0)]
    assert selection_of(None, None, None, "a", (), ()).sources(3) == [
        EventSource("partition", p) for p in range(3)
    ]


def test_which_events_a_selection_matches() -> None:
    wanted = selection_of(None, None, None, "order-", ["Paid", "Sent"], ["Sent"])
    found = [
        wanted.matches(event(1, stream, type))
        for stream, type in (("order-1", "Paid"), ("order-1", "Sent"), ("order-1", "Left"), ("a", "Paid"))
    ]
    assert found == [True, False, False, False]
    assert not wanted.matches_all
    assert selection_of(None, None, 3, None, (), ()).matches_all


# -- cursors

KINDS: list[list[EventSource]] = [
    [EventSource("partition", partition) for partition in range(32)],
    [EventSource("partition", 3)],
    [EventSource("stream", 3, "order-1")],
    [EventSource("tag", 3, "order-1")],
]


@given(st.sampled_from(KINDS), st.lists(st.integers(1, 2**63 - 1), min_size=32, max_size=32))
def test_a_cursor_round_trips(sources: list[EventSource], numbers: list[int]) -> None:
    cursor = dict(zip(sources, numbers, strict=False))
    text = write_cursor(cursor)
    assert text.replace("-", "").replace("_", "").isalnum(), "it can stand in a URL"
    assert read_cursor(text, sources) == cursor


def test_a_cursor_belongs_to_its_subscription() -> None:
    others = [
        [EventSource("partition", partition) for partition in range(16)],
        [EventSource("partition", 4)],
        [EventSource("stream", 3, "order-2")],
    ]
    for sources in KINDS:
        text = write_cursor(dict.fromkeys(sources, 5))
        for other in [*KINDS, *others]:
            if other != sources:
                with pytest.raises(InvalidRequest, match="another subscription"):
                    read_cursor(text, other)


@given(st.one_of(st.text(), st.binary().map(lambda raw: raw.hex())))
def test_other_text_is_not_a_cursor(text: str) -> None:
    for sources in KINDS:
        with pytest.raises(InvalidRequest, match="cursor"):
            read_cursor(text, sources)


@pytest.mark.parametrize("number", [0, -1, 2**63, True, "5", None])
def test_a_cursor_holds_event_numbers(number: Any) -> None:
    with pytest.raises(InvalidRequest, match="not a cursor"):
        read_cursor(write_cursor({PARTITION: number}), [PARTITION])
