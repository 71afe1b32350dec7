"""The routes under `/v1/groups`: the state of consumer groups, and pause, resume, replay, discard and skip.

A user who may not list all groups gets those that its grants name. The node finds them with the requests
that this user could send itself: a listing for each granted prefix, and a read for each granted name.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import msgspec
from aiohttp import web
from msgspec import UNSET

from allsource.client.consuming.retry import persist
from allsource.client.consuming.waiting import Appended, Wait
from allsource.client.errors import EventNotHandled, WaitTimeout
from allsource.cluster.protocol.listing import MergedStreams
from allsource.cluster.protocol.requests import AppendPart, AppendRequest, ListStreams, StreamsPage
from allsource.common.groups.group_control import GroupControl, GroupState
from allsource.common.groups.listing import standings_of, states_of
from allsource.common.groups.parked_index import ParkedIndex
from allsource.common.groups.pause_wait import PauseWait
from allsource.common.groups.stuck import is_stuck
from allsource.node.admission.users import User
from allsource.node.http import schemas
from allsource.node.http.bodies import read_bytes, read_object
from allsource.node.http.callers import admission_of, caller_of
from allsource.node.http.connection_context import connection_context_of
from allsource.node.http.groups import shapes
from allsource.node.http.groups.control import KeyedControl
from allsource.node.http.groups.store import ServiceStore
from allsource.node.http.idempotency import identity_of
from allsource.node.http.operations import APPENDS, NEEDS_LEADER, WITH_BODY, Operation, Parameter, Returns
from allsource.node.http.queries import (
    CONSISTENCY,
    ID,
    LIMIT,
    LISTED_PREFIX,
    PREFIX,
    STREAM,
    TIMEOUTS,
    Query,
    group_in,
    milliseconds,
    stream_of,
)
from allsource.node.http.reads import STREAMS_MAX
from allsource.node.http.responses import respond
from allsource.node.http.submission import ServiceRoutes
from allsource.node.requests.internal import within
from allsource.storage.groups.group_records import (
    DiscardedEvent,
    GroupFailure,
    GroupRetry,
    newest_type,
)
from allsource.storage.model.answers import parse_token
from allsource.storage.model.errors import (
    HistoryChanged,
    InvalidRequest,
    NotFound,
    OutcomeUnknown,
    Rejected,
    StreamDeleted,
)
from allsource.storage.model.expected import ANY
from allsource.storage.model.partition import check_stream_id
from allsource.storage.model.stream_names.groups import (
    NAME_BYTES_MAX,
    check_group,
    group_exists,
    group_of_stream,
    mark_of_group,
    stream_of_group,
)
from allsource.storage.model.times import as_microseconds, rfc3339

GROUPS_MAX = 100
"""The most groups in one page. Each takes several reads in every partition."""
PARKED_MAX = 500
"""The most parked events in one page. Each takes a read."""
WAIT = "5s"
PAUSE_WAIT = "20s"
"""Longer than the wait for a member that does not respond, and shorter than the usual proxy's timeout."""
BODY_BYTES_MAX = 4 << 10
"""A partition and a position, after which a page of parked events starts."""

GROUP_NAME = (
    Parameter("name", "path", "The group's name, percent-encoded.", schemas.GROUP, "billing"),
    ID._replace(schema=schemas.GROUP),
)
_AFTER = Parameter(
    "after",
    "query",
    "Only events after this `PARTITION:POSITION`.",
    schemas.PLACE,
)
_READ = (CONSISTENCY[0], *TIMEOUTS)
_CHANGE_ERRORS = (*APPENDS, *WITH_BODY, NotFound, OutcomeUnknown)
_TO_READ = "If the cluster has a users file, this requires the role `ops`, or `consume` on the group."
_TO_CHANGE = "If the cluster has a users file, this requires the role `consume` on the group."
_PAGE_OF_EVENTS = (
    *GROUP_NAME,
    _AFTER,
    LIMIT._replace(about=f"The maximum number of events, capped at {PARKED_MAX}."),
    *_READ,
)


