"""The append decision, tested over a log of dictionaries."""

import copy
from typing import Any
from unittest.mock import Mock

import pytest

from allsource.config.schema import Limits
from allsource.storage.model import chunks
from allsource.storage.model.answers import AppendedStream
from allsource.storage.model.appends.append import (
    STREAMS_MAX,
    AppendPart,
    AppendRequest,
    append_parts,
    check_append,
    check_append_in_steps,
    deletion_request,
    partition_of_append,
)
from allsource.storage.model.appends.append_results import result_of, result_of_retry
from allsource.storage.model.appends.decision import DuplicateIds, ExpectationFailed
from allsource.storage.model.batches import EventBatch
from allsource.storage.model.chunks import (
    COMPRESS_FROM,
    CheckedEvents,
    Chunk,
    PackedEvent,
    pack_chunks,
    pack_events,
)
from allsource.storage.model.deletion.deletions import SKIP_MAX, Deletion
from allsource.storage.model.entry import Mark, NewAppend, Place, StoredAppend
from allsource.storage.model.errors import (
    Corrupt,
    EventIdConflict,
    InvalidRequest,
    MarkRefused,
    TooLarge,
    WrongExpectedTag,
    WrongExpectedVersion,
)
from allsource.storage.model.events import BINARY, JSON, NewEvent, new_event_id
from allsource.storage.model.expected import ANY
from tests.storage.model.pure_log import (
    PureLog,
    ask,
    events,
    log_with,
    parts,
    refusal,
    request,
)

M = Mark("m", 5, 1)


# -- the order of the checks, and versions


def test_versions_continue_after_the_head() -> None:
    wanted = request(("b", events()), ("a", events(2), 3), marks=[Mark("m", 1, 0)])
    decided = ask(log_with(request(("a", events(3)))), wanted)
    assert isinstance(decided, NewAppend)
    assert [(part.stream, part.first_version, part.last_version) for part in decided.append.parts] == [
        ("b", 1, 1),
        ("a", 4, 5),
    ]
    assert decided.append.marks == (Mark("m", 1, 0),)
    assert decided.event_count == 3
    assert decided.data == tuple(chunk.data for part in wanted.parts for chunk in part.chunks)


def test_a_stream_that_is_named_again_continues_its_versions() -> None:
    sent = events(4)
    log = log_with(request(("{t}a", events(2))))
    wanted = request(("{t}a", sent[:1], 2), ("{t}b", sent[1:2], 0), ("{t}a", sent[2:], 3))
    decided = ask(log, wanted)
    assert isinstance(decided, NewAppend)
    assert [(p.stream, p.first_version, p.count, p.first_tag_number) for p in decided.append.parts] == [
        ("{t}a", 3, 1, 3),
        ("{t}b", 1, 1, 4),
        ("{t}a", 4, 2, 5),
    ]
    answer = result_of(StoredAppend(0, 2, 3, decided.append.parts, 1), duplicate=False)
    assert answer.streams == (AppendedStream("{t}a", 3, 5), AppendedStream("{t}b", 1, 1))
    assert answer.tag_number == 6
    late = request(("{t}a", events(), 2), ("{t}b", events()), ("{t}a", events(), 2))
    assert refusal(log, late).error.details == {"stream": "{t}a", "expected": 2, "actual": 3}


@pytest.mark.parametrize(
    ("streams", "number"),
    [
        (("{t}a",), 3),
        (("{t}a", "{t}b"), 4),
        (("{t}a", "{u}a"), 0),
        (("{t}a", "t"), 0),
        (("t",), 0),
        ((), 0),
    ],
)
def test_the_result_has_the_number_of_the_tag_that_all_streams_share(
    streams: tuple[str, ...], number: int
) -> None:
    log = log_with(request(("{t}z", events(2))))
    decided = ask(log, request(*[(stream, events()) for stream in streams], marks=[M]))
    assert isinstance(decided, NewAppend)
    assert result_of(StoredAppend(0, 2, 3, decided.append.parts, 1), duplicate=False).tag_number == number


