"""The routes under `/v1/groups`: the state of consumer groups, and pause, resume, replay and skip."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import msgspec
from aiohttp import web
from msgspec import UNSET

from allsource.cluster.protocol.requests import AppendPart, AppendRequest
from allsource.config.schema import Limits
from allsource.node.admission.pipeline import Admission, Service, UserAdmission
from allsource.node.http.bodies import read_bytes, read_object
from allsource.node.http.callers import caller_of
from allsource.node.http.groups import shapes
from allsource.node.http.groups.listing import list_groups
from allsource.node.http.groups.parked import ParkedIndex
from allsource.node.http.groups.store import ServiceStore
from allsource.node.http.queries import Query, group_in
from allsource.node.http.responses import respond
from allsource.node.http.streams import DEFAULT_LIMIT
from allsource.storage.model.errors import InvalidRequest, NotFound, OutcomeUnknown, Rejected
from allsource.storage.model.expected import ANY
from allsource.storage.model.groups import group_exists, mark_of_group, stream_of_group
from allsource.storage.model.partition import check_stream_id
from allsource.storage.model.times import as_microseconds, rfc3339
from allsource.storage.subscriptions.group_control import GroupControl, GroupState
from allsource.storage.subscriptions.group_records import GroupFailure, newest_type

GROUPS_MAX = 100
"""The most groups in one page. Each takes two reads in every partition."""
PARKED_MAX = 500
"""The most parked events in one page. Each takes a read."""
BODY_BYTES_MAX = 4 << 10
PLACE = re.compile("([0-9]{1,6}):([0-9]{1,19})")
"""A partition and a position, after which a page of parked events starts."""


class Groups:
    """The handlers. `partitions` is the cluster's number of partitions."""

    def __init__(self, service: Service, limits: Limits, partitions: int, admission: Admission) -> None:
        self._service = service
        self._limits = limits
        self._partitions = partitions
        self._admission = admission
        self._parked = ParkedIndex()

    def routes(self) -> list[web.RouteDef]:
        """The routes."""
        group = "/v1/groups/{name:[^/]+}"
        return [
            web.get("/v1/groups", self.list_groups),
            web.get(group, self.show),
            web.get(f"{group}/parked", self.parked),
            web.post(f"{group}/pause", partial(self.set_paused, paused=True)),
            web.post(f"{group}/resume", partial(self.set_paused, paused=False)),
            web.post(f"{group}/replay", self.replay),
            web.post(f"{group}/skip", self.skip),
        ]

    async def list_groups(self, request: web.Request) -> web.Response:
        """The groups that the caller may see, in the order of their names."""
        query = Query(request, "prefix", "after", "limit", "consistency")
        prefix, after = query.beginning("prefix"), query.beginning("after")
        limit, store = min(query.number("limit", DEFAULT_LIMIT), GROUPS_MAX), self._store(request, query)
        names = await list_groups(store, caller_of(request).user, prefix, after, limit + 1)
        groups = [
            _summary(await _control(store, name).state(), await self._parked.counts(store, name))
            for name in names[:limit]
        ]
        found: shapes.GroupList = {
            "next_after": names[limit - 1] if names[limit:] else None,
            "groups": groups,
        }
        return _shown(request, found)

    async def show(self, request: web.Request) -> web.Response:
        """A group with its partitions and failures."""
        store = self._store(request, Query(request, "id", "consistency"))
        group = await _existing(store, group_in(request))
        return _shown(request, _details(await group.state(), await self._parked.counts(store, group.name)))

    async def parked(self, request: web.Request) -> web.Response:
        """A page of a group's parked events."""
        query = Query(request, "id", "after", "limit", "consistency")
        after, limit = (
            _place(query.optional("after")),
            min(query.number("limit", DEFAULT_LIMIT), PARKED_MAX),
        )
        store = self._store(request, query)
        group = await _existing(store, group_in(request))
        events = await self._parked.page(store, group.name, after, limit + 1)
        last = events[limit - 1] if events[limit:] else None
        found = {
            "next_after": last and f"{last.partition}:{last.position}",
            "events": [event._asdict() for event in events[:limit]],
        }
        return _shown(request, found)

    async def set_paused(self, request: web.Request, *, paused: bool) -> web.Response:
        """Pause or resume a group."""
        store, name = self._store(request, Query(request, "id")), group_in(request)
        await _check_empty(request)
        async with self._changing(request, store, name) as group:
            await (group.pause() if paused else group.resume())
        return respond(request, shapes.GroupPaused(group=name, paused=paused))

    async def replay(self, request: web.Request) -> web.Response:
        """Have the group handle its parked events again."""
        query, name = Query(request, "id"), group_in(request)
        stream = (await read_object(request, shapes.Replay, BODY_BYTES_MAX)).stream
        if stream is not UNSET:
            check_stream_id(stream)
        async with self._changing(request, self._store(request, query), name) as group:
            count = await group.replay("" if stream is UNSET else stream)
        return respond(request, shapes.ReplayRequested(group=name, events=count))

    async def skip(self, request: web.Request) -> web.Response:
        """Move the group past events of one partition."""
        query, name = Query(request, "id"), group_in(request)
        body = await read_object(request, shapes.Skip, BODY_BYTES_MAX)
        partition, position, store = body.partition, body.position, self._store(request, query)
        if partition >= self._partitions:
            raise InvalidRequest(f"partition {partition} is out of range: 0 to {self._partitions - 1}")
        async with self._changing(request, store, name) as group:
            skipped = max(0, position - (await store.read_mark(partition, mark_of_group(name))).position)
            await group.skip(partition, position)
        return respond(
            request, shapes.Skipped(group=name, partition=partition, position=position, skipped=skipped)
        )

    def _store(self, request: web.Request, query: Query) -> ServiceStore:
        admission = UserAdmission(
            self._admission, self._service, caller_of(request).user, request.remote or ""
        )
        local = not query.choice("consistency", "linearizable", "local")
        return ServiceStore(
            request, admission, self._partitions, query.timeout_ms(self._limits), local=local
        )

    @asynccontextmanager
    async def _changing(
        self, request: web.Request, store: ServiceStore, name: str
    ) -> AsyncIterator[GroupControl]:
        """The group, if the caller may change it. A change can take several writes, so a rejection after
        the first must not claim that nothing happened."""
        write = AppendRequest((AppendPart(stream_of_group(name), ANY, ()),))
        self._admission.check(caller_of(request).user, write)
        try:
            yield await _existing(store, name)
        except Rejected as error:
            if not store.has_written:
                raise
            raise OutcomeUnknown(
                f"the change of group {name!r} was applied in part; repeat the request. The rest failed "
                f"with {error.code}"
            ) from error