@dataclass
class GroupRoutes(ServiceRoutes):
    """The handlers."""

    parked: ParkedIndex = field(default_factory=ParkedIndex)

    @Operation(
        "GET /v1/groups",
        "listGroups",
        {200: Returns("A page of groups.", shapes.GroupList)},
        errors=NEEDS_LEADER,
        parameters=(
            LISTED_PREFIX._replace(about="Only groups whose names have this prefix."),
            PREFIX._replace(name="after", about="Only groups after this name, which need not exist."),
            LIMIT._replace(about=f"The maximum number of groups, capped at {GROUPS_MAX}."),
            *_READ,
        ),
    )
    async def list_groups(self, request: web.Request) -> web.Response:
        """List consumer groups with their status, members, lag and parked events.

        A user without the role `ops` gets the groups on which it has the role `consume`.
        """
        query = Query(request)
        prefix, after = query.listed_prefix(), query.beginning("after")
        limit, store = query.limit(GROUPS_MAX), self._store(request)
        names = await _visible_groups(store, caller_of(request).user, prefix, after, limit + 1)
        states = await states_of([_control(store, name, self.parked) for name in names[:limit]], at_once=1)
        body: shapes.GroupList = {
            "next_after": names[limit - 1] if names[limit:] else None,
            "groups": list(map(_summary, states)),
        }
        return _respond(request, body)

    @Operation(
        "GET /v1/groups/{name}",
        "getGroup",
        {200: Returns("The group.", shapes.GroupDetails)},
        errors=(*NEEDS_LEADER, NotFound),
        parameters=(*GROUP_NAME, *_READ),
        note=_TO_READ,
    )
    async def describe(self, request: web.Request) -> web.Response:
        """Read a consumer group's progress in each partition, and its failures."""
        store = self._store(request)
        group = await _existing(store, group_in(request), self.parked)
        return _respond(request, _details(await group.state()))

    @Operation(
        "GET /v1/streams/{stream}/groups",
        "listStreamGroups",
        {200: Returns("A page of groups.", shapes.StandingList)},
        errors=(*NEEDS_LEADER, NotFound, StreamDeleted),
        parameters=(
            STREAM,
            ID,
            PREFIX._replace(name="after", about="Only groups after this name, which need not exist."),
            LIMIT._replace(about=f"The maximum number of groups, capped at {GROUPS_MAX}."),
            *_READ,
        ),
    )
    async def list_standings(self, request: web.Request) -> web.Response:
        """List where each consumer group stands with a stream.

        It needs the role `read` on the stream, and lists the groups that `listGroups` does.
        """
        query, stream, store = Query(request), stream_of(request), self._store(request)
        after, limit = query.beginning("after"), query.limit(GROUPS_MAX)
        names = await _visible_groups(store, caller_of(request).user, "", after, limit + 1)
        standings = await standings_of(store, stream, [_control(store, name) for name in names[:limit]])
        groups = [
            {key: None if value == "" else value for key, value in each._asdict().items()}
            | {"skipped_versions": each.skipped_versions}
            for each in standings
        ]
        return _respond(
            request, {"next_after": names[limit - 1] if names[limit:] else None, "groups": groups}
        )

    @Operation(
        "GET /v1/groups/{name}/parked",
        "listParkedEvents",
        {200: Returns("A page of parked events.", shapes.ParkedList, {"next_after": None, "events": []})},
        errors=(*NEEDS_LEADER, NotFound),
        parameters=_PAGE_OF_EVENTS,
        note=_TO_READ,
    )
    async def list_parked(self, request: web.Request) -> web.Response:
        """List a consumer group's parked events (dead letters)."""
        query = Query(request)
        after, limit = query.place("after") or (0, -1), query.limit(PARKED_MAX)
        store = self._store(request)
        group = await _existing(store, group_in(request))
        events = await self.parked.page(store, group.name, self.partitions, after, limit + 1)
        last = events[limit - 1][0] if events[limit:] else None
        body = {
            "next_after": last and f"{last.partition}:{last.position}",
            "events": [
                {**event._asdict(), "time": rfc3339(as_microseconds(time))}
                for event, time in events[:limit]
            ],
        }
        return _respond(request, body)

    @Operation(
        "POST /v1/groups/{name}/wait",
        "waitForGroup",
        {200: Returns("The group has handled the append.", shapes.Handled)},
        errors=(*NEEDS_LEADER, *WITH_BODY, NotFound, HistoryChanged, EventNotHandled, WaitTimeout),
        parameters=(
            *GROUP_NAME,
            Parameter(
                "wait", "query", "How long to wait for the group.", {**schemas.TIMEOUT, "default": WAIT}
            ),
            *TIMEOUTS,
        ),
        body=shapes.AwaitedAppend,
        example={"partition": 8, "first_position": 1, "last_position": 2, "token": "8:4"},
        is_remembered=False,
        note=_TO_READ,
    )
    async def wait(self, request: web.Request) -> web.Response:
        """Wait until a consumer group has handled an append.

        The request changes nothing.
        """
        name, wait = group_in(request), Query(request).optional("wait")
        wait_ms = milliseconds(WAIT if wait is None else wait)
        body = await read_object(request, shapes.AwaitedAppend, BODY_BYTES_MAX)
        self._check_partition(body.partition)
        parse_token(body.token, body.partition)
        if body.last_position and not 0 < body.first_position <= body.last_position + 1:
            raise InvalidRequest("first_position and last_position must be those of an append's response")
        store = self._store(request, wait_ms)
        await _existing(store, name)
        append = Appended(body.partition, body.first_position, body.last_position, body.token)
        await Wait(store, store.count_lag, name, self.partitions, append).run(wait_ms / 1000)
        return _respond(
            request, shapes.Handled(group=name, partition=body.partition, position=body.last_position)
        )

    @Operation(
        "POST /v1/groups/{name}/pause",
        "pauseGroup",
        {
            200: Returns(
                "The group is paused.",
                shapes.PauseConfirmed,
                {"group": "billing", "paused": True, "confirmed": True, "unconfirmed": []},
            )
        },
        errors=_CHANGE_ERRORS,
        parameters=(
            *GROUP_NAME,
            Parameter(
                "wait",
                "query",
                "The longest wait for the members, after which the response is not `confirmed`.",
                {**schemas.TIMEOUT, "pattern": f"^0$|{schemas.TIMEOUT['pattern']}"},
            ),
            *TIMEOUTS,
        ),
        note=_TO_CHANGE,
    )
    async def pause(self, request: web.Request) -> web.Response:
        """Pause a consumer group, and wait until no member starts another event.

        Events in progress continue. A worker that has yet to report on its batch passes `wait=0`.
        """
        name, given = group_in(request), Query(request).optional("wait")
        wait_ms = 0 if given == "0" else milliseconds(PAUSE_WAIT if given is None else given)
        store, wait = self._store(request, wait_ms), PauseWait()
        await check_empty(request)
        async with self._changing(request, store, name) as group:
            await group._begin_pause()
        if wait_ms:
            try:
                async with asyncio.timeout(wait_ms / 1000):
                    await wait.run(partial(persist, partial(store.beat, name)))
            except TimeoutError:
                if given is None:
                    raise OutcomeUnknown(
                        f"group {name!r} is paused, but its members have not confirmed that within"
                        f" {PAUSE_WAIT}; repeat the request, or pass wait=0 to do without"
                    ) from None
        result = shapes.PauseConfirmed(
            group=name, paused=True, confirmed=wait.is_confirmed, unconfirmed=list(wait.unconfirmed)
        )
        return respond(request, result)

    @Operation(
        "POST /v1/groups/{name}/resume",
        "resumeGroup",
        {
            200: Returns(
                "The group is not paused.", shapes.GroupPaused, {"group": "billing", "paused": False}
            )
        },
        errors=_CHANGE_ERRORS,
        parameters=(*GROUP_NAME, *TIMEOUTS),
        note=_TO_CHANGE,
    )
    async def resume(self, request: web.Request) -> web.Response:
        """Resume a consumer group."""
        store, name = self._store(request), group_in(request)
        await check_empty(request)
        async with self._changing(request, store, name) as group:
            await group.resume()
        return respond(request, shapes.GroupPaused(group=name, paused=False))

    @Operation(
        "POST /v1/groups/{name}/replay",
        "replayParkedEvents",
        {
            200: Returns(
                "The replay is requested.", shapes.ReplayRequested, {"group": "billing", "events": 0}
            )
        },
        errors=_CHANGE_ERRORS,
        parameters=(*GROUP_NAME, *TIMEOUTS),
        body=shapes.Replay,
        example={"stream": "order-1"},
        note=_TO_CHANGE,
    )
    async def replay(self, request: web.Request) -> web.Response:
        """Deliver a consumer group's parked events again.

        Events that fail again stay parked.
        """
        name = group_in(request)
        stream = (await read_object(request, shapes.Replay, BODY_BYTES_MAX)).stream
        if stream is not UNSET:
            check_stream_id(stream)
        wanted = "" if stream is UNSET else stream
        async with self._changing(request, self._store(request), name) as group:
            count = await _once(group, partial(group.replay, wanted), wanted)
        return respond(request, shapes.ReplayRequested(group=name, events=count))

    @Operation(
        "POST /v1/groups/{name}/discard",
        "discardParkedEvent",
        {200: Returns("The event is discarded.", shapes.DiscardedEvent)},
        errors=_CHANGE_ERRORS,
        parameters=(*GROUP_NAME, *TIMEOUTS),
        body=shapes.Discard,
        example={"stream": "order-1", "version": 1},
        note=_TO_CHANGE,
    )
    async def discard(self, request: web.Request) -> web.Response:
        """Give up the first parked event of a stream.

        The event stays in the store. The stream's other parked events are delivered again.
        """
        name = group_in(request)
        body = await read_object(request, shapes.Discard, BODY_BYTES_MAX)
        async with self._changing(request, self._store(request), name) as group:
            event = await group.discard(body.stream, body.version)
        return respond(request, _discarded(event))

    @Operation(
        "GET /v1/groups/{name}/discarded",
        "listDiscardedEvents",
        {200: Returns("A page of discarded events.", shapes.DiscardedList)},
        errors=(*NEEDS_LEADER, NotFound),
        parameters=_PAGE_OF_EVENTS,
        note=_TO_READ,
    )
    async def list_discarded(self, request: web.Request) -> web.Response:
        """List the parked events that a consumer group has given up."""
        query = Query(request)
        after, limit = query.place("after") or (0, -1), query.limit(PARKED_MAX)
        group = await _existing(self._store(request), group_in(request))
        events = [event for event in await group.discarded() if event[:2] > after]
        last = events[limit - 1] if events[limit:] else None
        body: shapes.DiscardedList = {
            "next_after": f"{last.partition}:{last.position}" if last else None,
            "events": list(map(_discarded, events[:limit])),
        }
        return _respond(request, body)

    @Operation(
        "POST /v1/groups/{name}/skip",
        "skipEvents",
        {
            200: Returns(
                "The group continues after the position.",
                shapes.Skipped,
                {"group": "billing", "partition": 15, "position": 1, "skipped": 1},
            )
        },
        errors=_CHANGE_ERRORS,
        parameters=(*GROUP_NAME, *TIMEOUTS),
        body=shapes.Skip,
        example={"partition": 15, "position": 1},
        note=_TO_CHANGE,
    )
    async def skip(self, request: web.Request) -> web.Response:
        """Move a consumer group past events of a partition.

        A group that is already past the position does not move.
        """
        name = group_in(request)
        body = await read_object(request, shapes.Skip, BODY_BYTES_MAX)
        partition, position, store = body.partition, body.position, self._store(request)
        self._check_partition(partition)

        async def skip(group: GroupControl) -> int:
            before = await store.read_mark(partition, mark_of_group(name))
            await group.skip(partition, position)
            return max(0, position - before.position)

        async with self._changing(request, store, name) as group:
            skipped = await _once(group, partial(skip, group), f"{partition}:{position}")
        return respond(
            request, shapes.Skipped(group=name, partition=partition, position=position, skipped=skipped)
        )

    def _check_partition(self, partition: int) -> None:
        if partition >= self.partitions:
            raise InvalidRequest(f"partition {partition} is out of range: 0 to {self.partitions - 1}")

    def _store(self, request: web.Request, wait_ms: int = 0) -> ServiceStore:
        query, caller, context = Query(request), caller_of(request), connection_context_of(request)
        admission = admission_of(request, self.admission, self.service)
        timeout_ms = query.timeout_ms(self.limits) + wait_ms
        return ServiceStore(caller, context, admission, self.partitions, timeout_ms, local=query.is_local())

    @asynccontextmanager
    async def _changing(
        self, request: web.Request, store: ServiceStore, name: str
    ) -> AsyncIterator[GroupControl]:
        """The group, if the caller may change it. A change can take several writes, so a rejection after
        the first must not claim that nothing happened."""
        write = AppendRequest((AppendPart(stream_of_group(name), ANY, ()),))
        self.admission.check(caller_of(request).user, write)
        try:
            group = await _existing(store, name)
            if (identity := identity_of(request)) is not None:
                submit = within(self.service.submit, Query(request).timeout_ms(self.limits))
                group = KeyedControl(name, store, identity, submit)
            yield group
        except Rejected as error:
            if not store.has_written or isinstance(error, NotFound):  # a discard that a replay overtook
                raise
            raise OutcomeUnknown(
                f"the change of group {name!r} was applied in part; repeat the request. The rest failed "
                f"with {error.code}"
            ) from error


