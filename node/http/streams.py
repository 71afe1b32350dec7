"""The routes for appends, reads and cluster status: validate a request, submit it, render the result.

`Streams.routes` lists the methods that handle a route.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TypeVar

from aiohttp import web

from allsource.cluster.protocol.listing import MergedStreams
from allsource.cluster.protocol.requests import (
    AppendRequest,
    AppendResult,
    ClusterView,
    DescribeCluster,
    ListStreams,
    MarkState,
    PartitionPage,
    ReadMark,
    ReadPartition,
    ReadStream,
    ReadTag,
    Request,
    Result,
    StreamPage,
    StreamsPage,
    TagPage,
    parse_token,
    until_of,
)
from allsource.config.schema import Limits
from allsource.node.admission.pipeline import Admission, Service, UserAdmission
from allsource.node.http import json_bodies, msgpack_bodies
from allsource.node.http import responses as answers
from allsource.node.http.appends import AppendDraft, as_format_1_stored, request_of
from allsource.node.http.bodies import (
    COMPACT_RETRIES,
    MSGPACK_VALUES,
    body_bytes_max,
    read_body,
    read_bytes,
)
from allsource.node.http.callers import caller_of
from allsource.node.http.cloudevents.incoming import EFFORT, append_in, mode_of
from allsource.node.http.cloudevents.redelivery import as_first_delivered, stored_pages
from allsource.node.http.connection_context import connection_context_of
from allsource.node.http.queries import Query, mark_in, partition_in, stream_of, tag_in
from allsource.storage.model.errors import AllsourceError, EventIdConflict, InvalidRequest, Overloaded
from allsource.storage.model.partition import partition_of, partition_of_tag, partitions_of

DEFAULT_LIMIT = 100
STREAMS_MAX = 1000
"""The most streams in one page of a list."""
_TYPES = ("type", "not_type")

EVENT_ENVELOPE_BYTES = 300
"""Response bytes per event, besides its data."""

Page = StreamPage | PartitionPage | TagPage

_R = TypeVar("_R", AppendResult, StreamPage, PartitionPage, TagPage, MarkState, StreamsPage, ClusterView)
_P = TypeVar("_P", StreamPage, PartitionPage, TagPage)


class Streams:
    """The handlers. `partitions` is the cluster's number of partitions."""

    def __init__(
        self,
        service: Service,
        limits: Limits,
        partitions: int,
        admission: Admission,
    ) -> None:
        """`admission` is the one given to `make_app`."""
        self._service = service
        self._admission = admission
        self._limits = limits
        self._partitions = partitions

    def routes(self) -> list[web.RouteDef]:
        """The routes."""
        stream = "/v1/streams/{stream:[^/]+}"
        return [
            web.post(f"{stream}/events", self.append),
            web.post("/v1/append", self.append_several),
            web.get(f"{stream}/events", self.read_stream),
            web.get(stream, self.stream),
            web.get("/v1/streams", self.list_streams),
            web.get("/v1/partitions/{partition:[^/]+}/events", self.read_partition),
            web.get("/v1/partitions/{partition:[^/]+}/marks/{name:[^/]+}", self.mark),
            web.get("/v1/tags/{tag:[^/]+}/events", self.read_tag),
            web.get("/v1/cluster", self.cluster),
        ]

    async def append(self, request: web.Request) -> web.Response:
        """Append to one stream: 201, or 200 if these events were already committed."""
        query = Query(request, "id", "expected_version")
        stream = stream_of(request)
        asked = await self._read_append(request, stream, query.expected())
        result = await self._append(request, asked, query)
        return answers.respond(request, answers.appended_to_stream(result), _status(result))

    async def append_several(self, request: web.Request) -> web.Response:
        """Append to several streams of one partition atomically."""
        query = Query(request)
        asked = await self._read_append(request, None)
        result = await self._append(request, asked, query)
        return answers.respond(request, answers.appended(result), _status(result))

    async def submit(self, request: web.Request, asked: AppendRequest, query: Query) -> AppendResult:
        """Authorize and submit an append that another route has built."""
        return await self._ask(request, asked, query, AppendResult)

    async def _append(self, request: web.Request, asked: AppendRequest, query: Query) -> AppendResult:
        try:
            return await self._ask(request, asked, query, AppendResult)
        except EventIdConflict as conflict:
            if mode_of(request.headers) and (
                first := await self._first_delivery(request, asked, query, conflict)
            ):
                return await self._ask(request, first, query, AppendResult)
            if not request.app.get(COMPACT_RETRIES):
                raise
        # The ids are known, so this attempt stores nothing: it is a duplicate, or a conflict again.
        compact = await connection_context_of(request).work(
            EFFORT * asked.data_bytes(), partial(as_format_1_stored, asked)
        )
        return await self._ask(request, compact, query, AppendResult)

    async def _first_delivery(
        self, request: web.Request, asked: AppendRequest, query: Query, conflict: EventIdConflict
    ) -> AppendRequest | None:
        """The stored append, if these CloudEvents differ from it only in their trace.

        The node reads for itself, because a producer may lack the grant to read. The caller gets no event.
        """
        context = connection_context_of(request)

        async def read(page: ReadPartition) -> PartitionPage:
            answer: asyncio.Future[Result | AllsourceError] = asyncio.get_running_loop().create_future()
            timeout_ms = query.timeout_ms(self._limits)
            self._service.submit(page, timeout_ms=timeout_ms, forwarded=False, reply=answer.set_result)
            outcome = await asyncio.shield(answer)
            if isinstance(outcome, AllsourceError):
                raise outcome
            assert isinstance(outcome, PartitionPage)
            if not context.hold_page(size_of(outcome)):
                raise Overloaded("this node has reached its memory limit for HTTP; try again later")
            return outcome

        where = conflict.details
        pages = await stored_pages(asked, where["partition"], where["first_position"], read)
        effort = EFFORT * asked.data_bytes() + sum(map(_effort, pages))
        return await context.work(effort, partial(as_first_delivered, asked, pages))

    async def _read_append(
        self, request: web.Request, stream: str | None, expected: str | int | None = None
    ) -> AppendRequest:
        """Read the append in the body: to `stream` if the URL names one, else to several. `expected` is the
        URL's expected version, for CloudEvents, which have no field for it."""
        limits, most = self._limits, body_bytes_max(self._limits)
        events_max = limits.append_events_max
        read: Callable[[], AppendDraft]
        if mode := mode_of(request.headers):
            data, headers = await read_bytes(request, most), tuple(request.headers.items())
            read = partial(append_in, mode, headers, data, events_max, stream, expected)
            effort = EFFORT * len(data)
        elif expected is None:
            body = await read_body(request, most)
            bodies = msgpack_bodies if body.is_msgpack else json_bodies
            reader = bodies.one_stream if stream is not None else bodies.several_streams
            read, effort = lambda: reader(body.text(), events_max), len(body.data)
            if body.is_msgpack and request.app.get(MSGPACK_VALUES):
                unpack = msgpack_bodies.one_stream if stream is not None else msgpack_bodies.several_streams
                # A float takes 9 bytes in msgpack and as few as 4 in JSON, which the limit applies to.
                read = partial(unpack, body.data, events_max, 3 * limits.event_bytes_max)
        else:
            why = "'expected_version' in the URL is for CloudEvents only; put it in the body instead"
            raise InvalidRequest(why)
        return await connection_context_of(request).work(
            effort, lambda: request_of(read(), limits, self._partitions, stream)
        )

    async def read_stream(self, request: web.Request) -> web.Response:
        """A page of a stream's events, forward or backward."""
        query = Query(
            request, "id", "from", "limit", "direction", "as_of", "consistency", "token", repeated=_TYPES
        )
        stream = stream_of(request)
        asked = ReadStream(
            stream,
            from_version=query.number("from", 0),
            limit=min(query.number("limit", DEFAULT_LIMIT), self._limits.read_events_max),
            forward=query.choice("direction", "forward", "backward"),
            types=query.types("type"),
            not_types=query.types("not_type"),
            until_us=until_of(query.moment("as_of")),
            local=not query.choice("consistency", "linearizable", "local"),
            token=self._token(query, partition_of(stream, self._partitions)),
        )
        page = await self._ask(request, asked, query, StreamPage)
        return await _shown(request, page, partial(answers.stream_page, asked=asked))

    async def stream(self, request: web.Request) -> web.Response:
        """A stream's metadata without its events."""
        query = Query(request, "id", "consistency", "token")
        stream = stream_of(request)
        asked = ReadStream(
            stream,
            limit=0,
            local=not query.choice("consistency", "linearizable", "local"),
            token=self._token(query, partition_of(stream, self._partitions)),
        )
        return answers.respond(
            request, answers.stream_facts(await self._ask(request, asked, query, StreamPage))
        )

    async def list_streams(self, request: web.Request) -> web.Response:
        """Streams of all partitions in the order of their names."""
        query = Query(request, "prefix", "after", "limit", "consistency")
        first = ListStreams(
            0,
            prefix=query.beginning("prefix"),
            after=query.beginning("after"),
            limit=min(query.number("limit", DEFAULT_LIMIT), STREAMS_MAX),
            local=not query.choice("consistency", "linearizable", "local"),
        )
        merged = MergedStreams(first, partitions_of(first.prefix, self._partitions))
        clock = asyncio.get_running_loop().time
        ends = clock() + query.timeout_ms(self._limits) / 1000
        while questions := merged.questions():
            left_ms = max(1, int(1000 * (ends - clock())))
            asked = (self._ask(request, one, query, StreamsPage, left_ms) for one in questions)
            merged.answered(await asyncio.gather(*asked))
        return answers.respond(request, answers.stream_list(merged.streams, first.limit))

    async def read_partition(self, request: web.Request) -> web.Response:
        """A page of a partition's committed events, by position."""
        query = Query(
            request,
            "from",
            "limit",
            "direction",
            "prefix",
            "since",
            "until",
            "consistency",
            "token",
            repeated=_TYPES,
        )
        partition = partition_in(request, self._partitions)
        asked = ReadPartition(
            partition,
            from_position=query.number("from", 0),
            limit=min(query.number("limit", DEFAULT_LIMIT), self._limits.read_events_max),
            forward=query.choice("direction", "forward", "backward"),
            prefix=query.beginning("prefix"),
            types=query.types("type"),
            not_types=query.types("not_type"),
            since_us=max(0, query.moment("since") or 0),
            until_us=until_of(query.moment("until")),
            local=not query.choice("consistency", "linearizable", "local"),
            token=self._token(query, partition),
        )
        page = await self._ask(request, asked, query, PartitionPage)
        return await _shown(request, page, partial(answers.partition_page, asked=asked))

    async def read_tag(self, request: web.Request) -> web.Response:
        """A page of the events of all streams with a tag, by their numbers under it."""
        query = Query(request, "id", "from", "limit", "direction", "consistency", "token", repeated=_TYPES)
        tag = tag_in(request)
        asked = ReadTag(
            tag,
            from_number=query.number("from", 0),
            limit=min(query.number("limit", DEFAULT_LIMIT), self._limits.read_events_max),
            forward=query.choice("direction", "forward", "backward"),
            types=query.types("type"),
            not_types=query.types("not_type"),
            local=not query.choice("consistency", "linearizable", "local"),
            token=self._token(query, partition_of_tag(tag, self._partitions)),
        )
        page = await self._ask(request, asked, query, TagPage)
        return await _shown(request, page, partial(answers.tag_page, asked=asked))

    async def mark(self, request: web.Request) -> web.Response:
        """Where a mark of a partition is."""
        query = Query(request, "id", "consistency", "token")
        partition = partition_in(request, self._partitions)
        asked = ReadMark(
            partition,
            mark_in(request),
            local=not query.choice("consistency", "linearizable", "local"),
            token=self._token(query, partition),
        )
        return answers.respond(request, answers.mark(await self._ask(request, asked, query, MarkState)))

    async def cluster(self, request: web.Request) -> web.Response:
        """Nodes, partitions and durability, as this node sees them."""
        view = await self._ask(request, DescribeCluster(), Query(request), ClusterView)
        return answers.respond(request, view.value)

    def _token(self, query: Query, partition: int) -> str:
        token = query.text("token")
        parse_token(token, partition)
        return token

    async def _ask(
        self, request: web.Request, asked: Request, query: Query, kind: type[_R], within_ms: int = 0
    ) -> _R:
        """Submit a request and return its result. `within_ms` is the time left after earlier requests."""
        caller = caller_of(request)
        answer: asyncio.Future[Result | AllsourceError] = asyncio.get_running_loop().create_future()

        context = connection_context_of(request)

        def reply(outcome: Result | AllsourceError) -> None:
            if isinstance(outcome, Page) and not context.hold_page(size_of(outcome)):
                outcome = Overloaded(
                    "too many responses are waiting to be read by clients; try again later"
                )
            if not answer.done():  # a shutdown may have cancelled the handler
                answer.set_result(outcome)

        timeout_ms = within_ms or query.timeout_ms(self._limits)
        admission = UserAdmission(self._admission, self._service, caller.user, request.remote or "")
        await admission.submit(asked, timeout_ms, reply, check_again=caller.check_again)
        outcome = await answer
        if not isinstance(asked, AppendRequest):  # an append has taken effect, so report its outcome
            caller.check_again()
        if isinstance(outcome, AllsourceError):
            raise outcome
        assert isinstance(outcome, kind), (
            f"unexpected response {type(outcome).__name__} to the request {type(asked).__name__}"
        )
        return outcome


async def _shown(request: web.Request, page: _P, make: Callable[[str, _P], bytes]) -> web.Response:
    """The response for a page, which `make` renders in the format that the caller accepts."""
    form = answers.form_of(request)
    body = await connection_context_of(request).work(_effort(page), partial(make, form, page))
    return answers.answer(body, form, headers=answers.link_header(request, form, page.next_from))


def _status(result: AppendResult) -> int:
    """201, or 200 for an append that was already committed."""
    return 200 if result.duplicate else 201


def _effort(page: Page) -> int:
    """The cost of rendering the page, as the number of body bytes that take as long to parse."""
    return size_of(page) // 4


def size_of(page: Page) -> int:
    """Estimate the memory of a page and its response: each chunk unpacked and again as JSON, plus each
    event's other fields."""
    size = 0
    for piece in page.slices:
        size += 2 * max(piece.chunk.raw_size, len(piece.chunk.data)) + EVENT_ENVELOPE_BYTES * piece.take
    return size
