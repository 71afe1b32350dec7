"""Computes an event's id from the field that `--id` names. Pure.

Such a *field id* is a UUID of version 8. It is a hash of the stream, the type, and the field's name and
value, so several tables can number their rows separately. Its last bytes are a hash of the field's name
alone, so an id shows which field it came from. The computation must never change, or a repeated import adds
events.
"""

import json
import re
from functools import lru_cache
from hashlib import blake2b
from json.encoder import encode_basestring_ascii as quoted

from allsource.cli.event_text.event_fields import Fields, shown_json, text_of_value
from allsource.cli.transfer.inputs.foreign import spelled, value_at
from allsource.cli.transfer.inputs.times import ROUNDED
from allsource.storage.model.errors import InvalidRequest

_SUFFIX_BYTES = 4
_WHOLE_NUMBER = re.compile(r"([0-9]++)(?:\.0++)?")


def id_value(row: Fields, field: str) -> str:
    """The text of the row's `--id` field. Raises `InvalidRequest` if it cannot identify the row."""
    if not (raw := row.get(field) or value_at(row, spelled(field, row))):
        raise InvalidRequest(
            f"the field {field!r} of --id is missing. If it was renamed since an import, rename it back:"
            " ids depend on the name"
        )
    if raw[:1] not in b'"-0123456789' or not (value := text_of_value(raw).strip()):
        raise InvalidRequest(
            f"the field {field!r} of --id must be a number or a non-empty text, not {shown_json(raw)}"
        )
    if "E" in value and ROUNDED.fullmatch(value):  # such as a spreadsheet's 1.23E+15
        raise InvalidRequest(f"the id {value} is rounded: write it with all its digits")
    return value


def plain(value: str) -> str:
    """A whole number without the zeros that spreadsheets drop or add: `7` for `007` and `7.0`."""
    return (number[1].lstrip("0") or "0") if (number := _WHOLE_NUMBER.fullmatch(value)) else value


def field_id(stream: str, type_: str, field: str, value: str) -> bytes:
    """The id that `--id field` gives a row with this value."""
    text = f"[{quoted(stream)}, {quoted(type_)}, {quoted(field.lower())}, {quoted(value)}]".encode()
    start = bytearray(blake2b(text, digest_size=16 - _SUFFIX_BYTES).digest())
    start[6], start[8] = start[6] & 0x0F | 0x80, start[8] & 0x3F | 0x80  # the UUID's version and variant
    return bytes(start) + _suffix(field)


def is_from_field(event_id: bytes, field: str) -> bool:
    return event_id.endswith(_suffix(field))


@lru_cache
def _suffix(field: str) -> bytes:
    return blake2b(json.dumps(field.lower()).encode(), digest_size=_SUFFIX_BYTES).digest()
