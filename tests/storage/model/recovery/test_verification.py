"""Verification reports every wrong, missing or extra index row, and records that are intact but invalid."""

from collections.abc import Sequence
from dataclasses import dataclass, field

import pytest

from allsource.storage.model import index_rows
from allsource.storage.model.chunks import ZSTD, Chunk, pack_events
from allsource.storage.model.entry import (
    CONFIG,
    EVENTS,
    NOOP,
    Append,
    Entry,
    Mark,
    NewAppend,
    Place,
    chunk_heads,
    make_entry,
)
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.events import BINARY, NewEvent
from allsource.storage.model.index_rows import (
    IDS,
    INDEXES,
    LABEL_SLICES,
    MARKS,
    SLICES,
    TAG_SLICES,
    Index,
    Row,
    label_digest,
)
from allsource.storage.model.log import HardState, PartitionState, StreamHead
from allsource.storage.model.recovery import verification as audit_module
from allsource.storage.model.recovery.verification import audit
from tests.storage.logs import LogModel, new_append
from tests.structs import replace


def a_log() -> LogModel:
    """Two streams of one tag and one without, in entries of one and of several appends, with marks."""
    log = LogModel(0)
    log.noop()
    log.events(("a{t}", 2), ("plain", 1), marks=[Mark("m", 3, 1)])
    log.appends(
        ([("b{t}", 3)], []),
        ([("a{t}", 1), ("plain", 2)], [Mark("m", 4, 1), Mark("n", 1, 1)]),
        ([], [Mark("m", 5, 1)]),
    )
    log.configuration("n1", term=2)
    log.events(("a{t}", 300), term=2, marks=[Mark("m", 0, 2)], labels=["x"])
    return log


@dataclass
class Stored:
    """The correct indexes of a log, except for rows that a test overrides or removes (None)."""

    log: LogModel
    heads: dict[str, StreamHead | None] = field(default_factory=dict)
    rows: dict[Index, dict[Row, Row | None]] = field(default_factory=lambda: {kind: {} for kind in INDEXES})
    """Maps each key to the rest of its row."""

    def streams(self, partition: int, *, after: str, limit: int) -> list[tuple[str, StreamHead]]:
        right = {stream: self.log.head(stream) for stream in self.log.streams()}
        found = sorted(
            (stream, head) for stream, head in {**right, **self.heads}.items() if head is not None
        )
        return [(stream, head) for stream, head in found if stream > after][:limit]

    def index_rows(self, partition: int, index: Index) -> list[Row]:
        width = len(index.key)
        right = {row[:width]: row[width:] for row in self.right_rows(index)}
        every = {**right, **self.rows[index]}
        return [key + rest for key, rest in reversed(every.items()) if rest is not None]

    def right_rows(self, index: Index) -> list[Row]:
        log = self.log
        if index is SLICES:
            return [(stream, *piece) for stream in log.streams() for piece in log.slices(stream)]
        if index is TAG_SLICES:
            return [("t", *piece) for piece in log.tag_slices("t")]
        if index is LABEL_SLICES:
            return [(label_digest("x", t), *piece) for t in ("", "t") for piece in log.label_slices("x", t)]
        appends = [
            (Place(entry.index, ordinal), append)
            for entry in log.entries
            for ordinal, append in enumerate(entry.appends)
        ]
        if index is IDS:
            return [(part.first_id, *place) for place, append in appends for part in append.parts]
        return [(mark.name, *place, *mark[1:]) for place, append in appends for mark in append.marks]


def state_of(entries: Sequence[Entry], commit: int = 0) -> PartitionState:
    state = PartitionState(0, HardState(entries[-1].term, "", commit))
    for entry in entries:
        state.append(entry)
    return state


def errors_of(stored: Stored) -> list[str]:
    log = stored.log
    return list(audit(state_of(log.entries), lambda: [(e.index, e.record) for e in log.entries], stored))


# -- the indexes


def test_correct_indexes_have_no_faults() -> None:
    stored = Stored(a_log())
    assert errors_of(stored) == []
    assert [len(stored.index_rows(0, index)) for index in INDEXES] == [6, 6, 4, 5, 2]