def test_a_part_summarizes_its_events() -> None:
    sent = [NewEvent("B", b"1"), NewEvent("A", b"2"), NewEvent("B", b"3"), *events(300)]
    decided = ask(PureLog(0), request(("a", sent)))
    assert isinstance(decided, NewAppend)
    (part,) = decided.append.parts
    assert (part.count, part.first_id, part.types) == (303, sent[0].id, ("B", "A", "Tested"))
    assert [head.count for head in part.chunks] == [256, 47]
    assert [head.stored_size for head in part.chunks] == [len(data) for data in decided.data]


def test_checks_run_in_a_fixed_order() -> None:
    """Each request fails one more check than the next: form, ids, marks, tag, version."""
    known = events()
    log = log_with(request(("a{t}", known), marks=[M]))
    wanted = request(("a{t}", known, 99), marks=[M], expected_tag=99)
    with pytest.raises(InvalidRequest):
        check_append(AppendRequest(wanted.parts, 99, (Mark("m", -1, 1),)), Limits())
    assert ask(log, wanted) == DuplicateIds(Place(1, 0))
    fresh = parts(("a{t}", events(), 99))
    assert isinstance(refusal(log, AppendRequest(fresh, 99, (M,))).error, MarkRefused)
    further = Mark("m", 6, 1)
    assert isinstance(refusal(log, AppendRequest(fresh, 99, (further,))).error, WrongExpectedTag)
    assert isinstance(refusal(log, AppendRequest(fresh, 1, (further,))).error, WrongExpectedVersion)
    done = AppendRequest(parts(("a{t}", events(), 1)), 1, (further,))
    assert isinstance(ask(log, done), NewAppend)


def test_ids_of_any_part_are_recognized() -> None:
    one, two = events(2)
    log = log_with(request(("z", events())), request(("a", [one]), ("b", [two])))
    assert ask(log, request(("b", [two]))) == DuplicateIds(Place(2, 0))


def test_of_several_appends_with_these_ids_the_oldest_is_named() -> None:
    one, two = events(2)
    log = log_with(request(("a", [one])), request(("b", [two])))
    assert ask(log, request(("a", [one]), ("b", [two]))) == DuplicateIds(Place(1, 0))
    assert ask(log, request(("b", [two]), ("a", [one]))) == DuplicateIds(Place(1, 0))


def test_events_after_the_first_are_not_recognized_by_their_ids() -> None:
    one, two = events(2)
    assert isinstance(ask(log_with(request(("a", [one, two]))), request(("a", [two]))), NewAppend)


@pytest.mark.parametrize(
    ("expected", "stands"),
    [("any", True), ("exists", True), (2, True), ("no_stream", False), (0, False), (1, False), (3, False)],
)
def test_expectations_of_a_stream_at_version_2(expected: str | int, stands: bool) -> None:
    log = log_with(request(("z", events())), request(("a", events(2))))
    decision = ask(log, request(("a", events(), expected)))
    if stands:
        assert isinstance(decision, NewAppend)
    else:
        assert isinstance(decision, ExpectationFailed)
        assert decision.index == 2
        assert decision.error.details["actual"] == 2


@pytest.mark.parametrize(
    ("expected", "stands"), [("any", True), ("no_stream", True), (0, True), ("exists", False), (1, False)]
)
def test_expectations_of_a_missing_stream(expected: str | int, stands: bool) -> None:
    decision = ask(PureLog(0), request(("a", events(), expected)))
    assert isinstance(decision, NewAppend if stands else ExpectationFailed)
    if isinstance(decision, ExpectationFailed):
        assert decision.index == 0


def test_of_several_failed_expectations_the_first_is_named() -> None:
    unmet = refusal(PureLog(0), request(("a", events()), ("b", events(), 5), ("c", events(), 6)))
    assert unmet.error.details == {"stream": "b", "expected": 5, "actual": 0}


# -- what is well formed


def test_streams_of_two_partitions_are_rejected() -> None:
    with pytest.raises(InvalidRequest, match=r"common \{tag\}") as caught:
        partition_of_append(request(("a", events()), ("b", events())), 32)
    assert caught.value.details["reason"] == "cross_partition"
    assert sorted(caught.value.details["partitions"]) == ["a", "b"]
    shared = request(("{t}a", events()), ("{t}b", events()))
    assert partition_of_append(shared, 32) == partition_of_append(request(("t", events())), 32)


NONE = (Chunk(1, 0, 0, b""),)


