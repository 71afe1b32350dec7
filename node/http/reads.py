"""The routes that read streams, partitions, tags, marks and the cluster's status."""

import asyncio
from functools import partial
from typing import Any

from aiohttp import web

from allsource.cluster.membership import status
from allsource.cluster.protocol.listing import MergedStreams, granted_streams
from allsource.cluster.protocol.requests import (
    ClusterView,
    DescribeCluster,
    ListStreams,
    MarkState,
    PartitionPage,
    ReadMark,
    ReadPartition,
    ReadStream,
    ReadTag,
    StreamPage,
    StreamsPage,
    TagPage,
    until_of,
)
from allsource.node.http import responses, schemas, shapes
from allsource.node.http.connection_context import connection_context_of
from allsource.node.http.json_bodies import one_query
from allsource.node.http.operations import NEEDS_LEADER, Operation, Parameter, Returns
from allsource.node.http.preconditions import etag_header
from allsource.node.http.queries import (
    CONSISTENCY,
    DIRECTION,
    ID,
    LIMIT,
    LISTED_PREFIX,
    NOT_TYPES,
    PARTITION,
    PREFIX,
    PREFIXES,
    QUERY,
    STREAM,
    TIMEOUTS,
    TIMES,
    TYPES,
    Query,
    mark_in,
    partition_in,
    stream_of,
    tag_in,
)
from allsource.node.http.responses import respond
from allsource.node.http.submission import ServiceRoutes, effort_of
from allsource.storage.model.answers import StreamInfo
from allsource.storage.model.errors import (
    HistoryChanged,
    InvalidRequest,
    NotFound,
    StreamDeleted,
    Unavailable,
)
from allsource.storage.model.partition import partition_of, partitions_of
from allsource.storage.model.queries import with_query
from allsource.storage.model.reads.pages import (
    PageRead,
    addressed_partition,
    newest_of,
    read_from,
)
from allsource.storage.model.stream_names.prefixes import given_prefix

STREAMS_MAX = 1000
"""The most streams in one page of a list."""
_ROUNDS_MAX = 256
"""The most pages that a filtered read without `limit` scans."""


_TAG_NAME = Parameter("tag", "path", "The `{tag}` in the streams' ids, without braces.", schemas.TAG, "ada")
_MARK = Parameter("name", "path", "The mark's name, percent-encoded.", schemas.NAME, "payments")
_AS_OF = Parameter("as_of", "query", "Read the stream as it was at this time.", schemas.MOMENT)
_LISTED = (
    LISTED_PREFIX._replace(about="Only streams whose ids have this prefix.", example="order-"),
    PREFIX._replace(name="after", about="Only streams after this id, which need not exist."),
    LIMIT._replace(about=f"The maximum number of streams, capped at {STREAMS_MAX}."),
)
_ALL_OR_LIMIT = LIMIT._replace(
    about=f"{LIMIT.about} Without it, the response has all events, or is a 400 if they exceed a page.",
    schema=schemas.NUMBER,
)
_FILTERED = (*CONSISTENCY, TYPES, NOT_TYPES, *TIMEOUTS)
_ERRORS = (*NEEDS_LEADER, HistoryChanged)
_STREAM_ERRORS = (*NEEDS_LEADER, NotFound, StreamDeleted, HistoryChanged)

_TIME = "2026-11-24T14:11:40.271023Z"
_PLACED: dict[str, Any] = {
    "id": "0b6f5c1e-3d7a-4f7e-9a51-0c7d1f0a2b3c",
    "stream": "order-1",
    "version": 1,
    "partition": 15,
    "position": 1,
    "type": "OrderPlaced",
    "timestamp": _TIME,
    "data": {"total": 42},
    "metadata": None,
}
_NOTED: dict[str, Any] = {
    "id": "5b1f0a2b-3d7a-4f7e-9a51-0c7d1f0a2b3c",
    "stream": "{ada}-journal",
    "version": 1,
    "partition": 8,
    "position": 2,
    "tag": "ada",
    "tag_number": 2,
    "type": "Noted",
    "timestamp": _TIME,
    "data": "paid 42",
    "metadata": None,
}
_STREAM = {"stream": "order-1", "partition": 15, "first_version": 1, "current_version": 1}
_STREAM_INFO = {**_STREAM, "created_at": _TIME, "updated_at": _TIME}


def _from(what: str) -> Parameter:
    """The parameter that says where a page begins."""
    default = "the first event (the newest, if reading backward)"
    return Parameter(
        "from",
        "query",
        f"The first {what} of the page. By default the page starts at {default}.",
        schemas.NUMBER | {"minimum": 0},
    )