def _control(store: ServiceStore, name: str) -> GroupControl:
    return GroupControl(name, store, store, store.beat, store.count_lag)


async def _existing(store: ServiceStore, name: str) -> GroupControl:
    """The group. Raises `NotFound`, because a mistyped name would look like a group without progress."""
    if not group_exists(await newest_type(store, name)):
        raise NotFound(f"no consumer group {name!r}; GET /v1/groups lists them", group=name)
    return _control(store, name)


async def _check_empty(request: web.Request) -> None:
    if (await read_bytes(request, BODY_BYTES_MAX)).strip() not in (b"", b"{}"):
        raise InvalidRequest("this route takes no body")


def _place(after: str | None) -> tuple[int, int]:
    if after is None:
        return 0, -1
    if match := PLACE.fullmatch(after):
        return int(match[1]), int(match[2])
    raise InvalidRequest(f"query parameter 'after' must be PARTITION:POSITION, like 8:120, not {after!r}")


def _shown(request: web.Request, body: Mapping[str, Any]) -> web.Response:
    caller_of(request).check_again()
    return respond(request, body)


def _summary(state: GroupState, parked: list[int]) -> shapes.GroupSummary:
    return {
        "group": state.name,
        "status": state.status,
        "members": list(state.members),
        "filter": msgspec.to_builtins(state.filter),
        "lag": state.lag,
        "lag_is_exact": state.lag_is_exact,
        "parked": sum(parked),
        "last_error": state.last_error or None,
    }


def _details(state: GroupState, parked: list[int]) -> shapes.GroupDetails:
    partitions: list[shapes.GroupProgress] = [
        {
            "partition": one.partition,
            "member": one.member or None,
            "position": one.position,
            "newest": one.newest,
            "lag": one.lag,
            "parked": parked[one.partition],
        }
        for one in state.partitions
    ]
    return {
        **_summary(state, parked),
        "partitions": partitions,
        "failures": list(map(_failure, state.failures)),
    }


def _failure(failure: GroupFailure) -> shapes.MemberFailure:
    return {
        "partition": failure.partition,
        "position": failure.position or None,
        "stream": failure.stream or None,
        "error": failure.error,
        "time": rfc3339(as_microseconds(failure.time)),
    }
