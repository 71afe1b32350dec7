"""The errors of the `eventsourcing` library, and the differences between its versions.

Version 9 has UUIDs or strings as originator ids, and calls a source `application_name`. From version 10 on,
ids are strings, a source is a `context_name`, and an event has its own UUID and metadata. The classes
`DCB...` are then called `Dcb...`. This module detects the fields and names rather than the version
number, because version 10 is a pre-release.
"""

from dataclasses import fields
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from allsource.storage.model.errors import (
    AllsourceError,
    ConditionFailed,
    EventIdConflict,
    EventsDeleted,
    InvalidRequest,
    MarkRefused,
    StreamDeleted,
    WrongExpectedTag,
    WrongExpectedVersion,
)

try:
    from eventsourcing.persistence import StoredEvent, Tracking
except ModuleNotFoundError as error:
    if error.name != "eventsourcing":
        raise
    raise ModuleNotFoundError(
        "allsource.eventsourcing needs the library of that name: pip install 'eventsourcing>=9.5,<11'",
        name=error.name,
    ) from None

HAS_METADATA = "metadata" in {field.name for field in fields(StoredEvent)}
"""Whether a stored event has a `uuid` and `metadata`, and its originator's id is always a string."""

NO_UUID = bytes(16)
"""The `uuid` of a stored event that was given none."""

if TYPE_CHECKING:
    from eventsourcing.persistence import (
        InfrastructureFactoryError,
        IntegrityError,
        OperationalError,
        ProgrammingError,
    )
else:  # version 10 has most of them in a module of their own
    _homes = [import_module("eventsourcing.persistence")]
    if find_spec("eventsourcing.errors"):
        _homes.append(import_module("eventsourcing.errors"))
    InfrastructureFactoryError, IntegrityError, OperationalError, ProgrammingError = (
        next(getattr(home, name) for home in _homes if hasattr(home, name))
        for name in ("InfrastructureFactoryError", "IntegrityError", "OperationalError", "ProgrammingError")
    )

if TYPE_CHECKING:
    from eventsourcing.dcb.api import (
        DCBAppendCondition,
        DCBEvent,
        DCBQuery,
        DCBReadResponse,
        DCBRecorder,
        DCBSequencedEvent,
        DCBSubscription,
    )
    from eventsourcing.dcb.persistence import DCBInfrastructureFactory
else:
    _dcb = {
        name.replace("Dcb", "DCB"): value
        for home in ("api", "persistence")
        for name, value in vars(import_module(f"eventsourcing.dcb.{home}")).items()
    }
    DCBEvent, DCBReadResponse, DCBRecorder, DCBSequencedEvent, DCBSubscription, DCBInfrastructureFactory = (
        _dcb[f"DCB{name}"]
        for name in (
            "Event",
            "ReadResponse",
            "Recorder",
            "SequencedEvent",
            "Subscription",
            "InfrastructureFactory",
        )
    )
    DCBAppendCondition, DCBQuery = _dcb["DCBAppendCondition"], _dcb["DCBQuery"]

_SOURCE, _POSITION = (field.name for field in fields(Tracking))

_CONFLICTS = (ConditionFailed, EventIdConflict, MarkRefused, WrongExpectedTag, WrongExpectedVersion)


def tracked(tracking: Any) -> tuple[str, int]:
    """The name of the source, and the position in its sequence."""
    return getattr(tracking, _SOURCE), getattr(tracking, _POSITION)


__all__ = (
    "HAS_METADATA",
    "NO_UUID",
    "DCBAppendCondition",
    "DCBEvent",
    "DCBInfrastructureFactory",
    "DCBQuery",
    "DCBReadResponse",
    "DCBRecorder",
    "DCBSequencedEvent",
    "DCBSubscription",
    "InfrastructureFactoryError",
    "IntegrityError",
    "OperationalError",
    "ProgrammingError",
    "StaleAggregateError",
    "tracked",
    "translated",
)


class StaleAggregateError(ProgrammingError):
    """The library has cached an aggregate, and events of that aggregate were removed afterwards."""


def translated(error: AllsourceError) -> Exception:
    """The library's error for ours: `IntegrityError` for a conflict, `ProgrammingError` for a request that
    can never succeed, and `OperationalError` for a temporary failure."""
    if isinstance(error, _CONFLICTS):
        return IntegrityError(error.message)
    if isinstance(error, InvalidRequest | EventsDeleted | StreamDeleted):
        return ProgrammingError(error.message)
    return OperationalError(error.message)
