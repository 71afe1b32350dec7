"""Labels in a log record, and their validation in an append."""

import zlib

import msgspec
import pytest

from allsource.config.schema import Limits
from allsource.node.requests.write.tag_quota import charge_quota
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.appends.append import AppendRequest, append_part, check_append
from allsource.storage.model.appends.decision import size_in_record
from allsource.storage.model.entry import EVENTS, HEADER_BYTES, Entry, NewAppend, decode_entry, make_entry
from allsource.storage.model.errors import Corrupt, InvalidRequest
from allsource.storage.model.events import NewEvent
from allsource.storage.model.labels import LABELS_MAX
from allsource.storage.reading.log_view import LogView
from tests.storage.logs import labelled, part

PLAIN, OTHER = part("a", 1, 2), part("b{t}", 1, first_tag_number=1)


def entry_of(*appends: NewAppend, rewritten: bool = False) -> Entry:
    place = {"partition": 3, "index": 9, "term": 2, "first_position": 5, "timestamp_us": 7}
    return make_entry(**place, kind=EVENTS, appends=appends, rewritten=rewritten)


@pytest.mark.parametrize("rewritten", [False, True])
def test_only_a_record_with_labels_has_format_4(rewritten: bool) -> None:
    plain = entry_of(PLAIN, OTHER, rewritten=rewritten)
    assert (plain.record[4], plain.has_format_4) == (3 if rewritten else 2, False)
    assert [len(append[0][0]) for append in msgspec.msgpack.decode(plain.payload())] == [7, 7]
    written = entry_of(PLAIN, labelled(OTHER, "x", "größe"), rewritten=rewritten)
    read = decode_entry(written.record)
    assert (read.record[4], read.has_format_4, read.needs_deletions) == (4, True, rewritten)
    assert read.appends == written.appends
    assert [each.labels for each in read.parts] == [(), ("x", "größe")]
    again = entry_of(NewAppend(read.appends[0], PLAIN.data), OTHER, rewritten=rewritten)
    assert again.record == plain.record


def forged(entry: Entry, last: object, form: int = 4, flags: int = 0) -> bytes:
    """The record with valid checksums, and with another last element in its only part."""
    heads = msgspec.msgpack.decode(entry.payload())
    heads[0][0][0][7] = last
    payload, header = msgspec.msgpack.encode(heads), entry.record[7 : HEADER_BYTES - 4]
    body = bytes([form, EVENTS, flags]) + header + len(payload).to_bytes(4) + payload
    return zlib.crc32(body).to_bytes(4) + body + entry.record[HEADER_BYTES + len(entry.payload()) :]


@pytest.mark.parametrize(
    ("last", "form", "flags"),
    [
        *((last, 4, 0) for last in ([], ["x", "x"], [""], ["x" * 1025], [1], "x", None)),
        (["x"], 2, 0),
        (["x"], 3, 0),
        (["x"], 4, 2),
    ],
)
def test_a_record_with_invalid_labels_is_corrupt(last: object, form: int, flags: int) -> None:
    entry = entry_of(labelled(PLAIN, "x"))
    assert forged(entry, ["x"]) == entry.record
    with pytest.raises(Corrupt):
        decode_entry(forged(entry, last, form, flags))


@pytest.mark.parametrize(
    ("stream", "labels"),
    [
        ("a", (("x",), ("y",))),
        ("a", (("x", "x"),)),
        ("a", (("",),)),
        ("a", (("two\nlines",),)),
        ("a", (("\ud83d",),)),
        ("a", (("x" * 129,),)),
        ("a", ((7,),)),
        ("a", (tuple(map(str, range(LABELS_MAX + 1))),)),
        ("$group/g", (("x",),)),
    ],
)
def test_an_append_with_invalid_labels_is_rejected(stream: str, labels: tuple) -> None:
    request = AppendRequest((append_part("a", NewEvent.json("T"), "any")._replace(stream=stream),))
    check_append(request, Limits(), is_system=True)
    with pytest.raises(InvalidRequest):
        check_append(request._replace(labels=labels), Limits(), is_system=True)


def test_labels_count_towards_a_batch_and_a_tags_quota() -> None:
    log, larger = LogView(MemoryStorage(), 0, lambda: 0, lambda _: ()), labelled(OTHER, "é" * 50)
    assert size_in_record(larger) >= size_in_record(OTHER) + 100
    totals = [charge_quota(new, "ada", 1000, log).append.marks[0].position for new in (OTHER, larger)]
    assert totals[1] == totals[0] + 100
