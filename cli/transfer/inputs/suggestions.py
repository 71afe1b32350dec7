"""Suggests the options with which `import` reads another program's data. Pure.

A suggestion is tried on the first object, so that it works when it is pasted. Where the names of the fields
leave a choice, the message lists the candidates and does not choose.

A *path* names a field, with dots for nested objects. Throughout, `given` maps `stream`, `type`, `timestamp`
and `id` to the paths that are already chosen. An empty path means that an option supplies the value itself.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain, islice

from allsource.cli.event_text.event_fields import Fields, fields_of, string_in
from allsource.cli.event_text.records import Record, Splitter
from allsource.cli.transfer.inputs.foreign import (
    KEYS,
    is_number,
    scalars,
    text_of_value,
    time_at,
    time_in,
    value_at,
)
from allsource.cli.transfer.inputs.id_field import field_id
from allsource.cli.transfer.inputs.time_checks import CLOCK
from allsource.cli.transfer.inputs.wrapped import arrays_under, first_items
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import check_event_type
from allsource.storage.model.partition import check_stream_id
from allsource.storage.model.printable import printable

_USUAL_NAMES = {
    "stream": (
        "stream(id|name)?",
        "(aggregate|entity|originator|case)id|case(conceptname)?",
        "subject|key",
        "(?!event).+id",
    ),
    "type": (
        "event(type|name)",
        "type(name)?|event|activity(name|type)?|conceptname|action|kind",
        "topic|name|status|state|operation|.+type",
    ),
    "timestamp": (
        "timestamp|time|ts|at|event(time|timestamp|date)",
        "(created|occurred|recorded)(at|on)?",
        ".*(date|time|timestamp)|day",
    ),
}
"""Patterns for the fields that may have each value, the likeliest first."""
_MEANINGS = {"stream": "the stream", "type": "the event type"}
_TIME_OPTIONS = {"date": "--date", "timestamp": "--time"}
_EVENT_ARRAYS = re.compile(".*events|history|records")
_EMPTY_ARRAY_NAMES = re.compile(".*(events?|history|records|items|results)")
"""The names for which even an empty array is suggested."""
_DATES = ("%d.%m.%Y", "%Y/%m/%d", "%d/%m/%Y", "%m/%d/%Y", "%d-%m-%Y", "%m-%d-%Y", "%d.%m.%y", "%Y-%m-%d")
_CLOCKS = ("", " %H:%M", " %H:%M:%S", " %H:%M:%S.%f", " %I:%M %p", " %I:%M:%S %p")
_LISTED_MAX = 20
_CONSIDERED_MAX = 1000
_COMPARED_ROWS = 20_000
_EVENT_ID = re.compile("id|(event|message)(id|no|number)|uuid|guid")
_OTHER_ID = re.compile(r"(?i:(^|[^a-z])(id|no|nr|num|number|reference))$|[a-z](Id|ID|No|Number)$")
"""Names of ids that need not identify an event, such as a product's number."""
_ID_IS_UNIQUE = (
    ". With --id, later files can overlap this one. Its values are unique in the first rows, but leave it"
    " out if another event can have the same value, as when each file counts from 1"
)
_NO_ID = ". If a field identifies each event, name it with --id, so that later files can overlap this one"
_MAY_BE_ID = (
    ". The first rows would allow {}, but pass that only if no other event can ever have the same value"
)

Rows = Callable[[], Iterable[Record]]


def suggest_options(
    fields: Fields, given: Mapping[str, str], document: bytes, under: str | None, rows: Rows = tuple
) -> str:
    """Say which options would read this object. `given` are the user's paths. `document` is the object's
    text, and `under` the value of `--events`. `rows` yields the input's first objects."""
    flat = _flat(fields, given)
    is_event = all(given.get(key) == "" or _candidates(flat, key, given) for key in _MEANINGS)
    plausible = {
        path: item
        for path, item in _arrays(document, under).items()
        if item or (not is_event and _EMPTY_ARRAY_NAMES.fullmatch(_letters_of(path)))
    }
    is_named = any(_EVENT_ARRAYS.fullmatch(_letters_of(path)) for path in plausible)
    # Unfamiliar fields are no reason to doubt the array that the user has chosen.
    if is_named or (plausible and not is_event and under is None):
        return _for_arrays(plausible, given, document, under)
    return _for_object(flat, given, "To read another program's data", [], rows)


