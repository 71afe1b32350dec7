"""The export format: events round-trip, and a truncated file is valid up to its last complete section."""

import io
import json
from itertools import accumulate
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from allsource.cli.event_text.event_fields import fields_of
from allsource.cli.event_text.records import Place, Record, Splitter
from allsource.cli.event_text.show import event_json
from allsource.cli.transfer.export_format.lines import (
    Header,
    SectionEnd,
    Stored,
    header_in,
    lines_of,
    other_bytes,
    section_end_in,
)
from allsource.cli.transfer.export_format.sections import sink_for, what_is_in
from allsource.cli.transfer.inputs.events import EventReader, comparable
from allsource.client import Event, InvalidRequest, NewEvent, StoredBatch
from allsource.storage.model.events import BINARY, JSON, new_event_id


def event_bytes(event: Event) -> bytes:
    return lines_of(StoredBatch.of_events([event]))


def event_in(line: bytes) -> Stored:
    record = Record(line, Place(1))
    found = EventReader(new_times=True).read(record, fields_of(record))
    assert found is not None
    return found


def stored(data: bytes, metadata: bytes = b"", encoding: int = JSON, stream: str = "{a}b") -> Event:
    return Event(
        stream, 3, 5, 7, 1_700_000_000_000_001, new_event_id(), "T\u2028y", data, metadata, encoding, 9
    )


@pytest.mark.parametrize("metadata", [b"", b"null", b'{"b" :1}', b"\x00\xff", b" 1", b'"text"'])
@pytest.mark.parametrize(
    "data",
    [
        b'{"a" : 1.50, "b": 12345678901234567890123}',
        b" 1",
        b'{\n"a":1\r\n}',
        '"\u2028\x7f\u202e"'.encode(),
        b'"\\ud800"',
        b"",
        b"no JSON",
        b'"\xff"',
    ],
)
def test_an_event_comes_back_byte_for_byte(data: bytes, metadata: bytes) -> None:
    for encoding in (JSON, BINARY):
        event = stored(data, metadata, encoding)
        line = event_bytes(event)
        assert line.count(b"\n") == 1
        assert line.endswith(b"\n")
        found = event_in(line)
        assert (found.stream, found.version, found.event) == ("{a}b", 3, NewEvent.again(event))


def test_json_is_kept_verbatim_in_a_line() -> None:
    line = event_bytes(stored(b'{"a" : 1.50}', b"[1, 2]"))
    assert b'"data":{"a" : 1.50},"metadata":[1, 2]}' in line
    assert json.loads(line)["timestamp"] == "2023-11-14T22:13:20.000001Z"
    assert json.loads(line)["tag_number"] == 9


def test_what_tail_and_read_show_can_be_imported() -> None:
    event = stored(b'{"a":1}')
    assert event_in(event_json(event).encode()).event == NewEvent.again(event)


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"id": "7"}, "id '7' is not a UUID"),
        ({"stream": ""}, "must not be empty"),
        ({"type": None}, "type"),
        ({"data": 1, "encoding": "base64"}, "data is not a base64 string"),
        ({"data": "?", "encoding": "base64"}, "data is not a base64 string"),
        ({"encoding": "rot13"}, "rot13"),
    ],
)
def test_an_invalid_line_is_rejected_with_the_reason(change: dict[str, object], says: str) -> None:
    line = {**json.loads(event_bytes(stored(b"1"))), **change}
    with pytest.raises(InvalidRequest, match=says):
        event_in(json.dumps(line).encode())


def test_a_later_format_is_rejected() -> None:
    with pytest.raises(InvalidRequest, match="reads only format 1"):
        header_in(other_bytes(header(2)))


def header(format_: int = 1) -> Header:
    return Header(
        allsource_export=format_, export="x", cluster_id="c", partitions=32, events={}, whole_streams=True
    )


