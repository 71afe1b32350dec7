"""`/v1/cluster/...`: read the cluster's recent activity and its map, and change the members.

`cluster.membership.changes` computes the new map, and the controller commits it exactly once. A change is
signed and names the map version that it was planned for, so an eavesdropper can neither alter nor replay
it. (Joining twice has no effect, and a request to found the cluster names one data directory.)

In the activity, every user sees the leaders and the nodes' states, as in `GET /v1/cluster`. Traffic, sizes
and lag need the role `ops` or `admin`, like the sizes and positions there.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Annotated, Any

import msgspec
from aiohttp import web

from allsource.cluster.membership import changes
from allsource.cluster.membership.cluster_map import ClusterMap, Member
from allsource.cluster.membership.founding import FounderStatus
from allsource.config.fields import fields_of
from allsource.config.schema import CATCH_UP_RATE, REPLICAS_MAX, NodeSettings
from allsource.node.activity.recorder import ActivityRecorder
from allsource.node.activity.report import ClusterActivity
from allsource.node.bootstrap.partial_founding import PartialFounding
from allsource.node.http.bodies import MSGPACK, read_body
from allsource.node.http.callers import administrator, audited, caller_of
from allsource.node.http.connection_context import connection_context_of
from allsource.node.http.negotiation import preferred_type
from allsource.node.http.operations import NEEDS_LEADER, Operation, Parameter, Returns
from allsource.node.http.queries import Query
from allsource.node.http.responses import JSON_TYPE, VALUE_TYPES, answer, respond
from allsource.node.observe.audit import Audit
from allsource.node.reconcile.controller import Controller
from allsource.node.reconcile.joining import WIPED_HEADER
from allsource.storage.model.errors import (
    DiskFull,
    InvalidRequest,
    MapChanged,
    NoOwner,
    OutcomeUnknown,
    Unavailable,
)

CHANGE_BYTES_MAX = 64 << 10
"""Twice the size of `NODES_MAX` members with the longest allowed names."""
ACTIVITY_EFFORT = 32 << 10
"""The cost of a complete activity report in bytes parsed: two of them per loop iteration."""

Change = Callable[[ClusterMap], ClusterMap]


_Factor = Annotated[
    int, msgspec.Meta(ge=1, le=REPLICAS_MAX, description="The number of replicas of each partition.")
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
    machine: Annotated[
        str, msgspec.Meta(description="The first node of its machine, if that is another node.")
    ] = ""


class Newcomer(ListedMember, forbid_unknown_fields=True, kw_only=True):
    """A node that asks to join, with the cluster settings from its config file."""

    replica_id: Annotated[str, msgspec.Meta(description="The id of its data directory.")]
    partitions: int
    replication_factor: _Factor


class _ChangeBody(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    map_version: _Version


class ApplyMembers(_ChangeBody, forbid_unknown_fields=True, kw_only=True):
    """The complete list of target members."""

    members: list[ListedMember]
    replication_factor: _Factor


class RemoveMember(_ChangeBody, forbid_unknown_fields=True, kw_only=True):
    """The member to remove."""

    node: str
    dead: Annotated[bool, msgspec.Meta(description="The member is down: remove it immediately.")] = False


class ReplaceMember(_ChangeBody, forbid_unknown_fields=True, kw_only=True):
    """The member whose data directory is permanently lost."""

    node: str


class CordonMember(_ChangeBody, forbid_unknown_fields=True, kw_only=True):
    """The member to cordon or uncordon."""

    node: str


class CancelChange(_ChangeBody, forbid_unknown_fields=True, kw_only=True):
    """The version of the map whose unfinished change is to be cancelled."""


class PauseCluster(_ChangeBody, forbid_unknown_fields=True, kw_only=True):
    """The version of the map that is to be paused or resumed."""


class CatchUpRate(_ChangeBody, forbid_unknown_fields=True, kw_only=True):
    """The most that each node copies to other replicas. With null, each uses its config file."""

    bytes_per_s: Annotated[int, msgspec.Meta(ge=CATCH_UP_RATE.minimum, le=CATCH_UP_RATE.maximum)] | None


class FoundWithout(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The nodes without which the cluster is to be founded."""

    without: list[_Name]
    replica_id: Annotated[
        str, msgspec.Meta(description="The id of this node's data directory. If empty, nothing changes.")
    ] = ""


