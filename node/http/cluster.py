"""`/v1/cluster/...`: read the cluster map and change the members.

::

    GET  /v1/cluster/map
    POST /v1/cluster/apply    {"map_version", "members": [{"id", "host", "port", "http_port", "zone"?}],
                               "replication_factor"}
    POST /v1/cluster/remove   {"map_version", "node", "dead"?: bool}
    POST /v1/cluster/replace  {"map_version", "node"}
    POST /v1/cluster/join     {"id", "host", "port", "http_port", "zone"?, "replica_id", "partitions",
                               "replication_factor"}     sent by a new node

    200 the cluster map after the change · 403 not signed with the cluster secret · 400 invalid change
    409 "map_changed": the map has a newer version, so the approved plan may be out of date

`cluster.membership.changes` computes the new map, and the controller commits it exactly once. A change is
signed and names the map version that it was planned for, so an eavesdropper can neither alter nor replay
it. (Joining twice has no effect.)
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from typing import Annotated, Any, Protocol, TypeVar

import msgspec
from aiohttp import web

from allsource.cluster.membership import changes
from allsource.cluster.membership.cluster_map import ClusterMap, Member
from allsource.cluster.protocol.log_formats import FORMAT_HEADER
from allsource.config.fields import fields_of
from allsource.config.schema import NODES_MAX, NodeSettings
from allsource.node.admission.users import WITH_CLUSTER_SECRET
from allsource.node.http.auditing import audited
from allsource.node.http.bodies import read_body
from allsource.node.http.callers import caller_of
from allsource.node.http.guards import NotSigned, check_signed
from allsource.node.http.queries import Query
from allsource.node.http.responses import respond
from allsource.node.observe.audit import Audit
from allsource.storage.model.errors import InvalidRequest, NoOwner

CHANGE_BYTES_MAX = 64 << 10
"""Twice the size of fifteen members with the longest allowed names."""

Change = Callable[[ClusterMap], ClusterMap]
OldNodeCheck = Callable[[str], Awaitable[None]]
"""Raises `UpgradeRequired` if this node, which runs release 0.2, must not join."""


class Controller(Protocol):
    """What these routes need from the node; `node.reconcile.controller` implements it."""

    @property
    def map(self) -> ClusterMap:
        """The newest map that this node knows."""
        ...

    def living(self) -> Collection[str]:
        """The members that are up, this node included."""
        ...

    async def do_without(self, node: str) -> None:
        """Raise `InvalidRequest` if a partition has no majority without this member, which is down."""
        ...

    async def change(self, make: Change, expected: int | None = None) -> ClusterMap:
        """Make the next map from the newest, which must have the `expected` version if one is given."""
        ...


_Factor = Annotated[
    int, msgspec.Meta(ge=1, le=NODES_MAX, description="The number of replicas of each partition.")
]
_Port = Annotated[int, msgspec.Meta(extra_json_schema={"minimum": 1, "maximum": 65_535})]
_Name = Annotated[str, msgspec.Meta(extra_json_schema={"pattern": "^[A-Za-z0-9][A-Za-z0-9_.-]{0,63}$"})]
_Version = Annotated[
    int, msgspec.Meta(description="The version of the cluster map that the change was planned for.")
]


class ListedMember(msgspec.Struct, forbid_unknown_fields=True):
    """A member as listed in the config file."""

    id: _Name
    host: str
    port: _Port
    http_port: _Port
    zone: str = ""


class Newcomer(ListedMember, forbid_unknown_fields=True, kw_only=True):
    """A node that asks to join, with the cluster settings from its config file."""

    replica_id: Annotated[str, msgspec.Meta(description="The id of its data directory.")]
    partitions: int
    replication_factor: _Factor


class _Change(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    map_version: _Version


class ApplyMembers(_Change, forbid_unknown_fields=True, kw_only=True):
    """The complete list of target members."""

    members: list[ListedMember]
    replication_factor: _Factor


class RemoveMember(_Change, forbid_unknown_fields=True, kw_only=True):
    """The member to remove."""

    node: str
    dead: Annotated[bool, msgspec.Meta(description="The member is down: remove it immediately.")] = False


class ReplaceMember(_Change, forbid_unknown_fields=True, kw_only=True):
    """The member whose data directory is permanently lost."""

    node: str


_Body = TypeVar("_Body", bound=msgspec.Struct)


def cluster_routes(
    secrets: Sequence[str],
    controller: Callable[[], Controller | None],
    audit: Audit,
    check_old_node: OldNodeCheck | None = None,
) -> list[web.RouteDef]:
    """The five routes. `secrets` holds the cluster secret and, during a rotation, the previous one.
    `controller` returns None until this node has joined."""

    def present() -> Controller:
        found = controller()
        if found is None:
            raise NoOwner("this node has not joined the cluster yet; use another node")
        return found

    async def shown(request: web.Request) -> web.Response:
        Query(request)
        return _answer(request, present().map)

    def post(
        name: str, kind: type[_Body], act: Callable[[Controller, _Body], Awaitable[ClusterMap]]
    ) -> Any:
        async def change(request: web.Request, joined: Controller, asked: _Body) -> ClusterMap:
            if isinstance(asked, Newcomer) and check_old_node and FORMAT_HEADER not in request.headers:
                await check_old_node(asked.id)
            return await act(joined, asked)

        async def handle(request: web.Request) -> web.Response:
            Query(request)
            body = await read_body(request, CHANGE_BYTES_MAX)
            caller_of(request).check_again()
            user = caller_of(request).user
            if not user.has("admin"):
                try:
                    check_signed(request.headers, secrets, request.method, request.raw_path, body.data)
                except NotSigned as error:
                    audit.on_rejected(user.name, request.remote or "", name, error.code)
                    raise
                user = WITH_CLUSTER_SECRET
            asked = body.decoded(kind)
            what = f"{name} {_affected_members(asked)}"
            done = change(request, present(), asked)
            found = await audited(audit, request, what, done, user=user, repeats=name == "join")
            return _answer(request, found)

        return web.post(f"/v1/cluster/{name}", handle)

    return [
        web.get("/v1/cluster/map", shown),
        post("apply", ApplyMembers, _apply),
        post("remove", RemoveMember, _remove),
        post("replace", ReplaceMember, _replace),
        post("join", Newcomer, _join),
    ]


async def _apply(controller: Controller, asked: ApplyMembers) -> ClusterMap:
    members = [_member(one) for one in asked.members]
    make = partial(changes.apply, wanted=members, replication_factor=asked.replication_factor)
    return await controller.change(make, asked.map_version)


_ASKED: changes.Voters = {}
"""No partition is left to check: `do_without` has had an answer from a quorum of each one's real voters."""


