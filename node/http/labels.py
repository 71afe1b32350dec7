"""The routes that find and erase events by their labels.

Each sends the requests that its caller could send over the native protocol, so grants, rate limits and the
audit log apply to them in the same way.
"""

from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Annotated, NotRequired, TypedDict

import msgspec
from aiohttp import web
from msgspec import Meta

from allsource.cluster.protocol.requests import AppendResult, ReadTimers, TimersPage, until_of
from allsource.common import label_erasure
from allsource.common.label_erasure import LabelErasure
from allsource.common.subscriptions import searches
from allsource.node.admission.users import User
from allsource.node.http import responses, schemas, shapes
from allsource.node.http.bodies import read_object
from allsource.node.http.callers import caller_of
from allsource.node.http.connection_context import connection_context_of
from allsource.node.http.idempotency import identity_of
from allsource.node.http.operations import (
    NEEDS_LEADER,
    ORDERED_APPENDS,
    WITH_BODY,
    Operation,
    Parameter,
    Returns,
)
from allsource.node.http.queries import (
    CONSISTENCY,
    DIRECTION,
    LIMIT,
    NOT_TYPES,
    TIMEOUTS,
    TIMES,
    TYPES,
    Query,
    parameters_of,
)
from allsource.node.http.receipts import ReceiptSlot, receipt_key
from allsource.node.http.submission import ServiceRoutes, effort_of, size_of
from allsource.storage.model import queries
from allsource.storage.model.appends.append import AppendRequest, deletion_request
from allsource.storage.model.appends.receipts import Outcome, Receipt
from allsource.storage.model.deletion import deletions
from allsource.storage.model.errors import (
    AllsourceError,
    ErasureIncomplete,
    EventIdConflict,
    OutcomeUnknown,
    TooLarge,
    UpgradeRequired,
)
from allsource.storage.model.events import Event, new_event_id
from allsource.storage.model.partition import partition_of
from allsource.storage.model.reads.finding import (
    CURSOR,
    FindCursor,
    FindEvents,
    Found,
    FoundPage,
    MergedFind,
    Search,
)
from allsource.storage.model.stream_names.prefixes import PREFIXES_MAX, limiting_prefixes
from allsource.storage.model.timers import PendingTimer

ROUNDS_MAX = 32
"""The most rounds of requests for one page. A page that needs more ends early."""
BODY_BYTES_MAX = 64 << 10

_LABELS = {**schemas.LABELS, "minItems": 1}
_Label = Annotated[str, Meta(extra_json_schema=schemas.NAME)]
_Restricted = Annotated[
    bool,
    Meta(
        description="The caller may not read all streams, and the others were not searched.",
        extra_json_schema=schemas.ONLY_TRUE,
    ),
]


class FoundEvents(TypedDict):
    """A page of the events that have all the labels."""

    next_from: Annotated[
        str | None, Meta(description="The `from` of the next page; null if there are no more events.")
    ]
    restricted: NotRequired[_Restricted]
    events: list[shapes.StoredEvent]


LimitingPrefixes = Annotated[
    list[Annotated[str, Meta(extra_json_schema=schemas.SELECTING_PREFIX)]],
    Meta(
        min_length=1, max_length=PREFIXES_MAX, description="Only the streams that begin with one of these."
    ),
]


def prefixes_in(given: list[str] | msgspec.UnsetType) -> tuple[str, ...]:
    """The checked `LimitingPrefixes` of a body; empty for all streams."""
    return limiting_prefixes(None if given is msgspec.UNSET else given)


class EraseByLabel(msgspec.Struct, forbid_unknown_fields=True):
    """An erasure of the events that have all the labels."""

    labels: Annotated[list[_Label], Meta(extra_json_schema=_LABELS)]
    dry_run: Annotated[bool, Meta(description="Only report what would be erased.")] = False
    prefixes: LimitingPrefixes | msgspec.UnsetType = msgspec.UNSET


class ErasedByLabel(TypedDict):
    """What was erased, or would be erased in a dry run."""

    dry_run: bool
    events: Annotated[int, Meta(ge=0, description="The number of events.")]
    streams: Annotated[dict[str, int], Meta(description="The number of events for each stream.")]
    timers: NotRequired[Annotated[int, Meta(ge=1, description="The number of cancelled timers.")]]
    restricted: NotRequired[_Restricted]
    namespaces: NotRequired[
        Annotated[list[str], Meta(description="Those that it covers, if not all streams.")]
    ]


