"""JSON with line breaks is readable in an export, and an import restores its bytes."""

import base64
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from allsource.cli.event_text.event_fields import fields_of
from allsource.cli.event_text.records import Place, Record, Splitter
from allsource.cli.event_text.show import event_json
from allsource.cli.transfer.export_format.lines import TimerLine, lines_of, other_bytes
from allsource.cli.transfer.inputs.events import EventReader
from allsource.cli.transfer.stream_state.timers import timer_in
from allsource.client import Event, InvalidRequest, NewEvent, PendingTimer, StoredBatch, TooLarge
from allsource.storage.model.events import JSON

DATA = b'{\r\n\t"name" : "Ada _ %b [\\"x\\\\",\n  "n": [ 1, true,\n{ } ]\n}\n'
METADATA = b' {\n  "by": "Bob"\n}'
VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=8,
)


def stored(data=DATA, metadata=METADATA):
    return Event("s", 1, 0, 1, 1_700_000_000_000_000, bytes(range(16)), "T", data, metadata, JSON)


def line_of(event):
    return lines_of(StoredBatch.of_events([event]))


def timer_line_of(event):
    timer = PendingTimer("s", "t", event.timestamp_us, NewEvent.again(event), ())
    return other_bytes(TimerLine.of(timer))


def imported(line):
    record = Record(line, Place(1))
    event = EventReader().read(record, fields_of(record), in_export=True).event
    return event.data, event.metadata


def edited(**changes):
    return json.dumps(json.loads(line_of(stored())) | changes).encode()


@given(VALUES, st.sampled_from([0, 2, "\t"]), st.sampled_from(["\n", "\r\n", " "]), st.booleans())
def test_indented_json_is_readable_and_is_restored(value, indent, end, is_ascii):
    data = (json.dumps(value, indent=indent, ensure_ascii=is_ascii) + end).encode()
    metadata = b"[\n%b]" % data
    event = stored(data, metadata)
    line, timer = line_of(event), timer_line_of(event)
    assert len(line.splitlines()) == len(timer.splitlines()) == 1
    for shown in json.loads(line), json.loads(timer)["timer"]["event"], json.loads(event_json(event)):
        assert (shown["data"], shown["metadata"]) == (value, [value])
    assert imported(line) == (data, metadata)
    assert timer_in(Record(timer, Place(1))).event == NewEvent.again(event)


@pytest.mark.parametrize(
    "raw", [b"[\n1.50, 1E400, -0]", b"null\n", b"[\n", b"\n", b'[\n"\\ud800"]', b"1\n2"]
)
def test_unusual_texts_are_restored(raw):
    assert imported(line_of(stored(raw, raw))) == (raw, raw)


@pytest.mark.parametrize("event", [stored(metadata=b""), stored(data=b"1")])
def test_the_reader_of_many_lines_never_drops_a_layout(event):
    assert EventReader().read_exported(line_of(event), 1) is None


@pytest.mark.parametrize("indent", [None, 2])
def test_a_reformatted_line_is_restored(indent):
    assert imported(json.dumps(json.loads(line_of(stored())), indent=indent).encode()) == (DATA, METADATA)


def test_a_layout_reveals_nothing_about_the_values():
    other = json.loads(line_of(stored(DATA.replace(b"Ada", b"Grace"), METADATA.replace(b"by", b"from"))))
    assert edited(data=None, metadata=None) == json.dumps(other | {"data": None, "metadata": None}).encode()


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"metadata": {"by": "nobody"}}, (DATA, METADATA.replace(b"Bob", b"nobody"))),
        ({"data": {"n": 1}}, (b'{"n": 1}', METADATA)),
        ({"metadata": None, "metadata_layout": " _"}, (DATA, b"")),
        ({"metadata_layout": None}, (DATA, b'{"by": "Bob"}')),
        ({"data": "AA==", "encoding": "base64", "data_layout": " _"}, (b"\0", METADATA)),
        ({"erased": True, "data": None, "metadata": None}, (b"", b"")),
    ],
)
def test_an_edit_takes_effect(changes, expected):
    assert imported(edited(**changes)) == expected


@pytest.mark.parametrize("layout", [7, ["_"], "%b", '{"a":_}', "\ud800", "\f_"])
def test_an_invalid_layout_is_rejected(layout):
    with pytest.raises(InvalidRequest, match="data_layout"):
        imported(edited(data_layout=layout))


def test_the_base64_of_earlier_releases_is_restored():
    data, metadata = base64.b64encode(DATA).decode(), base64.b64encode(METADATA).decode()
    line = {"stream": "s", "type": "T", "data": data, "encoding": "json+base64"}
    line |= {"metadata": metadata, "metadata_encoding": "base64"}
    assert imported(json.dumps(line).encode()) == (DATA, METADATA)


@pytest.mark.parametrize("write", [line_of, timer_line_of])
def test_the_line_of_the_largest_event_can_be_read(write):
    data = b"[%b1\n]" % (b"1," * 2000)
    line = write(stored(data, b""))
    assert len(line) > 2 * len(data)
    assert [record.text for record in Splitter(len(data) * 3 // 2).feed(line)] == [line.rstrip()]
    with pytest.raises(TooLarge):
        list(Splitter(len(data)).feed(line))
