"""Reads and sets the schema version in an event's metadata, where `allsource.typed` keeps it. Pure."""

import json
import re
from contextlib import suppress

from allsource.cli.event_text.event_fields import Fields, shown_json
from allsource.node.http import rawjson
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event, NewEvent

KEY = "schema_version"
VERSION_MAX = 10**9 - 1
_NUMBER = re.compile(rb"[1-9][0-9]{0,17}")


def version_in(metadata: bytes) -> int | None:
    """The version; None if the metadata, which may be any bytes, has no valid one."""
    if KEY.encode() in metadata:
        with suppress(InvalidRequest):
            raw = rawjson.members(metadata).get(KEY, b"")
            return int(raw) if _NUMBER.fullmatch(raw) else None
    return None


def given_version(fields: Fields) -> int | None:
    """The version that an object has as a key of its own. A cell of a CSV file has it as text."""
    raw = fields.get(KEY, b"null")
    if raw in (b"null", b'""'):
        return None
    if not _NUMBER.fullmatch(digits := raw.strip(b'" ')):
        raise InvalidRequest(f"{KEY} must be a whole number from 1, not {shown_json(raw)}")
    return int(digits)


def with_version(event: NewEvent, version: int | None, default: int | None = None) -> NewEvent:
    """The event with `version` in its metadata, or else with `default` if the metadata has none. The other
    metadata stays as written. Raises `InvalidRequest` if the metadata contradicts `version`, or has an
    invalid one. Null counts as none."""
    if (wanted := version or default) is None:
        return event
    metadata = event.metadata.strip() or b"{}"
    try:
        members = rawjson.members(metadata)
    except InvalidRequest:
        raise InvalidRequest(
            "the schema version is stored in the metadata, which must therefore be a JSON object without"
            f" duplicate keys, not {shown_json(metadata)}"
        ) from None
    if members.get(KEY) == b"null":
        members = {key: raw for key, raw in members.items() if key != KEY}
        metadata = b"{%b}" % b",".join(
            json.dumps(key).encode() + b":" + raw for key, raw in members.items()
        )
    if KEY not in members:
        rest = b"," + metadata[1:] if members else b"}"
        return NewEvent.again(_as_stored(event, b'{"%b":%d%b' % (KEY.encode(), wanted, rest)))
    if members[KEY] != b"%d" % wanted and (version is not None or not _NUMBER.fullmatch(members[KEY])):
        raise InvalidRequest(
            f"the schema version is {wanted}, but the metadata has {KEY} {shown_json(members[KEY])}:"
            " remove one of them"
        )
    return event


def _as_stored(event: NewEvent, metadata: bytes) -> Event:
    return Event("", 0, 0, 0, 0, event.id, event.type, event.data, metadata, event.encoding)
