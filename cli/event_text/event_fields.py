"""Turns the JSON input of `append` and `import` into events, by the rule of HTTP bodies (`rawjson`). Pure.

This module adds only messages: a file has lines, and a command can afford to parse a text again to point at
its syntax error.
"""

import base64
import json
from collections.abc import Collection, Mapping
from uuid import UUID

from allsource.cli.event_text.records import Record
from allsource.config.text_file import NotText, decoded
from allsource.node.http import rawjson
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import BINARY, JSON, EventWithOwnId, NewEvent, check_event_type
from allsource.storage.model.json_text import check_json
from allsource.storage.model.packing import new_tuple
from allsource.storage.model.printable import printable

type Fields = Mapping[str, bytes]
"""The members of an object, each value as written."""

EVENT_KEYS = ("type", "data", "metadata", "id", "encoding", "metadata_encoding")
"""The keys of an event in an HTTP body."""

_NULL = b"null"


def in_utf8(text: bytes, what: str) -> bytes:
    """A file's text in UTF-8, without a byte order mark. Raises `InvalidRequest`, which calls it `what`."""
    try:
        return decoded(text).encode()
    except NotText as error:
        raise InvalidRequest(f"{what} {error.strerror}") from None


def value_of(text: bytes, what: str) -> bytes:
    """The bytes to store for a text that is one JSON value. Errors call the text `what`."""
    text = in_utf8(text, what)
    try:
        return rawjson.value_in(text)
    except InvalidRequest as error:
        _point_at_syntax_error(text, what, 1)
        raise InvalidRequest(f"{what}: {error.message}") from None


def fields_of(record: Record) -> Fields:
    """The members of a record. Raises `InvalidRequest` with the line."""
    try:
        return record.members or rawjson.members(record.text)
    except InvalidRequest as error:
        _point_at_syntax_error(record.text, str(record.place), record.place.line)
        raise InvalidRequest(f"{record.place}: {printable(error.message)}") from None


def _point_at_syntax_error(text: bytes, what: str, line: int) -> None:
    try:
        text.decode()
    except UnicodeDecodeError as error:
        raise InvalidRequest(
            f"{what} is not UTF-8 (byte {error.start + 1} is 0x{text[error.start]:02X}). It may be in"
            " Windows-1252 or Latin-1: save it as UTF-8"
        ) from None
    check_json(text, what, line)


def check_keys(
    fields: Fields, required: Collection[str], allowed: Collection[str], **advice_by_key: str
) -> None:
    """Raise `InvalidRequest` for a key that would be dropped, or that is missing."""
    for key in fields:
        if key not in allowed:
            advice = advice_by_key.get(key, "remove it, or move it into 'data' or 'metadata'")
            raise InvalidRequest(f"unknown key {key[:40]!r}: {advice} (the keys are {', '.join(allowed)})")
    for key in required:
        if key not in fields:
            raise InvalidRequest(f"{key!r} is missing")


def string_in(fields: Fields, key: str, default: str | None = None) -> str:
    """A member that must be a string, unless it has a default and is null or missing."""
    raw = fields.get(key, _NULL)
    if raw[:1] == b'"':
        return text_of_value(raw)
    if raw == _NULL and default is not None:
        return default
    raise InvalidRequest(f"{key} must be a string, not {shown_json(raw)}")


def text_of_value(raw: bytes) -> str:
    """A JSON string without its quotes, or another value as written."""
    text = raw.decode()
    if text[:1] != '"':
        return text
    return str(json.loads(text)) if "\\" in text else text[1:-1]


def shown_json(raw: bytes) -> str:
    """The beginning of a value, for a message."""
    return printable(raw[:40].decode(errors="replace"))


def id_in(fields: Fields) -> bytes | None:
    """The event's id; None if it has none."""
    raw = fields.get("id", _NULL)
    if raw == _NULL:
        return None
    text = text_of_value(raw) if raw[:1] == b'"' else ""
    try:
        id_ = bytes.fromhex(text.replace("-", ""))  # four times as fast as `UUID`
        if len(id_) == 16:
            return id_
    except ValueError:
        pass
    try:
        return UUID(text).bytes
    except ValueError:
        quoted = repr(text[:60]) if text else shown_json(raw)
        raise InvalidRequest(f"id {quoted} is not a UUID: omit it, or move it into 'metadata'") from None


def event_of(fields: Fields, id_: bytes, *, was_stored: bool = False) -> NewEvent:
    """The event with these fields. `was_stored`: it comes from an export, so any nesting is accepted."""
    type_ = string_in(fields, "type")
    check_event_type(type_)
    encoding = metadata_encoding = "json"
    if "encoding" in fields:
        encoding = _encoding(fields, "encoding", ("json", "base64", "json+base64"))
    data = _content(fields, "data", encoding, was_stored=was_stored)
    if "metadata_encoding" in fields:
        metadata_encoding = _encoding(fields, "metadata_encoding", ("json", "base64"))
    metadata = b""
    if fields.get("metadata", _NULL) != _NULL:
        metadata = _content(fields, "metadata", metadata_encoding, was_stored=was_stored)
    # Not validated again: `json+base64` holds any bytes that were stored as JSON.
    label = BINARY if encoding == "base64" else JSON
    return new_tuple(EventWithOwnId, (id_, type_, data, metadata, label))


def _encoding(fields: Fields, key: str, known: tuple[str, ...]) -> str:
    encoding = string_in(fields, key, "json")
    if encoding not in known:
        raise InvalidRequest(f"{key} must be one of {', '.join(known)}, not {encoding[:40]!r}")
    return encoding


def _content(fields: Fields, key: str, encoding: str, *, was_stored: bool) -> bytes:
    if encoding != "json":
        try:
            return base64.b64decode(string_in(fields, key), validate=True)
        except InvalidRequest, ValueError:
            raise InvalidRequest(f"{key} is not a base64 string, although its encoding is base64") from None
    if not was_stored:
        try:
            rawjson.check_depth(fields[key])
        except RecursionError:
            raise InvalidRequest(f"{key} is nested too deeply") from None
    return fields[key]