@dataclass
class ActivityRoutes:
    """The handler. `recorder` returns None until this node has joined."""

    recorder: Callable[[], ActivityRecorder | None]

    @Operation(
        "GET /v1/cluster/activity",
        "readClusterActivity",
        {200: Returns("The history as this node saw it.", ClusterActivity)},
        errors=(NoOwner,),
        parameters=(
            Parameter("after", "query", "The `cursor` of an earlier response.", {"type": "string"}),
        ),
    )
    async def activity(self, request: web.Request) -> web.Response:
        """Read the last 15 minutes of the whole cluster: traffic, changes of leaders and nodes, and lag.

        If the cluster has a users file, `samples` and `lag` require the role `ops` or `admin`.
        """
        after, recorder = Query(request).text("after"), _joined(self.recorder())
        if not recorder.continues(after):
            await connection_context_of(request).turn(ACTIVITY_EFFORT)
        caller = caller_of(request)
        caller.check_again()
        user = caller.user
        report = recorder.report(
            after, redacted=not (user.is_superuser or user.has("ops") or user.has("admin"))
        )
        if preferred_type(request, VALUE_TYPES) == MSGPACK:
            return answer(msgspec.msgpack.encode(report), MSGPACK)
        return answer(msgspec.json.encode(report) + b"\n", JSON_TYPE)


def _membership_change(route: str, name: str, body: type, example: dict[str, Any]) -> Operation:
    return Operation(
        route,
        name,
        {200: Returns("The new cluster map. Replicas move in the background.", ClusterMap)},
        errors=(*NEEDS_LEADER, DiskFull, MapChanged, OutcomeUnknown),
        body=body,
        example=example,
        role="admin",
        is_signed=True,
    )


_NODE = {"id": "n4", "host": "10.0.0.4", "port": 7104, "http_port": 8104}