A2 = next(part.first_id for part in a_log().entries[1].parts)
TIME_3 = a_log().entries[2].timestamp_us
A_AT_3 = "stream 'a{t}', version 3: the index of versions holds"
RIGHT_A_AT_3 = f"count 1, index 3, part 1, timestamp_us {TIME_3}"

WRONG: dict[str, tuple[Index, Row, Row | None, str]] = {
    "an id at a neighbour": (
        IDS, (A2,), (2, 1),
        f"id {A2.hex()}: the index of event ids holds index 2, append 1, the log says index 2, append 0",
    ),
    "no id": (
        IDS, (A2,), None,
        f"id {A2.hex()}: the index of event ids holds nothing, the log says index 2, append 0",
    ),
    "an id too many": (
        IDS, (bytes(16),), (2, 1),
        f"id {'0' * 32}: the index of event ids holds index 2, append 1, the log says nothing",
    ),
    "a slice of a neighbour": (
        SLICES, ("a{t}", 3), (1, 3, 0, TIME_3),
        f"{A_AT_3} count 1, index 3, part 0, timestamp_us {TIME_3}, the log says {RIGHT_A_AT_3}",
    ),
    "a slice of another time": (
        SLICES, ("a{t}", 3), (1, 3, 1, TIME_3 + 1),
        f"{A_AT_3} count 1, index 3, part 1, timestamp_us {TIME_3 + 1}, the log says {RIGHT_A_AT_3}",
    ),
    "no slice": (SLICES, ("a{t}", 3), None, f"{A_AT_3} nothing, the log says {RIGHT_A_AT_3}"),
    "a slice too many": (
        SLICES, ("z", 9), (1, 3, 0, 5),
        "stream 'z', version 9: the index of versions holds count 1, index 3, part 0, timestamp_us 5, the "
        "log says nothing",
    ),
    "a tag's slice of a neighbour": (
        TAG_SLICES, ("t", 6), (1, 3, 0),
        "tag 't', number 6: the index of tags holds count 1, index 3, part 0, the log says count 1, "
        "index 3, part 1",
    ),
    "no tag's slice": (
        TAG_SLICES, ("t", 6), None,
        "tag 't', number 6: the index of tags holds nothing, the log says count 1, index 3, part 1",
    ),
    "a mark": (
        MARKS, ("m", 3, 1), (5, 1),
        "mark 'm', index 3, append 1: the index of marks holds position 5, generation 1, the log says "
        "position 4, generation 1",
    ),
    "no mark": (
        MARKS, ("n", 3, 1), None,
        "mark 'n', index 3, append 1: the index of marks holds nothing, the log says position 1, "
        "generation 1",
    ),
    "a mark too many": (
        MARKS, ("m", 3, 0), (4, 1),
        "mark 'm', index 3, append 0: the index of marks holds position 4, generation 1, the log "
        "says nothing",
    ),
}  # fmt: skip


@pytest.mark.parametrize("what", WRONG)
def test_a_wrong_missing_or_extra_row_is_reported(what: str) -> None:
    stored = Stored(a_log())
    index, key, rest, says = WRONG[what]
    stored.rows[index][key] = rest
    assert errors_of(stored) == [f"partition 0: {says}"]


def test_a_row_of_an_event_id_that_was_appended_twice_is_reported() -> None:
    log = LogModel(0)
    twice = [NewEvent("T")]
    log.entries += [
        of(new_append(("a", 1, 0, pack_events(twice)))),
        of(new_append(("b", 1, 0, pack_events(twice))), 2, 2),
    ]
    assert errors_of(Stored(log)) == [
        f"partition 0: id {twice[0].id.hex()}: the index of event ids holds index 2, append 0, the log "
        "says index 1, append 0"
    ]


