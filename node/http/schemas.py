"""JSON Schemas of the values that callers send, for the OpenAPI document.

They only describe. Validation happens in `storage.model`, `appends` and `queries`, because JSON Schema
cannot express every rule: it counts characters, for example, and names are limited in bytes. Tests send
both values that these schemas allow and values that they forbid.
"""

from typing import Any

from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.events import EVENT_TYPE_BYTES_MAX
from allsource.storage.model.labels import LABELS_MAX
from allsource.storage.model.partition import STREAM_ID_BYTES_MAX
from allsource.storage.model.stream_names.groups import NAME_BYTES_MAX

Schema = dict[str, Any]

_CONTROL = r"\u0000-\u001f\u007f-\u009f"
_SPACE = r"\u0020\u00a0\u1680\u2000-\u200a\u2028\u2029\u202f\u205f\u3000"


def _name(not_first: str = "", never: str = "") -> Schema:
    """A name that does not begin with a character in `not_first`, and has none in `never`."""
    inner, last = f"[^{_CONTROL}{never}]", f"[^{_CONTROL}{_SPACE}{never}]"
    return {
        "type": "string",
        "format": "name",
        "minLength": 1,
        "maxLength": STREAM_ID_BYTES_MAX,
        "pattern": f"^[^{_CONTROL}{_SPACE}{not_first}{never}]({inner}*{last})?$",
    }


BEGINNING = f"^[^{_CONTROL}]*$"
"""The pattern of a name prefix or a bound."""
PREFIX: Schema = {"type": "string", "maxLength": STREAM_ID_BYTES_MAX, "pattern": BEGINNING}
SELECTING_PREFIX: Schema = {**PREFIX, "minLength": 1}
NAME = _name()
"""A stream that is read, or a mark: at most 128 bytes of UTF-8."""
OWN_NAME = _name(not_first="$")
"""A stream that callers append to."""
LABELS: Schema = {"type": "array", "items": NAME, "maxItems": LABELS_MAX}
GROUP: Schema = {**_name(never="/{"), "maxLength": NAME_BYTES_MAX}
TAG: Schema = {
    "type": "string",
    "format": "tag",
    "minLength": 1,
    "maxLength": STREAM_ID_BYTES_MAX - 2,
    "pattern": f"^[^{_CONTROL}}}]+$",
}
EVENT_TYPE: Schema = {
    "type": "string",
    "format": "event-type",
    "minLength": 1,
    "maxLength": EVENT_TYPE_BYTES_MAX,
    "pattern": f"^[^{_CONTROL}]+$",
}
CHECKPOINT: Schema = {"type": "string", "pattern": "^[A-Za-z0-9_-][A-Za-z0-9._-]{0,63}$"}
COUNT: Schema = {"type": "integer", "minimum": 0, "maximum": NUMBER_MAX}
NUMBER: Schema = {"type": "integer", "minimum": 1, "maximum": NUMBER_MAX}
OPTIONAL_COUNT: Schema = {**COUNT, "type": ["integer", "null"]}
EVENT_ID: Schema = {"type": ["string", "null"], "format": "uuid"}
ENCODING: Schema = {"enum": ["json", "base64", None], "default": "json"}
_EXPECTATION: Schema = {"type": "string", "enum": ["any", "no_stream", "exists"]}
EXPECTED: Schema = {"anyOf": [_EXPECTATION, COUNT]}
EXPECTED_IN_URL: Schema = {"if": _EXPECTATION, "else": COUNT}
"""A generated Java client cannot write a union into a URL. Without a type, it takes any value."""
ONLY_TRUE: Schema = {"not": {"const": False}}
"""For a boolean that is absent unless it is true. `const` would become an enum, which gson cannot read."""
FLAG: Schema = {"type": "boolean", "default": False}
MOMENT: Schema = {"type": "string", "format": "date-time"}
START: Schema = {"type": "string", "if": {"enum": ["start", "end"]}, "else": MOMENT, "default": "start"}
MEMBER: Schema = {"type": "string", "pattern": "^([A-Za-z0-9_.-]{1,64})-http-([0-9a-f]{12})[0-9a-f]{12}$"}
TOKEN: Schema = {"type": "string", "pattern": "^([0-9]{1,6}:[0-9]{1,19})?$"}
PLACE: Schema = {"type": "string", "pattern": "^([0-9]{1,6}):([0-9]{1,19})$"}
TIMEOUT: Schema = {
    "type": "string",
    "pattern": "^(([1-9][0-9]{0,3}|[1-5][0-9]{4}|60000)(ms)?|([1-9]|[1-5][0-9]|60)s)$",
}
BASE64: Schema = {
    "type": "string",
    "contentEncoding": "base64",
    "pattern": "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$",
}


def choice(*values: str) -> Schema:
    """One of these strings, by default the first."""
    return {"type": "string", "enum": list(values), "default": values[0]}


def in_base64(key: str, encoding: str) -> Schema:
    """The rule that `key` is base64 where `encoding` says so."""
    return {
        "if": {"properties": {encoding: {"const": "base64"}}, "required": [encoding]},
        "then": {"properties": {key: BASE64}},
    }


def either(key: str, other: str) -> Schema:
    """The rule that an object has exactly one of two keys. Code generators would turn `oneOf` into a union
    of two types, but leave `if` and `not` to validators."""
    return {
        "if": {"required": [key]},
        "then": {"not": {"required": [other]}},
        "else": {"required": [other]},
    }


def does_something(*, may_check: bool) -> Schema:
    """The rules for a stream of an append that has no events: it has no labels, and it changes timers or,
    with `may_check`, has an expected version."""
    idle: Schema = {"timers": {"maxItems": 0}, "cancel_timers": {"maxItems": 0}}
    if may_check:
        idle["expected_version"] = {"const": "any"}
    return {
        "if": {"properties": {"events": {"maxItems": 0}}},
        "then": {"properties": {"labels": {"maxItems": 0}}, "not": {"properties": idle}},
    }
