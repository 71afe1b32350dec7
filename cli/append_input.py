"""Reads the input of `allsource append` from an argument or from standard input.

JSON is kept exactly as written. Without DATA, standard input is read, unless it is a terminal: then the
command fails instead of blocking silently. Empty input is an error.
"""

from __future__ import annotations

import os
import stat
import sys
from codecs import BOM_UTF8
from uuid import UUID

import click

from allsource.cli.output import note
from allsource.config import compat
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import JSON, NewEvent, new_event_id
from allsource.storage.model.json_text import members, parse_json
from allsource.storage.model.printable import printable

_KEYS = {"type", "data", "metadata", "id"}


def deprecated(form: str) -> None:
    """Tell the user on standard error that the command uses a row of `compat.FORMS`."""
    note(f"allsource: {compat.notice(form)}")


def nothing_is_piped_in() -> bool:
    """Whether standard input is a terminal or /dev/null. An empty pipe may be a producer that failed."""
    try:
        return sys.stdin is None or stat.S_ISCHR(os.fstat(sys.stdin.fileno()).st_mode)
    except (OSError, ValueError):  # not backed by a file descriptor
        return False


def given_data(data: str | None) -> bytes:
    """The bytes of DATA: the argument's, or standard input's if it is `-` or missing."""
    if data is not None and data != "-":
        return os.fsencode(data)
    if sys.stdin is None or (data is None and sys.stdin.isatty()):
        raise click.UsageError("missing DATA: pass one JSON value such as '{\"total\": 42}', or pipe it in")
    raw = sys.stdin.buffer.read()
    if not raw.strip():
        raise click.UsageError("missing DATA: standard input is empty")
    return raw


def events_of_lines(raw: bytes) -> list[NewEvent]:
    """Parse one event per non-empty line. Raises `InvalidRequest` with the line number."""
    lines = raw.removeprefix(BOM_UTF8).splitlines()
    return [_event(line, number) for number, line in enumerate(lines, 1) if line.strip()]


def _event(line: bytes, number: int) -> NewEvent:
    what = f"line {number}"
    match parse_json(line, what):
        case {"type": str(type_), "data": _, **others} if others.keys() <= _KEYS:
            text = members(line.decode())
            metadata = b"" if others.get("metadata") is None else text["metadata"].encode()
            try:
                return NewEvent(type_, text["data"].encode(), metadata, JSON, _id(others.get("id")))
            except InvalidRequest as error:
                raise InvalidRequest(f"{what}: {error.message}") from None
        case dict(found):
            wrong = [key for key in ("type", "data") if key not in found] or sorted(found.keys() - _KEYS)
            shown = f" (check {', '.join(map(repr, wrong))})" if wrong else ""
            raise InvalidRequest(
                f'{what} is not {{"type": text, "data": value, "metadata"?: value, "id"?: UUID}}{shown}'
            )
    raise InvalidRequest(f"{what} is not a JSON object: {printable(line.decode())[:60]}")


def _id(value: object) -> bytes:
    if value is None:
        return new_event_id()
    try:
        return UUID(value).bytes if isinstance(value, str) else b""
    except ValueError:
        raise InvalidRequest(f"id {value!r} is not a UUID") from None