async def _remove(controller: Controller, asked: RemoveMember) -> ClusterMap:
    make: Change = partial(changes.leave, node=asked.node)
    if asked.dead:
        await controller.do_without(asked.node)
        make = partial(changes.take_out, node=asked.node, living=controller.living(), voters=_ASKED)
    return await controller.change(make, asked.map_version)


async def _replace(controller: Controller, asked: ReplaceMember) -> ClusterMap:
    await controller.do_without(asked.node)
    make = partial(changes.replace, node=asked.node, living=controller.living(), voters=_ASKED)
    return await controller.change(make, asked.map_version)


async def _join(controller: Controller, asked: Newcomer) -> ClusterMap:
    if asked.partitions != controller.map.partitions:
        raise InvalidRequest(
            f"this cluster has {controller.map.partitions} partitions, not {asked.partitions}, and the "
            f"number cannot change: correct the config file of {asked.id}"
        )
    newcomer = _member(asked, asked.replica_id)
    return await controller.change(
        partial(changes.join, node=newcomer, replication_factor=asked.replication_factor)
    )


def _affected_members(asked: msgspec.Struct) -> str:
    """The members that a change is about."""
    listed = [one.id for one in asked.members] if isinstance(asked, ApplyMembers) else []
    return ", ".join(listed) or getattr(asked, "node", "") or getattr(asked, "id", "")


def _member(one: ListedMember, replica_id: str = "") -> Member:
    """The member that a body describes, validated like a node in the config file."""
    for key, setting in fields_of(NodeSettings).items():
        text = str(getattr(one, key, ""))
        if text or (hasattr(one, key) and key != "zone"):
            try:
                setting.kind.parse(text)
            except ValueError:
                raise InvalidRequest(
                    f"{key}: found {text[:100]!r}; allowed: {setting.kind.allowed}"
                ) from None
    return Member(one.id, one.host, one.port, one.http_port, one.zone, replica_id)


def _answer(request: web.Request, found: ClusterMap) -> web.Response:
    value: dict[str, Any] = msgspec.to_builtins(found)
    return respond(request, value)
