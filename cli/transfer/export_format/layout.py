r"""Separates the white space of a JSON text from its content, so that the content fits on one line. Pure.

A *layout* is the text with `_` in place of each key, string, number and literal:

    text      {\n  "floor": 3\n}
    compact   {"floor":3}
    layout    {\n  _: _\n}

It has no content, not even a length or a digest, so nothing that a user removes from a line survives in it.
It does not depend on offsets either, so it still applies after `jq` has changed a line's white space.
"""

import re

from allsource.cli.event_text.event_fields import Fields, event_of, shown_json, string_in
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import NewEvent

LAYOUT_KEYS = ("data_layout", "metadata_layout")

_SCALAR = re.compile(rb'("(?:[^"\\]++|\\.)*+"|[^\s"\[\]{},:]++)')
"""A JSON string, number or literal."""
_WHITE_SPACE = b" \t\r\n"


def compact_and_layout(text: bytes) -> tuple[bytes, str]:
    """Split valid JSON into its compact form, in which digits and escapes are unchanged, and its layout."""
    layout, scalars = _split(text)
    return _filled(layout.translate(None, _WHITE_SPACE), scalars), layout.decode()


def laid_out_event(fields: Fields, id_: bytes, *, was_stored: bool) -> NewEvent:
    """Build an event from the raw JSON values of a line, with the white space that its layouts describe.
    Raises `InvalidRequest`."""
    if "data_layout" in fields:
        fields = {**fields, "data": _laid_out(fields, "data", "data_layout")}
    if "metadata_layout" in fields and fields.get("metadata", b"null") != b"null":
        fields = {**fields, "metadata": _laid_out(fields, "metadata", "metadata_layout")}
    return event_of(fields, id_, was_stored=was_stored)


def _laid_out(fields: Fields, key: str, layout_key: str) -> bytes:
    """The value in its layout. If a user has changed its structure or its encoding, it stays as written."""
    layout = string_in(fields, layout_key, "").encode(errors="replace")
    structure = layout.translate(None, _WHITE_SPACE)
    if structure.translate(None, b"[]{},:_"):  # any other character remains
        raise InvalidRequest(
            f"{layout_key} can hold only white space and the characters []{{}},:_ but is"
            f" {shown_json(fields[layout_key])}: remove it to store {key} as written"
        )
    if string_in(fields, "encoding" if key == "data" else "metadata_encoding", "json") != "json":
        return fields[key]
    written, scalars = _split(fields[key])
    return _filled(layout, scalars) if written.translate(None, _WHITE_SPACE) == structure else fields[key]


def _split(text: bytes) -> tuple[bytes, list[bytes]]:
    """The layout of a JSON text, and its scalars."""
    parts = _SCALAR.split(text)  # the scalars are at the odd indexes
    return b"_".join(parts[::2]), parts[1::2]


def _filled(layout: bytes, scalars: list[bytes]) -> bytes:
    """The layout with the next scalar in place of each `_`."""
    return layout.replace(b"_", b"%b") % tuple(scalars)
