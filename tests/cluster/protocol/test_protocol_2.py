"""Sessions of protocol 2 put today's fields into the forms of releases 0.2 and 0.3, and read them back.

The arrays here are written out as those releases send them. `integration/test_mixed_protocols.py` runs the
real builds.
"""

from __future__ import annotations

from typing import Any

import msgpack
import pytest

from allsource.cluster.protocol import handshake
from allsource.cluster.protocol.frames import encode_frame
from allsource.cluster.protocol.kinds import Kind
from allsource.cluster.protocol.log_formats import FormatReport, NoFormatCheck, Reports
from allsource.cluster.protocol.requests import (
    AppendPart,
    AppendRequest,
    AppendResult,
    ChunkSlice,
    DeletedPage,
    FindEventId,
    GroupHeartbeat,
    Lag,
    ListStreams,
    OfferRows,
    OnBehalf,
    PartitionPage,
    PassOn,
    ReadDeleted,
    ReadLag,
    ReadPartition,
    ReadRows,
    ReadStream,
    ReadTag,
    ReadTimers,
    RowsOffer,
    RowsPage,
    StreamPage,
    StreamsPage,
    TagPage,
    TimersPage,
)
from allsource.storage.model.answers import Removals, StreamInfo
from allsource.storage.model.appends.append import StreamCheck, deletion_request, policy_request
from allsource.storage.model.appends.stored_ids import IdsPage, LookupIds
from allsource.storage.model.chunks import Chunk
from allsource.storage.model.deletion.deletions import Deletion
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import (
    AllsourceError,
    HistoryChanged,
    InvalidRequest,
    NotOwner,
    StreamDeleted,
    UpgradeRequired,
)
from allsource.storage.model.labels import Condition
from allsource.storage.model.partition import partition_of, partition_of_tag
from allsource.storage.model.reads.finding import FindEvents, FoundPage
from tests.cluster.protocol.wire_samples import CHUNKS, N2, REQUESTS, RESULTS, RUN, acceptor, dialler, pair

PARTS = (AppendPart("s", -1, CHUNKS),)
NO_EVENTS = [0, 1, 0, b"\x90"]
FLAG = 0x4649_5253_5400_0000
INFOS = (StreamInfo("a", 3, 9, 1, 2), StreamInfo("b", 3, 1, 1, 2))
TRUNCATION = deletion_request(Deletion("truncate", "s", before=2), bytes(16), 32)


def plain(value: Any) -> Any:
    return msgpack.unpackb(msgpack.packb(value))


class Connection:
    """Both ends of a connection. Each method returns the array on the wire, and what the other end gets."""

    def __init__(self, log_format: int = 3) -> None:
        self.dialler, self.acceptor = pair(accept=acceptor(log_format=log_format))

    def request(self, request: Any, request_id: int = 7) -> tuple[list[Any], Any]:
        self.dialler.request(request_id, 1000, request)
        frame = b"".join(self.dialler.take())
        (event,) = self.acceptor.receive(frame)
        return msgpack.unpackb(frame[4:])[1][0][2:], event.items[0][2]

    def reply(self, result: Any, request_id: int = 7) -> tuple[list[Any], Any]:
        self.acceptor.reply(request_id, result)
        frame = b"".join(self.acceptor.take())
        (event,) = self.dialler.receive(frame)
        return msgpack.unpackb(frame[4:])[1][0][1:], event.items[0][1]

    def accepted(self, *fields: Any) -> Any:
        """What the acceptor makes of a request that was not sent by today's code."""
        (event,) = self.acceptor.receive(encode_frame(msgpack.packb([Kind.REQUESTS, [[7, 1000, *fields]]])))
        return event.items[0][2]


@pytest.fixture(autouse=True)
def protocol_2(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handshake, "VERSION_MAX", 2)


@pytest.mark.parametrize(
    ("request_", "array"),
    [
        (AppendRequest(PARTS), [1, PARTS, -1, [], -1]),
        (
            AppendRequest(PARTS, marks=(Mark("m", 1, 2),), timestamp_us=0),
            [1, PARTS, -1, [["m", 1, 2], ["$time", 0, 0]], -1],
        ),
        (
            ReadStream("s", history=0),
            [2, "s", 0, 100, True, [], [], 0, False, f"{partition_of('s')}:0", False],
        ),
        (
            ReadTag("t", history=5),
            [6, "t", 0, 100, True, [], [], False, f"{partition_of_tag('t')}:{5 << 42}", False],
        ),
        (
            ReadPartition(3, token=f"3:{(5 << 42) + 1}"),
            [3, 3, 0, 1000, True, "", [], [], 0, 0, False, f"3:{(5 << 42) + 1}", False],
        ),
        (
            ReadPartition(3, prefix="a", not_types=("T",), history=0, notices=True),
            [3, 3, 0, 1000, True, "a", [], ["T", "$WithNotices"], 0, 0, False, "3:0", False],
        ),
        (ListStreams(3, limit=10), [9, 3, "", "", FLAG + 10, False, ""]),
    ],
)
def test_a_request_has_the_released_form_also_when_it_is_forwarded(request_: Any, array: list[Any]) -> None:
    connection = Connection()
    assert connection.request(request_) == (plain(array), request_)
    assert connection.request(PassOn(request_)) == (plain([5, *array]), PassOn(request_))
    wrapped = OnBehalf("ada", PassOn(request_))
    assert connection.request(wrapped) == (plain([12, "ada", 5, *array]), wrapped)


