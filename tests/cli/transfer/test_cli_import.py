"""`allsource import`, `export` and `append` with input as people save it, and with incomplete input."""

import gzip
import io
import json
import socket
import sys
from itertools import product
from uuid import UUID

import pytest

from allsource.cli.app import run
from allsource.cli.event_text.event_fields import fields_of
from allsource.cli.event_text.records import Splitter
from allsource.cli.events.basic import data_of, events_of_lines
from allsource.cli.transfer.inputs.events import EventReader
from allsource.cli.transfer.inputs.source import text_of
from allsource.client import EventBatch, InvalidRequest, NewEvent, Unavailable
from allsource.node.http import json_bodies
from allsource.testing.node import MemoryNode
from tests.support.imports import Commands, cli, event, lines

pytestmark = pytest.mark.long

__all__ = ["cli"]


@pytest.fixture
def export(tmp_path, capsys, monkeypatch):
    """The lines of an export of four events, from another cluster."""
    monkeypatch.setattr("allsource.cli.transfer.exporter.export.SECTION_BYTES", 1)
    with MemoryNode() as node, node.blocking_client() as client:
        client.append("s", [NewEvent.json("T", number) for number in range(3)])
        client.append("other", NewEvent.json("T", 3))
        assert Commands(node, tmp_path, capsys)("export", tmp_path / "export")[0] == 0
    return (tmp_path / "export").read_bytes().splitlines(keepends=True)


# -- exports


def test_an_export_that_is_cut_off_fails_and_can_be_completed(cli, export):
    for count in range(len(export)):
        text = b"".join(export[:count])
        for cut in (text, text + export[count][:20], gzip.compress(text)):
            status, printed = cli.load(cut)
            assert status == 1, (count, printed)
            assert "cut off" in printed or "empty" in printed
    assert cli.load(gzip.compress(b"".join(export))[:-1])[0] == 1
    assert cli.load(b"".join(export))[0] == 0
    assert cli.data() == [0, 1, 2]


def test_concatenated_exports_are_checked_one_by_one(cli, export):
    status, printed = cli.load(b"".join(export[:2] + export))
    assert status == 1
    assert "line 3: " in printed
    status, printed = cli.load(b"".join(export * 2))
    assert (status, printed.splitlines()[0]) == (0, "4 events imported, 4 were there already")


def test_a_filtered_export_needs_an_option_and_does_not_hide_the_whole_one(cli, export):
    for filtered in (export[1:], [line for line in export if b'"other"' not in line]):
        status, printed = cli.load(b"".join(filtered))
        assert status == 1
        assert "--partial" in printed
    assert cli.load(b"".join(filtered), "--partial")[0] == 0
    assert (cli.data(), cli.data("other")) == ([0, 1, 2], [])
    assert cli.load(b"".join(export))[0] == 0
    assert (cli.data(), cli.data("other")) == ([0, 1, 2], [3])


def saved_forms(objects):
    text = "".join(json.dumps(one, separators=(",", ":")) + "\n" for one in objects)
    yield "".join(json.dumps(one, sort_keys=True, indent=2) + "\n" for one in objects).encode()
    yield text.encode()
    yield ("\n" + text.replace("\n", " \r\n\r\n")).encode("utf-8-sig")
    yield text.replace("\n", "\r\n").encode("utf-16")
    yield json.dumps(objects, indent="\t").encode()
    yield gzip.compress(json.dumps(objects).encode())


def test_an_export_is_the_same_however_it_is_saved(cli, export):
    results = [cli.load(text) for text in saved_forms([json.loads(line) for line in export])]
    assert results[0] == (0, "4 events imported\n")
    assert set(results[1:]) == {(0, "0 events imported, 4 were there already\n")}


def test_an_export_without_a_node_creates_and_changes_no_file(tmp_path, monkeypatch):
    monkeypatch.setenv("ALLSOURCE_SECRET", "long-enough")
    new, old = tmp_path / "new", tmp_path / "old"
    old.write_text("kept")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        for file in (new, old):
            assert run(["export", str(file), "--node", address, "--timeout", "0.1"]) == 1
    assert (new.exists(), old.read_text()) == (False, "kept")