def suggest_array(beginning: bytes, given: Mapping[str, str], under: str | None) -> str:
    """Say how to read the events in an oversized object; empty if its `beginning` has no array of
    objects."""
    arrays = _arrays(beginning, under)
    if not any(arrays.values()):
        return ""
    advice = _for_arrays(arrays, given, beginning, under)
    return f"The object may have more arrays, because only its beginning was searched. {advice}"


def _flat(fields: Fields, given: Mapping[str, str]) -> Fields:
    """The object's strings and numbers, and the values that `given` names, by path."""
    named = {path: raw for path in given.values() if (raw := value_at(fields, path))}
    return dict(islice(scalars(fields).items(), _CONSIDERED_MAX)) | named


def _arrays(document: bytes, under: str | None) -> dict[str, Fields]:
    """The arrays that `--events` can name, with their first items. An empty array has an empty item."""
    prefix = f"{under}." if under else ""
    return {prefix + path: item for path, item in first_items(document).items() if _fits_command_line(path)}


def _for_arrays(
    arrays: Mapping[str, Fields], given: Mapping[str, str], document: bytes, under: str | None
) -> str:
    """The advice for events inside an array: `--events`, and the options for its items if there is only one
    array."""
    if len(arrays) > 1:
        options = _alternatives("--events", sorted(arrays, key=lambda path: path.count(".")))
        rest = f", or name one of {len(arrays) - _LISTED_MAX} more" if len(arrays) > _LISTED_MAX else ""
        return f"To read the events in one of its arrays, pass {options}{rest}"
    ((path, item),) = arrays.items()
    purpose, option = f"To read the events in the array {path!r}", _alternatives("--events", [path])
    # Items in allsource's own format and CloudEvents (`specversion`) need no other option.
    is_known_format = {"stream", "type", "data"} <= item.keys() <= KEYS.keys() or "specversion" in item
    if not item or (is_known_format and given.keys() <= {"id"}):
        return f"{purpose}, pass {option}"

    def rows() -> Iterator[Record]:
        """The array's items. `document` is already inside `under`, so the path drops that prefix."""
        key, splitter = path.removeprefix(f"{under}." if under else ""), Splitter(len(document))
        return chain.from_iterable(
            map(splitter.feed, arrays_under(key, blocks=iter([document]), warn=lambda _: None))
        )

    return _for_object(_flat(item, given), given, purpose, [option], rows)


def _for_object(
    fields: Fields, given: Mapping[str, str], purpose: str, options: Sequence[str], rows: Rows
) -> str:
    """The advice for one event's fields. It begins with `purpose`, and adds the stream, type, id and time
    to `options`."""
    certain, choices, taken = list(options), [], dict(given)
    for key, meaning in _MEANINGS.items():
        if given.get(key) == "":  # an option gives the value itself
            continue
        paths = _candidates(fields, key, taken)
        if len(paths) == 1:
            taken[key] = paths[0]
            certain.append(_alternatives(f"--{key}", paths))
        elif paths:
            choices.append(f"choose {meaning} with {_alternatives(f'--{key}', paths)}")
        else:
            one_stream = ", or one stream for all events (--stream-name)" if key == "stream" else ""
            choices.append(f"name the field that has {meaning} (--{key}){one_stream}")
    unique = [] if "id" in given else _unique_fields(fields, taken, rows)
    about_ids = "" if "id" in given else _NO_ID
    ids = [path for path in unique if _EVENT_ID.fullmatch(_letters_of(path))]
    if len(ids) == 1:
        certain, about_ids = [*certain, _alternatives("--id", ids)], _ID_IS_UNIQUE
    elif unique:
        about_ids += _MAY_BE_ID.format(_alternatives("--id", ids or unique))
    steps = [f"pass {' '.join(certain)}", *choices] if certain else choices
    times = " or ".join(_time_options(fields, taken))
    keeps_times = f" (and {times} to keep the times)" if times else ""
    names = [shlex.quote(path[:200]) for path in fields]
    rest = " and others" if len(names) > _LISTED_MAX else ""
    return printable(
        f"{purpose}, {' and '.join(steps)}{keeps_times}. The fields are"
        f" {', '.join(names[:_LISTED_MAX]) or 'missing'}{rest}{about_ids}"
    )


def _unique_fields(fields: Fields, given: Mapping[str, str], rows: Rows) -> list[str]:
    """The fields that are named like an id, and whose values are distinct in the first rows."""
    free = _free_paths(fields, given)
    values = {
        path: set[bytes]()
        for path in free
        if _EVENT_ID.fullmatch(_letters_of(path)) or _OTHER_ID.search(path)
    }
    count = 0
    with suppress(InvalidRequest):  # the text may be cut off, and the import reports an invalid row
        for row in map(fields_of, islice(rows(), _COMPARED_ROWS if values else 0)):
            count += 1
            for path, seen in values.items():
                with suppress(InvalidRequest):
                    # The id that `--id` would give, if all rows had the same stream and type.
                    seen.add(field_id(stream="", type_="", row=row, field=path))
    # Each row must have a value of its own, and a single row proves nothing.
    return [path for path, seen in values.items() if len(seen) == count > 1]


