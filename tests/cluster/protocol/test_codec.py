"""Requests, results, messages and heartbeats survive a round trip, and invalid ones are rejected."""

import zlib
from dataclasses import fields
from typing import get_args, get_type_hints

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import structs

from allsource.cluster.consensus.messages import (
    Append,
    AppendReply,
    Echo,
    GroupStatus,
    Heartbeat,
    Message,
    ReadRoundReply,
)
from allsource.cluster.membership.absence import RepairReport
from allsource.cluster.protocol import message_codec
from allsource.cluster.protocol.codec import (
    Op,
    decode_requests,
    decode_results,
    encode_request,
    encode_result,
)
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.kinds import Kind
from allsource.cluster.protocol.message_codec import (
    decode_beat,
    decode_messages,
    encode_beat,
    encode_message,
)
from allsource.cluster.protocol.payload import (
    BATCH_ITEMS_MAX,
    SMALL_ARRAY_MAX,
    SMALL_BYTES,
    batch_prefix,
    unpack,
)
from allsource.cluster.protocol.requests import (
    TYPES_MAX,
    AppendPart,
    AppendRequest,
    DescribeCluster,
    PartitionPage,
    ReadPartition,
    ReadStream,
    Request,
    Result,
)
from allsource.config.fields import fields_of
from allsource.config.schema import Limits, Settings
from allsource.config.values import Count
from allsource.storage.model.chunks import CHUNK_RAW_MAX, EVENT_RAW_MAX, PLAIN, ZSTD, Chunk
from allsource.storage.model.entry import HEADER_BYTES, ChunkHead, Mark, NewAppend, Part, make_entry
from allsource.storage.model.entry import Append as Stored
from allsource.storage.model.errors import (
    AllsourceError,
    InvalidRequest,
    OutcomeUnknown,
    Overloaded,
    UpgradeRequired,
)
from allsource.storage.model.timers import CancelTimer, Cause, point_of
from tests.cluster.protocol.wire_samples import (
    BEAT,
    CHUNK,
    CHUNKS,
    MESSAGES,
    REQUESTS,
    RESULTS,
    SQUEEZED,
    entry,
)
from tests.memory import at_most
from tests.releases.builds import PREVIOUS, build_of
from tests.structs import replace


def packed(kind: int, *items: object) -> bytes:
    payload: bytes = msgpack.packb([kind, list(items)])
    return payload


def batched(kind: int, items: list[bytes]) -> bytes:
    return batch_prefix(kind, len(items)) + b"".join(items)


def refusal(decode: object, payload: bytes) -> ProtocolError:
    with pytest.raises(ProtocolError) as caught:
        decode(unpack(payload))  # type: ignore[operator]
    return caught.value


# round trips


@pytest.mark.parametrize("request_", REQUESTS)
def test_requests_round_trip(request_: Request) -> None:
    payload = batched(Kind.REQUESTS, [encode_request(9, 5000, request_)] * 2)
    assert decode_requests(unpack(payload)) == [(9, 5000, request_)] * 2


def test_a_cause_has_a_position_for_as_many_partitions_as_the_settings_allow() -> None:
    kind = fields_of(Settings)["partitions"].kind
    assert isinstance(kind, Count)
    point, positions = point_of(1, kind.maximum - 1, 1), (1,) * kind.maximum
    cause = Cause(bytes(8), point, point, 1, before=positions, after=positions)
    request = AppendRequest((), cancelled_timers=(CancelTimer("s", "t", bytes(16)),), cause=cause)
    payload = batched(Kind.REQUESTS, [encode_request(9, 5000, request)])
    assert decode_requests(unpack(payload)) == [(9, 5000, request)]


@pytest.mark.parametrize("result", RESULTS)
def test_results_round_trip(result: Result | AllsourceError) -> None:
    payload = batched(Kind.RESULTS, [encode_result(2**63 - 1, result)])
    ((request_id, found),) = decode_results(unpack(payload))
    assert request_id == 2**63 - 1
    assert type(found) is type(result)
    if isinstance(result, AllsourceError):
        assert isinstance(found, AllsourceError)
        assert (found.message, found.details) == (result.message, result.details)
    else:
        assert found == result


@pytest.mark.parametrize("message", MESSAGES)
def test_messages_round_trip(message: Message) -> None:
    assert decode_messages(unpack(batched(Kind.MESSAGES, [encode_message(message)]))) == [message]


def test_a_heartbeat_round_trips() -> None:
    assert decode_beat(unpack(encode_beat(BEAT))) == BEAT
    flags = [name for name in Heartbeat.__struct_fields__ if type(getattr(BEAT, name)) is bool]
    assert flags
    for flag in flags:  # one at a time, to detect a flag that is not encoded
        beat = replace(BEAT, **{flag: True})
        assert decode_beat(unpack(encode_beat(beat))) == beat


