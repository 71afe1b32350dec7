"""The routes that find an event, or an append, by an event id."""

import asyncio
from functools import partial
from typing import Annotated, TypedDict
from uuid import UUID

from aiohttp import web
from msgspec import Meta

from allsource.cluster.protocol.id_search import IdSearch
from allsource.cluster.protocol.requests import FindEventId, PartitionPage
from allsource.node.http import responses, schemas, shapes
from allsource.node.http.appends import UUID_FORM
from allsource.node.http.connection_context import connection_context_of
from allsource.node.http.operations import NEEDS_LEADER, Operation, Parameter, Returns
from allsource.node.http.queries import CONSISTENCY, ID, STREAM, TIMEOUTS, Query, parameters_of, stream_of
from allsource.node.http.submission import ServiceRoutes
from allsource.storage.model.appends.stored_ids import IdsPage, LookupIds, look_up
from allsource.storage.model.errors import InvalidRequest

LOOKUP_IDS_MAX = 100
"""The most ids of a lookup. They fit into a URL of 8 KB."""
SCAN_STEPS = 8
"""The pages of a scan that one request reads."""


class IdPage(TypedDict):
    """One step of the search for an event id."""

    next_from: Annotated[
        str | None, Meta(description="The `from` of the next request; null if the search has ended.")
    ]
    progress: Annotated[float, Meta(ge=0, le=1, description="About how much of the store was searched.")]
    events: list[shapes.StoredEvent]


class StoredPart(TypedDict):
    """The events that an append has stored in the stream, beginning with the event that has this id."""

    id: Annotated[str, Meta(extra_json_schema={"format": "uuid"})]
    first_version: Annotated[int, Meta(ge=1)]
    last_version: Annotated[int, Meta(ge=1)]
    append: shapes.Appended


class StoredParts(TypedDict):
    """What is stored under the ids, in their order. An unknown id has no item."""

    parts: list[StoredPart]


def _uuid_in(text: str) -> UUID:
    if not UUID_FORM.fullmatch(text):
        raise InvalidRequest(f"an event id is a UUID like {UUID(int=0)}, not {text[:80]!r}")
    return UUID(text)


class IdRoutes(ServiceRoutes):
    """The handlers."""

    @Operation(
        "GET /v1/streams/{stream}/appends",
        "lookupIds",
        {200: Returns("What is stored under the ids.", StoredParts)},
        errors=NEEDS_LEADER,
        parameters=(
            STREAM,
            ID,
            Parameter(
                "event_id",
                "query",
                "The id of the first event that an append has added to the stream. May be given several"
                " times.",
                {
                    "type": "array",
                    "items": {"type": "string", "format": "uuid"},
                    "maxItems": LOOKUP_IDS_MAX,
                },
            ),
            *TIMEOUTS,
        ),
    )
    async def lookup_ids(self, request: web.Request) -> web.Response:
        """Look up the appends that have stored these event ids in the stream.

        It finds the ids by which a retry is recognized, also those of erased and recently deleted events.
        The read is linearizable, and needs the role `read` or `append` on the stream.
        """
        stream, texts = stream_of(request), parameters_of(request).getall("event_id", ())
        if len(texts) > LOOKUP_IDS_MAX:
            raise InvalidRequest(f"query parameter 'event_id' may be given at most {LOOKUP_IDS_MAX} times")
        left_ms = self.timer(request)

        async def fetch(asked: LookupIds) -> IdsPage:
            return await self.call(request, asked, IdsPage, left_ms())

        found = await look_up(stream, list(map(_uuid_in, texts)), fetch)
        parts = [
            StoredPart(
                id=str(each), first_version=first, last_version=last, append=responses.appended(result)
            )
            for each, (first, last, result) in found.items()
        ]
        return responses.respond(request, {"parts": parts})

    @Operation(
        "GET /v1/ids/{event_id}/events",
        "findEventId",
        {200: Returns("What this step has found.", IdPage, is_page=True)},
        errors=NEEDS_LEADER,
        parameters=(
            Parameter(
                "event_id",
                "path",
                "The event's id.",
                {"type": "string", "format": "uuid"},
                "0b6f5c1e-3d7a-4f7e-9a51-0c7d1f0a2b3c",
            ),
            Parameter("from", "query", "The `next_from` of the previous request.", schemas.PLACE),
            CONSISTENCY[0],
            *TIMEOUTS,
        ),
    )
    async def find_event_id(self, request: web.Request) -> web.Response:
        """Find the event with an id, among the streams that the caller may read.

        The first request finds the first event of any append, and any recent event. Other events need a
        scan, of which each request does a bounded part. Repeat the request until `next_from` is null: only
        then does an empty `events` mean that there is no such event.
        """
        query = Query(request)
        first = FindEventId(0, _uuid_in(request.match_info["event_id"]).bytes, local=query.is_local())
        search = IdSearch(first, self.partitions, query.place("from"))
        clock = asyncio.get_running_loop().time
        ends = clock() + query.timeout_ms(self.limits) / 1000
        for _ in range(SCAN_STEPS):
            left_ms = max(1, int(1000 * (ends - clock())))
            asked = (self.call(request, each, PartitionPage, left_ms) for each in search.questions())
            search.answered(await asyncio.gather(*asked))
            if search.place is None:
                break
        next_from = search.place and f"{search.place[0]}:{search.place[1]}"
        form = responses.form_of(request)
        fields = {"next_from": next_from, "progress": search.progress}
        size = sum(len(event.data) + len(event.metadata) for event in search.events)
        render = partial(responses.events_body, form, fields, search.events)
        body = await connection_context_of(request).work(size, render)
        return responses.answer(body, form, headers=responses.link_header(request, form, next_from))