async def _once(group: GroupControl, change: Callable[[], Awaitable[int]], what: str) -> int:
    return await (group.once(change, what) if isinstance(group, KeyedControl) else change())


def _control(store: ServiceStore, name: str, index: ParkedIndex | None = None) -> GroupControl:
    return GroupControl(name, store, store, store.beat, store.count_lag, index=index)


async def _existing(store: ServiceStore, name: str, index: ParkedIndex | None = None) -> GroupControl:
    """The group. Raises `NotFound`, because a mistyped name would look like a group without progress."""
    if not group_exists(await newest_type(store, name)):
        raise NotFound(f"no consumer group {name!r}; GET /v1/groups lists them", group=name)
    return _control(store, name, index)


async def check_empty(request: web.Request) -> None:
    """Raise `InvalidRequest` if the request has a body other than `{}`."""
    if (await read_bytes(request, BODY_BYTES_MAX)).strip() not in (b"", b"{}"):
        raise InvalidRequest("this route takes no body")


def _respond(request: web.Request, body: Mapping[str, Any]) -> web.Response:
    caller_of(request).check_again()
    return respond(request, body)


def _summary(state: GroupState) -> shapes.GroupSummary:
    return {
        "group": state.name,
        "status": state.status,
        "members": list(state.members),
        "filter": msgspec.to_builtins(state.filter),
        "ordered": state.ordered,
        "lag": state.lag,
        "lag_is_exact": state.lag_is_exact,
        "oldest_unhandled_age_s": state.oldest_unhandled_age_s,
        "parked": state.parked,
        "retries": list(map(_retry, state.retries)),
        "last_error": state.last_error or None,
        "stuck": is_stuck(state),
    }