def test_a_full_batch() -> None:
    items = [encode_request(i, 1, REQUESTS[0]) for i in range(BATCH_ITEMS_MAX)]
    found = decode_requests(unpack(batched(Kind.REQUESTS, items)))
    assert [item[0] for item in found] == list(range(BATCH_ITEMS_MAX))


def test_an_error_of_a_later_version_is_an_unknown_outcome() -> None:
    payload = packed(Kind.RESULTS, [1, Op.ERROR, "newer_than_us", "what happened", {}])
    ((_, found),) = decode_results(unpack(payload))
    assert type(found) is OutcomeUnknown


def test_an_error_of_a_later_release_has_its_nearest_known_class() -> None:
    class Throttled(Overloaded):
        code = "throttled"

    payload = batched(Kind.RESULTS, [encode_result(1, Throttled("slow down", wait=3))])
    ((_, error),) = decode_results(unpack(payload))
    assert isinstance(error, Overloaded)
    assert (type(error), error.details) == (Overloaded, {"wait": 3})


def test_optional_fields_are_omitted_from_the_end() -> None:
    def sent(read: ReadPartition) -> object:
        return msgpack.unpackb(encode_request(1, 1, read))[3 + 12 :]

    assert sent(ReadPartition(0)) == []
    assert sent(ReadPartition(0, history=0)) == [0]
    assert sent(ReadPartition(0, notices=True)) == [None, True]


@pytest.mark.parametrize(
    "fields",
    [[99], [4, 0], [2, *ReadStream("s"), True], [5, 99], [12, "ada", 5, 1, *AppendRequest(()), 0]],
)
def test_a_request_of_a_later_release_is_refused_and_not_served_in_part(fields: list[object]) -> None:
    newer, other = decode_requests(unpack(packed(Kind.REQUESTS, [7, 1, *fields], [8, 1, 4])))
    assert (newer[0], type(newer[2])) == (7, UpgradeRequired)
    assert other == (8, 1, DescribeCluster())


def test_the_fields_of_a_later_release_in_a_result_are_ignored() -> None:
    page = PartitionPage(3, 21, 22, True, (), deleted=4)
    assert decode_results(unpack(packed(Kind.RESULTS, [1, 3, *page, {"new": [1]}]))) == [(1, page)]


def test_an_error_names_the_invalid_field() -> None:
    ((_, _, error),) = decode_requests(unpack(packed(Kind.REQUESTS, [7, 1, 2, *ReadStream("s", limit=-1)])))
    assert "limit" in str(error)


def test_a_value_that_msgpack_cannot_encode_fails_only_its_caller() -> None:
    with pytest.raises(InvalidRequest, match="cannot be sent"):
        encode_request(1, 1, ReadStream("\ud800"))
    with pytest.raises(InvalidRequest, match="cannot be sent"):
        encode_request(1, 1, AppendRequest((AppendPart("s", 2**64, CHUNKS),)))


# rejected shapes


@pytest.mark.parametrize(
    "item", [7, [], [1, 2], [-1, 1, 4], [2**63, 1, 4], [True, 1, 4], ["1", 1, 4], [None, 1, 4], [[], 1, 4]]
)
def test_a_request_without_an_id_is_rejected_with_its_frame(item: object) -> None:
    assert refusal(decode_requests, packed(Kind.REQUESTS, item)).code == "malformed"


