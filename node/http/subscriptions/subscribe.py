"""The subscription route: parses the request and runs the send loop."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from aiohttp import web

from allsource.cluster.protocol.subscriptions import read_of
from allsource.common.subscriptions.ordered import subscription_of
from allsource.common.subscriptions.subscription import Start, Subscription
from allsource.node.admission.pipeline import Admission
from allsource.node.admission.users import Users
from allsource.node.http import schemas
from allsource.node.http.callers import Caller, Callers, admission_of, caller_of
from allsource.node.http.connection_context import ConnectionContext, connection_context_of
from allsource.node.http.errors import error_body
from allsource.node.http.operations import NEEDS_LEADER, Operation, Parameter, Returns
from allsource.node.http.queries import NOT_TYPES, PARTITION, PREFIXES, TYPES, Query
from allsource.node.http.subscriptions.feed import FeedService, ServiceFeed, ordered_bytes
from allsource.node.http.subscriptions.heartbeat import Heartbeat
from allsource.node.http.subscriptions.transports import (
    EVENT_STREAM,
    GRANT_MAX,
    ServerSentEvents,
    SubscriptionTransport,
    WebSocket,
)
from allsource.storage.model.errors import AllsourceError, InvalidRequest, Overloaded
from allsource.storage.model.events import Event
from allsource.storage.model.reads.subscriptions import Delivery, Selection, selection_of, size_of
from allsource.storage.model.times import TIME_FORMS, read_time

PAGE_EVENTS = 100
PAGE_EVENTS_MAX = 1000
"""Events read at a time. Pages of small events grow, because each read has a fixed cost, and unpacks whole
chunks."""
RENDER_EVENTS = 256
"""The most events that are rendered at a time."""
UNWANTED_S = 2.0
"""How long events stay buffered for a client without credit. Afterwards they are read again on demand."""

SELECTION = (
    Parameter("stream", "query", "Only events of this stream.", schemas.NAME),
    Parameter("tag", "query", "Only events of the streams with this `{tag}`.", schemas.TAG),
    PARTITION._replace(place="query", about="Only events of this partition.", example=None),
    PREFIXES,
    TYPES,
    NOT_TYPES,
)
"""At most one of the first four may be given."""
START = (
    Parameter(
        "from",
        "query",
        "Where to start.",
        schemas.START,
    ),
    Parameter("after", "query", "Start after this cursor.", {"type": "string"}),
    Parameter("Last-Event-ID", "header", "Like `after`, and takes precedence over it.", {"type": "string"}),
    Parameter(
        "grant",
        "query",
        "For a WebSocket: how many events may be sent before the client grants more. Unlimited by default.",
        {"type": "integer", "minimum": 1, "maximum": GRANT_MAX},
    ),
    Parameter(
        "on_deleted",
        "query",
        "At deleted events: `skip` sends a `deleted` message, and `raise` ends the subscription.",
        schemas.choice("skip", "raise"),
    ),
    Parameter(
        "notices",
        "query",
        "Also send each truncation, deletion and erasure as an event. Not with `stream` or `tag`.",
        schemas.FLAG,
    ),
    Parameter(
        "ordered",
        "query",
        "Merge the partitions, so that every cause comes before its effects.",
        schemas.FLAG,
    ),
)


class Subscriptions:
    """The route and its open subscriptions. `callers` is the one given to `make_app`."""

    def __init__(
        self,
        service: FeedService,
        partitions: int,
        callers: Callers | None,
        admission: Admission,
        is_cut_off: Callable[[], bool],
    ) -> None:
        self._is_cut_off = is_cut_off
        self._admission = admission
        self._service = service
        self._partitions = partitions
        if callers is not None and callers.users is not None:
            callers.users.on_change.append(self._end_revoked)
        self._open: dict[asyncio.Task[None], Caller] = {}

    @Operation(
        "GET /v1/subscribe",
        "subscribe",
        {
            200: Returns(
                "Server-Sent Events: `event` (its data is an event as in a page), `deleted` with a "
                "count, `caught-up`, `waiting` with the partitions that hold up an ordered subscription, "
                "and `end` with an error. Each `id` is a cursor.",
                EVENT_STREAM,
            )
        },
        errors=NEEDS_LEADER,
        parameters=(*SELECTION, *START),
        allows_head=False,  # events would follow the headers and be mistaken for the next response
    )
    async def subscribe(self, request: web.Request) -> web.StreamResponse:
        """Subscribe to events as they are committed.

        Subscribes to one stream, one tag, one partition or a stream prefix. Without any of these, it
        subscribes to all events.
        """
        query = Query(request)
        context, caller = connection_context_of(request), caller_of(request)
        selection = _selection_in(query)
        first, *_ = selection.sources(self._partitions)
        user_admission = admission_of(request, self._admission, self._service)
        self._admission.check(caller.user, read_of(first, 1, selection, PAGE_EVENTS))
        after = request.headers.get("Last-Event-ID") or query.text("after")
        feed = ServiceFeed(
            self._service, self._partitions, context, user_admission, selection, least_page=PAGE_EVENTS
        )
        held_bytes = ordered_bytes(context.budget.bytes_max, self._partitions, len(self._open))
        events = subscription_of(
            feed,
            selection,
            after=after,
            start="beginning" if after else start_of(query.text("from") or "start", "query parameter"),
            page=PAGE_EVENTS if selection.ordered else PAGE_EVENTS_MAX,
            on_deleted="skip" if query.choice("on_deleted", "skip", "raise") else "raise",
            prefetch_bytes=held_bytes if selection.ordered else None,
        )
        events.separates_deleted = True  # so that each `deleted` message has a cursor of its own
        transport = _transport_for(request, query)
        try:
            async with events:  # an invalid request gets a normal error response
                caller.check_again()  # finding the start position took time
                heartbeat = Heartbeat(transport, events, self._is_cut_off)
                sending = asyncio.create_task(_send(request, transport, events, feed, heartbeat))
                self._open[sending] = caller
                sending.add_done_callback(self._open.pop)
                if not context.start_streaming(sending.cancel):
                    sending.cancel()
                    raise Overloaded("too many subscriptions over HTTP on this node; use another node")
                await asyncio.wait([sending])
        finally:
            feed.close()
            context.on_response_end(is_last=True)  # starts the closing timeout
            await transport.close()
        transport.response.force_close()
        return transport.response

    def _end_revoked(self, before: Users, after: Users) -> None:
        """End the subscriptions whose credential or grants were revoked."""
        for task, caller in list(self._open.items()):
            if not caller.counts(after):
                task.cancel()

    async def close(self, app: web.Application) -> None:
        """End all subscriptions at shutdown. Browsers reconnect automatically."""
        for task in list(self._open):
            task.cancel()


def _transport_for(request: web.Request, query: Query) -> SubscriptionTransport:
    grant = query.number("grant", 0, GRANT_MAX) or None
    if request.headers.get("Upgrade", "").lower() == "websocket":
        socket = WebSocket(grant)
        if not socket.response.can_prepare(request):
            raise InvalidRequest(
                "incomplete WebSocket handshake: 'Upgrade: websocket' also needs 'Connection: Upgrade', "
                "'Sec-WebSocket-Version: 13' and a 'Sec-WebSocket-Key'; a proxy may have removed them"
            )
        return socket
    if grant is not None:
        raise InvalidRequest(
            "query parameter 'grant' is for a WebSocket, whose client can grant more later"
        )
    return ServerSentEvents()


async def _send(
    request: web.Request,
    transport: SubscriptionTransport,
    events: Subscription,
    feed: ServiceFeed,
    heartbeat: Heartbeat,
) -> None:
    """Write what the subscription brings, for as long as the client reads."""
    try:
        await transport.begin(request, events.cursor)
        try:
            await _send_all(transport, events, feed, connection_context_of(request), heartbeat)
        except AllsourceError as error:
            await transport.send("end", events.cursor, error_body(error))
    except ConnectionError:
        pass
    except TimeoutError:  # a graceful close would wait forever for the client to read
        if request.transport is not None:
            request.transport.abort()


async def _send_all(
    transport: SubscriptionTransport,
    events: Subscription,
    feed: ServiceFeed,
    context: ConnectionContext,
    heartbeat: Heartbeat,
) -> None:
    """Raises the error that ends the subscription, `ConnectionError` when the client has gone, and
    `TimeoutError` when it takes nothing."""
    was_caught_up = False
    waiting: tuple[int, ...] = ()
    while True:
        delivery = await _next_delivery(events, heartbeat.due)
        if events.waiting_for != waiting:
            waiting = events.waiting_for
            await transport.send("waiting", events.cursor, {"partitions": waiting})
        if delivery is None:
            await heartbeat.send()
            if feed.waits_for_memory:  # ordered subscriptions may each hold what the others wait for
                await events.pause()
                feed.forget()
                events.resume()
            continue
        if not await _send_events(transport, events, feed, delivery, context):
            del delivery  # free the memory: the client may grant nothing for hours
            await events.pause()
            feed.forget()
            await heartbeat.until_granted()
            events.resume()
            continue
        feed.sent(delivery.ends)
        events.passed_all(delivery)
        if delivery.deleted:
            [partition] = delivery.ends
            await transport.send(
                "deleted", events.cursor, {"count": delivery.deleted, "partition": partition}
            )
        if events.is_caught_up and not was_caught_up:
            await transport.send("caught-up", events.cursor)
        was_caught_up = events.is_caught_up
        if delivery.events:
            heartbeat.postpone()
        elif heartbeat.is_due:  # deliveries that need no wait never time out
            await heartbeat.send()


async def _next_delivery(events: Subscription, due: float) -> Delivery | None:
    """The next delivery; None when the heartbeat is `due`, or `waiting_for` has changed."""
    with suppress(TimeoutError):
        async with asyncio.timeout_at(due) as timeout:
            events.on_waiting = lambda partitions: None if timeout.expired() else timeout.reschedule(0)
            try:
                return await events.next_delivery()
            finally:
                events.on_waiting = lambda partitions: None
    return None


async def _send_events(
    transport: SubscriptionTransport,
    events: Subscription,
    feed: ServiceFeed,
    delivery: Delivery,
    context: ConnectionContext,
) -> bool:
    """Send the delivery's events. Returns False if the rest must be read again: the client gave no credit
    for `UNWANTED_S`, or gave it after one of them was erased or deleted."""
    at = 0
    while at < len(delivery.events):
        try:
            async with asyncio.timeout(UNWANTED_S):
                granted = await transport.granted()
        except TimeoutError:
            return False
        some = delivery.events[at : at + min(granted, RENDER_EVENTS)]
        if transport.granted_at and not await feed.are_current(some, transport.granted_at):
            return False
        render = partial(transport.text_of, some, events.passed_events(some))
        await transport.send_events(await context.work(_effort(some), render), len(some))
        at += len(some)
    return True


def _effort(events: Sequence[Event]) -> int:
    """The cost of rendering these events, as the number of body bytes that take as long to parse."""
    return size_of(events) // 10


# -- query parameters


def _selection_in(query: Query) -> Selection:
    partition = query.optional("partition")
    if partition is not None and not (partition.isascii() and partition.isdigit() and len(partition) <= 6):
        raise InvalidRequest(f"query parameter 'partition' must be a partition's number, not {partition!r}")
    return selection_of(
        query.optional("stream"),
        query.optional("tag"),
        int(partition) if partition else None,
        query.prefix(),
        query.types("type"),
        query.types("not_type"),
        notices=query.flag("notices"),
        ordered=query.flag("ordered"),
    )


def start_of(text: str, what: str) -> Start:
    """Parse `from`, which is a key or a query parameter (`what`)."""
    if text == "start":
        return "beginning"
    if text == "end":
        return "end"
    try:
        return read_time(text)
    except ValueError:
        raise InvalidRequest(f"{what} 'from' must be start, end or {TIME_FORMS}, not {text!r}") from None