def _details(state: GroupState) -> shapes.GroupDetails:
    partitions: list[shapes.GroupProgress] = [
        {
            "partition": progress.partition,
            "member": progress.member or None,
            "position": progress.position,
            "newest": progress.newest,
            "lag": progress.lag,
            "oldest_unhandled_age_s": progress.oldest_unhandled_age_s,
            "parked": progress.parked,
        }
        for progress in state.partitions
    ]
    return {
        **_summary(state),
        "partitions": partitions,
        "failures": list(map(_failure, state.failures)),
    }


def _retry(retry: GroupRetry) -> shapes.RetryInProgress:
    return {
        "partition": retry.partition,
        "position": retry.position or None,
        "stream": retry.stream or None,
        "version": retry.version or None,
        "events": retry.events,
        "attempt": retry.attempt,
        "error": retry.error,
        "since": rfc3339(as_microseconds(retry.since)),
    }


def _discarded(event: DiscardedEvent) -> shapes.DiscardedEvent:
    return {
        "partition": event.partition,
        "position": event.position,
        "stream": event.stream,
        "version": event.version,
        "type": event.type,
        "time": rfc3339(as_microseconds(event.time)),
    }


def _failure(failure: GroupFailure) -> shapes.MemberFailure:
    return {
        "partition": failure.partition,
        "position": failure.position or None,
        "stream": failure.stream or None,
        "error": failure.error,
        "time": rfc3339(as_microseconds(failure.time)),
    }