@pytest.mark.parametrize(
    "item",
    [
        [7, -1, 4],
        [7, 3_600_001, 4],
        [7, 2**60, 4],
        [7, 1.5, 4],
        [7, True, 4],
        [7, 1, 0],
        [7, 1, 6],
        [7, 1, 7],
        [7, 1, 8],
        [7, 1, True, [], -1, [], -1],
        [7, 1, 1.0, [], -1, [], -1],
        [7, 1, None],
        [7, 1, []],
        [7, 1, b"x" * 60_000],
        [7, 1, 1],
        [7, 1, 1, []],
        [7, 1, 1, [], -1, []],
        *([7, 1, 1, [], -1, [], -1, time] for time in (-1, 2**63, True, "1")),
        *([7, 1, 2, *ReadStream("s")[:10], history] for history in (-1, 2**21, False, "1")),
        [7, 1, 3, *ReadPartition(0)[:12], None, 1],
        [7, 1, 2, *ReadStream("s")[:9]],
        [7, 1, 2, "s"],
        *(
            [7, 1, 1, parts, -1, [], -1]
            for parts in (
                5,
                [5],
                [["s", -1]],
                [["s", -1, [], 0]],
                [[b"s", -1, []]],
                [["s", -3, []]],
                [["s", 2**63, []]],
                [["s", False, []]],
                [["s", -1, b"chunk"]],
                [["s", -1, [b"chunk"]]],
                [["s", -1, [[1, 1, 0]]]],
                [["s", -1, [[1, 1, 0, b"", 0]]]],
                [["s", -1, [[-1, 1, 0, b""]]]],
                [["s", -1, [[1, 2**63, 0, b""]]]],
                [["s", -1, [[1, 1, True, b""]]]],
                [["s", -1, [[1, 1, 0, "data"]]]],
                [["s", -1, []], ["s", -1, [[1, 1, 0, b""], [1, 1, 0]]]],
            )
        ),
        *([7, 1, 1, [], tag, [], -1] for tag in (-2, 2**63, True, None, "1")),
        *(
            [7, 1, 1, [], -1, marks, -1]
            for marks in (
                5,
                {},
                [5],
                [["m", 1]],
                [["m", 1, 1, 1]],
                [[b"m", 1, 1]],
                [["m", -1, 1]],
                [["m", 1, -1]],
                [["m", 2**63, 1]],
                [["m", 1, 2**63]],
                [["m", True, 1]],
                [["m", 1, None]],
            )
        ),
        *([7, 1, 1, [], -1, [], partition] for partition in (-2, 65_536, False, None, "1")),
        [7, 1, 2, "s", 0, 1, True, True],
        [7, 1, 2, "s", -1, 1, True, True, ""],
        [7, 1, 2, "s", True, 1, True, True, ""],
        [7, 1, 2, "s", 0, 2**63, True, True, ""],
        [7, 1, 2, "s", b"x" * 60_000, 1, True, True, ""],
        [7, 1, 2, "s", 0, 1, 1, True, ""],
        [7, 1, 2, b"s", 0, 1, True, True, ""],
        [7, 1, 2, "s", 0, 1, True, True, 5],
        [7, 1, 3, 0, 1, 1, True],
        [7, 1, 3, "0", 1, 1, True, ""],
        [7, 1, 3, 0, 1, -1, True, ""],
        [7, 1, 3, False, 1, 1, True, ""],
        [7, 1, 6, "t", 0, 1, True, [], True],
        [7, 1, 6, b"t", 0, 1, True, [], True, ""],
        [7, 1, 6, "t", -1, 1, True, [], True, ""],
        [7, 1, 6, "t", 0, True, True, [], True, ""],
        [7, 1, 6, "t", 0, 1, 1, [], True, ""],
        [7, 1, 6, "t", 0, 1, True, "T", True, ""],
        [7, 1, 6, "t", 0, 1, True, [b"T"], True, ""],
        [7, 1, 6, "t", 0, 1, True, ["T"] * (TYPES_MAX + 1), True, ""],
        [7, 1, 6, "t", 0, 1, True, [], 0, ""],
        [7, 1, 6, "t", 0, 1, True, [], True, 0],
        [7, 1, 7, 1, "m", True],
        [7, 1, 7, -1, "m", True, ""],
        [7, 1, 7, 1, b"m", True, ""],
        [7, 1, 7, 1, "m", 1, ""],
        [7, 1, 7, 1, "m", True, None],
        [7, 1, 5],
        [7, 1, 5, 4],
        [7, 1, 5, 7, 1, "m", True],
        [7, 1, 5, 5, 3, 0, 1, 1, True, ""],
        [7, 1, 5, 3, 0, 1, 1, True],
    ],
)
def test_a_malformed_request_fails_alone(item: list[object]) -> None:
    good = [8, 1, Op.DESCRIBE_CLUSTER]
    bad, other = decode_requests(unpack(packed(Kind.REQUESTS, item, good)))
    assert (bad[0], type(bad[2])) == (7, InvalidRequest)
    assert len(str(bad[2])) < 250
    assert other == (8, 1, DescribeCluster())


def test_a_deeply_nested_field_fails_alone() -> None:
    item = b"\x97\x07\x01\x07" + b"\x91" * 1000 + b"\x01" + msgpack.packb(["m", True, ""])[1:]
    ((request_id, _, error),) = decode_requests(unpack(batched(Kind.REQUESTS, [item])))
    assert (request_id, type(error)) == (7, InvalidRequest)


def test_a_deeply_nested_forwarded_request_is_rejected_without_recursion() -> None:
    item = [1, 5000, *[int(Op.PASS_ON)] * 100_000, int(Op.DESCRIBE_CLUSTER)]
    ((_, _, found),) = decode_requests([Kind.REQUESTS, [item]])  # decoding must not recurse for each op
    assert isinstance(found, InvalidRequest)
    assert "only once" in found.message


