"""The operations for consumer groups. Their examples need a group `billing` that has handled nothing."""

from __future__ import annotations

from allsource.node.http.groups import shapes
from allsource.node.http.groups.routes import GROUPS_MAX, PARKED_MAX, PLACE
from allsource.node.http.openapi.operation import (
    APPENDS,
    NEEDS_LEADER,
    WITH_BODY,
    Answer,
    Operation,
    Parameter,
)
from allsource.node.http.openapi.parameters import CONSISTENCY, ID, LIMIT, PREFIX, TIMEOUTS
from allsource.node.http.schemas import GROUP
from allsource.storage.model.errors import NotFound, OutcomeUnknown

_NAME = (
    Parameter("name", "path", "The group's name, percent-encoded.", GROUP, "billing"),
    ID._replace(schema=GROUP),
)
_AFTER = Parameter(
    "after",
    "query",
    "Only events after this `PARTITION:POSITION`.",
    {"type": "string", "pattern": f"^{PLACE.pattern}$"},
)
_READ = (CONSISTENCY[0], *TIMEOUTS)
_READ_ERRORS = (*NEEDS_LEADER, NotFound)
_CHANGE_ERRORS = (*APPENDS, *WITH_BODY, NotFound, OutcomeUnknown)
_TO_READ = "If the cluster has a users file, this requires the role `ops`, or `consume` on the group."
_TO_CHANGE = "If the cluster has a users file, this requires the role `consume` on the group."

GROUPS = {
    "GET /v1/groups": Operation(
        "listGroups",
        "List consumer groups with their status, members, lag and parked events",
        {200: Answer("A page of groups.", shapes.GroupList)},
        NEEDS_LEADER,
        (
            PREFIX._replace(about="Only groups whose names have this prefix."),
            PREFIX._replace(name="after", about="Only groups after this name, which need not exist."),
            LIMIT._replace(about=f"The maximum number of groups, capped at {GROUPS_MAX}."),
            *_READ,
        ),
        about="A user without the role `ops` gets the groups on which it has the role `consume`.",
    ),
    "GET /v1/groups/{name}": Operation(
        "getGroup",
        "Read a consumer group's progress in each partition, and its failures",
        {200: Answer("The group.", shapes.GroupDetails)},
        _READ_ERRORS,
        (*_NAME, *_READ),
        about=_TO_READ,
    ),
    "GET /v1/groups/{name}/parked": Operation(
        "listParkedEvents",
        "List a consumer group's parked events (dead letters)",
        {200: Answer("A page of parked events.", shapes.ParkedList, {"next_after": None, "events": []})},
        _READ_ERRORS,
        (
            *_NAME,
            _AFTER,
            LIMIT._replace(about=f"The maximum number of events, capped at {PARKED_MAX}."),
            *_READ,
        ),
        about=_TO_READ,
    ),
    "POST /v1/groups/{name}/pause": Operation(
        "pauseGroup",
        "Pause a consumer group",
        {200: Answer("The group is paused.", shapes.GroupPaused, {"group": "billing", "paused": True})},
        _CHANGE_ERRORS,
        (*_NAME, *TIMEOUTS),
        about=f"The members finish their events in progress, and start no others. {_TO_CHANGE}",
    ),
    "POST /v1/groups/{name}/resume": Operation(
        "resumeGroup",
        "Resume a consumer group",
        {
            200: Answer(
                "The group is not paused.", shapes.GroupPaused, {"group": "billing", "paused": False}
            )
        },
        _CHANGE_ERRORS,
        (*_NAME, *TIMEOUTS),
        about=_TO_CHANGE,
    ),
    "POST /v1/groups/{name}/replay": Operation(
        "replayParkedEvents",
        "Deliver a consumer group's parked events again",
        {
            200: Answer(
                "The replay is requested.", shapes.ReplayRequested, {"group": "billing", "events": 0}
            )
        },
        _CHANGE_ERRORS,
        (*_NAME, *TIMEOUTS),
        shapes.Replay,
        {"stream": "order-1"},
        about=f"Events that fail again stay parked. {_TO_CHANGE}",
    ),
    "POST /v1/groups/{name}/skip": Operation(
        "skipEvents",
        "Move a consumer group past events of a partition",
        {
            200: Answer(
                "The group continues after the position.",
                shapes.Skipped,
                {"group": "billing", "partition": 15, "position": 1, "skipped": 1},
            )
        },
        _CHANGE_ERRORS,
        (*_NAME, *TIMEOUTS),
        shapes.Skip,
        {"partition": 15, "position": 1},
        about=f"A group that is already past the position does not move. {_TO_CHANGE}",
    ),
}
