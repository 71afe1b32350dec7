"""The msgpack wire format of consensus messages and heartbeats: `[MESSAGES, [message, ...]]` and `[BEAT,
...]`.

It is separate from `codec` because only nodes need it. `consensus.messages` declares the fields, and the
table `MESSAGES` adds each class's number, with which its array begins. An entry is sent as its record, the
same bytes as on disk. Its CRC is verified here, so a follower never sees a corrupt one.

A receiver ignores elements after the ones that it knows, so a later release may add fields at the end.
"""

from collections.abc import Sequence
from typing import Any

from allsource.cluster.consensus import messages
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
from allsource.cluster.protocol.layout import Layout, exactly, fields_of
from allsource.cluster.protocol.payload import batch, malformed
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.entry import CONFIG, Configuration, Entry, decode_entry
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.packing import PARTITION_MAX, pack


def _append(
    partition: int, term: int, prev_index: int, prev_term: int, commit: int, records: Sequence[bytes]
) -> Append:
    return Append(partition, term, prev_index, prev_term, commit, _entries(partition, prev_index, records))


def _entries(partition: int, prev_index: int, records: Sequence[bytes]) -> list[Entry]:
    """Decode the records, and verify that they belong to this partition and follow `prev_index` without
    a hole."""
    decoded = []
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
        decoded.append(entry)
        index = entry.index
    return decoded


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
_READ_ROUND = 7
_READ_ROUND_REPLY = 8
"""Nearly all messages are of these types, so the functions below handle them without the table."""
_APPEND_NUMBERS = [2, 3, 4, 5]
_REPLY_NUMBERS = [2, 4, 5, 6, 7]
"""The places of their terms, indexes and generations."""


def _layout(number: int, cls: Any, optional: tuple[Any, ...] = ()) -> Layout:
    """`optional` has the defaults of the last fields, which a sender may omit."""
    fields = fields_of(cls, vars(messages))
    if cls is Append:  # the entries travel as their records
        fields["entries"] = fields.pop("records")
    return Layout(cls, number, {"type": exactly(number)}, fields, optional)


MESSAGES = (
    _layout(1, RequestVote),
    _layout(2, VoteReply),
    _layout(_APPEND, Append),
    _layout(_APPEND_REPLY, AppendReply),
    _layout(5, CommitNotice),
    _layout(6, TimeoutNow),
    _layout(_READ_ROUND, ReadRound),
    _layout(_READ_ROUND_REPLY, ReadRoundReply),
    _layout(9, Echo),
    _layout(10, EchoReply),
)
BEAT = _layout(Kind.BEAT, Heartbeat, optional=("", b"", 0))

_BY_CLASS = {layout.cls: layout for layout in MESSAGES}
_BY_NUMBER = {layout.number: layout for layout in MESSAGES}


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
                message.replica_generation,
            ]
        )
    if isinstance(message, ReadRound):
        return pack([_READ_ROUND, message.round, message.groups])
    if isinstance(message, ReadRoundReply):
        return pack([_READ_ROUND_REPLY, message.round, message.groups])
    layout = _BY_CLASS[type(message)]
    return pack((layout.number, *layout.values(message)))


def decode_messages(frame: list[Any]) -> list[Message]:
    """The messages of an unpacked MESSAGES frame, in order; raises `ProtocolError`."""
    messages = []
    for item in batch(frame):
        if type(item) is not list or not item or type(item[0]) is not int:
            raise malformed("a message is an array that begins with its type")
        messages.append(_message(item))
    return messages


def _message(item: list[Any]) -> Message:
    """Decode one message. The table handles everything except the frequent ones, if well-formed."""
    number: int = item[0]
    if (
        number == _APPEND
        and len(item) == 7
        and _are_numbers(item, _APPEND_NUMBERS)
        and _are_records(item[6])
    ):
        return _append(item[1], item[2], item[3], item[4], item[5], item[6])
    if (
        number == _APPEND_REPLY
        and len(item) == 8
        and _are_numbers(item, _REPLY_NUMBERS)
        and type(item[3]) is bool
    ):
        return AppendReply(item[1], item[2], item[3], item[4], item[5], item[6], item[7])
    if number == _READ_ROUND and _is_round(item, 2):
        return ReadRound(item[1], [(row[0], row[1]) for row in item[2]])
    if number == _READ_ROUND_REPLY and _is_round(item, 3):
        return ReadRoundReply(item[1], [(row[0], row[1], row[2]) for row in item[2]])
    return read_by_layout(item)


def _is_round(item: list[Any], columns: int) -> bool:
    """Whether the item has a number, and rows of so many numbers."""
    if len(item) != 3 or not _is_number(item[1], NUMBER_MAX) or type(item[2]) is not list:
        return False
    rows: list[Any] = item[2]
    for row in rows:
        if type(row) is not list or len(row) != columns:
            return False
        values: list[Any] = row
        for value in values:
            if not _is_number(value, INDEX_MAX):
                return False
    return True


def read_by_layout(item: list[Any]) -> Message:
    """Decode one message by the table. Raises `ProtocolError`."""
    layout = _BY_NUMBER.get(item[0])
    if layout is None:
        raise malformed(f"no such message: {item[0]}")
    if layout.cls is ReadRoundReply:
        item = _with_known_columns(item, 3)
    message: Message = layout.read(item, _append if layout.cls is Append else None)
    return message


def _with_known_columns(item: list[Any], columns: int) -> list[Any]:
    """Cut each row of the item's `groups`, its third element, to the columns that are known here."""
    if len(item) < 3 or type(item[2]) is not list:
        return item  # its layout rejects it
    rows: list[Any] = item[2]
    for row in rows:
        if type(row) is not list or len(row) < columns:
            raise malformed(f"an item of `groups` is an array of at least {columns} elements")
        del row[columns:]
    return item


def _are_numbers(item: list[object], places: list[int]) -> bool:
    """Whether the item begins with a partition, and has plausible numbers in these places."""
    for at in places:
        value = item[at]
        if type(value) is not int or not 0 <= value <= INDEX_MAX:
            return False
    return _is_number(item[1], PARTITION_MAX)


def _is_number(value: object, most: int) -> bool:
    return type(value) is int and 0 <= value <= most


def _are_records(value: object) -> bool:
    return isinstance(value, list) and all(type(record) is bytes for record in value)


def encode_beat(beat: Heartbeat) -> bytes:
    """A whole BEAT payload."""
    return pack((BEAT.number, *BEAT.values(beat)))


def decode_beat(frame: list[Any]) -> Heartbeat:
    """The heartbeat in an unpacked BEAT frame. Raises `ProtocolError`."""
    beat: Heartbeat = BEAT.read(_with_known_columns(frame, len(GroupStatus._fields)))
    return beat