@pytest.mark.parametrize(
    ("wanted", "why"),
    [
        ((), "at least one stream"),
        ((AppendPart("", ANY, NONE),), "must not be empty"),
        ((*parts(("{t}a", events())), AppendPart("{t}" + "x" * 128, ANY, NONE)), "at most 128 bytes"),
        ((AppendPart("a\udc80", ANY, NONE),), "Unicode"),
        (tuple(AppendPart(f"{{t}}{n}", ANY, NONE) for n in range(STREAMS_MAX + 1)), "at most 1024 streams"),
    ],
)
def test_streams_are_checked(wanted: tuple[AppendPart, ...], why: str) -> None:
    with pytest.raises(InvalidRequest, match=why):
        partition_of_append(AppendRequest(wanted), 32)


@pytest.mark.parametrize("stream", ["$", "$own", "${t}"])
def test_a_system_stream_is_rejected(stream: str) -> None:
    own = AppendPart(stream, ANY, pack_events(events()))
    for wanted in ((own,), (*parts(("a", events())), own)):
        with pytest.raises(InvalidRequest, match=r"names that begin with \$ are reserved"):
            check_append(AppendRequest(wanted), Limits())
    check_append(request(("a$", events())), Limits())


@pytest.mark.parametrize("said", [-1, 0, 1, 31])
def test_an_explicit_partition_must_match_the_streams(said: int) -> None:
    wanted = parts(("order-1", events()))
    if said == -1:
        assert partition_of_append(AppendRequest(wanted, partition=-1), 32) == 15
        assert partition_of_append(AppendRequest(wanted, partition=15), 32) == 15
    else:
        with pytest.raises(InvalidRequest, match=f"in partition 15, not {said}") as caught:
            partition_of_append(AppendRequest(wanted, partition=said), 32)
        assert caught.value.details["reason"] == "cross_partition"


@pytest.mark.parametrize("said", [-1, -2, 32, 2**40])
def test_an_append_of_only_marks_names_its_partition(said: int) -> None:
    assert partition_of_append(AppendRequest((), ANY, (M,), 31), 32) == 31
    with pytest.raises(InvalidRequest, match="needs a partition from 0 to 31"):
        partition_of_append(AppendRequest((), ANY, (M,), said), 32)
    with pytest.raises(InvalidRequest, match="at least one stream"):
        partition_of_append(AppendRequest((), ANY, (), 1), 32)


TWICE = events(1)


def in_steps(wanted: AppendRequest, limits: Limits) -> tuple[int, list[CheckedEvents]]:
    """Return how often the check paused, and its result."""
    steps, pauses = check_append_in_steps(wanted, limits), 0
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return pauses, end.value
        pauses += 1


@pytest.mark.parametrize(
    ("wanted", "limits", "error"),
    [
        (parts(("a", events(3))), Limits(append_events_max=2), TooLarge),
        (parts(("a", events(300))), Limits(append_events_max=299), TooLarge),
        (parts(("{a}", events(2)), ("{a}b", events(1))), Limits(append_events_max=2), TooLarge),
        (parts(("a", events(1, size=100))), Limits(append_bytes_max=100), TooLarge),
        (parts(("{a}", events(1)), ("{a}b", events(1))), Limits(append_bytes_max=60), TooLarge),
        (parts(("a", events(1, size=100))), Limits(event_bytes_max=50), TooLarge),
        (parts(("{a}", TWICE), ("{a}b", TWICE)), Limits(), InvalidRequest),
        ((AppendPart("a", ANY, ()),), Limits(), InvalidRequest),
        ((AppendPart("a", ANY, (Chunk(1, 4, 0, b"junk"),)),), Limits(), InvalidRequest),
        ((AppendPart("a", ANY, (Chunk(1, 1, 0, b"\x90"),)),), Limits(), InvalidRequest),
    ],
)
def test_content_is_checked(wanted: tuple[AppendPart, ...], limits: Limits, error: type[Exception]) -> None:
    for check in (check_append, in_steps):
        with pytest.raises(error) as caught:
            check(AppendRequest(wanted), limits)
        assert type(caught.value) is error


def test_a_large_append_may_be_checked_a_chunk_at_a_time() -> None:
    wanted = request(("{a}", events(600)), ("{a}b", events(256)))
    chunks = sum(len(part.chunks) for part in wanted.parts)
    assert chunks == 4
    assert in_steps(wanted, Limits()) == (chunks, check_append(wanted, Limits()))


