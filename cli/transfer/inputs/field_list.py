"""Lists an input's fields with sample values, so that the user can name them in options. Pure."""

import shlex
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice

from allsource.cli.event_text.event_fields import Fields, fields_of, shown_json
from allsource.cli.event_text.records import Record
from allsource.node.http import rawjson
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.printable import pluralize, printable

_ROWS_MAX = 1000
_FIELDS_MAX = 60
_DEPTH_MAX = 5
_SAMPLES = 3
_OPTIONS = (
    "Name the field of the stream with --stream, or one stream for all rows with --stream-name, and the"
    " field of the event type with --type. Name a field that identifies each row with --id, so that later"
    " inputs can overlap this one. --time keeps the times of a field."
)
_ARRAYS = " If an array has the events, name it with --events first."
_BESIDE = " --stream, --type and --time can also name a field beside the array."


def field_list(first: Fields, records: Iterable[Record], under: str | None) -> str:
    """The fields of the first `records`, or else those of the `first` object, and the options that name
    them. `under` is the value of `--events`."""
    rows: list[Fields] = []
    with suppress(InvalidRequest):  # the text may be cut off, and the import reports an invalid row
        rows.extend(map(fields_of, islice(records, _ROWS_MAX)))
    values: dict[str, dict[bytes, None]] = {}
    arrays: set[str] = set()
    for row in rows or [first]:
        for path, raw in _values_in(row, ""):
            if raw[:1] == b"[" and raw[1:].lstrip()[:1] in (b"{", b"]"):
                path = f"{under}.{path}" if under else path
                arrays.add(path)
            values.setdefault(path, {})[raw] = None
    table = [("field", "distinct", "samples")]
    for path in sorted(values, key=lambda each: each not in arrays)[:_FIELDS_MAX]:
        samples = ", ".join(map(shown_json, islice(values[path], _SAMPLES)))
        table.append((printable(shlex.quote(path[:200])), f"{len(values[path]):,}", samples))
    width = min(40, max(len(name) for name, _, _ in table))
    lines = [f"  {name:{width}}  {count:>8}  {samples}" for name, count, samples in table]
    if len(values) > _FIELDS_MAX:
        lines.append(f"  and {pluralize(len(values) - _FIELDS_MAX, 'other field')}")
    heading = f"The fields of the first {pluralize(len(rows) or 1, 'row')} are:"
    return "\n".join([heading, *lines, _OPTIONS + _ARRAYS * bool(arrays) + _BESIDE * bool(arrays or under)])


def _values_in(fields: Fields, prefix: str, depth: int = 1) -> Iterator[tuple[str, bytes]]:
    """Each value with its path, in which a dot leads into a nested object."""
    for key, raw in fields.items():
        members: Fields = {}
        if raw[:1] == b"{" and depth < _DEPTH_MAX:
            with suppress(InvalidRequest):  # such as a duplicate key, which is valid in an event's data
                members = rawjson.members(raw)
        if members:
            yield from _values_in(members, f"{prefix}{key}.", depth + 1)
        else:
            yield prefix + key, raw
