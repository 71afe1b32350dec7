"""The route: what is asked for, and the loop that sends it."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from datetime import datetime
from functools import partial

from aiohttp import web

from allsource.cluster.protocol.subscriptions import read_of
from allsource.node.admission.users import Users
from allsource.node.http.admission import Admission, UserAdmission
from allsource.node.http.callers import Caller, Callers, caller_of
from allsource.node.http.connection_context import ConnectionContext, connection_context_of
from allsource.node.http.errors import error_body
from allsource.node.http.queries import Query
from allsource.node.http.streams import EVENT_ROOM
from allsource.node.http.subscriptions.feed import Service, ServiceFeed
from allsource.node.http.subscriptions.transports import (
    GRANT_MAX,
    EventStream,
    SubscriptionTransport,
    WebSocket,
)
from allsource.storage.model.errors import AllsourceError, InvalidRequest, Overloaded
from allsource.storage.model.events import Event
from allsource.storage.model.partition import PARTITION_COUNT
from allsource.storage.model.subscriptions import Selection, Span, Track, selection_of
from allsource.storage.subscriptions.subscription import Start, Subscription

PAGE_EVENTS = 100
"""Events that are read, and made into text, at a time."""
HEARTBEAT_S = 15.0
"""So often the cursor is sent when there is nothing else to send: proxies close silent connections."""
UNWANTED_S = 2.0
"""So long events are held for a client that grants none. After that they are read again when it does."""


class Subscriptions:
    """The route, and the subscriptions that are open. `callers`: as of the application."""

    def __init__(
        self,
        service: Service,
        partitions: int = PARTITION_COUNT,
        callers: Callers | None = None,
        admission: Admission | None = None,
    ) -> None:
        self._admission = admission
        self._service = service
        self._partitions = partitions
        if callers is not None:
            callers.users.on_change.append(self._end_revoked)
        self._open: dict[asyncio.Task[None], Caller] = {}

    def routes(self) -> list[web.RouteDef]:
        """The table."""
        # Not to HEAD: events would be sent behind the head, and be taken for the next answer.
        return [web.get("/v1/subscribe", self.subscribe, allow_head=False)]

    async def subscribe(self, request: web.Request) -> web.StreamResponse:
        """Answer with events until either side ends it."""
        query = Query(
            request,
            "stream",
            "tag",
            "partition",
            "prefix",
            "from",
            "after",
            "grant",
            repeated=["type", "not_type"],
        )
        holder, caller = connection_context_of(request), caller_of(request)
        selection = _selection_in(query)
        first, *_ = selection.tracks(self._partitions)
        gate = UserAdmission(caller.user, self._admission)
        gate.check(read_of(first, 1, selection, PAGE_EVENTS))
        after = request.headers.get("Last-Event-ID") or query.text("after")
        feed = ServiceFeed(self._service, self._partitions, holder, gate, selection.prefix)
        events = Subscription(
            feed,
            selection,
            after=after,
            start="beginning" if after else _start_in(query),
            page=PAGE_EVENTS,
        )
        outlet = _outlet_for(request, query)
        try:
            async with events:  # what is wrong with the request is answered as everywhere
                caller.check_again()  # the beginning was looked for meanwhile
                sending = asyncio.create_task(_send(request, outlet, events, feed, holder))
                self._open[sending] = caller
                sending.add_done_callback(self._open.pop)
                if not holder.follows(sending.cancel):
                    sending.cancel()
                    raise Overloaded("too many subscriptions over HTTP at this node; ask another one")
                await asyncio.wait([sending])
        finally:
            feed.close()
            holder.answered(is_last=True)  # who does not take the rest either is cut off soon
            await outlet.close()
        outlet.response.force_close()
        return outlet.response

    def _end_revoked(self, before: Users, after: Users) -> None:
        """End those of users who have lost something by a change."""
        for task, caller in list(self._open.items()):
            if not caller.counts(after):
                task.cancel()

    async def close(self, app: web.Application) -> None:
        """The node ends, and so do the subscriptions. Browsers connect again."""
        for task in list(self._open):
            task.cancel()


def _outlet_for(request: web.Request, query: Query) -> SubscriptionTransport:
    grant = query.number("grant", 0, GRANT_MAX) or None
    if request.headers.get("Upgrade", "").lower() == "websocket":
        socket = WebSocket(grant)
        if not socket.response.can_prepare(request):
            raise InvalidRequest(
                "this is half a WebSocket handshake: with 'Upgrade: websocket' go 'Connection: Upgrade', "
                "'Sec-WebSocket-Version: 13' and a 'Sec-WebSocket-Key'; a proxy may keep them back"
            )
        return socket
    if grant is not None:
        raise InvalidRequest(
            "query parameter 'grant' is for a WebSocket, whose client can grant more later"
        )
    return EventStream()


async def _send(
    request: web.Request,
    outlet: SubscriptionTransport,
    events: Subscription,
    feed: ServiceFeed,
    holder: ConnectionContext,
) -> None:
    """Write what the subscription brings, for as long as the client reads."""
    try:
        await _send_all(outlet, events, feed, holder, request)
    except ConnectionError:
        pass
    except TimeoutError:  # closed in order, it would wait for ever until the rest is read
        if request.transport is not None:
            request.transport.abort()


async def _send_all(
    outlet: SubscriptionTransport,
    events: Subscription,
    feed: ServiceFeed,
    holder: ConnectionContext,
    request: web.Request,
) -> None:
    """Raises `ConnectionError` when the client has gone, and `TimeoutError` when it takes nothing."""
    was_caught_up = False
    await outlet.begin(request, events.cursor)
    while True:
        try:
            async with asyncio.timeout(HEARTBEAT_S):
                track, span = await events.next_span()
        except TimeoutError:
            await outlet.send("cursor", events.cursor)
            continue
        except AllsourceError as error:
            await outlet.send("end", events.cursor, error_body(error))
            return
        if not await _send_events(outlet, events, track, span, holder):
            del span  # others need the room, and it may be hours until the client wants more
            await events.rest()
            feed.forget()
            await outlet.granted()
            events.go_on()
            continue
        feed.sent(track, span.first)
        events.passed(track, span.next)
        if events.is_caught_up and not was_caught_up:
            await outlet.send("caught-up", events.cursor)
        was_caught_up = events.is_caught_up


async def _send_events(
    outlet: SubscriptionTransport, events: Subscription, track: Track, span: Span, holder: ConnectionContext
) -> bool:
    """Whether they were all sent; if not, the client has granted no more for `UNWANTED_S`."""
    at = 0
    while at < len(span.events):
        try:
            async with asyncio.timeout(UNWANTED_S):
                granted = await outlet.granted()
        except TimeoutError:
            return False
        some = span.events[at : at + granted]
        said = [(event, _behind(events, track, event)) for event in some]
        await outlet.send_events(await holder.work(_effort(some), partial(outlet.text_of, said)), len(some))
        at += len(some)
    return True


def _behind(events: Subscription, track: Track, event: Event) -> str:
    """The cursor behind an event."""
    events.passed(track, track.number_of(event) + 1)
    return events.cursor


def _effort(events: Sequence[Event]) -> int:
    """How many bytes of a body take as long to parse as these events to become text."""
    return sum([len(event.data) // 2 + EVENT_ROOM // 4 for event in events])


# -- what is asked for


def _selection_in(query: Query) -> Selection:
    partition = query.text("partition")
    if partition and not (partition.isascii() and partition.isdigit() and len(partition) <= 6):
        raise InvalidRequest(f"query parameter 'partition' is a partition's number, not {partition!r}")
    return selection_of(
        query.optional("stream"),
        query.optional("tag"),
        int(partition) if partition else None,
        query.optional("prefix"),
        query.types("type"),
        query.types("not_type"),
    )


def _start_in(query: Query) -> Start:
    text = query.text("from")
    if text in ("", "start"):
        return "beginning"
    if text == "end":
        return "end"
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        moment = None
    if moment is None or moment.tzinfo is None:
        raise InvalidRequest(
            f"query parameter 'from' is start, end or a time like 2026-01-31T12:00:00Z, not {text!r}"
        )
    return moment