@pytest.mark.parametrize(("size", "count", "pauses"), [(10, 1000, 19), (COMPRESS_FROM * 40, 10, 5)])
def test_small_parts_share_a_step(size: int, count: int, pauses: int) -> None:
    wanted = request(*[("a", [NewEvent.json("Noted", "x" * size)]) for _ in range(count)])
    assert in_steps(wanted, Limits()) == (pauses, check_append(wanted, Limits()))


def test_the_rows_of_a_batch_with_own_ids_give_the_result_of_its_chunks() -> None:
    rows: list[Any] = []
    batch = EventBatch(["A", "B", "A"], [b"1", b"2", b"3" * 2000], id=new_event_id())
    wanted = AppendRequest(append_parts("a", batch, "any", rows=rows))
    assert [part.first_id for part in check_append(wanted, Limits())] == list(batch.ids)
    assert check_append(wanted, Limits(), rows=rows) == check_append(wanted, Limits())
    for limits in (Limits(event_bytes_max=1024), Limits(append_events_max=2)):
        with pytest.raises(TooLarge):
            check_append(wanted, limits, rows=rows)


def test_the_size_of_an_append_is_its_unpacked_size() -> None:
    """Compressed or not, both the unpacked size and the stored size are counted."""
    sent = [NewEvent("T", b" " * 50_000, encoding=BINARY) for _ in range(3)]
    wanted = request(("a", sent))
    (part,) = wanted.parts
    assert sum(len(chunk.data) for chunk in part.chunks) < 1000
    assert part.size == sum(chunk.raw_size for chunk in part.chunks) > 150_000
    check_append(wanted, Limits(append_bytes_max=part.size))
    with pytest.raises(TooLarge) as caught:
        check_append(wanted, Limits(append_bytes_max=part.size - 1))
    assert caught.value.details == {"limit": part.size - 1, "actual": part.size}
    # A chunk that understates its size counts with its actual size.
    assert AppendPart("a", ANY, (Chunk(1, 1, 1, b"x" * 70),)).size == 70


@pytest.mark.parametrize("expected", [-3, -(2**70), 2**63, 2**70, True, 1.0, None, "1"])
def test_an_expected_version_must_be_a_valid_number(expected: Any) -> None:
    (right,) = parts(("a", events()))
    with pytest.raises(InvalidRequest, match="an expected version must"):
        check_append(AppendRequest((right._replace(expected=expected),)), Limits())


# -- retries


def test_a_retry_returns_the_first_result() -> None:
    log = log_with(request(("z", events(4))))
    wanted = request(("a", events(2)), ("b", events(1)))
    first = log.append(wanted)
    again = log.append(AppendRequest(wanted.parts[::-1]))
    assert (first.first_position, first.last_position) == (5, 7)
    assert first.streams == (("a", 1, 2), ("b", 1, 1))
    assert again == first._replace(duplicate=True)
    assert result_of(log.entries[1].stored(0), duplicate=False) == first


def test_a_retry_returns_the_result_of_its_own_append_in_an_entry() -> None:
    log = log_with(request(("z", events(4))))
    one, two, three = (
        request((name, events(n)), (f"{name}2", events())) for n, name in enumerate("abc", 1)
    )
    entry = log.turn(one, two, three)
    for ordinal, (sent, span) in enumerate(((one, (5, 6)), (two, (7, 9)), (three, (10, 13)))):
        assert ask(log, sent) == DuplicateIds(Place(2, ordinal))
        answer = result_of_retry(sent, entry.stored(ordinal), entry.content(ordinal))
        assert not isinstance(answer, EventIdConflict)
        assert (answer.index, answer.first_position, answer.last_position) == (2, *span)
        assert [stream.stream for stream in answer.streams] == [part.stream for part in sent.parts]
        assert answer.duplicate
    # A neighbour's events are other content; the conflict names the append that has the oldest ids.
    both = AppendRequest((two.parts[0], three.parts[0]))
    with pytest.raises(EventIdConflict, match="position 7, with other content"):
        log.append(both)