def _namespaces_of(user: User) -> tuple[str, ...]:
    """Those that the user's erasures by label cover."""
    return user.erasure_scope.namespaces if user.erasure_scope and user.reads_erasure_scope else ()


async def _store_receipt(slot: ReceiptSlot | None, outcome: Outcome, *, has_changed: bool) -> None:
    """Make a late copy leave newer events alone. Until then, a copy completes the erasure."""
    try:
        if slot is not None:
            await slot.store(Receipt(outcome))
    except AllsourceError as error:
        if not has_changed:
            raise
        raise OutcomeUnknown(
            f"the events are erased, but the request's key may not be stored: {error.message}"
        ) from error


class LabelRoutes(ServiceRoutes):
    """The handlers."""

    @Operation(
        "GET /v1/events",
        "findEvents",
        {200: Returns("The page.", FoundEvents, is_page=True)},
        errors=(*NEEDS_LEADER, TooLarge),
        parameters=(
            Parameter(
                "label",
                "query",
                "Only events with this label. It is required, and may be given several times.",
                _LABELS,
                ["customer:7"],
                is_required=True,
            ),
            Parameter("tag", "query", "Only events of streams with this `{tag}`.", schemas.TAG),
            Parameter(
                "from",
                "query",
                "The `next_from` of the previous page, whose other parameters must be the same.",
                {"type": "string", "pattern": f"^{CURSOR.pattern}$"},
            ),
            LIMIT,
            DIRECTION,
            *TIMES,
            TYPES,
            NOT_TYPES,
            CONSISTENCY[0],
            *TIMEOUTS,
        ),
    )
    async def find(self, request: web.Request) -> web.Response:
        """Find the events that have all the labels, in timestamp order, among the streams that the caller
        may read.

        A page may have fewer events than `limit`, or none, and still have a next page.
        """
        query = Query(request)
        first = queries.find_read(
            parameters_of(request).getall("label", ()),
            query.limit(self.limits.read_events_max),
            tag=query.optional("tag"),
        )._replace(
            forward=query.choice("direction", "forward", "backward"),
            types=query.types("type"),
            not_types=query.types("not_type"),
            since_us=max(0, query.moment("since") or 0),
            until_us=until_of(query.moment("until")),
            local=query.is_local(),
        )
        start = query.optional("from")
        merge = MergedFind(
            first, self.partitions, first.limit, None if start is None else FindCursor.parse(start)
        )
        fetch = partial(self._fetch, request, self.timer(request))
        events: list[Event] = []
        size = 0
        for _ in self.rounds(request, ROUNDS_MAX):
            taken = await searches.next_events(merge, fetch)
            events += taken
            size += sum(len(event.data) + len(event.metadata) for event in taken)
            if not merge.questions() or size >= self.limits.read_bytes_max:
                break
        next_from = None if merge.cursor is None else str(merge.cursor)
        fields = {"next_from": next_from, **({"restricted": True} if merge.is_restricted else {})}
        form = responses.form_of(request)
        render = partial(responses.events_body, form, fields, events)
        body = await connection_context_of(request).work(size, render)
        return responses.answer(body, form, headers=responses.link_header(request, form, next_from))

    @Operation(
        "POST /v1/erasures",
        "eraseByLabel",
        {200: Returns("The erasures are committed, unless this was a dry run.", ErasedByLabel)},
        errors=(
            *ORDERED_APPENDS,
            *WITH_BODY,
            EventIdConflict,
            UpgradeRequired,
            ErasureIncomplete,
            OutcomeUnknown,
        ),
        parameters=TIMEOUTS,
        body=EraseByLabel,
        example={"labels": ["customer:7"], "dry_run": True},
        note="With a users file, this needs `read` on all streams and `delete` on those found, or"
        " both in a namespace.",
    )
    async def erase(self, request: web.Request) -> web.Response:
        """Remove the data, metadata and labels of all events that have all the labels.

        The streams are changed one at a time. After `outcome_unknown`, repeat the request.
        """
        body = await read_object(request, EraseByLabel, BODY_BYTES_MAX)
        left_ms, identity = self.timer(request), None if body.dry_run else identity_of(request)
        search, prefixes, slot = queries.find_read(body.labels), prefixes_in(body.prefixes), None
        user = caller_of(request).user
        if identity is not None and (user.is_superuser or user.has("delete")):  # others erase nothing
            partition, labels = identity.number("partition") % self.partitions, sorted(search.labels)
            content = ascii(labels) + " ".join(_namespaces_of(user)) + (ascii(prefixes) if prefixes else "")
            slot = ReceiptSlot(self.own_submit(left_ms), partition, receipt_key(identity, content.encode()))
        try:
            erased = await self._erase(
                request, search, left_ms, slot, dry_run=body.dry_run, prefixes=prefixes
            )
        except ErasureIncomplete as error:
            has_changed = error.details["events"] or error.details["timers"]
            await _store_receipt(slot, Outcome.RESTRICTED, has_changed=has_changed)
            raise
        await _store_receipt(slot, Outcome.COMPLETE, has_changed=bool(erased.events or erased.timers))
        result: ErasedByLabel = {
            "dry_run": body.dry_run,
            "events": erased.events,
            "streams": erased.streams,
        }
        if erased.timers:
            result["timers"] = erased.timers
        if erased.is_restricted:
            result["restricted"] = True
        if erased.namespaces:
            result["namespaces"] = list(erased.namespaces)
        return responses.respond(request, result)

    async def _erase(
        self,
        request: web.Request,
        search: FindEvents,
        left_ms: Callable[[], int],
        slot: ReceiptSlot | None,
        *,
        dry_run: bool,
        prefixes: tuple[str, ...],
    ) -> LabelErasure:
        """Erase what the search finds, unless a copy of the request is complete. The receipt is read again
        after each page, so that a page that is newer than the receipt is never used."""

        async def is_complete() -> bool:
            return slot is not None and await slot.read() is not None

        async def timers() -> AsyncIterator[PendingTimer]:
            reads = [ReadTimers(partition) for partition in range(self.partitions)]
            while reads:
                page = await self.call(request, read := reads.pop(), TimersPage, left_ms())
                reads += [read._replace(after=page.next_after)] if page.next_after else []
                pending = list(page.timers())
                if pending and await is_complete():
                    return
                for timer in pending:
                    yield timer

        async def set_with(stream: str, labels: tuple[str, ...]) -> list[PendingTimer]:
            read = ReadTimers(partition_of(stream, self.partitions), stream, set_with=labels)
            return (await self.call(request, read, TimersPage, left_ms())).timers()

        async def append(asked: AppendRequest) -> None:
            await self.call(request, asked, AppendResult, left_ms())

        async def remove(command: deletions.Deletion) -> None:
            await append(deletion_request(command, new_event_id(), self.partitions))

        async def fetch(read: Search) -> Found:
            found = await self._fetch(request, left_ms, read, is_kept=False)
            return found._replace(events=[]) if found.events and await is_complete() else found

        if slot is not None and (receipt := await slot.read()) is not None:
            label_erasure.check_complete(
                LabelErasure({}), may_read_all=receipt.outcome != Outcome.RESTRICTED
            )
            return LabelErasure({}, namespaces=() if prefixes else _namespaces_of(caller_of(request).user))
        return await label_erasure.erase_by_label(
            search,
            self.partitions,
            fetch,
            timers(),
            remove,
            set_with=set_with,
            dry_run=dry_run,
            append=append,
            prefixes=prefixes,
        )

    async def _fetch(
        self, request: web.Request, left_ms: Callable[[], int], read: Search, *, is_kept: bool = True
    ) -> Found:
        """Read one page. It stays charged to the memory budget only if it `is_kept` for the response."""
        assert isinstance(read, FindEvents)
        page = await self.call(request, read, FoundPage, left_ms())
        context = connection_context_of(request)
        events = await context.work(effort_of(page), page.events)
        if not is_kept:
            context.hold_ahead(-context.charge_for(size_of(page)))
        return Found.of(read, page, events)
