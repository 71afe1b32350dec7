"""Error responses. Each status has one schema that lists its error codes, and each route lists the codes
that it can return."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

from allsource.node.http.bodies import JSON, MSGPACK
from allsource.node.http.errors import status_of_kind
from allsource.node.http.openapi.operation import ALWAYS, Errors
from allsource.node.http.schemas import Schema

_OWN = {
    400: {"malformed_request": "The request is not valid HTTP/1.1, or its headers are too long."},
    500: {"internal": "An internal error, which the node has logged. An append may have been committed."},
}
"""The error codes of the HTTP layer that have no exception class."""

_RETRY_AFTER = {
    "Retry-After": {
        "description": "Seconds to wait before retrying the request.",
        "schema": {"type": "integer", "minimum": 1},
        "required": True,
    }
}


def refusals(errors: Errors, packed: Schema) -> dict[str, Any]:
    """The error responses of a route: `errors` plus `ALWAYS`. `packed` is the schema of a msgpack body."""
    common = _by_status(ALWAYS)
    return {
        str(status): {"$ref": f"#/components/responses/{_name(status)}"}
        if codes == common.get(status)
        else _response(status, codes, packed)
        for status, codes in _by_status((*ALWAYS, *errors)).items()
    }


def common_error_responses(packed: Schema) -> dict[str, Any]:
    """The error responses that any route can return, by their names in `components`."""
    return {_name(status): _response(status, codes, packed) for status, codes in _by_status(ALWAYS).items()}


def error_schemas(errors: Iterable[Errors], error: Schema) -> dict[str, Schema]:
    """The schema for each status of these errors. `error` is the generic error schema."""
    found = {}
    for status, codes in _by_status((*ALWAYS, *(one for some in errors for one in some))).items():
        code = {**error["properties"]["error"], "enum": sorted(codes)}
        told = {"title": _name(status), "properties": {**error["properties"], "error": code}}
        found[_name(status)] = {**error, **told}
    return found


def _name(status: int) -> str:
    return f"Error{status}"


def _by_status(errors: Errors) -> dict[int, dict[str, str]]:
    """By status, the codes and what they mean."""
    found: dict[int, dict[str, str]] = defaultdict(dict)
    for error in errors:
        found[status_of_kind(error)][error.code] = _first_sentence(error)
    for status, codes in _OWN.items():
        found[status].update(codes)
    return found


def _first_sentence(error: type[Exception]) -> str:
    """The first paragraph of the class docstring."""
    return " ".join((error.__doc__ or "").split("\n\n")[0].split())


def _response(status: int, codes: Mapping[str, str], packed: Schema) -> dict[str, Any]:
    schema = {"$ref": f"#/components/schemas/{_name(status)}"}
    found = {
        "description": "\n".join(f"- `{code}`: {text}" for code, text in codes.items()),
        "content": {JSON: {"schema": schema}, MSGPACK: {"schema": packed}},
    }
    return {**found, "headers": _RETRY_AFTER} if status == 503 else found