@pytest.mark.parametrize("name", ["x.jsonl", "x.jsonl.zst"])
def test_a_torn_file_is_valid_up_to_its_last_section(tmp_path: Path, name: str) -> None:
    path = tmp_path / name
    file = io.BytesIO()
    sink = sink_for(path, file)
    sink.write(other_bytes(header()))
    ends = []
    for number in range(4):
        sink.write(event_bytes(stored(b'{"cursor": "\\n{\\"cursor\\"", "n": %d}' % number)) * number)
        sink.end_section(SectionEnd(cursor=f"c{number}", count=sum(range(number + 1))))
        ends.append(file.tell())
    text = file.getvalue()
    assert what_is_in(path, io.BytesIO()) is None
    for size in range(ends[0], len(text) + 1):
        found = what_is_in(path, io.BytesIO(text[:size]))
        assert found is not None
        whole = sum(1 for end in ends if end <= size)
        assert found == (
            header(),
            SectionEnd(cursor=f"c{whole - 1}", count=sum(range(whole))),
            ends[whole - 1],
        )


def test_the_last_section_is_found_however_long_it_was(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The search runs backwards block by block, and a section mark may span two blocks."""
    text = other_bytes(header()) + other_bytes(SectionEnd(cursor="c", count=0))
    for block in range(9, 60):
        monkeypatch.setattr("allsource.cli.transfer.export_format.sections._BLOCK", block)
        found = what_is_in(tmp_path / "x", io.BytesIO(text + b"-" * 100))
        assert found is not None
        assert found.size == len(text)


@pytest.mark.parametrize("name", ["x.jsonl", "x.jsonl.zst"])
def test_other_files_are_not_overwritten(tmp_path: Path, name: str) -> None:
    for text in (b"notes", b'{"id": 1}\n', other_bytes(header())):
        with pytest.raises(InvalidRequest, match="not an export"):
            what_is_in(tmp_path / name, io.BytesIO(text))


def test_marks_are_distinguished_from_events() -> None:
    lines = [other_bytes(header()), other_bytes(SectionEnd(cursor="c", count=1)), event_bytes(stored(b"1"))]
    assert [header_in(line) is not None for line in lines] == [True, False, False]
    assert [section_end_in(line) is not None for line in lines] == [False, True, False]
    assert list(accumulate(map(len, lines)))[-1] == len(b"".join(lines))


def test_an_event_has_the_same_line_in_any_batch() -> None:
    events = [
        stored(b"1"),
        stored(b" 1", b"null"),
        stored(b""),
        stored(b"1", b"\xff", BINARY),
        stored(b"2", b"3"),
    ]
    assert lines_of(StoredBatch.of_events(events)) == b"".join(map(event_bytes, events))


@pytest.mark.parametrize("keep_times", [False, True])
@pytest.mark.parametrize(
    ("old", "new", "is_plain"),
    [
        (b"", b"", True),
        (b'"metadata":[1]', b'"metadata":null', True),
        (b'"data":2', b'"data":{"a" : "\xc3\xa9"}', True),
        (b'"data":2', b'"data":[\n{"id":"x"}]', False),
        (b'"data":2', b'"data":"AA==","encoding":"base64"', False),
        (b'"data":2', b'"data":2,"encoding":""', False),
        (b'"data":2', b'"erased":true,"data":null', False),
        (b'"data":2', b'"data":2,"data":3', False),
        (b'"data":2', b'"data":2,"other":3', False),
        (b',"data":2', b"", False),
        (b'"metadata":[1]', b'"metadata":"\xff"', False),
        (b'"stream":"{a}b"', b'"stream":""', False),
        (b'"type":"T', b'"type":"\\n', False),
        (b'"version":3', b'"version":-3', False),
        (b'{"id":"', b'{"id":"00', False),
        (b"}\n", b"}\r\n", False),
    ],
)
def test_lines_that_are_read_together_mean_the_same_as_alone(old, new, is_plain, keep_times) -> None:
    text = event_bytes(stored(b"1")) + event_bytes(stored(b"2", b"[1]")).replace(old, new)
    assert new in text
    reader = EventReader(keep_times=keep_times)
    together = reader.read_exported(text, 1)
    assert (together is not None) == is_plain
    if is_plain:
        records = Splitter(1 << 20).feed(text)
        assert together == [reader.read(one, fields_of(one), in_export=True) for one in records]


@given(st.dictionaries(st.text(), st.text()), st.booleans())
def test_an_object_of_texts_has_the_canonical_form_on_which_stored_ids_depend(row, is_ascii):
    canonical = json.dumps(row, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode()
    assert comparable(json.dumps(row, ensure_ascii=is_ascii).encode()) == canonical
