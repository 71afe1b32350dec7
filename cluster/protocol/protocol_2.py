"""Speaks protocol 2 to the libraries and nodes of releases 0.2 and 0.3. No other module knows its forms.

Protocol 2 has the arrays of protocol 3 without their optional fields. Release 0.2 rejects any further
element, so 0.3 put its new data into the existing ones:

    protocol 3                          protocol 2
    AppendRequest.timestamp_us          a last mark named `$time`
    AppendRequest.after_us              none; it is left out, because every append has it
    ReadPartition.notices               `$WithNotices` among `not_types`
    `history` of a read                 a token with that history and the log index 0
    `deleted`, `first_version` and      a last slice without events
      `removals` of a page
    StreamsPage.first_versions          a second row for the stream, if a constant was added to `limit`
    Failure.fallbacks                   a code that 0.2 knows, and the real one in the detail `subcode`
    ReadLag                             none; a read past the partition's end gives an estimate

A session of protocol 2 passes every request and result through an adapter, so a node that forwards between
the two protocols translates on each connection separately. The adapters need no change for later fields.
They refuse a request that uses one with `UpgradeRequired`, and leave it out of a result.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from allsource.cluster.protocol.codec import LAYOUTS, Op, RequestItem, ResultItem
from allsource.cluster.protocol.handshake import Welcome
from allsource.cluster.protocol.requests import (
    AppendRequest,
    ChunkSlice,
    Failure,
    GroupHeartbeat,
    Lag,
    ListStreams,
    OnBehalf,
    PageRead,
    PartitionPage,
    PassOn,
    ReadLag,
    ReadPartition,
    Request,
    Result,
    StreamPage,
    StreamsPage,
    make_token,
    parse_token,
)
from allsource.storage.model.answers import Removals, StreamInfo
from allsource.storage.model.appends.append import deletion_in
from allsource.storage.model.appends.append_fields import FIELDS, options_in
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.chunks import PLAIN, Chunk
from allsource.storage.model.entry import FORMAT_WITH_DELETIONS, Mark
from allsource.storage.model.errors import (
    AllsourceError,
    InvalidRequest,
    NotFound,
    Rejected,
    StreamDeleted,
    UpgradeRequired,
)
from allsource.storage.model.history import stamped, unstamped
from allsource.storage.model.partition import POLICY_STREAM
from allsource.storage.model.reads.pages import TYPES_MAX, Page, addressed_partition

VERSION = 2

_OP_MAX = Op.ON_BEHALF
_TIME_MARK = "$time"
_WITH_NOTICES = "$WithNotices"
_WITH_FIRST_VERSIONS = 0x4649_5253_5400_0000
_LIMIT_MAX = 0xFF_FFFF
_NO_EVENTS = Chunk(0, 1, PLAIN, b"\x90")
_SUBCODE = "subcode"
_LONG_POLL = "long_poll"
_CODES = frozenset(
    """internal rejected access_denied invalid too_large wrong_expected_version wrong_expected_tag
    mark_refused event_id_conflict map_changed not_found not_owner unavailable no_owner no_majority
    queue_full overloaded disk_full shutting_down not_supported outcome_unknown storage_fault
    directory_in_use foreign_directory format_too_new format_too_old disk_ran_full corrupt""".split()  # noqa: SIM905
)
"""The error codes of release 0.2. It takes any other for a reason to retry."""


class DiallerAdapter:
    """Translates for the side that sends requests to the node of this `welcome`."""

    def __init__(self, welcome: Welcome) -> None:
        self._node_id = welcome.node_id
        self._partition_count = welcome.partition_count
        self._is_0_2 = welcome.log_format < FORMAT_WITH_DELETIONS
        self._lag_positions: dict[int, list[int]] = {}
        """The position of each `ReadLag` in flight, by request id. A client repeats an id when it
        retries."""

    def request(self, request_id: int, request: Request) -> Request:
        """The request in the forms of protocol 2. Raises `UpgradeRequired` if the node cannot serve it."""
        return _translated(request_id, request, self._request)

    def results(self, items: list[ResultItem]) -> list[ResultItem]:
        """The results with the fields of protocol 3."""
        return [(request_id, self._result(request_id, result)) for request_id, result in items]

    def _request(self, request_id: int, request: Any) -> Any:
        if isinstance(request, AppendRequest):
            request = self._append(request)
        elif isinstance(request, PageRead):
            request = self._read(request)
        elif isinstance(request, GroupHeartbeat) and (request.ordered or request.has_prefixes):
            raise self._too_old("coordinate a group that is ordered or has several prefixes")
        elif isinstance(request, ListStreams) and not self._is_0_2:  # with 0.2, nothing is truncated
            request = request._replace(limit=_WITH_FIRST_VERSIONS + min(request.limit, _LIMIT_MAX))
        elif isinstance(request, ReadLag) and not LAYOUTS[ReadLag].uses_optional(
            request._replace(prefixes=())
        ):
            self._lag_positions.setdefault(request_id, []).append(request.position)
            return ReadPartition(request.partition, NUMBER_MAX, 1, local=request.local, token=request.token)
        if not _is_of_protocol_2(request):
            raise self._too_old(f"serve this {type(request).__name__}")
        return request

    def _append(self, request: AppendRequest) -> AppendRequest:
        deletion, has_time = deletion_in(request), request.timestamp_us is not None
        if self._is_0_2 and (deletion or any(part.stream == POLICY_STREAM for part in request.parts)):
            raise self._too_old("delete events")
        if deletion and (has_time or deletion != deletion.as_recorded()):
            raise self._too_old(f"import the deletions of stream {deletion.stream!r}")
        for field in options_in(request):
            if field.protocol_3:
                raise self._too_old(field.protocol_3)
        if request.compares_data:
            raise self._too_old(FIELDS["compares_data"].protocol_3)
        request = request._replace(after_us=0)
        if request.timestamp_us is None:
            return request
        if self._is_0_2:
            raise self._too_old("keep the time of imported events")
        marks = (*request.marks, Mark(_TIME_MARK, request.timestamp_us, 0))
        return request._replace(marks=marks, timestamp_us=None)

    def _read(self, read: PageRead) -> PageRead:
        if isinstance(read, ReadPartition) and read.prefixes:
            raise self._too_old("select several prefixes")
        if isinstance(read, ReadPartition) and read.ordered:
            raise self._too_old("keep causes before their effects for an ordered reader")
        if read.history is not None and not read.token:
            token = make_token(addressed_partition(read, self._partition_count), stamped(0, read.history))
            read = read._replace(token=token, history=None)
        if isinstance(read, ReadPartition) and (read.notices or _WITH_NOTICES in read.not_types):
            # The reader applies the whole filter again, so the node may know only a part of it.
            not_types = tuple([name for name in read.not_types if name != _WITH_NOTICES])
            if read.notices and (read.prefix or read.types or not_types):
                not_types = (*not_types[: TYPES_MAX - 1], _WITH_NOTICES)
            read = read._replace(not_types=not_types, notices=False)
        return read

    def _too_old(self, action: str) -> UpgradeRequired:
        return UpgradeRequired(
            f"node {self._node_id} runs release {'0.2' if self._is_0_2 else '0.3'}, which cannot {action};"
            " upgrade all nodes. Nothing was done",
            nodes=[self._node_id],
        )

    def _result(self, request_id: int, result: Result | AllsourceError) -> Result | AllsourceError:
        if (positions := self._lag_positions.get(request_id)) is not None:
            position = positions.pop()
            if not positions:
                del self._lag_positions[request_id]
            if isinstance(result, PartitionPage):
                events = max(0, result.last_position - position)
                return Lag(result.partition, result.last_position, events, is_exact=not events)
        if isinstance(result, Page):
            return _page_from_summary(result)
        if isinstance(result, StreamsPage):
            return _streams_from_rows(result)
        if isinstance(result, AllsourceError) and _SUBCODE in result.details:
            details = {name: value for name, value in result.details.items() if name != _LONG_POLL}
            return Failure(str(details.pop(_SUBCODE)), result.message, details, (result.code,)).error()
        return result


class AcceptorAdapter:
    """Translates for the side that serves requests, in a cluster with this number of partitions."""

    def __init__(self, partition_count: int) -> None:
        self._partition_count = partition_count
        self._long_polls: set[int] = set()
        """The ids of the long polls in flight."""
        self._with_first_versions: set[int] = set()
        """The ids of the listings in flight that asked for first versions."""

    def requests(self, items: list[RequestItem]) -> list[RequestItem]:
        """The requests with the fields of protocol 3."""
        return [(item[0], item[1], self._accepted(item[0], item[2])) for item in items]

    def result(self, request_id: int, result: Result | AllsourceError) -> Result | Failure:
        """The response in the forms of protocol 2."""
        is_long_poll = request_id in self._long_polls
        wants_first_versions = request_id in self._with_first_versions
        self._long_polls.discard(request_id)
        self._with_first_versions.discard(request_id)
        if isinstance(result, AllsourceError):
            return _failure(result, is_long_poll)
        layout = LAYOUTS[type(result)]
        if not layout.uses_optional(result):
            return result
        if isinstance(result, Page):
            result = _page_with_summary(result)
        elif isinstance(result, StreamsPage) and wants_first_versions:
            result = result._replace(streams=tuple(_rows(result)))
        plain: Result = layout.without_optional(result)
        return plain

    def _accepted(self, request_id: int, request: Request | Rejected) -> Request | Rejected:
        if isinstance(request, Rejected):
            return request if isinstance(request, InvalidRequest) else _not_defined()
        try:
            return _translated(request_id, request, self._request)
        except InvalidRequest as error:
            return error

    def _request(self, request_id: int, request: Any) -> Any:
        if not _is_of_protocol_2(request):
            raise _not_defined()
        if isinstance(request, AppendRequest):
            if request.marks and request.marks[-1].name == _TIME_MARK and request.parts:
                return request._replace(marks=request.marks[:-1], timestamp_us=request.marks[-1].position)
        elif isinstance(request, PageRead):
            return self._read(request_id, request)
        elif isinstance(request, ListStreams) and request.limit & ~_LIMIT_MAX == _WITH_FIRST_VERSIONS:
            self._with_first_versions.add(request_id)
            return request._replace(limit=request.limit & _LIMIT_MAX)
        return request

    def _read(self, request_id: int, read: PageRead) -> PageRead:
        if read.waits:
            self._long_polls.add(request_id)
        if read.token:
            index, history = unstamped(
                parse_token(read.token, addressed_partition(read, self._partition_count))
            )
            if not index:
                read = read._replace(token="", history=history)
        if isinstance(read, ReadPartition) and _WITH_NOTICES in read.not_types:
            not_types = tuple([name for name in read.not_types if name != _WITH_NOTICES])
            read = read._replace(not_types=not_types, notices=True)
        return read


# -- requests


def _translated(request_id: int, request: Request, translate: Callable[[int, Any], Any]) -> Request:
    """Translate the request, or the one that it forwards."""
    inner: Any
    if isinstance(request, OnBehalf | PassOn):
        inner = _translated(request_id, request.request, translate)
        return OnBehalf(request.user, inner) if isinstance(request, OnBehalf) else PassOn(inner)
    plain: Request = translate(request_id, request)
    return plain


def _is_of_protocol_2(request: Request) -> bool:
    layout = LAYOUTS[type(request)]
    return layout.number <= _OP_MAX and not layout.uses_optional(request)


def _not_defined() -> InvalidRequest:
    return InvalidRequest(f"protocol {VERSION} has no such request, or not with these fields")


# -- pages


def _summary(deleted: int, first_version: int, removals: Removals | None) -> ChunkSlice:
    """The slice without events that ends a page which deletions affect. Libraries of 0.2 reject it."""
    if removals is None:
        return ChunkSlice("", first_version, 0, 0, 0, deleted, 0, _NO_EVENTS)
    return ChunkSlice("", first_version, 1 + removals.is_truncated, removals.erased, 0, 0, 0, _NO_EVENTS)


def _page_with_summary(page: Page) -> Page:
    first_version, removals = 1, None
    if isinstance(page, StreamPage):
        first_version, removals = page.first_version, page.removals
    if not page.deleted and first_version == 1 and removals is None:
        return page
    return page._replace(slices=(*page.slices, _summary(page.deleted, first_version, removals)))


def _page_from_summary(page: Page) -> Page:
    """The page without its summary. An invalid summary stays, and the reader rejects it."""
    if not page.slices or page.slices[-1].take:
        return page
    last = page.slices[-1]
    removals = None
    if last.first_position:
        removals = Removals(last.first_version, last.first_position > 1, last.first_tag_number)
    if last != _summary(last.skip, last.first_version, removals):
        return page
    page = page._replace(slices=page.slices[:-1], deleted=last.skip)
    if isinstance(page, StreamPage):
        return page._replace(first_version=last.first_version, removals=removals)
    return page


def _rows(page: StreamsPage) -> Iterable[StreamInfo]:
    """Each stream's row, and after a truncated one a row with its first version and no times."""
    for info in page.infos():
        yield info
        if info.first_version > 1:
            yield StreamInfo(info.stream, info.partition, info.first_version, 0, 0)


def _streams_from_rows(page: StreamsPage) -> StreamsPage:
    infos: list[StreamInfo] = []
    for row in page.streams:
        if infos and not row.updated_us and row.stream == infos[-1].stream:
            infos[-1] = infos[-1].beginning_at(row.current_version)
        else:
            infos.append(row)
    return StreamsPage.of(page.partition, infos, page.next_after)


# -- errors


def _failure(error: AllsourceError, is_long_poll: bool) -> Failure:
    """The error under a code that release 0.2 knows."""
    code, message, details, fallbacks = Failure.of(error)
    if code in _CODES:
        return Failure(code, message, details)
    details = {**details, _SUBCODE: code}
    if not isinstance(error, StreamDeleted):
        return Failure(next((known for known in fallbacks if known in _CODES), code), message, details)
    if is_long_poll:  # a subscription of 0.2 would take `not_found` for an empty stream
        return Failure(InvalidRequest.code, message, {**details, _LONG_POLL: True})
    return Failure(NotFound.code, message, details)