@pytest.mark.parametrize(
    "item",
    [
        7,
        [1],
        ["1", 1, 0],
        [1, 9, 0],
        [1, True, 0],
        [1, [], 0],
        [1, 0, "code", "message"],
        [1, 0, "code", "message", []],
        [1, 0, 7, "message", {}],
        [1, 1, 1, 1, 1, 1, []],
        [1, 1, 1, 1, 1, 1, [["s", 1]], False],
        [1, 1, 1, 1, 1, 1, [[1, 1, 1]], False],
        [1, 1, 1, 1, 1, 1, [["s", -1, 1]], False],
        [1, 1, 1, 1, 1, 1, 5, False],
        [1, 1, 1, 1, 1, 1, [], 0],
        [1, 1, 1, 1, 1, -1, [], True],
        [1, 2, "s", 1, 1, 1, 1, 1, True],
        [1, 2, "s", 1, 1, 1, 1, 1, True, 5],
        [1, 2, "s", 1, 1, 1, 1, 1, True, [5]],
        *(
            [1, 2, "s", 1, 1, 1, 1, 1, True, [run]]
            for run in (
                ["s", 1, 1, 0, 1, 0, 1],
                ["s", 1, 1, 0, 1, 0, 1, b"chunk"],
                ["s", 1, 1, 0, 1, 0, 1, [1, 1, 0, b""], 0],
                ["s", 1, 1, 0, 1, 0, -1, [1, 1, 0, b""]],
                ["s", 1, 1, True, 1, 0, 1, [1, 1, 0, b""]],
                ["s", 1, 1, 0, 1, 0, 1, [1, 1, 0]],
                ["s", 1, 1, 0, 1, 0, 1, [1, 1, 0, "data"]],
                ["s", 1, 1, 0, 1, 0, 1, [1, -1, 0, b""]],
                ["s", 1, 1, 0, 1, 0, 1, [True, 1, 0, b""]],
            )
        ),
        [1, 2, 5, 1, 1, 1, 1, 1, True, []],
        [1, 2, "s", 1, 1, 1, 1, 1, 1, []],
        [1, 3, 1, 1, 1],
        [1, 3, 1, 1, "1", []],
        [1, 4, []],
        [1, 3, 1, 1, 1, True, [], -1],
        [1, 2, "s", 1, 1, 1, 1, 1, True, [], 0, 1, [1, 1, 0]],
        [1, 9, 1, [], "", [["s", -1]]],
        [1, 9, 1, [["s", 1, 1, 1]], ""],
        [
            1,
            9,
            1,
            [{"stream": "s", "partition": 1, "current_version": 1, "created_us": 1, "updated_us": 1}],
            "",
        ],
        [1, 0, "code", "message", {}, [1]],
        [1, 6, "t", 1, 1, 1, True],
        [1, 6, b"t", 1, 1, 1, True, []],
        [1, 6, "t", 1, -1, 1, True, []],
        [1, 6, "t", 1, 1, 1, 1, []],
        [1, 6, "t", 1, 1, 1, True, [5]],
        [1, 7, 1, "m", 1, 1],
        [1, 7, 1, b"m", 1, 1, 1],
        [1, 7, 1, "m", -1, 1, 1],
        [1, 7, 1, "m", 1, True, 1],
        [1, 8, 1],
    ],
)
def test_a_malformed_result_is_rejected(item: object) -> None:
    assert refusal(decode_results, packed(Kind.RESULTS, item)).code == "malformed"


@pytest.mark.parametrize(
    "item",
    [
        7,
        [],
        ["1"],
        [9],
        [True, 1, 2, 3, 4, True, True],
        [1, 1, 2, 3, 4, True],
        [1, 1, 2, 3, 4, 1, False],
        [1, 65_536, 2, 3, 4, True, False],
        [1, -1, 2, 3, 4, True, False],
        [2, 1, 2, True, 0],
        [3, 1, 2, 3, 4, 5, 6],
        [3, 1, 2, 3, 4, 5, ["r"]],
        [3, 1, 2, 3, 4, 5],
        [4, 1, 2, 1, 4, 5],
        [5, 1, 2],
        [6, 1, 2**63],
        [7, 1, [1]],
        [7, 1, [[1, 2, 3]]],
        [7, 1, 5],
        [8, 1, ["1"]],
        [8, 1, 5],
    ],
)
def test_a_malformed_message_is_rejected(item: object) -> None:
    assert refusal(decode_messages, packed(Kind.MESSAGES, item)).code == "malformed"