def test_a_lost_index_is_not_reported_row_by_row(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(index_rows, "BUCKETS_LISTED", 2)
    stored = Stored(a_log())
    stored.rows[IDS] = {row[:1]: None for row in stored.right_rows(IDS)}
    *some, last = errors_of(stored)
    assert 2 <= len(some) < 6
    assert "the index of event ids differs in " in last
    assert last.endswith("of 4096 hash buckets; only the rows of 2 are listed")


def test_an_index_that_cannot_be_read_does_not_hide_the_others() -> None:
    class Damaged(Stored):
        def index_rows(self, partition: int, index: Index) -> list[Row]:
            if index is SLICES:
                raise Corrupt("a block fails its CRC")
            return super().index_rows(partition, index)

    stored = Damaged(a_log())
    stored.rows[MARKS][("n", 3, 1)] = None
    unreadable, row = errors_of(stored)
    assert unreadable == "partition 0: the index of versions cannot be read: a block fails its CRC"
    assert "the index of marks holds nothing" in row


RIGHT_HEAD = a_log().head("plain")
assert RIGHT_HEAD is not None


@pytest.mark.parametrize(
    ("head", "says"),
    [
        (StreamHead(2, 3, 0, 0), "its head is stored as StreamHead(version=2"),
        (replace(RIGHT_HEAD, created_us=7), "its head is stored as"),
        (None, "its head is not stored, the log says StreamHead(version=3"),
    ],
)
def test_a_wrong_or_missing_head_is_reported(head: StreamHead | None, says: str) -> None:
    (fault,) = errors_of(Stored(a_log(), heads={"plain": head}))
    assert fault.startswith(f"partition 0: stream 'plain': {says}")


def test_a_stream_that_is_not_in_the_log_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit_module, "_STREAMS", 2)
    (fault,) = errors_of(Stored(a_log(), heads={"z": StreamHead(1, 2, 0, 0)}))
    assert fault.startswith("partition 0: stream 'z': its head is stored as StreamHead(version=1")
    assert fault.endswith("the log says None")


@pytest.mark.parametrize(
    "field_name", ["last_index", "last_term", "next_position", "terms", "configurations"]
)
def test_the_state_loaded_at_startup_must_match_the_log(field_name: str) -> None:
    log = a_log()
    state = state_of(log.entries)
    right = getattr(state, field_name)
    setattr(state, field_name, right[:-1] if isinstance(right, list) else right + 1)
    (fault,) = audit(state, lambda: [(e.index, e.record) for e in log.entries], Stored(log))
    assert f"{field_name.replace('_', ' ')}" in fault.replace("term starts", "terms")


def test_after_an_unreadable_record_only_certain_faults_are_reported() -> None:
    log = a_log()
    records = [(e.index, e.record) for e in log.entries]
    records[2] = (3, records[2][1][:-1])
    (fault,) = audit(state_of(log.entries), lambda: records, Stored(log))
    assert fault.startswith("partition 0: index 3: log record")


# -- records that are intact but invalid

EVENT = NewEvent("T", b"1")
SENT = pack_events([EVENT])


def claiming(entries: Sequence[Entry]) -> list[str]:
    """The faults of a log whose indexes match it."""
    log = LogModel(0, list(entries))
    return errors_of(Stored(log))


def of(append: NewAppend, index: int = 1, first_position: int = 1, **changed: int) -> Entry:
    return make_entry(
        **{
            "partition": 0, "index": index, "term": 1, "kind": EVENTS, "first_position": first_position,
            "timestamp_us": 5, **changed,
        },  # type: ignore[arg-type]
        appends=[append],
    )  # fmt: skip


def changed(append: NewAppend, **fields: object) -> NewAppend:
    (part,) = append.append.parts
    return NewAppend(Append((replace(part, **fields),)), append.data)


RIGHT = new_append(("s", 1, 0, SENT))


def test_the_unmodified_entry_is_valid() -> None:
    assert claiming([of(RIGHT)]) == []


def test_a_first_id_that_differs_from_the_declared_one() -> None:
    (fault,) = claiming([of(changed(RIGHT, first_id=bytes(16)))])
    assert fault.startswith(f"partition 0: index 1, stream 's': it claims 1 event ('T',) from {'0' * 32}")
    assert EVENT.id.hex() in fault


@pytest.mark.parametrize("types", [("U",), ("T", "U"), ("T", "T")])
def test_types_that_differ_from_the_declared_ones(types: tuple[str, ...]) -> None:
    (fault,) = claiming([of(changed(RIGHT, types=types))])
    assert f"1 event {types} from" in fault
    assert "its chunks hold 1 ('T',)" in fault


