"""The routes that list pending timers."""

import asyncio
import json
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Annotated, Any, NotRequired, TypedDict
from uuid import UUID

from aiohttp import web
from msgspec import Meta

from allsource.cluster.protocol.requests import ReadTimers, TimersPage
from allsource.node.http import responses
from allsource.node.http.connection_context import connection_context_of
from allsource.node.http.operations import NEEDS_LEADER, Operation, Returns
from allsource.node.http.queries import CONSISTENCY, ID, LIMIT, STREAM, TIMEOUTS, Query, stream_of
from allsource.node.http.submission import ServiceRoutes
from allsource.storage.model.errors import HistoryChanged
from allsource.storage.model.partition import partition_of
from allsource.storage.model.timers import PendingTimer
from allsource.storage.model.times import rfc3339

LISTED_MAX = 1000
"""The most timers in a list of all streams."""
LISTED_BYTES_MAX = 4 << 20
PAGES_MAX = 16
"""The pages of a partition's queue that one request reads. Cancelled timers can fill them."""


class TimerEvent(TypedDict):
    """The event that a timer appends. The fields are as in a stored event."""

    id: Annotated[str, Meta(extra_json_schema={"format": "uuid"})]
    type: str
    data: Any
    metadata: Any
    encoding: NotRequired[str]
    metadata_encoding: NotRequired[str]


class ListedTimer(TypedDict):
    """A pending timer."""

    stream: str
    name: str
    due: Annotated[str, Meta(extra_json_schema={"format": "date-time"})]
    labels: list[str]
    event: TimerEvent


class TimersOfStream(TypedDict):
    """The pending timers of a stream, the earliest first."""

    stream: str
    timers: list[ListedTimer]


class EarliestTimers(TypedDict):
    """The pending timers that are due first."""

    complete: Annotated[bool, Meta(description="Whether these are all pending timers.")]
    timers: list[ListedTimer]


class TimerRoutes(ServiceRoutes):
    """The handlers."""

    @Operation(
        "GET /v1/streams/{stream}/timers",
        "listStreamTimers",
        {200: Returns("The stream's pending timers.", TimersOfStream)},
        errors=(*NEEDS_LEADER, HistoryChanged),
        parameters=(STREAM, ID, *CONSISTENCY, *TIMEOUTS),
    )
    async def stream_timers(self, request: web.Request) -> web.Response:
        """List the pending timers of a stream. The stream need not have events."""
        query, stream = Query(request), stream_of(request)
        partition = partition_of(stream, self.partitions)
        read = ReadTimers(partition, stream, local=query.is_local(), token=query.token(partition))
        page = await self.call(request, read, TimersPage)
        return await _respond(request, {"stream": stream}, page.timers())

    @Operation(
        "GET /v1/timers",
        "listTimers",
        {200: Returns("The earliest timers.", EarliestTimers)},
        errors=NEEDS_LEADER,
        parameters=(
            LIMIT._replace(about=f"The maximum number of timers, capped at {LISTED_MAX}."),
            CONSISTENCY[0],
            *TIMEOUTS,
        ),
    )
    async def earliest_timers(self, request: web.Request) -> web.Response:
        """List the pending timers that are due first, among the streams that the caller may read.

        The work is bounded, so a list that is not `complete` can be shorter than `limit`.
        """
        query = Query(request)
        limit, is_local = query.limit(LISTED_MAX), query.is_local()
        clock = asyncio.get_running_loop().time
        ends = clock() + query.timeout_ms(self.limits) / 1000

        async def earliest_in(partition: int) -> tuple[list[PendingTimer], bool]:
            read, timers, streams = ReadTimers(partition, by_time=True, local=is_local), [], 0
            for _ in range(PAGES_MAX):
                page = await self.call(request, read, TimersPage, max(1, int(1000 * (ends - clock()))))
                timers += page.timers()
                read, streams = read._replace(after=page.next_after), streams + len(page.streams)
                if not page.next_after or streams >= limit or _size(timers) > LISTED_BYTES_MAX // 16:
                    break
            return timers, not read.after

        found = await asyncio.gather(*map(earliest_in, range(self.partitions)))
        every = sorted((timer for timers, _ in found for timer in timers), key=lambda timer: timer.due_us)
        listed = every[:limit]
        while _size(listed) > LISTED_BYTES_MAX:
            del listed[len(listed) // 2 :]
        complete = len(listed) == len(every) and all(is_complete for _, is_complete in found)
        return await _respond(request, {"complete": complete}, listed)


def _size(timers: Sequence[PendingTimer]) -> int:
    return sum(len(timer.event.data) + len(timer.event.metadata) for timer in timers)


async def _respond(
    request: web.Request, fields: Mapping[str, object], timers: Sequence[PendingTimer]
) -> web.Response:
    body = await connection_context_of(request).work(_size(timers), partial(_body, fields, timers))
    return responses.answer(body, responses.JSON_TYPE)


def _body(fields: Mapping[str, object], timers: Sequence[PendingTimer]) -> bytes:
    return b'%b,"timers":[%b]}\n' % (_opened(fields), b",".join(map(timer_json, timers)))


def timer_json(timer: PendingTimer) -> bytes:
    """A `ListedTimer`. Valid JSON data is embedded exactly as written."""
    head = {
        "stream": timer.stream,
        "name": timer.name,
        "due": rfc3339(timer.due_us),
        "labels": timer.labels,
    }
    event = _opened({"id": str(UUID(bytes=timer.event.id)), "type": timer.event.type})
    return b'%b,"event":%b,%b}}' % (_opened(head), event, responses.payload_json(timer.event))


def _opened(fields: Mapping[str, object]) -> bytes:
    """A JSON object without its closing brace."""
    return json.dumps(fields, separators=(",", ":"), ensure_ascii=False).encode()[:-1]