def test_peer_messages_may_have_more_fields_in_a_later_version() -> None:
    """This allows rolling upgrades."""
    echo, reply = Echo(7), AppendReply(1, 2, True, 3, 0)
    frame = unpack(packed(Kind.MESSAGES, [9, 7, "new"], [4, 1, 2, True, 3, 0, 0, 0, {"new": 1}, 5]))
    assert decode_messages(frame) == [echo, reply]
    beat = Heartbeat(
        5,
        [GroupStatus(0, 1, "n1", 2)],
        map_version=3,
        file_system_id="a",
        namespaces=b"a",
        users_revision=1,
    )
    listed = unpack(encode_beat(beat))
    listed[2][0].append("new")
    assert decode_beat([*listed, "new"]) == beat


def test_a_heartbeat_survives_with_every_field_set() -> None:
    beat = replace(
        BEAT,
        pausing=True,
        users_digest=1 << 48,
        unreached=("n2",),
        cannot_store=True,
        stuck=True,
        backup_us=1 << 52,
        outage=True,
    )
    assert decode_beat(unpack(encode_beat(beat))) == beat


def test_a_heartbeat_needs_all_its_required_fields() -> None:
    listed = unpack(encode_beat(BEAT))
    for length in range(1, len(listed)):
        assert refusal(decode_beat, msgpack.packb(listed[:length])).code == "malformed"


def test_the_previous_release_and_this_one_read_each_others_heartbeats() -> None:
    script = """
import sys
from allsource.cluster.protocol.message_codec import decode_beat, encode_beat
from allsource.cluster.protocol.payload import unpack

for ours in sys.argv[1:]:
    print(encode_beat(decode_beat(unpack(bytes.fromhex(ours)))).hex())
"""
    full = replace(BEAT, repair=RepairReport(5, (("n3", 7),)), file_system_id="a", namespaces=b"a")
    beats = [Heartbeat(1, []), full]
    theirs = build_of(PREVIOUS).run("-c", script, *(encode_beat(beat).hex() for beat in beats))
    assert [decode_beat(unpack(bytes.fromhex(line))) for line in theirs.split()] == beats


def test_a_heartbeat_may_have_a_sample() -> None:
    beat = replace(BEAT, sample=(1, 2_000_000, 7))
    listed = unpack(encode_beat(beat))
    assert decode_beat(listed) == beat
    for sample in (None, [-1], [1.5], [True], [[1]], [0] * 65):
        assert refusal(decode_beat, msgpack.packb([*listed[:9], sample, *listed[10:]])).code == "malformed"


@pytest.mark.parametrize("message", MESSAGES)
def test_a_message_needs_all_its_fields(message: Message) -> None:
    item = msgpack.unpackb(encode_message(message))
    assert refusal(decode_messages, packed(Kind.MESSAGES, item[:-1])).code == "malformed"


def test_a_row_of_groups_needs_all_its_fields_and_may_have_more() -> None:
    listed = unpack(encode_beat(BEAT))
    listed[2][0].pop()
    assert refusal(decode_beat, msgpack.packb(listed)).code == "malformed"
    assert refusal(decode_messages, packed(Kind.MESSAGES, [8, 1, [[1, 2]]])).code == "malformed"
    assert decode_messages([Kind.MESSAGES, [[8, 1, [[1, 2, 3, "new"]]]]]) == [
        ReadRoundReply(1, [(1, 2, 3)])
    ]


@pytest.mark.parametrize(
    "frame",
    [
        [Kind.BEAT, 1, [], False, 0, [], [], 0],
        [Kind.BEAT, -1, [], False, False, [], [], 0],
        [Kind.BEAT, 1, [[1, 2, "", 3, 4]], False, False, [], [], 0],
        [Kind.BEAT, 1, [[1, 2, 1, 3, 4, True]], False, False, [], [], 0],
        [Kind.BEAT, 1, [[1, 2, "", -3, 4, True]], False, False, [], [], 0],
        [Kind.BEAT, 1, {}, False, False, [], [], 0],
        [Kind.BEAT, 1, [], False, False, [1], [], 0],
        [Kind.BEAT, 1, [], False, False, [], ["1"], 0],
        [Kind.BEAT, 1, [], False, False, [], [-1], 0],
        [Kind.BEAT, 1, [], False, False, [], [], -1],
        [Kind.BEAT, 1, [], False, False, [], [], True],
    ],
)
def test_a_malformed_heartbeat_is_rejected(frame: list[object]) -> None:
    rest = unpack(encode_beat(BEAT))[len(frame) :]
    assert refusal(decode_beat, msgpack.packb([*frame, *rest])).code == "malformed"