@pytest.mark.parametrize(
    ("chunk", "says"),
    [
        (Chunk(1, 2, 0, b"\x91\x01"), "an event is an array"),
        (Chunk(2, len(SENT[0].data), 0, SENT[0].data), "does not hold the 2 events"),
        (Chunk(1, 9, ZSTD, b"no frame!"), "cannot be unpacked"),
    ],
)
def test_events_that_cannot_be_read(chunk: Chunk, says: str) -> None:
    wrong = changed(RIGHT, count=chunk.count, chunks=chunk_heads([chunk]))
    (fault,) = claiming([of(replace(wrong, data=(chunk.data,)))])
    assert fault.startswith("partition 0: index 1, stream 's': ")
    assert says in fault


def test_events_are_read_however_large_they_are() -> None:
    large = pack_events([NewEvent("T", bytes(5_000_000), encoding=BINARY)])
    assert claiming([of(new_append(("s", 1, 0, large)))]) == []


def test_versions_numbers_and_marks_that_do_not_continue() -> None:
    def some(stream: str, version: int, number: int, *marks: Mark) -> NewAppend:
        return new_append((stream, version, number, pack_events([NewEvent("T")])), marks=marks)

    entries = [
        of(some("a{t}", 1, 1, Mark("m", 5, 1))),
        of(some("a{t}", 3, 2, Mark("m", 5, 1)), 2, 2),
        of(some("b{t}", 1, 4, Mark("m", 6, 0)), 3, 3),
        of(some("c{t}", 1, 5, Mark("m", 4, 2)), 4, 4),
    ]
    found = claiming(entries)
    assert [fault.partition(": ")[2] for fault in found[:4]] == [
        "index 2, stream 'a{t}': it continues at version 3 after 1",
        "index 2: Mark(name='m', position=5, generation=1) moves back what was "
        "MarkAt(position=5, generation=1, index=1, ordinal=0)",
        "index 3, stream 'b{t}': its tag continues at number 4 after 2",
        "index 3: Mark(name='m', position=6, generation=0) moves back what was "
        "MarkAt(position=5, generation=1, index=2, ordinal=0)",
    ]


def noop(index: int, term: int = 1, timestamp_us: int = 5, first_position: int = 1) -> Entry:
    return make_entry(
        partition=0,
        index=index,
        term=term,
        kind=NOOP,
        first_position=first_position,
        timestamp_us=timestamp_us,
    )


@pytest.mark.parametrize(
    ("entries", "commit", "fault"),
    [
        ([noop(1), noop(2)], 2, ""),
        ([noop(1), noop(2)], 3, "committed up to 3, but the log ends at 2"),
        ([noop(1), noop(3)], 0, "index 3 follows 1: entries are missing"),
        ([noop(1, term=2), noop(2, term=1)], 0, "index 2 has term 1 after term 2"),
        ([noop(1), noop(2, timestamp_us=4)], 0, "index 2 has an earlier timestamp"),
        ([noop(1), noop(2, first_position=3)], 0, "index 2 starts at position 3, expected 1"),
        ([of(RIGHT), noop(2)], 0, "index 2 starts at position 1, expected 2"),
    ],
)
def test_contradictions_between_entries(entries: list[Entry], commit: int, fault: str) -> None:
    log = LogModel(0, entries)
    records = [(entry.index, entry.record) for entry in entries]
    found = list(audit(state_of(entries, commit), lambda: records, Stored(log)))
    assert [one for one in found if one.startswith(f"partition 0: {fault}")] if fault else found == []


def test_an_unreadable_configuration_is_reported() -> None:
    wrong = make_entry(
        partition=0, index=1, term=1, kind=CONFIG, first_position=1, timestamp_us=5, payload=b"\xc1"
    )
    state = state_of([noop(1)])
    (fault,) = audit(state, lambda: [(1, wrong.record)], Stored(LogModel(0, [noop(1)])))
    assert fault.startswith("partition 0: index 1: unreadable configuration entry")


def test_an_entry_stored_at_the_wrong_index() -> None:
    entries = [noop(1), noop(2)]
    records = [(1, entries[0].record), (3, entries[1].record)]
    found = list(audit(state_of(entries), lambda: records, Stored(LogModel(0, entries))))
    assert found == ["partition 0: index 3 holds the entry 0/2"]