@dataclass
class MembershipRoutes:
    """The handlers. `secrets` holds the cluster secret and, during a rotation, the previous one.
    `controller` returns None until this node has joined."""

    secrets: Sequence[str] = field(repr=False)
    controller: Callable[[], Controller | None]
    audit: Audit
    founding: PartialFounding | None = None

    @Operation(
        "GET /v1/cluster/map",
        "readClusterMap",
        {200: Returns("The map as this node knows it.", ClusterMap)},
        errors=NEEDS_LEADER,
    )
    async def read_map(self, request: web.Request) -> web.Response:
        """Read the cluster map: the members, and the replicas of each partition.

        `replicas` has one row per partition, with the preferred leader first. The last row is for the
        partition that stores the map itself. `n4@7` is the replica that n4 started at version 7 of the map.
        """
        return _answer(request, _joined(self.controller()).map)

    @Operation(
        "GET /v1/cluster/map/before-change",
        "readClusterMapBeforeChange",
        {200: Returns("That version, or the newest if no node is joining or leaving.", ClusterMap)},
        errors=NEEDS_LEADER,
    )
    async def read_map_before_change(self, request: web.Request) -> web.Response:
        """Read the cluster map as it was before the unfinished change of the members."""
        return _answer(request, await _joined(self.controller()).before_change())

    @_membership_change(
        "POST /v1/cluster/apply",
        "applyMembers",
        ApplyMembers,
        {"map_version": 0, "members": [_NODE], "replication_factor": 1},
    )
    async def apply(self, request: web.Request) -> web.Response:
        """Set the list of members.

        Unlisted members leave, and new ones may join. `allsource cluster apply FILE` shows the plan and
        then sends this request.
        """
        return await self._change(request, "apply", ApplyMembers, _apply)

    @_membership_change(
        "POST /v1/cluster/remove", "removeMember", RemoveMember, {"map_version": 0, "node": "n3"}
    )
    async def remove(self, request: web.Request) -> web.Response:
        """Remove a member.

        The other members take over its replicas, and then it leaves the cluster.
        """
        return await self._change(request, "remove", RemoveMember, _remove)

    @_membership_change(
        "POST /v1/cluster/replace", "replaceMember", ReplaceMember, {"map_version": 0, "node": "n2"}
    )
    async def replace(self, request: web.Request) -> web.Response:
        """Replace a member with a node of the same name that has an empty data directory.

        The member must be down.
        """
        return await self._change(request, "replace", ReplaceMember, _replace)

    @_membership_change("POST /v1/cluster/cancel", "cancelChange", CancelChange, {"map_version": 0})
    async def cancel(self, request: web.Request) -> web.Response:
        """Return to the members before the unfinished change.

        New members leave, and leaving ones stay. Replacements and the repairs of lost nodes continue.
        """
        return await self._change(request, "cancel", CancelChange, _cancel)

    @_membership_change(
        "POST /v1/cluster/rate", "setCatchUpRate", CatchUpRate, {"map_version": 0, "bytes_per_s": 64 << 20}
    )
    async def rate(self, request: web.Request) -> web.Response:
        """Set the rate at which each node copies to other replicas, without a restart."""
        return await self._change(request, "rate", CatchUpRate, _rate)

    @_membership_change("POST /v1/cluster/pause", "pauseCluster", PauseCluster, {"map_version": 0})
    async def pause(self, request: web.Request) -> web.Response:
        """Stop all copies to new replicas, and all automatic changes of the map.

        Appends and reads continue. Other changes are accepted, but their copies wait.
        """
        return await self._change(request, "pause", PauseCluster, partial(_pause, paused=True))

    @_membership_change("POST /v1/cluster/resume", "resumeCluster", PauseCluster, {"map_version": 0})
    async def resume(self, request: web.Request) -> web.Response:
        """Continue the copies and the automatic changes after a pause."""
        return await self._change(request, "resume", PauseCluster, partial(_pause, paused=False))

    @_membership_change(
        "POST /v1/cluster/cordon", "cordonMember", CordonMember, {"map_version": 0, "node": "n2"}
    )
    async def cordon(self, request: web.Request) -> web.Response:
        """Let a member lead only where no other replica can.

        It continues to vote and to replicate.
        """
        return await self._change(request, "cordon", CordonMember, partial(_cordon, cordoned=True))

    @_membership_change(
        "POST /v1/cluster/uncordon", "uncordonMember", CordonMember, {"map_version": 0, "node": "n2"}
    )
    async def uncordon(self, request: web.Request) -> web.Response:
        """Let a cordoned member lead its partitions again."""
        return await self._change(request, "uncordon", CordonMember, partial(_cordon, cordoned=False))

    @_membership_change(
        "POST /v1/cluster/join",
        "join",
        Newcomer,
        {
            **_NODE,
            "replica_id": "6b3f0f6e-3c0e-5d0a-9a53-0d2f6d1f2f11",
            "partitions": 32,
            "replication_factor": 3,
        },
    )
    async def join(self, request: web.Request) -> web.Response:
        """Join the cluster (sent by a new node)."""
        act = partial(_join, is_wiped=WIPED_HEADER in request.headers)
        return await self._change(request, "join", Newcomer, act)

    @Operation(
        "POST /v1/cluster/found",
        "foundCluster",
        {200: Returns("How far this node is with the founding.", FounderStatus)},
        errors=(NoOwner, DiskFull),
        body=FoundWithout,
        example={"without": ["n3"]},
        role="admin",
        is_signed=True,
    )
    async def found(self, request: web.Request) -> web.Response:
        """Agree to found the cluster without some of its nodes.

        The cluster is founded when all other nodes have agreed to the same. `allsource cluster found`
        sends this request to each of them: first without `replica_id`, which only checks it.
        """
        body = await read_body(request, CHANGE_BYTES_MAX)
        user = administrator(request, body.data, self.secrets, self.audit, "found", "a founding")
        asked, founding = body.decoded(FoundWithout), _joined(self.founding)

        async def agree() -> None:
            founding.agree(asked.without, asked.replica_id)

        if asked.replica_id:
            await audited(self.audit, request, f"found without {', '.join(asked.without)}", agree(), user)
        return respond(request, msgspec.to_builtins(founding.status(asked.without)))

    async def _change[Body: msgspec.Struct](
        self,
        request: web.Request,
        name: str,
        kind: type[Body],
        act: Callable[[Controller, Body], Awaitable[ClusterMap]],
    ) -> web.Response:
        body = await read_body(request, CHANGE_BYTES_MAX)
        user = administrator(request, body.data, self.secrets, self.audit, name, "a membership change")
        asked, controller = body.decoded(kind), _joined(self.controller())
        what, change = f"{name} {_subject(asked)}", act(controller, asked)
        is_waiting = partial(_waits_to_join, controller, asked) if isinstance(asked, Newcomer) else None
        changed = await audited(self.audit, request, what, change, user, is_waiting=is_waiting)
        return _answer(request, changed)


def _joined[T](component: T | None) -> T:
    if component is None:
        raise NoOwner("this node has not joined the cluster yet; use another node")
    return component


async def _apply(controller: Controller, asked: ApplyMembers) -> ClusterMap:
    members = [_member(listed) for listed in asked.members]
    make = partial(changes.apply, wanted=members, replication_factor=asked.replication_factor)
    return await controller.change(partial(make, inventory=controller.inventory()), asked.map_version)


