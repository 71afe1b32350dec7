"""The keys of commands that have stored no event (rule 153).

The key of a command is usually the id of its first event. A command that changes nothing, or only timers,
has no event, so the timer record of its stream keeps a *row* for it. That record changes atomically with an
append, takes no version or position, and appears in no read of events.

Rows have a fixed size, and are joined, oldest first.
"""

import struct
from hashlib import blake2b
from typing import Annotated, NamedTuple

from msgspec import Meta

from allsource.storage.model.errors import InvalidRequest

COMMANDS_MAX = 256
"""How many commands without events a stream remembers."""
FINGERPRINT_BYTES = 4
NO_FINGERPRINT = bytes(FINGERPRINT_BYTES)
_KEY_BYTES = 8
_ROW = struct.Struct(f">{_KEY_BYTES}s?{FINGERPRINT_BYTES}s")
ROW_BYTES = _ROW.size

CommandRows = Annotated[bytes, Meta(max_length=ROW_BYTES * COMMANDS_MAX)]


class CommandRow(NamedTuple):
    """What a stream remembers of one command."""

    key: bytes
    """The `row_key` of the id that its first event would have had."""
    changed_timers: bool
    fingerprint: bytes
    """A digest of the call's fingerprint, or `NO_FINGERPRINT`."""

    def packed(self) -> bytes:
        return _ROW.pack(*self)


class CommandKeys(NamedTuple):
    """The rows that an append without events adds to a stream: one for a command, or those of an export."""

    stream: str
    rows: CommandRows


def row_key(command_id: bytes) -> bytes:
    """This derivation must never change, or a repeated command acts twice."""
    return blake2b(command_id, digest_size=_KEY_BYTES, person=b"command").digest()


def check_rows(rows: bytes) -> None:
    """Raise `InvalidRequest` unless these untrusted bytes are one or more rows."""
    if not rows or len(rows) % ROW_BYTES:
        raise InvalidRequest(f"the keys of commands must be one or more rows of {ROW_BYTES} bytes")


def rows_in(rows: bytes) -> list[CommandRow]:
    return list(map(CommandRow._make, _ROW.iter_unpack(rows)))


def row_of(rows: bytes, command_id: bytes) -> bytes:
    """The row of this command; empty if there is none."""
    key = row_key(command_id)
    return next((_ROW.pack(*row) for row in _ROW.iter_unpack(rows) if row[0] == key), b"")


def with_rows(rows: bytes, added: bytes) -> bytes:
    """Add the rows whose keys are new, and forget the oldest beyond `COMMANDS_MAX`."""
    known = {key for key, _, _ in _ROW.iter_unpack(rows)}
    new = {row.key: row.packed() for row in rows_in(added) if row.key not in known}
    return (rows + b"".join(new.values()))[-ROW_BYTES * COMMANDS_MAX :]


def without_fingerprints(rows: bytes) -> bytes:
    """The rows for an export, or after an erasure: personal data could be guessed from a fingerprint."""
    return b"".join([_ROW.pack(key, changed, NO_FINGERPRINT) for key, changed, _ in _ROW.iter_unpack(rows)])