@pytest.mark.parametrize("frame", [[32], [32, [], []], [32, {}], [32, 5]])
def test_a_malformed_batch_is_rejected(frame: list[object]) -> None:
    for decode in (decode_requests, decode_results, decode_messages):
        assert refusal(decode, msgpack.packb(frame)).code == "malformed"


@pytest.mark.parametrize(
    "payload",
    [
        b"",
        b"\xc1",
        b"\x05",
        b"\x90",
        b"\x91\xa1x",
        b"\x91\xc3",
        b"\x91\x01\x01",
        b"\x92\x01",
        b"\x92\x01\xa1\xff",
        b"\x92\x01\xc7\x00\x05",
        b"\x92\x01\xd6\xff\x00\x00\x00\x00",
        b"\x92\x01\x81\x01\x02",
        b"\x91" * 5000 + b"\x01",
    ],
)
def test_a_payload_must_be_one_array_with_a_kind(payload: bytes) -> None:
    with pytest.raises(ProtocolError) as caught:
        unpack(payload)
    assert caught.value.code == "malformed"


# -- entries


def with_record(record: bytes, index: int = 9) -> bytes:
    return packed(Kind.MESSAGES, [3, 5, 3, index, 2, 8, [record]])


def test_a_record_that_fails_its_crc_is_rejected() -> None:
    record = bytearray(entry(5, 10).record)
    record[-1] ^= 1
    assert refusal(decode_messages, with_record(bytes(record))).code == "corrupt_entry"


def test_a_record_that_is_too_short_is_rejected() -> None:
    assert refusal(decode_messages, with_record(b"short")).code == "corrupt_entry"


def test_a_misplaced_record_is_rejected() -> None:
    assert "instead of 5/11" in refusal(decode_messages, with_record(entry(5, 10).record, 10)).message
    assert "instead of 5/10" in refusal(decode_messages, with_record(entry(6, 10).record)).message


def test_every_chunk_of_a_record_is_verified() -> None:
    """The first entry's first append has two chunks, each with its own checksum."""
    record = entry(5, 10).record
    for data in (CHUNK.data, SQUEEZED.data):
        damaged = bytearray(record)
        damaged[record.index(data)] ^= 1
        assert "fails its CRC" in refusal(decode_messages, with_record(bytes(damaged))).message


HEAD = ChunkHead(2, len(CHUNK.data), len(CHUNK.data), PLAIN, zlib.crc32(CHUNK.data))
PART = Part("s", 1, 2, b"i" * 16, 0, ("T",), (HEAD,))


def made(part: Part | None, *marks: Mark) -> bytes:
    """The record of an append, as a peer might forge it."""
    append = Stored((part,) if part else (), marks)
    return make_entry(
        partition=5,
        index=10,
        term=2,
        kind=1,
        first_position=1,
        timestamp_us=1,
        appends=[NewAppend(append, (CHUNK.data,) if part else ())],
    ).record


def test_a_valid_forged_record_is_accepted() -> None:
    for right in (
        made(PART, Mark("m", 2**63 - 1, 0)),
        made(None, Mark("n" * 128, 0, 2**63 - 1)),
        made(structs.replace(PART, stream="{t}", first_tag_number=1 << 48)),
        made(structs.replace(PART, stream="${t}")),
        made(structs.replace(PART, chunks=(structs.replace(HEAD, codec=ZSTD, raw_size=CHUNK_RAW_MAX),))),
        made(one_event(EVENT_RAW_MAX)),
    ):
        assert len(decode_messages(unpack(with_record(right)))) == 1


def one_event(raw_size: int) -> Part:
    return structs.replace(
        PART, count=1, chunks=(structs.replace(HEAD, count=1, codec=ZSTD, raw_size=raw_size),)
    )


@pytest.mark.parametrize(
    "part",
    [
        structs.replace(PART, stream=b"s"),  # type: ignore[arg-type]
        structs.replace(PART, stream=""),
        structs.replace(PART, stream="s" * 129),
        structs.replace(PART, stream="a\0b"),
        structs.replace(PART, stream="{t}", first_tag_number=0),
        structs.replace(PART, stream="s", first_tag_number=1),
        structs.replace(PART, stream="{}", first_tag_number=1),
        structs.replace(PART, stream="${t}", first_tag_number=1),
        structs.replace(PART, first_id="i" * 16),  # type: ignore[arg-type]
        structs.replace(PART, first_id=b"i" * 15),
        structs.replace(PART, first_version=0),
        structs.replace(PART, first_version=True),
        structs.replace(PART, first_tag_number=-1),
        structs.replace(PART, count=0),
        structs.replace(PART, count=3),
        structs.replace(PART, types="T"),  # type: ignore[arg-type]
        structs.replace(PART, types=(b"T",)),  # type: ignore[arg-type]
        structs.replace(PART, chunks=(structs.replace(HEAD, count=0),)),
        structs.replace(PART, chunks=(structs.replace(HEAD, stored_size=1),)),
        structs.replace(PART, chunks=(structs.replace(HEAD, stored_size=2**40),)),
        structs.replace(PART, chunks=(HEAD, HEAD)),
        structs.replace(PART, chunks=(structs.replace(HEAD, codec=2),)),
        structs.replace(PART, chunks=(structs.replace(HEAD, raw_size=CHUNK_RAW_MAX + 1),)),
        structs.replace(PART, count=257, chunks=(structs.replace(HEAD, count=257),)),
        one_event(EVENT_RAW_MAX + 1),
    ],
)
def test_a_record_with_a_malformed_part_is_rejected(part: Part) -> None:
    assert refusal(decode_messages, with_record(made(part))).code == "corrupt_entry"