def test_an_export_that_fails_before_its_first_event_creates_and_changes_no_file(cli, monkeypatch):
    def fail(event):
        raise Unavailable("gone")

    cli.load(lines(event(1), event(2)))
    new, old = cli.file.with_name("new"), cli.file.with_name("old")
    assert cli("export", old)[0] == 0
    old.write_bytes(torn := old.read_bytes()[:-5])
    monkeypatch.setattr("allsource.cli.transfer.exporter.export.lines_of", fail)
    assert [cli("export", file)[0] for file in (new, old)] == [1, 1]
    assert (new.exists(), old.read_bytes()) == (False, torn)


# -- other input


def test_events_without_ids_are_stored_once_and_equal_lines_stay_apart(cli):
    objects = [event({"b": "\u00e9", "a": 1})] * 2 + [event(2)]
    assert cli.load(lines(objects[0]))[0] == 0
    for text in saved_forms(objects):
        assert cli.load(text)[0] == 0
        assert cli.data() == [one["data"] for one in objects]


def test_derived_ids_never_change():
    reader = EventReader()
    found = Splitter(1000).feed(lines(*[event({"n": 1.5}, metadata="\u00e9")] * 2), last=True)
    ids = [str(UUID(bytes=reader.read(record, fields_of(record)).event.id)) for record in found]
    assert ids == ["30f8363a-c6ad-8dce-b529-83930d3185be", "4b8b6854-9f16-8b62-9310-83981cbcc754"]


ID = "0193f1c2-7a00-7000-8000-000000000001"


@pytest.mark.parametrize(
    ("bad", "says"),
    [
        (lines(event(0, meta={})), "'meta'"),
        (lines({"type": "T", "data": 0}), "'stream'"),
        (lines(event(0, id=7)), "UUID"),
        (lines(event(0, id=ID)), "line 1"),
        (lines(event(0, stream=" s")), "white space"),
        (lines({"specversion": "1.0", "id": "1", "source": "/", "type": "T"}), "subject"),
        ('{"stream":"s","type":"T","data":"\u00e9"}\n'.encode("cp1252"), "UTF-8"),
        pytest.param(lines(event("x" * (2 << 20))), "bytes", id="large"),
    ],
)
def test_an_error_names_its_line_and_the_corrected_file_adds_the_rest(cli, bad, says):
    before, after = (
        lines(event(1, id=ID), event(2)),
        lines(event(3), *[event(4, f"o{n}") for n in range(4)]),
    )
    for load, stored in ((cli.load, []), (cli.pipe, [1, 2])):
        status, printed = load(before + bad + after)
        assert (status, "line 3" in printed, says in printed, cli.data()) == (1, True, True, stored)
    assert cli.load(before + after)[0] == 0
    assert (cli.data(), cli.data("o0"), cli.data("o1")) == ([1, 2, 3], [4], [4])


@pytest.mark.parametrize("key", ["tag", "tag_number", "partition"])
def test_a_key_that_is_not_stored_is_reported_once(cli, key):
    status, printed = cli.load(lines(event(1, **{key: 7}), event(2, **{key: 7})))
    assert (status, printed.count(f"line 1: {key!r}"), printed.count(repr(key))) == (0, 1, 1)


def test_events_that_are_listed_newest_first_are_refused(cli):
    status, printed = cli.load(lines(*[event(number, version=number) for number in (3, 2, 1)]))
    assert (status, printed.count("line 2: version 2"), cli.events()) == (1, 1, [])
    ascending = [event(number, stream, version=number) for stream in "ab" for number in (1, 2)]
    assert cli.load(lines(*ascending)) == (0, "4 events imported\n")


def test_only_import_accepts_the_encoding_that_an_export_uses_for_invalid_json(cli):
    broken = {"type": "T", "data": "AA==", "encoding": "json+base64"}
    with pytest.raises(InvalidRequest, match="encoding"):
        events_of_lines(lines(broken))
    assert cli.load(lines({"stream": "s", **broken}))[0] == 0


