"""The msgpack wire format of consensus messages and heartbeats: `[MESSAGES, [message, ...]]` and `[BEAT,
...]`.

It is separate from `codec` because only nodes need it. The table `MESSAGES` has one row per message: its
number, its class, and its elements in order. A message is an array that begins with its number. An entry is
sent as its record, the same bytes as on disk. Its CRC is verified here, so a follower never sees a corrupt
one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from allsource.cluster.consensus.messages import (
    Append,
    AppendReply,
    CommitNotice,
    Echo,
    EchoReply,
    GroupStatus,
    Heartbeat,
    Message,
    ReadRound,
    ReadRoundReply,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from allsource.cluster.consensus.validation import INDEX_MAX
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.kinds import Kind
from allsource.cluster.protocol.payload import batch, malformed
from allsource.cluster.protocol.shapes import (
    BIN,
    BOOL,
    PARTITION,
    PARTITION_MAX,
    STR,
    UINT,
    Element,
    Shape,
    array,
)
from allsource.storage.model.entry import CONFIG, Configuration, Entry, decode_entry
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.packing import pack


class Row(NamedTuple):
    """One message: instances of `cls` are encoded as `shape`."""

    number: int
    cls: type[Any]
    shape: Shape


def _row(
    number: int, cls: type[Any], elements: dict[str, Element], make: Callable[..., Message] | None = None
) -> Row:
    shape = Shape(cls.__name__, make or cls, elements, head=("type",), number=number, later={})
    return Row(number, cls, shape)


def _append(
    partition: int, term: int, prev_index: int, prev_term: int, commit: int, records: Sequence[bytes]
) -> Append:
    return Append(partition, term, prev_index, prev_term, commit, _entries(partition, prev_index, records))


def _entries(partition: int, prev_index: int, records: Sequence[bytes]) -> list[Entry]:
    """Decode the records, and verify that they belong to this partition and follow `prev_index` without
    a hole."""
    found = []
    index = prev_index
    for record in records:
        try:
            entry = decode_entry(record)
            index += 1
            if entry.partition != partition or not entry.first_index <= index <= entry.index:
                raise malformed(
                    f"entry {entry.partition}/{entry.index} was received instead of {partition}/{index}"
                )
            _check_numbers(entry)
        except Corrupt as error:
            raise ProtocolError("corrupt_entry", error.message) from error
        found.append(entry)
        index = entry.index
    return found


def _check_numbers(entry: Entry) -> None:
    """Check that the entry's numbers are plausible. `decode_entry` has already checked its structure and
    sizes."""
    if entry.kind == CONFIG:
        Configuration.decode(entry.payload())
    for append in entry.appends:
        for part in append.parts:
            if part.first_version > INDEX_MAX or part.first_tag_number > INDEX_MAX:
                number = max(part.first_version, part.first_tag_number)
                raise malformed(f"entry {entry.partition}/{entry.index}: no event has the number {number}")


# -- the table

_APPEND = 3
_APPEND_REPLY = 4
"""Nearly all messages are of these two types, so the functions below handle them without the table."""

SHARE = Shape("a share", tuple, {"partition": UINT, "term": UINT})
AGREED = Shape("an agreed share", tuple, {"partition": UINT, "term": UINT, "copy": UINT}, later={})
LINE = Shape(
    "a group's line",
    GroupStatus,
    {
        "partition": UINT,
        "term": UINT,
        "leader": STR,
        "commit": UINT,
        "last": UINT,
        "wants": BOOL,
        "copy": UINT,
        "settled": BOOL,
    },
    later={},
)
RECORDS = array(
    BIN,
    called="record",
    listed="value.records or [entry.record for entry in value.entries]",
)

MESSAGES = (
    _row(
        1,
        RequestVote,
        {
            "partition": PARTITION,
            "term": UINT,
            "last_index": UINT,
            "last_term": UINT,
            "pre": BOOL,
            "transfer": BOOL,
            "copy": UINT,
        },
    ),
    _row(2, VoteReply, {"partition": PARTITION, "term": UINT, "granted": BOOL, "pre": BOOL, "copy": UINT}),
    _row(
        _APPEND,
        Append,
        {
            "partition": PARTITION,
            "term": UINT,
            "prev_index": UINT,
            "prev_term": UINT,
            "commit": UINT,
            "entries": RECORDS,
        },
        _append,
    ),
    _row(
        _APPEND_REPLY,
        AppendReply,
        {
            "partition": PARTITION,
            "term": UINT,
            "accepted": BOOL,
            "index": UINT,
            "hint_term": UINT,
            "prev_index": UINT,
            "copy": UINT,
        },
    ),
    _row(5, CommitNotice, {"partition": PARTITION, "term": UINT, "commit": UINT}),
    _row(6, TimeoutNow, {"partition": PARTITION, "term": UINT}),
    _row(7, ReadRound, {"round": UINT, "groups": array(SHARE, into=list)}),
    _row(8, ReadRoundReply, {"round": UINT, "groups": array(AGREED, into=list)}),
    _row(9, Echo, {"number": UINT}),
    _row(10, EchoReply, {"number": UINT}),
)

SAMPLE_VALUES_MAX = 64
"""A sample has 11 values, and a later version may add more."""

BEAT = Shape(
    "a beat",
    Heartbeat,
    {
        "sequence": UINT,
        "groups": array(LINE, into=list),
        "leaving": BOOL,
        "yields": BOOL,
        "hears": array(STR),
        "damaged": array(UINT, called="partition"),
        "wall_us": UINT,
        "map_version": UINT,
        "sample": array(UINT, called="value", most=SAMPLE_VALUES_MAX),
    },
    head=("kind",),
    number=Kind.BEAT,
    later={"sample": []},
)

_LIST = {row.cls: row.shape.listed for row in MESSAGES}
_READ = {row.number: row.shape.read for row in MESSAGES}


def encode_message(message: Message) -> bytes:
    """One item of a MESSAGES frame."""
    if isinstance(message, Append):
        # Records read from disk for a follower are sent without being decoded.
        records = message.records or [entry.record for entry in message.entries]
        return pack(
            [
                _APPEND,
                message.partition,
                message.term,
                message.prev_index,
                message.prev_term,
                message.commit,
                records,
            ]
        )
    if isinstance(message, AppendReply):
        return pack(
            [
                _APPEND_REPLY,
                message.partition,
                message.term,
                message.accepted,
                message.index,
                message.hint_term,
                message.prev_index,
                message.copy,
            ]
        )
    return pack(_LIST[type(message)](message))


def decode_messages(frame: list[Any]) -> list[Message]:
    """The messages of an unpacked MESSAGES frame, in order; raises `ProtocolError`."""
    found = []
    for item in batch(frame):
        if type(item) is not list or not item or type(item[0]) is not int:
            raise malformed("a message is an array that begins with its type")
        found.append(_message(item))
    return found


def _message(item: list[Any]) -> Message:
    """Decode one message. The table handles everything except a well-formed append or its reply."""
    number: int = item[0]
    if number == _APPEND and len(item) == 7 and _are_numbers(item, 2, 6) and _are_records(item[6]):
        return _append(item[1], item[2], item[3], item[4], item[5], item[6])
    if (
        number == _APPEND_REPLY
        and len(item) == 8
        and _are_numbers(item, 2, 3)
        and type(item[3]) is bool
        and _are_numbers(item, 4, 8)
    ):
        return AppendReply(item[1], item[2], item[3], item[4], item[5], item[6], item[7])
    read = _READ.get(number)
    if read is None:
        raise malformed(f"no such message: {number}")
    message: Message = read(item)
    return message


def _are_numbers(item: list[object], first: int, end: int) -> bool:
    """Whether the item begins with a partition, and has plausible numbers from `first` to before `end`."""
    for at in range(first, end):
        if not _is_number(item[at], INDEX_MAX):
            return False
    return _is_number(item[1], PARTITION_MAX)


def _is_number(value: object, most: int) -> bool:
    return type(value) is int and 0 <= value <= most


def _are_records(value: object) -> bool:
    return isinstance(value, list) and all(type(record) is bytes for record in value)


def encode_beat(beat: Heartbeat) -> bytes:
    """A whole BEAT payload."""
    return pack(BEAT.listed(beat))


def decode_beat(frame: list[Any]) -> Heartbeat:
    """The heartbeat in an unpacked BEAT frame. Raises `ProtocolError`."""
    beat: Heartbeat = BEAT.read(frame)
    return beat
