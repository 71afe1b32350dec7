"""Translates allsource's errors to the library's, and adds one that the library lacks."""

from __future__ import annotations

from allsource.eventsourcing.library import IntegrityError, OperationalError, ProgrammingError
from allsource.storage.model.errors import (
    AllsourceError,
    EventIdConflict,
    EventsDeleted,
    InvalidRequest,
    MarkRefused,
    StreamDeleted,
    WrongExpectedTag,
    WrongExpectedVersion,
)

_CONFLICTS = (EventIdConflict, MarkRefused, WrongExpectedTag, WrongExpectedVersion)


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