class ReadRoutes(ServiceRoutes):
    """The handlers."""

    @Operation(
        "GET /v1/streams/{stream}/events",
        "readStream",
        {
            200: Returns(
                "The page.",
                shapes.StreamPage,
                {**_STREAM, "next_from": None, "events": [_PLACED]},
                is_page=True,
                etag="The stream's version, if the page covers it.",
            )
        },
        errors=_STREAM_ERRORS,
        parameters=(STREAM, ID, _from("version"), _ALL_OR_LIMIT, DIRECTION, _AS_OF, *_FILTERED),
    )
    async def read_stream(self, request: web.Request) -> web.Response:
        """Read a stream, or with `limit` a page of it.

        To follow a growing stream, read again from the last version that you saw plus one.
        """
        read = ReadStream(stream_of(request), until_us=until_of(Query(request).moment("as_of")))
        return await self._page(request, read, StreamPage)

    @Operation(
        "GET /v1/streams/{stream}",
        "describeStream",
        {200: Returns("The stream's metadata.", shapes.StreamFacts, _STREAM_INFO, etag="Its version.")},
        errors=_STREAM_ERRORS,
        parameters=(STREAM, ID, *CONSISTENCY, *TIMEOUTS),
    )
    async def describe_stream(self, request: web.Request) -> web.Response:
        """Read a stream's metadata without its events."""
        query, stream = Query(request), stream_of(request)
        partition = partition_of(stream, self.partitions)
        asked = ReadStream(stream, limit=0, local=query.is_local(), token=query.token(partition))
        page = await self.call(request, asked, StreamPage)
        return respond(request, responses.stream_info(page), headers=etag_header(page.current_version))

    @Operation(
        "GET /v1/streams",
        "listStreams",
        {200: Returns("The list.", shapes.StreamList, {"next_after": None, "streams": [_STREAM_INFO]})},
        errors=NEEDS_LEADER,
        parameters=(*_LISTED, CONSISTENCY[0], *TIMEOUTS),
    )
    async def list_streams(self, request: web.Request) -> web.Response:
        """List the streams of all partitions that the caller may read, ordered by id."""
        query = Query(request)
        first = ListStreams(
            0,
            prefix=str(given_prefix(query.listed_prefix())),
            after=query.beginning("after"),
            limit=query.limit(STREAMS_MAX),
            local=query.is_local(),
        )
        timer = self.timer(request)

        def left_ms() -> int:
            """A short list would look complete. So the default timeout applies to each round."""
            return timer() if query.has_timeout() else self.limits.request_timeout_ms

        async def list_all(first: ListStreams) -> list[StreamInfo]:
            merged = MergedStreams(first, partitions_of(first.prefix, self.partitions))
            while questions := merged.questions():
                round_ms = left_ms()
                asked = (self.call(request, question, StreamsPage, round_ms) for question in questions)
                merged.answered(await asyncio.gather(*asked))
                if round_ms <= 1 and merged.questions():
                    raise Unavailable(
                        "the listing timed out; raise or omit `timeout`, or lower `limit`", reason="timeout"
                    )
            return merged.streams

        async def look_up(stream: str) -> StreamInfo:
            page = await self.call(
                request, ReadStream(stream, limit=0, local=first.local), StreamPage, left_ms()
            )
            return StreamInfo._make(page[:5]).beginning_at(page.first_version)

        streams = await granted_streams(first, list_all, look_up)
        return respond(request, responses.stream_list(streams, first.limit))

    @Operation(
        "GET /v1/partitions/{partition}/events",
        "readPartition",
        {
            200: Returns(
                "The page.",
                shapes.PartitionPage,
                {"partition": 8, "last_position": 2, "next_from": 3, "events": [_NOTED]},
                is_page=True,
            )
        },
        errors=_ERRORS,
        parameters=(
            PARTITION,
            _from("position")._replace(example=2),
            LIMIT,
            DIRECTION,
            PREFIXES,
            *TIMES,
            *_FILTERED,
        ),
    )
    async def read_partition(self, request: web.Request) -> web.Response:
        """Read a page of a partition's committed events, by position.

        At the end, `next_from` is `last_position` + 1: read from there to get later events. A page filtered
        by `prefix`, `type` or time may have fewer events than `limit`, or none, and still have a next page.
        """
        query = Query(request)
        read = ReadPartition(
            partition_in(request, self.partitions),
            since_us=max(0, query.moment("since") or 0),
            until_us=until_of(query.moment("until")),
        ).among(query.prefix() or "")
        return await self._page(request, read, PartitionPage)

    @Operation(
        "GET /v1/partitions/{partition}/marks/{name}",
        "readMark",
        {
            200: Returns(
                "The mark's position and generation.",
                shapes.MarkFacts,
                {"partition": 8, "name": "payments", "position": 17, "generation": 1, "token": "8:4"},
            )
        },
        errors=_ERRORS,
        parameters=(PARTITION, _MARK, ID, *CONSISTENCY, *TIMEOUTS),
    )
    async def read_mark(self, request: web.Request) -> web.Response:
        """Read a mark."""
        query = Query(request)
        partition = partition_in(request, self.partitions)
        asked = ReadMark(partition, mark_in(request), local=query.is_local(), token=query.token(partition))
        return respond(request, responses.mark(await self.call(request, asked, MarkState)))

    @Operation(
        "GET /v1/tags/{tag}/events",
        "readTag",
        {
            200: Returns(
                "The page. With `type` it may have fewer events than `limit`, or none, and still have a "
                "next page.",
                shapes.TagPage,
                {"tag": "ada", "partition": 8, "last_number": 2, "next_from": None, "events": [_NOTED]},
                is_page=True,
            )
        },
        errors=_ERRORS,
        parameters=(
            _TAG_NAME,
            ID._replace(schema=_TAG_NAME.schema),
            _from("number"),
            _ALL_OR_LIMIT,
            DIRECTION,
            *CONSISTENCY,
            TYPES._replace(example=["Noted"]),
            NOT_TYPES,
            QUERY,
            *TIMEOUTS,
        ),
    )
    async def read_tag(self, request: web.Request) -> web.Response:
        """Read the events of all streams with a `{tag}` by tag number, or with `limit` a page of them."""
        return await self._page(request, ReadTag(tag_in(request)), TagPage)

    @Operation(
        "GET /v1/cluster",
        "describeCluster",
        {200: Returns("The status. A node that has not joined yet also responds.", status.ClusterView)},
        errors=NEEDS_LEADER,
        parameters=TIMEOUTS,
    )
    async def describe_cluster(self, request: web.Request) -> web.Response:
        """Read the status of nodes and partitions, as this node sees it."""
        view = await self.call(request, DescribeCluster(), ClusterView)
        return respond(request, view.value)

    async def _page[P: (StreamPage, PartitionPage, TagPage)](
        self, request: web.Request, read: PageRead, kind: type[P]
    ) -> web.Response:
        """Add the parameters that all reads of events share, and respond in the format that the caller
        accepts. A stream's version and a tag's last number serve as the condition of an append, so only a
        caller who has asked for a page gets them with a part of the events."""
        query, most = Query(request), self.limits.read_events_max
        wants_all = not isinstance(read, ReadPartition) and query.optional("limit") is None
        forward = query.choice("direction", "forward", "backward")
        # In a backward read, 0 could mean either end.
        start = 0 if forward and query.optional("from") == "0" else query.number("from", 0)
        read = read_from(read, start)._replace(
            limit=most if wants_all else query.limit(most),
            forward=forward,
            types=query.types("type"),
            not_types=query.types("not_type"),
            local=query.is_local(),
            token=query.token(addressed_partition(read, self.partitions)),
        )
        if isinstance(read, ReadTag) and (text := query.optional("query")) is not None:
            parse = partial(one_query, text.encode(), "query parameter 'query'")
            read = with_query(read, await connection_context_of(request).work(len(text), parse))
        page = await self.call(request, read, kind)
        is_filtered = read.types or read.not_types or (isinstance(read, ReadTag) and read.query)
        if wants_all and is_filtered and not isinstance(page, PartitionPage):
            page = await self._with_rest(request, read, page)
        if wants_all and page.next_from:
            raise InvalidRequest(
                "the read does not fit in one response; add `limit`, and pass each page's `next_from` as"
                " `from` until it is null"
            )
        form = responses.form_of(request)
        render = partial(responses.page_body, form, page, read)
        body = await connection_context_of(request).work(effort_of(page), render)
        headers = responses.link_header(request, form, page.next_from)
        if isinstance(read, ReadStream) and isinstance(page, StreamPage) and _is_current(read, page):
            headers |= etag_header(page.current_version)
        return responses.answer(body, form, headers=headers)

    async def _with_rest[P: (StreamPage, TagPage)](
        self, request: web.Request, read: PageRead, page: P
    ) -> P:
        """A filtered page ends after a bounded scan, however few events it has. Add the following pages,
        as long as the limits of one page hold. A page has whole chunks, so their other events take memory,
        but do not count."""
        left_ms, left = self.timer(request), read.limit
        following: P = page
        for _ in self.rounds(request, _ROUNDS_MAX):
            size = sum(piece.chunk.raw_size for piece in page.slices)
            if not page.next_from or size > self.limits.read_bytes_max:
                break
            select = partial(responses.wanted_events, following, read)
            left -= len(await connection_context_of(request).work(effort_of(following), select))
            if left <= 0:
                break
            rest = read_from(read, page.next_from)._replace(limit=left)
            following = await self.call(request, rest, type(page), left_ms())
            if newest_of(following) < newest_of(page) or _origin_of(following) != _origin_of(page):
                break  # a lagging replica, a truncation or a restore would leave a hole
            page = (following if read.forward else page)._replace(
                slices=(*page.slices, *following.slices),
                labels=(*page.labels, *following.labels),
                deleted=page.deleted + following.deleted,
                next_from=following.next_from,
            )
        return page


def _origin_of(page: StreamPage | TagPage) -> int | None:
    """What the pages of one read must have in common."""
    return page.first_version if isinstance(page, StreamPage) else page.history


def _is_current(read: ReadStream, page: StreamPage) -> bool:
    """Whether the page covers the stream's newest version."""
    return not (read.until_us or (page.next_from if read.forward else read.from_version))
