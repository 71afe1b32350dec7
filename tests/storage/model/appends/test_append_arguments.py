"""Labels, conditions, checks and timers on their way from a caller's arguments into a request."""

import copy
import pickle
from datetime import UTC, datetime, timedelta

import pytest

from allsource import Condition, InvalidRequest, Match, NewEvent, StreamAppend, Timer, TooLarge
from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.labels import LABELS_MAX
from allsource.storage.model.queries import append_request

EVENT = NewEvent.json("Placed", {})


def request_of(*appends, fail_if=None) -> AppendRequest:
    return append_request("parts", appends, fail_if=fail_if, compress=False)


def test_a_stream_append_is_three_fields_and_its_copies_keep_the_rest() -> None:
    append = StreamAppend("a", EVENT, 3, labels=iter(["x"]), cancel_timers=["t"])
    assert tuple(append) == ("a", EVENT, 3)
    for other in (
        append,
        copy.copy(append),
        pickle.loads(pickle.dumps(append)),
        append._replace(stream="b"),
        append.__replace__(stream="b"),  # `copy.replace`
    ):
        assert (list(other.labels), list(other.cancel_timers)) == (["x"], ["t"])


def test_the_repr_of_a_stream_append_has_its_options() -> None:
    plain = "StreamAppend(stream='a', events=[], expected_version=3)"
    assert repr(StreamAppend("a", [], 3)) == plain
    assert repr(StreamAppend("a", [], 3, labels=["x"])) == f"{plain[:-1]}, labels=['x'])"


def test_a_plain_append_uses_no_optional_field() -> None:
    request = request_of(StreamAppend("a", EVENT, labels=[]))
    assert request == AppendRequest(request.parts)


def test_labels_stay_with_their_parts_when_a_stream_is_only_checked() -> None:
    other = NewEvent.json("Paid", {})
    request = request_of(
        ("a{t}", EVENT, "any"), ("b{t}", [], 3), StreamAppend("c{t}", other, labels=["y", "x", "y"])
    )
    assert [part.stream for part in request.parts] == ["a{t}", "c{t}"]
    assert (request.labels, request.checks) == (((), ("y", "x")), (("b{t}", 3),))


def test_an_append_of_timers_alone_may_have_labels() -> None:
    timer = Timer("due", timedelta(seconds=1), EVENT)
    alone = request_of(StreamAppend("a", [], timers=[timer], labels=["x"]))
    beside_an_event = request_of(StreamAppend("a", NewEvent.json("Paid"), timers=[timer], labels=["x"]))
    assert (
        alone.timers == beside_an_event.timers != request_of(StreamAppend("a", [], timers=[timer])).timers
    )
    assert request_of(StreamAppend("a", [], cancel_timers=["due"], labels=["x"])).cancelled_timers


def test_a_timer_is_due_at_a_time_or_after_a_delay() -> None:
    at = Timer("at", datetime(1970, 1, 1, 0, 0, 2, tzinfo=UTC), EVENT)
    after = Timer("after", timedelta(seconds=1), NewEvent.json("Late", {}))
    request = request_of(StreamAppend("a", [], timers=[at, after]))
    assert [(timer.due_us, timer.is_delay) for timer in request.timers] == [
        (2_000_000, False),
        (1_000_000, True),
    ]


@pytest.mark.parametrize(
    "append",
    [
        StreamAppend("a", []),
        StreamAppend("a", [], 3),
        StreamAppend("a", [], 3, labels=["x"]),
        StreamAppend("a", EVENT, labels="customer:7"),
        StreamAppend("a", EVENT, labels={"customer": "7"}),
        StreamAppend("a", EVENT, labels=[7]),
        StreamAppend("a", EVENT, labels=[""]),
        StreamAppend("a", EVENT, cancel_timers="payment"),
        StreamAppend("a", EVENT, timers=[("t", 5, EVENT)]),
        StreamAppend("a", EVENT, timers=[Timer("t", 5, EVENT)]),
        StreamAppend("a", EVENT, timers=[Timer("t", datetime(2030, 1, 1), EVENT)]),
    ],
)
def test_bad_arguments_are_rejected(append) -> None:
    with pytest.raises(InvalidRequest):
        request_of(append)


def test_a_query_is_validated_when_it_is_built() -> None:
    assert Condition(Match(["x"]), after=None) == (((("x",), ()),), 0)
    with pytest.raises(TooLarge):
        Match([str(number) for number in range(LABELS_MAX + 1)])
    for build in (
        lambda: Match(types="Placed"),
        lambda: Match(types=[]),
        lambda: Match(set(), ["Placed"]),
        lambda: Condition(["x"]),
        lambda: Condition([], after=-1),
        lambda: request_of(("a{t}", EVENT, "any"), fail_if=[Match(["x"])]),
    ):
        with pytest.raises(InvalidRequest):
            build()
