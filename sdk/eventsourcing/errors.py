"""What the store's errors are called in the library."""

from __future__ import annotations

from allsource.eventsourcing.library import IntegrityError, OperationalError, ProgrammingError
from allsource.storage.model.errors import (
    AllsourceError,
    EventIdConflict,
    InvalidRequest,
    MarkRefused,
    WrongExpectedTag,
    WrongExpectedVersion,
)

_CONFLICTS = (EventIdConflict, MarkRefused, WrongExpectedTag, WrongExpectedVersion)


def translated(error: AllsourceError) -> Exception:
    """The library's error for one of ours: `IntegrityError` where somebody else was first,
    `ProgrammingError` where the request can never succeed, `OperationalError` for everything that may be
    better later."""
    if isinstance(error, _CONFLICTS):
        return IntegrityError(error.message)
    if isinstance(error, InvalidRequest):
        return ProgrammingError(error.message)
    return OperationalError(error.message)