@pytest.mark.parametrize(
    "record",
    [
        made(structs.replace(PART, first_version=(1 << 48) + 1)),
        made(structs.replace(PART, stream="{t}", first_tag_number=(1 << 48) + 1)),
    ],
)
def test_a_record_with_a_number_out_of_range_is_rejected(record: bytes) -> None:
    assert refusal(decode_messages, with_record(record)).code == "malformed"


@pytest.mark.parametrize(
    "mark",
    [
        Mark("m", -1, 1),
        Mark("m", 1, -1),
        Mark("m", 2**63, 1),
        Mark("m", 1, 2**63),
        Mark(b"m", 1, 1),  # type: ignore[arg-type]
        Mark("m", 1.0, 1),  # type: ignore[arg-type]
        Mark("m", True, 1),
        Mark("", 1, 1),
        Mark("m" * 129, 1, 1),
        Mark("a\0b", 1, 1),
    ],
)
def test_a_record_with_a_malformed_mark_is_rejected(mark: Mark) -> None:
    assert refusal(decode_messages, with_record(made(None, mark))).code == "corrupt_entry"


def test_a_format_1_record_is_rejected_and_named_as_such() -> None:
    record = bytearray(entry(5, 10).record)
    record[4] = 1
    end = HEADER_BYTES + int.from_bytes(record[HEADER_BYTES - 4 : HEADER_BYTES], "big")
    record[:4] = zlib.crc32(record[4:end]).to_bytes(4, "big")
    assert "unknown format 1" in refusal(decode_messages, with_record(bytes(record))).message


def heads_of(heads: bytes) -> bytes:
    """A record with these headers, no chunks, and a valid checksum."""
    whole = made(None, Mark("m", 1, 1))
    body = whole[4 : HEADER_BYTES - 4] + len(heads).to_bytes(4, "big") + heads
    return zlib.crc32(body).to_bytes(4, "big") + body


def test_headers_that_overstate_their_size_cost_little() -> None:
    bombs = [
        b"\xdd\x7f\xff\xff\xff",
        b"\x91\x92\xdd\x7f\xff\xff\xff",
        b"\x91\x92\x90\xdd\x7f\xff\xff\xff",
        b"\xdd\x00\x3f\xff\x00" + b"\x90" * 0x3FFF00,
        b"\x91\x92\xdd\x00\x3f\xff\x00" + b"\x90" * 0x3FFF00,
    ]
    for bomb in bombs:
        payload = with_record(heads_of(bomb))
        with at_most(40 << 20):
            assert refusal(decode_messages, payload).code == "corrupt_entry"


def test_the_event_size_limit_is_the_configurable_maximum() -> None:
    limit = next(one for one in fields(Limits) if one.name == "event_bytes_max")
    (size,) = get_args(get_type_hints(Limits, include_extras=True)[limit.name])[1:]
    assert size.maximum < EVENT_RAW_MAX < size.maximum + 1024


# -- memory


BOMBS = {
    "empty arrays": b"\x92\x20\xdd\x00\x3f\xff\x00" + b"\x90" * 0x3FFF00,
    "empty maps": b"\x92\x20\xdd\x00\x3f\xff\x00" + b"\x80" * 0x3FFF00,
    "arrays of empty arrays": b"\x92\x20\xdc\x10\x00" + (b"\xdc\x04\x00" + b"\x90" * 1024) * 4096,
    "claims within claims": b"\xdd\x7f\xff\xff\xff" * 900,
    "claims within claims, large": b"\xdd\x00\xff\xff\xff" * 20_000,
    "small claims within claims": b"\xdc\x0f\xff" * 1000,
    "a claimed map": b"\x92\x20\xdf\x7f\xff\xff\xff",
    "a claimed string": b"\x92\x20\xdb\x7f\xff\xff\xff",
    "deep": b"\x91" * 100_000 + b"\x01",
}


