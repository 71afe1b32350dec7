"""The operations that remove events. Their examples remove what those in `operations` append."""

from __future__ import annotations

from allsource.node.http import shapes
from allsource.node.http.deletions import Erase, Truncate
from allsource.node.http.openapi.operation import APPENDS, WITH_BODY, Answer, Operation, Parameter
from allsource.node.http.openapi.parameters import EXPECTED_VERSION, ID, STREAM, TIMEOUTS
from allsource.storage.model.errors import NotFound, OutcomeUnknown, UpgradeRequired, WrongExpectedVersion

_ERRORS = (*APPENDS, *WITH_BODY, NotFound, WrongExpectedVersion, UpgradeRequired, OutcomeUnknown)
_ROLE = "If the cluster has a users file, this requires the role `delete` on the stream."
_FOREVER = Parameter(
    "forever", "query", "Whether the stream can never be reopened.", {"type": "boolean", "default": False}
)
_EXPECTED = EXPECTED_VERSION._replace(about="The version that the stream must have.")


def _committed(position: int) -> dict[int, Answer]:
    example = {"stream": STREAM.example, "partition": 15, "position": position, "token": "15:5"}
    return {200: Answer("The deletion is committed.", shapes.Removed, example)}


DELETIONS = {
    "POST /v1/streams/{stream}/erase": Operation(
        "eraseEvents",
        "Remove the data and metadata of a stream's events",
        _committed(2),
        _ERRORS,
        (STREAM, ID, *TIMEOUTS),
        Erase,
        {"versions": [1]},
        about=f"The events keep their ids, types, versions and positions. {_ROLE}",
    ),
    "POST /v1/streams/{stream}/truncate": Operation(
        "truncateStream",
        "Delete a stream's events below a version",
        _committed(3),
        _ERRORS,
        (STREAM, ID, *TIMEOUTS),
        Truncate,
        {"before": 2, "expected_version": 1},
        about=f"The stream's versions continue. {_ROLE}",
    ),
    "DELETE /v1/streams/{stream}": Operation(
        "deleteStream",
        "Delete all events of a stream",
        _committed(4),
        _ERRORS,
        (STREAM, ID, _FOREVER, _EXPECTED, *TIMEOUTS),
        about=f"Without `forever`, an append reopens the stream after its old version. {_ROLE}",
    ),
}