_ASKED: changes.Voters = {}
"""No partition is left to check: `do_without` has had an answer from a quorum of each one's real voters."""


async def _remove(controller: Controller, asked: RemoveMember) -> ClusterMap:
    make = partial(changes.leave, node=asked.node)
    if asked.dead:
        await controller.do_without(asked.node)
        make = partial(changes.take_out, node=asked.node, living=controller.living(), voters=_ASKED)
    return await controller.change(partial(make, inventory=controller.inventory()), asked.map_version)


async def _replace(controller: Controller, asked: ReplaceMember) -> ClusterMap:
    await controller.do_without(asked.node)
    make = partial(changes.replace, node=asked.node, living=controller.living(), voters=_ASKED)
    return await controller.change(partial(make, inventory=controller.inventory()), asked.map_version)


async def _cancel(controller: Controller, asked: CancelChange) -> ClusterMap:
    make = partial(
        changes.cancel, earlier=await controller.before_change(), inventory=controller.inventory()
    )
    return await controller.change(make, asked.map_version)


async def _rate(controller: Controller, asked: CatchUpRate) -> ClusterMap:
    make = partial(changes.limit_catch_up, bytes_per_s=asked.bytes_per_s or 0)
    return await controller.change(make, asked.map_version)


async def _pause(controller: Controller, asked: PauseCluster, *, paused: bool) -> ClusterMap:
    return await controller.change(partial(changes.pause, paused=paused), asked.map_version)


async def _cordon(controller: Controller, asked: CordonMember, *, cordoned: bool) -> ClusterMap:
    make = partial(changes.cordon, node=asked.node, cordoned=cordoned)
    return await controller.change(make, asked.map_version)


async def _join(controller: Controller, asked: Newcomer, *, is_wiped: bool) -> ClusterMap:
    if asked.partitions != controller.map.partitions:
        raise InvalidRequest(
            f"this cluster has {controller.map.partitions} partitions, not {asked.partitions}, and the "
            f"number cannot change: correct the config file of {asked.id}"
        )
    newcomer = _member(asked, asked.replica_id)
    if changes.awaits_zone(controller.map, newcomer, controller.living()):
        raise NoOwner(
            f"{asked.id} has another zone than {newcomer.machine}, the first process of its machine, which"
            " is down: start or replace that one first"
        )
    return await controller.change(
        partial(
            changes.join,
            node=newcomer,
            replication_factor=asked.replication_factor,
            inventory=controller.inventory(),
            is_wiped=is_wiped,
        )
    )


def _waits_to_join(controller: Controller, asked: Newcomer, error: Exception) -> bool:
    """Whether the node only has to wait: for the cluster, or for the replacement of its lost directory.
    One that claims the name of a running member at another address is rejected."""
    if isinstance(error, InvalidRequest) and error.details.get("needs_replacement"):
        known = controller.map.member(asked.id)
        is_elsewhere = known is not None and (known.host, known.port) != (asked.host, asked.port)
        return not (is_elsewhere and asked.id in controller.living())
    return isinstance(error, Unavailable)


def _subject(asked: msgspec.Struct) -> str:
    """What a change is about, for the audit log."""
    if isinstance(asked, CatchUpRate):
        return CATCH_UP_RATE.show(asked.bytes_per_s) if asked.bytes_per_s else "default"
    if isinstance(asked, CancelChange | PauseCluster):
        return f"at version {asked.map_version}"
    listed = [member.id for member in asked.members] if isinstance(asked, ApplyMembers) else []
    return ", ".join(listed) or getattr(asked, "node", "") or getattr(asked, "id", "")


def _member(listed: ListedMember, replica_id: str = "") -> Member:
    """The member that a body describes, validated like a node in the config file."""
    settings = fields_of(NodeSettings)
    for key, setting in {**settings, "machine": settings["id"]}.items():
        text = str(getattr(listed, key, ""))
        if text or (hasattr(listed, key) and key not in ("zone", "machine")):
            try:
                setting.kind.parse(text)
            except ValueError:
                raise InvalidRequest(
                    f"{key}: found {text[:100]!r}; allowed: {setting.kind.allowed}"
                ) from None
    return Member(
        listed.id,
        listed.host,
        listed.port,
        listed.http_port,
        listed.zone,
        replica_id,
        machine=listed.machine,
    )


def _answer(request: web.Request, cluster_map: ClusterMap) -> web.Response:
    value: dict[str, Any] = msgspec.to_builtins(cluster_map)
    return respond(request, value)