async def _visible_groups(
    store: ServiceStore, user: User, prefix: str, after: str, limit: int
) -> list[str]:
    """The first `limit` groups with this prefix that sort after `after`. Raises `AccessDenied` for a user
    who may see no group at all."""
    prefixes, granted = _sources(user, prefix)
    groups: list[str] = []
    while True:
        wanted = limit - len(groups)
        listed = [name for beginning in prefixes for name in await _listed(store, beginning, after, wanted)]
        names = sorted({*listed, *(name for name in granted if name > after)})[:wanted]
        types = await asyncio.gather(*[newest_type(store, name) for name in names])
        groups += [name for name, newest in zip(names, types, strict=True) if group_exists(newest)]
        if len(names) < wanted or len(groups) == limit:
            return groups
        after = names[-1]


def _sources(user: User, prefix: str) -> tuple[list[str], list[str]]:
    """The prefixes to list, and the names to look up. A grant can also name marks that no group has."""
    consume = user.rights.consume
    if user.is_superuser or user.has("ops") or consume.covers_all(prefix) or consume.is_empty:
        prefixes = [prefix]
    else:
        prefixes = [name for name in consume.beginnings if name.startswith(prefix)]
    names = [name for name in consume.whole if name.startswith(prefix) and _is_name(name)]
    return [name for name in prefixes if "/" not in name], names


async def _listed(store: ServiceStore, prefix: str, after: str, limit: int) -> list[str]:
    """At least the first `limit` names that have a group's own stream, or all if there are fewer."""
    names: list[str] = []
    first = ListStreams(0, _bound(prefix), _bound(after), STREAMS_MAX, store.local)
    while True:
        merged = MergedStreams(first, range(store.partition_count))
        while questions := merged.questions():
            merged.answered(
                await asyncio.gather(*[store.ask(question, StreamsPage) for question in questions])
            )
        names += filter(_is_name, [group_of_stream(info.stream) for info in merged.streams])
        if len(names) >= limit or len(merged.streams) < first.limit:
            return names
        first = first._replace(after=merged.streams[-1].stream)


def _bound(text: str) -> str:
    """A prefix or bound of group names as one of streams. It is cut to fit, but stays longer than any
    group's name, so it selects the same groups."""
    return stream_of_group(text.encode()[: NAME_BYTES_MAX + 8].decode(errors="ignore"))


def _is_name(name: str) -> bool:
    with suppress(InvalidRequest):
        check_group(name)
        return True
    return False