def test_cloudevents_go_to_their_subjects_and_redeliveries_are_skipped(cli):
    base = {"specversion": "1.0", "source": "/shop", "type": "T", "subject": "s"}
    first, second = {**base, "id": "1", "data": {"a": 1}}, {**base, "id": "2", "data_base64": "/w=="}
    for text in (lines(first, second, {**first, "traceparent": "x"}), json.dumps([first, second]).encode()):
        assert cli.load(text)[0] == 0
        assert [one.data for one in cli.events()] == [b'{"a": 1}', b"\xff"]
    assert json.loads(cli.events()[0].metadata)["source"] == "/shop"


class Endless(io.RawIOBase):
    def readable(self):
        return True

    def readinto(self, buffer):
        return len(buffer)


@pytest.mark.parametrize("options", [[], ["--lines"], ["--binary"]])
def test_endless_standard_input_is_too_large(cli, monkeypatch, options):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BufferedReader(Endless())))
    status, printed = cli("append", "s", "-", *options)
    assert status == 2
    assert "[too_large]" in printed


# -- one rule for JSON


def over_http(value, encode):
    body = encode(b'{"events":[{"type":"T","data": %b }]}' % value)
    return json_bodies.one_stream(body, 1).streams[0].events[0].data.raw


def as_data(value, encode):
    return NewEvent("T", data_of(encode(b" %b\r\n" % value))).data


def as_line(value, encode):
    return events_of_lines(encode(b'{"type":"T","data": %b }\r\n' % value))[0].data


def imported(value, encode):
    line = encode(b'{"stream":"s","type":"T","data": %b }\r\n' % value)
    text = b"".join(text_of(io.BufferedReader(io.BytesIO(line))))
    (record,) = Splitter(1 << 20).feed(text, last=True)
    return EventReader().read(record, fields_of(record)).event.data


WAYS = pytest.mark.parametrize("stored", [over_http, as_data, as_line, imported])


@pytest.mark.parametrize(
    ("stored", "encoding"),
    [
        *((stored, "utf-16") for stored in (as_data, as_line, imported)),
        *product((over_http, as_data, as_line, imported), ("utf-8", "utf-8-sig")),
    ],
)
def test_every_way_in_stores_the_same_bytes(stored, encoding):
    for value in (
        *('{"a": 1, "a" :2}', "1e999", "-0.10", '"\\ud800"', '"\u00e9\u2028\ufeff"', '{\r\n"a":[ ]}'),
        *(f'[{"9" * 5000},"\\ud800"]', "[" * 500 + "]" * 500),
    ):
        assert stored(value.encode(), lambda raw: raw.decode().encode(encoding)) == value.encode()


@WAYS
def test_every_way_in_rejects_the_same_values(stored):
    for value in (b"NaN", b"-Infinity", b"[1,]", b"01", b'"\xe9"', b'"\t"', b"[" * 99_999 + b"]" * 99_999):
        with pytest.raises(InvalidRequest):
            stored(value, bytes)


@pytest.mark.parametrize("stored", [over_http, as_line, imported])
@pytest.mark.parametrize("twice", [b'1,"data":1', b'12,"data":1', b'1,"d\\u0061ta":2', b'1,"type":"T"'])
def test_a_duplicate_key_of_the_event_is_rejected(stored, twice):
    with pytest.raises(InvalidRequest, match="twice"):
        stored(twice, bytes)


def test_a_long_export_is_imported_resumed_and_rejected_at_the_right_line(cli, tmp_path, capsys):
    with MemoryNode() as node, node.blocking_client() as client:
        client.append("s", batch := EventBatch.json("T", range(2500)))
        client.append("s", binary := NewEvent("B", b"\xff", encoding=1))
        assert Commands(node, tmp_path, capsys)("export", tmp_path / "long")[0] == 0
    text = (tmp_path / "long").read_bytes()
    line = text.count(b"\n", 0, text.index(b'"data":1700}')) + 1
    edited = text.replace(b'"data":1700}', b'"data":1700,"x":1}')
    status, printed = cli.load(edited)
    assert (status, f"line {line}:" in printed, cli.data()) == (1, True, [])
    status, printed = cli.load(edited, "--unordered")
    assert (status, f"line {line}:" in printed, cli.data()) == (1, True, list(range(1700)))
    assert cli.load(text)[0] == 0
    status, printed = cli.load(text)
    assert (status, "2,501" in printed) == (0, True)
    assert [NewEvent.again(event) for event in cli.events()] == [*batch, binary]