def test_a_retry_may_be_chunked_and_packed_differently() -> None:
    sent = [NewEvent("T", b" " * 2000, encoding=BINARY) for _ in range(3)]
    log = log_with(request(("a", sent)))
    plain = AppendPart("a", ANY, pack_events(sent, compress=False))
    pieces = AppendPart("a", ANY, tuple(chunk for event in sent for chunk in pack_events([event])))
    for part in (plain, pieces):
        assert log.append(AppendRequest((part,))).duplicate


def test_part_of_an_append_is_not_a_retry() -> None:
    whole = request(("a", events(2)), ("b", events(1)))
    entry = log_with(whole).entries[0]
    for part in whole.parts:
        answer = result_of_retry(AppendRequest((part,)), entry.stored(0), entry.content(0))
        assert isinstance(answer, EventIdConflict)


def test_known_ids_with_other_content_are_a_conflict() -> None:
    event = NewEvent("T", b"1")
    log = log_with(request(("z", events(4))), request(("a", [event])))
    entry = log.entries[1]
    listed = {"stored": [[0, 1, 5, 0]], "index": 2, "timestamp_us": entry.timestamp_us}
    for other, more in (
        (request(("a", [NewEvent("T", b"2", id=event.id)])), {}),
        (request(("a", [NewEvent("U", b"1", id=event.id)])), {}),
        (request(("a", [NewEvent("T", b"1", b"1", id=event.id)])), {}),
        (request(("b", [event])), {}),
        (request(("a", [event, NewEvent("T", b"3")])), {}),
        (request(("a", [event]), ("c", events())), listed),
    ):
        conflict = result_of_retry(other, entry.stored(0), entry.content(0))
        assert isinstance(conflict, EventIdConflict)
        assert conflict.details == {"partition": 0, "first_position": 5, **more}
        assert conflict.message.startswith(
            "the event ids of this append are already stored in partition 0, position 5, with other content"
        )


@pytest.mark.parametrize(
    "command",
    [
        Deletion("erase", "s", skip_to=5),
        Deletion("truncate", "s", before=3, skip_to=5),
        Deletion("truncate", "s", before=3, deleted_at=3),
        Deletion("delete", "s", deleted_at=1),
        Deletion("delete", "s", skip_to=SKIP_MAX + 1),
    ],
)
def test_a_deletion_skips_only_versions_that_it_deletes(command: Deletion) -> None:
    with pytest.raises(InvalidRequest):
        check_append(deletion_request(command, bytes(16), 1), Limits())


def test_a_retry_of_a_corrupt_append_fails() -> None:
    wanted = request(("a", events(2)))
    (chunk,) = wanted.parts[0].chunks
    entry = log_with(wanted).entries[0]
    with pytest.raises(Corrupt):
        result_of_retry(wanted, entry.stored(0), [[copy.replace(chunk, data=b"\xc1" * len(chunk.data))]])


@pytest.mark.pure
def test_the_parts_of_one_stream_share_the_check_of_its_name(monkeypatch: pytest.MonkeyPatch) -> None:
    checked: list[str] = []
    monkeypatch.setattr("allsource.storage.model.appends.append.check_stream_id", checked.append)
    parts = [AppendPart(stream, ANY, ()) for stream in ("{t}-a", "{t}-b") for _ in range(50)]
    partition_of_append(AppendRequest(tuple(parts)), 8)
    assert checked == ["{t}-a", "{t}-b"]


@pytest.mark.pure
@pytest.mark.parametrize("in_steps", [False, True])
def test_only_a_labelled_part_refuses_an_erased_event_and_its_chunk_is_decompressed_once(
    in_steps: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def check(*labels: tuple[str, ...]) -> None:
        request = AppendRequest(both, labels=labels)
        list(check_append_in_steps(request, Limits())) if in_steps else check_append(request, Limits())

    def part(*last: PackedEvent) -> AppendPart:
        return AppendPart("order-1", ANY, pack_chunks([NewEvent.json("Noted", "a" * COMPRESS_FROM), *last]))

    both = part(), part((new_event_id(), "Noted", b"", b"", JSON))
    decompress = Mock(wraps=chunks._decompressed_by_zstd)
    monkeypatch.setattr(chunks, "_decompressed_by_zstd", decompress)
    check(("customer:1",), ())
    assert decompress.call_count == len(both)
    with pytest.raises(InvalidRequest, match="erased"):
        check((), ("customer:1",))
