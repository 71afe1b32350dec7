"""The lines of an export: a lossless encoding of events, the header, and section ends. Pure.

An event line is a JSON object with the usual event fields. JSON data and metadata are embedded byte for
byte if they fit on one line. Anything else is base64-encoded:

    encoding            data is
    (none)              the embedded JSON value
    base64              binary
    json+base64         labelled as JSON, but has line breaks or surrounding white space, or is invalid
    metadata_encoding   metadata is
    (none)              the embedded JSON value; null or omitted if there is no metadata
    base64              any other bytes

An erased event has `"erased":true` and empty data.

`version`, `position` and `timestamp` record where and when the event was originally stored.

The first line of an export is its `Header`. Each section ends in a line with the cursor to resume from.
The cursor ends in `...` if the export was not finished there.
"""

from __future__ import annotations

import base64
from functools import lru_cache
from hashlib import blake2b
from typing import Any, NamedTuple
from uuid import uuid4

import msgspec

from allsource.cli.records import Place
from allsource.client import Event, InvalidRequest, NewEvent
from allsource.storage.model.events import BINARY
from allsource.storage.model.partition import tag_of
from allsource.storage.model.times import rfc3339

FORMAT = 1
_CONTINUES = "..."
"""Part of the cursor, because the `import` of 103af6a rejects unknown fields."""


class Header(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The first line of an export."""

    allsource_export: int = FORMAT
    export: str
    """The export's UUID, under which a cluster records the progress of an import."""
    cluster_id: str
    partitions: int
    events: dict[str, Any]
    """The selection options; empty for all events."""
    whole_streams: bool
    """Whether every stream in the export starts at its first event and has no gaps."""


def new_export_id(founding_id: str) -> str:
    """A random UUID of version 8 that ends in a digest of the founding id. The header has no field for that
    id, because the `import` of 103af6a rejects unknown fields."""
    drawn = str(uuid4())
    if not founding_id:
        return drawn
    return f"{drawn[:14]}8{drawn[15:24]}{blake2b(founding_id.encode(), digest_size=6).hexdigest()}"


def founding_digest(export_id: str) -> str:
    """The digest in an export's id; empty if it has none."""
    return export_id[24:] if export_id[14:15] == "8" else ""


class SectionEnd(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """The end of a section."""

    cursor: str
    count: int
    """The number of events since the start of the export."""

    @classmethod
    def at(cls, cursor: str, count: int, *, continues: bool) -> SectionEnd:
        return cls(cursor=cursor + _CONTINUES if continues else cursor, count=count)

    @property
    def continues(self) -> bool:
        """Whether the export had more events to write. Release 103af6a never says so."""
        return self.cursor.endswith(_CONTINUES)

    @property
    def after(self) -> str:
        """The cursor that resumes after the preceding events."""
        return self.cursor.removesuffix(_CONTINUES)


class Stored(NamedTuple):
    """An event parsed from a line."""

    stream: str
    version: int
    """Its original version; 0 if the line has none."""
    event: NewEvent
    place: Place = Place(0)
    timestamp_us: int = 0
    """The time to store it with; 0 for the time of the import."""


_raw = msgspec.json.Decoder(msgspec.Raw)
_header = msgspec.json.Decoder(Header)
_mark = msgspec.json.Decoder(SectionEnd)
_members = msgspec.json.Decoder(dict[str, msgspec.Raw])
_encode = msgspec.json.Encoder().encode

_EVENT = (
    b'{"id":"%b","stream":%b,"version":%d,"partition":%d,"position":%d%b,"type":%b,"timestamp":"%b"%b%b}\n'
)


# -- writing


def event_bytes(event: Event) -> bytes:
    """Encode an event as a line, including the newline."""
    id_ = event.id.hex()  # `UUID` would double the time
    tag = b""
    if event.tag_number:
        tag = b',"tag":%b,"tag_number":%d' % (_encode(tag_of(event.stream)), event.tag_number)
    return _EVENT % (
        f"{id_[:8]}-{id_[8:12]}-{id_[12:16]}-{id_[16:20]}-{id_[20:]}".encode(),
        _encode(event.stream),
        event.version,
        event.partition,
        event.position,
        tag,
        _type_text(event.type),
        rfc3339(event.timestamp_us).encode(),
        _data(event),
        _metadata(event.metadata) if event.metadata else b"",
    )  # fmt: skip


@lru_cache(maxsize=256)
def _type_text(type_: str) -> bytes:
    return _encode(type_)


def _data(event: Event) -> bytes:
    if event.encoding == BINARY:
        return b',"data":"%b","encoding":"base64"' % base64.b64encode(event.data)
    if _fits(event.data):
        return b',"data":%b' % event.data
    erased = b',"erased":true' if event.erased else b""
    return b'%b,"data":"%b","encoding":"json+base64"' % (erased, base64.b64encode(event.data))


def _metadata(raw: bytes) -> bytes:
    if raw != b"null" and _fits(raw):
        return b',"metadata":%b' % raw
    return b',"metadata":"%b","metadata_encoding":"base64"' % base64.b64encode(raw)


def _fits(raw: bytes) -> bool:
    """Whether `raw` is JSON text that survives embedding in a line byte for byte."""
    if b"\n" in raw or b"\r" in raw:
        return False
    try:
        if not raw.isascii():
            raw.decode()
        return bytes(_raw.decode(raw)) == raw
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return False


def other_bytes(line: Header | SectionEnd) -> bytes:
    """Encode a header or a section end as a line, including the newline."""
    return _encode(line) + b"\n"


# -- reading


def header_in(line: bytes) -> Header | None:
    """Parse a header; None if the line is not one. Raises `InvalidRequest` if it is invalid or
    unsupported."""
    try:
        if "allsource_export" not in _members.decode(line):
            return None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None
    try:
        header = _header.decode(line)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise InvalidRequest(f"the export's first line cannot be read: {error}") from None
    if header.allsource_export != FORMAT:
        raise InvalidRequest(
            f"the export has format {header.allsource_export}, but this version reads only format {FORMAT}"
        )
    return header


def section_end_in(line: bytes) -> SectionEnd | None:
    """Parse a section end; None if the line is not one."""
    try:
        return _mark.decode(line)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None
