"""Reads the input of `allsource append` from an argument or from standard input.

JSON is kept exactly as written. Without DATA, standard input is read, unless it is a terminal: then the
command fails instead of blocking silently. Empty input is an error.
"""

from __future__ import annotations

import os
import stat
import sys
from itertools import islice

import click

from allsource.cli.event_fields import (
    EVENT_KEYS,
    check_keys,
    event_of,
    fields_of,
    id_in,
    string_in,
    value_of,
)
from allsource.cli.loop import run_loop
from allsource.cli.output import note
from allsource.cli.records import Record, Splitter, text_bytes_max
from allsource.cli.targets import Target
from allsource.client.limits import limits_of
from allsource.cluster.protocol.handshake_frames import WireLimits
from allsource.config import compat
from allsource.node.http.rawjson import in_utf8
from allsource.storage.model.errors import InvalidRequest, TooLarge
from allsource.storage.model.events import NewEvent, new_event_id

EVENTS_MAX = 100_000
"""The highest value of `limits.append_events_max`."""
_USE_IMPORT = "use `allsource import` for many events"


def deprecated(form: str) -> None:
    """Tell the user on standard error that the command uses a row of `compat.FORMS`."""
    note(f"allsource: {compat.notice(form)}")


def nothing_is_piped_in() -> bool:
    """Whether standard input is a terminal or /dev/null. An empty pipe may be a producer that failed."""
    try:
        return sys.stdin is None or stat.S_ISCHR(os.fstat(sys.stdin.fileno()).st_mode)
    except (OSError, ValueError):  # not backed by a file descriptor
        return False


def given_data(data: str | None, target: Target) -> bytes:
    """The bytes of DATA: the argument's, or standard input's if it is `-` or missing."""
    if data is not None and data != "-":
        return os.fsencode(data)
    if sys.stdin is None or (data is None and sys.stdin.isatty()):
        raise click.UsageError("missing DATA: pass one JSON value such as '{\"total\": 42}', or pipe it in")
    raw = _standard_input(target)
    if not raw.strip():
        raise click.UsageError("missing DATA: standard input is empty")
    return raw


def _standard_input(target: Target) -> bytes:
    """Read as much as one append can hold. Only input above the default limit needs the cluster's."""
    most = text_bytes_max(WireLimits())
    raw = sys.stdin.buffer.read(most + 1)
    if len(raw) > most:
        most = text_bytes_max(run_loop(_limits(target)))
        raw += sys.stdin.buffer.read(max(0, most + 1 - len(raw)))
    if len(raw) > most:
        raise TooLarge(
            f"standard input is too large: it has more than {most:,} bytes, which no append can hold"
            f" (limits.append_bytes_max); {_USE_IMPORT}",
            limit=most,
        )
    return raw


async def _limits(target: Target) -> WireLimits:
    async with target.connect() as client:
        return await limits_of(client)


def data_of(raw: bytes) -> bytes:
    """The bytes to store for DATA that is JSON."""
    try:
        return value_of(raw, "DATA")
    except InvalidRequest as error:
        lines = "use --lines for one event per line; " if b"\n" in raw.strip() else ""
        raise InvalidRequest(
            f'{error.message} ({lines}use --binary for other data; a JSON string needs quotes: "text")'
        ) from None


def metadata_of(option: str | None) -> bytes:
    """The bytes to store for `--metadata`. `null` is no metadata, as over HTTP."""
    try:
        value = b"null" if option is None else value_of(os.fsencode(option), "--metadata")
    except InvalidRequest as error:
        raise InvalidRequest(f'{error.message} (a JSON string needs quotes: "text")') from None
    return b"" if value == b"null" else value


def events_of_lines(raw: bytes) -> list[NewEvent]:
    """Parse one event per JSON object. Raises `InvalidRequest` with the line number."""
    text = in_utf8(raw)
    records = list(islice(Splitter(len(text)).feed(text, last=True), EVENTS_MAX + 1))
    if len(records) > EVENTS_MAX:
        raise TooLarge(
            f"the input is too large: no append can hold more than {EVENTS_MAX:,} events; {_USE_IMPORT}",
            limit=EVENTS_MAX,
        )
    lines: dict[bytes, Record] = {}
    events = []
    for record in records:
        events.append(event := _event(record))
        if (first := lines.setdefault(event.id, record)) is not record:
            raise InvalidRequest(f"{record.place}: {first.place} has the same id; give each event its own")
    return events


def _event(record: Record) -> NewEvent:
    fields = fields_of(record)
    try:
        check_keys(fields, ("type", "data"), EVENT_KEYS)
        if string_in(fields, "encoding", "json") == "json+base64":  # it would skip the validation
            raise InvalidRequest("encoding must be json or base64; json+base64 is only for `import`")
        return event_of(fields, id_in(fields) or new_event_id())
    except InvalidRequest as error:
        raise InvalidRequest(f"{record.place}: {error.message}") from None