@pytest.mark.parametrize("name", BOMBS)
def test_a_memory_bomb_is_rejected_with_little_allocation(name: str) -> None:
    with at_most(40 << 20), pytest.raises(ProtocolError) as caught:
        unpack(BOMBS[name])
    assert caught.value.code == "malformed"


def test_the_size_check_accepts_large_frames_of_events() -> None:
    chunks = tuple(Chunk(1, 64_000, PLAIN, b"x" * 64_000) for _ in range(6))
    items = [encode_request(i, 1, AppendRequest((AppendPart("s", -1, chunks),) * 3)) for i in range(2)]
    found = decode_requests(unpack(batched(Kind.REQUESTS, items)))
    assert [request.parts[2].chunks for _, _, request in found] == [chunks] * 2  # type: ignore[union-attr]
    append = Append(5, 3, 9, 2, 8, [entry(5, 10 + i) for i in range(3000)])
    payload = batched(Kind.MESSAGES, [encode_message(append)])
    assert len(payload) > SMALL_BYTES
    assert decode_messages(unpack(payload)) == [append]


def test_a_large_frame_has_no_more_items_than_a_small_one() -> None:
    """Each item may be invalid and needs its own error, which is expensive."""
    most = [[number, 9, 99] for number in range(SMALL_ARRAY_MAX)]
    assert len(decode_requests(unpack(msgpack.packb([Kind.REQUESTS, most])))) == SMALL_ARRAY_MAX
    payload = msgpack.packb([Kind.REQUESTS, most * 7])
    assert len(payload) > SMALL_BYTES
    assert refusal(decode_requests, payload).code == "malformed"


def test_a_large_response_may_hold_many_values() -> None:
    runs = [["s", 1, 1, 0, 1, 0, 1, [1, 40, 0, b"b" * 40]]] * 30_000
    payload = packed(Kind.RESULTS, [1, Op.READ_PARTITION, 1, 1, 1, True, runs])
    ((_, page),) = decode_results(unpack(payload, answers=True))
    assert len(page.slices) == 30_000  # type: ignore[union-attr]
    with pytest.raises(ProtocolError):
        unpack(payload)


# arbitrary input


_VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats()
    | st.text(max_size=5)
    | st.binary(max_size=60),
    lambda inner: st.lists(inner, max_size=9) | st.dictionaries(st.text(max_size=3), inner, max_size=2),
    max_leaves=20,
)
_DECODERS = [decode_requests, decode_results, decode_messages, decode_beat]


def try_all(payload: bytes) -> None:
    for decode in _DECODERS:
        try:
            decode(unpack(payload))  # type: ignore[operator]
        except ProtocolError as error:
            assert error.code in ("malformed", "corrupt_entry", "version")  # noqa: PT017 (all are right)


@given(st.binary(max_size=200))
def test_any_bytes_end_in_a_protocol_error_or_values(payload: bytes) -> None:
    try_all(payload)


@given(st.integers(0, 40), st.integers(0, 9), st.lists(_VALUES, max_size=9))
def test_any_values_end_in_a_protocol_error_or_values(kind: int, op: int, values: list[object]) -> None:
    try_all(msgpack.packb([kind, [[op, *values]]]))
    try_all(msgpack.packb([kind, [[1, 1, op, *values]]]))
    try_all(msgpack.packb([kind, *values]))


@given(st.data())
def test_any_change_of_a_valid_frame_ends_in_a_protocol_error_or_values(data: st.DataObject) -> None:
    frames = [
        batched(Kind.REQUESTS, [encode_request(1, 1, request) for request in REQUESTS]),
        batched(Kind.RESULTS, [encode_result(1, result) for result in RESULTS]),
        batched(Kind.MESSAGES, [encode_message(message) for message in MESSAGES]),
        encode_beat(BEAT),
    ]
    frame = bytearray(data.draw(st.sampled_from(frames)))
    for _ in range(data.draw(st.integers(1, 4))):
        frame[data.draw(st.integers(0, len(frame) - 1))] = data.draw(st.integers(0, 255))
    try_all(bytes(frame[: data.draw(st.integers(1, len(frame)))]))


@pytest.mark.completeness
def test_every_message_has_a_row_and_a_sample() -> None:
    assert {row.cls for row in message_codec.MESSAGES} == set(get_args(Message))
    for row in message_codec.MESSAGES:
        sample = next(message for message in MESSAGES if type(message) is row.cls)
        assert msgpack.unpackb(encode_message(sample))[0] == row.number