@pytest.mark.parametrize(
    ("page", "array"),
    [
        (StreamPage("s", 3, 9, 1, 2, 0, True, (RUN,)), [2, "s", 3, 9, 1, 2, 0, True, [RUN]]),
        (
            StreamPage("s", 3, 9, 1, 2, 0, True, (RUN,), 4, 5),
            [2, "s", 3, 9, 1, 2, 0, True, [RUN, ["", 5, 0, 0, 0, 4, 0, NO_EVENTS]]],
        ),
        (
            StreamPage("s", 3, 9, 1, 2, 0, True, (), 0, 5, Removals(5, True, 2)),
            [2, "s", 3, 9, 1, 2, 0, True, [["", 5, 2, 2, 0, 0, 0, NO_EVENTS]]],
        ),
        (
            StreamPage("s", 3, 9, 1, 2, 0, True, (), 0, 1, Removals(1, False, 2)),
            [2, "s", 3, 9, 1, 2, 0, True, [["", 1, 1, 2, 0, 0, 0, NO_EVENTS]]],
        ),
        (PartitionPage(3, 9, 10, True, (), 9), [3, 3, 9, 10, True, [["", 1, 0, 0, 0, 9, 0, NO_EVENTS]]]),
        (
            TagPage("t", 3, 9, 0, False, (RUN,), 1),
            [6, "t", 3, 9, 0, False, [RUN, ["", 1, 0, 0, 0, 1, 0, NO_EVENTS]]],
        ),
    ],
)
def test_a_page_has_the_released_form(page: Any, array: list[Any]) -> None:
    assert Connection().reply(page) == (plain(array), page)


def test_a_slice_that_only_resembles_a_summary_is_left_for_the_reader_to_reject() -> None:
    page = PartitionPage(3, 9, 10, True, (ChunkSlice("s", 1, 0, 0, 0, 9, 0, Chunk(0, 1, 0, b"\x90")),))
    assert Connection().reply(page)[1] == page


def test_only_a_listing_that_asked_for_first_versions_gets_their_rows() -> None:
    connection, page = Connection(), StreamsPage(3, INFOS, "b", (("a", 5),))
    connection.request(ListStreams(3))
    assert connection.reply(page) == (plain([9, 3, [INFOS[0], ["a", 3, 5, 0, 0], INFOS[1]], "b"]), page)
    assert connection.accepted(9, 3, "", "", 10, False, "") == ListStreams(3, limit=10)
    assert connection.reply(page)[0] == plain([9, 3, INFOS, "b"])


def test_a_node_of_0_2_is_asked_for_the_plain_limit() -> None:
    assert Connection(log_format=2).request(ListStreams(3, limit=10))[0][4] == 10


def test_the_filter_that_a_node_gets_is_valid_and_asks_for_notices_only_if_they_are_wanted() -> None:
    names = tuple(f"T{number}" for number in range(256))
    _, read = Connection().request(ReadPartition(3, not_types=names, notices=True))
    assert (read.not_types, read.notices) == (names[:255], True)
    assert Connection().request(ReadPartition(3, not_types=("$WithNotices",)))[1] == ReadPartition(3)
    assert Connection().request(ReadPartition(3, notices=True))[1] == ReadPartition(3), "it has no filter"


@pytest.mark.parametrize(
    ("waits", "error", "code", "details"),
    [
        (False, NotOwner("no", owner="n2"), "not_owner", {"owner": "n2"}),
        (
            False,
            HistoryChanged("no", partition=3),
            "invalid",
            {"partition": 3, "subcode": "history_changed"},
        ),
        (False, UpgradeRequired("no"), "rejected", {"subcode": "upgrade_required"}),
        (False, StreamDeleted("s"), "not_found", {"stream": "s", "subcode": "stream_deleted"}),
        (
            True,
            StreamDeleted("s"),
            "invalid",
            {"stream": "s", "subcode": "stream_deleted", "long_poll": True},
        ),
    ],
)
def test_an_error_has_a_code_that_0_2_knows(
    waits: bool, error: AllsourceError, code: str, details: dict[str, Any]
) -> None:
    connection = Connection()
    connection.request(OnBehalf("ada", ReadStream("s", local=True, waits=waits)))
    array, received = connection.reply(error)
    assert array == [0, code, error.message, details]
    assert (type(received), received.details) == (type(error), error.details)