def _alternatives(option: str, values: Sequence[str]) -> str:
    return " or ".join(f"{option} {shlex.quote(value)}" for value in values[:_LISTED_MAX])


def _letters_of(path: str) -> str:
    return re.sub("[^a-z]", "", path.lower())


def _fits_command_line(path: str) -> bool:
    return 0 < len(path) <= 200 and printable(path) == path


def _candidates(fields: Fields, key: str, given: Mapping[str, str]) -> list[str]:
    """The equally likely fields for the stream or the type."""
    raw = value_at(fields, given[key]) if key in given else b""
    if raw and (_is_valid_as(key, raw) or (key == "type" and is_number(raw))):
        return [given[key]]
    free = [path for path in _free_paths(fields, given) if _is_valid_as(key, value_at(fields, path))]
    return _likeliest(key, free)


def _free_paths(fields: Fields, given: Mapping[str, str]) -> list[str]:
    return [path for path in fields if _fits_command_line(path) and path not in given.values()]


def _likeliest(key: str, paths: Sequence[str]) -> list[str]:
    """The outermost paths that match the best pattern of `_USUAL_NAMES[key]`. The first match sets the
    depth, because `paths` begins with the top-level fields."""
    for pattern in _USUAL_NAMES[key]:
        if matches := [path for path in paths if re.fullmatch(pattern, _letters_of(path))]:
            return [path for path in matches if path.count(".") <= matches[0].count(".")]
    return []


def _is_valid_as(key: str, raw: bytes) -> bool:
    with suppress(InvalidRequest):
        if key == "type":
            check_event_type(string_in({key: raw}, key).strip())
        elif not raw.isdigit():  # a number is accepted as a stream's name
            check_stream_id(string_in({key: raw}, key).strip())
        return True
    return False


def _time_options(fields: Fields, given: Mapping[str, str]) -> list[str]:
    """The alternative options that read the object's time. Each includes `--sort`, because later objects
    may be out of order."""
    if value_at(fields, given.get("timestamp", "")):
        return []
    paths = _free_paths(fields, {key: path for key, path in given.items() if key in _MEANINGS})
    clocks = [path for path in paths if CLOCK.fullmatch(text_of_value(value_at(fields, path)))]
    dated = [path for path in paths if path not in clocks and _formats(fields, {"timestamp": path})]
    options = []
    for path in _likeliest("timestamp", dated)[:3]:
        pairs = [{"date": path, "timestamp": clock} for clock in _clocks_of(path, clocks)]
        readable_pairs = [pair for pair in pairs if _formats(fields, pair)]
        for reading in readable_pairs or [{"timestamp": path}]:
            named = [_alternatives(_TIME_OPTIONS[key], [field]) for key, field in reading.items()]
            for time_format in _formats(fields, reading):
                written = [_alternatives("--time-format", [time_format])] if time_format else []
                options.append(" ".join([*named, *written, "--sort"]))
    return options


def _clocks_of(date: str, clocks: Sequence[str]) -> list[str]:
    """The fields that may have the time of day for this date: `Start Time` for `Start Date`."""
    partner = re.sub("date|day", "time", _letters_of(date))
    named = [path for path in clocks if _letters_of(path) == partner]
    return named or _likeliest("timestamp", clocks)[:3]


def _formats(fields: Fields, paths: Mapping[str, str]) -> list[str]:
    """The values of `--time-format` that read the time in these fields; `[""]` if none is needed."""
    if _is_time(fields, paths, None):
        return [""]
    # Try the formats only if the first field begins like a date.
    if not re.match(r"\d{1,4}[-./]\d", text_of_value(value_at(fields, next(iter(paths.values()))))):
        return []
    formats = (date + clock for date in _DATES for clock in _CLOCKS)
    return [time_format for time_format in formats if _is_time(fields, paths, time_format)]


def _is_time(fields: Fields, paths: Mapping[str, str], time_format: str | None) -> bool:
    with suppress(InvalidRequest):
        named = {key: value_at(fields, path) for key, path in paths.items()}
        return time_in({"timestamp": time_at(named, time_format)}, "timestamp") > 0
    return False