def test_a_lag_is_estimated_from_the_end_of_the_partition() -> None:
    connection, end = Connection(), PartitionPage(3, 9, 10, True, ())
    for request_id, position in enumerate((2, 9, 12)):
        _, read = connection.request(ReadLag(3, position, "order-", local=True), request_id)
        assert read == ReadPartition(3, 2**63 - 1, 1, local=True)
    assert connection.reply(end, 1)[1] == Lag(3, 9, 0, is_exact=True)
    assert connection.reply(end, 2)[1] == Lag(3, 9, 0, is_exact=True)
    assert connection.reply(end, 0)[1] == Lag(3, 9, 7, is_exact=False)
    assert connection.reply(end, 0)[1] == end


@pytest.mark.parametrize(
    ("log_format", "request_"),
    [
        (3, AppendRequest((), labels=(("a",),))),
        (3, AppendRequest(PARTS, condition=Condition([]))),
        (3, PassOn(AppendRequest(PARTS, checks=(StreamCheck("s", 1),)))),
        (2, TRUNCATION),
        (2, policy_request((), bytes(16), 0)),
        (2, AppendRequest(PARTS, timestamp_us=1)),
        (3, TRUNCATION._replace(timestamp_us=1)),
        (3, PassOn(deletion_request(Deletion("delete", "s", skip_to=4), bytes(16), 32))),
        (3, ReadPartition(3, token="3:1", history=0)),
        (3, ReadPartition(3).among(("a", "b"))),
        (3, GroupHeartbeat("g", "m", ordered=True)),
        (3, GroupHeartbeat("g", "m", has_prefixes=True)),
    ],
)
def test_a_request_that_the_release_cannot_serve_is_not_sent(log_format: int, request_: Any) -> None:
    connection = Connection(log_format)
    with pytest.raises(UpgradeRequired) as refused:
        connection.dialler.request(1, 1000, request_)
    assert (refused.value.details, connection.dialler.take()) == ({"nodes": ["n2"]}, [])


def test_a_peer_is_told_from_one_of_0_2_by_its_log_format() -> None:
    class Reporting(NoFormatCheck):
        def reports(self) -> Reports:
            return {N2.replica_id: FormatReport(N2.incarnation, 3)}

    pair(dialler(), acceptor(formats=Reporting()))[0].request(1, 1000, TRUNCATION)
    with pytest.raises(UpgradeRequired):
        pair(dialler(), acceptor())[0].request(1, 1000, TRUNCATION)


@pytest.mark.parametrize(
    "fields",
    [
        [1, PARTS, -1, [], -1, 5],
        [13, *ReadLag(3, 0)],
        [14, *FindEventId(3, bytes(16))],
        [99],
        [3, *ReadPartition(3, token="4:0")[:12]],
        [3, *ReadPartition(3, token="soon")[:12]],
    ],
)
def test_a_request_that_protocol_2_does_not_define_is_invalid(fields: list[Any]) -> None:
    assert type(Connection().accepted(*fields)) is InvalidRequest


def test_every_sample_survives_the_translation() -> None:
    for request in REQUESTS:
        if isinstance(request, ListStreams):
            request = request._replace(limit=min(request.limit, 2**24 - 1))
        has_timers = isinstance(request, AppendRequest) and (request.timers or request.firing)
        has_timers = has_timers or any(
            getattr(request, field, ())
            for field in (
                "fired_timers",
                "repeated_timers",
                "cause",
                "remembered",
                "receipt",
                "marks_history",
                "compares_data",
                "own_key",
            )
        )
        is_new = has_timers or isinstance(
            request, FindEvents | FindEventId | ReadTimers | ReadDeleted | LookupIds | OfferRows | ReadRows
        )
        if is_new or getattr(request, "query", None) is not None:
            with pytest.raises(UpgradeRequired):
                Connection().request(request)
        elif not isinstance(request, ReadLag) and getattr(request, "token", "") != "3:99":
            assert Connection().request(request)[1] == request
    for result in RESULTS:
        if isinstance(result, FoundPage | TimersPage | DeletedPage | IdsPage | RowsOffer | RowsPage):
            continue
        if getattr(result, "labels", ()):  # an older reader gets the events without them
            assert Connection().reply(result)[1] == result._replace(labels=())
            continue
        if getattr(result, "waits_us", None) is not None:  # an older client's pause does not wait
            assert Connection().reply(result)[1] == result._replace(waits_us=None, is_settling=False)
            continue
        connection = Connection()
        connection.request(ListStreams(3))
        received = connection.reply(result)[1]
        if isinstance(result, AllsourceError):
            assert received.to_wire() == result.to_wire()
        else:
            assert received == result


def test_protocol_3_gives_the_old_forms_no_meaning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    for request in (
        AppendRequest(PARTS, marks=(Mark("$time", 1, 0),)),
        ReadPartition(3, not_types=("$WithNotices",), token="3:0"),
        ListStreams(3, limit=FLAG + 1),
    ):
        assert Connection().request(request)[1] == request


def test_an_append_goes_on_without_the_clock_in_both_directions() -> None:
    connection = Connection()
    assert connection.request(AppendRequest(PARTS, after_us=5))[0] == plain([1, PARTS, -1, [], -1])
    array, result = connection.reply(AppendResult(3, 4, 1, 1, (), False, timestamp_us=6))
    assert (array, result.timestamp_us) == ([1, 3, 4, 1, 1, [], False, 0], 0)
