"""Builds the OpenAPI document from the operations of one node, and with its limits.

Each error status has one schema that lists its error codes, and each route lists the codes that it can
return.

Code generators choose types that are too small unless the document says otherwise, so every number has a
64-bit format, and event data has a Go type that keeps its text (`_with_formats`, `_RAW_IN_GO`).
`tests/node/http/test_openapi_generators.py` lists the constructs that break them.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any

import msgspec

from allsource.cluster.membership.status import Status
from allsource.config.admin_key import SIGNATURE_HEADER
from allsource.config.schema import Limits
from allsource.config.version import VERSION
from allsource.node.http import json_bodies
from allsource.node.http.batches import AppendError
from allsource.node.http.bodies import JSON, MSGPACK, body_bytes_max
from allsource.node.http.callers import Unauthorized
from allsource.node.http.clock import CLOCK_HEADER
from allsource.node.http.cloudevents.attributes import BATCH, STRUCTURED
from allsource.node.http.cloudevents.attributes import SCHEMA as CLOUD_EVENT
from allsource.node.http.errors import status_of_kind
from allsource.node.http.groups.shapes import Skip
from allsource.node.http.guards import CrossSite, HostRefused, NotSigned, WrongCluster
from allsource.node.http.idempotency import KEY_HEADER, STANDARD_KEY_HEADER
from allsource.node.http.negotiation import NotAcceptable
from allsource.node.http.operations import WITH_BODY, Errors, Operation, Parameter, Returns
from allsource.node.http.schemas import COUNT, EXPECTED, OWN_NAME, Schema, does_something, either, in_base64
from allsource.node.http.shapes import Error
from allsource.node.load.report import LoadRates, NodeLoad
from allsource.storage.model.appends.append import MARKS_MAX
from allsource.storage.model.errors import (
    AccessDenied,
    AllsourceError,
    InvalidRequest,
    Overloaded,
    TooLarge,
)

PATH = "/v1/openapi.json"
ON_REQUEST = "x-content-on-request"
"""The key of a response for its media types besides JSON, in the form of `content`."""

_REF = "#/components/schemas/{name}"
_SIGNED, _TOKEN = "nodesKey", "token"
_PACKED: Schema = {"$ref": _REF.format(name="InMsgpack")}
_CLOCK = Parameter(
    CLOCK_HEADER,
    "header",
    "The highest value of this header in the responses so far, or the `timestamp` of an event. An append"
    " gets a later timestamp.",
    {"type": "string", "if": {"pattern": "^[0-9]{1,18}$"}, "else": {"format": "date-time"}},
)
_KEYS = (
    Parameter(KEY_HEADER, "header", f"A synonym of `{STANDARD_KEY_HEADER}`.", {"type": "string"}),
    Parameter(
        STANDARD_KEY_HEADER,
        "header",
        "A unique value, such as a UUID. It makes a second copy of this request harmless.",
        {"type": "string"},
    ),
)
_CLOCK_RETURNED = {
    CLOCK_HEADER: {
        "description": "The highest timestamp in the request and the response, in microseconds since 1970.",
        "schema": {"type": "integer", "format": "int64"},
    }
}
_LINK = {
    "Link": {
        "description": 'With CloudEvents: the URL of the next page (`rel="next"`), if there is one.',
        "schema": {"type": "string"},
    }
}

_ALWAYS: Errors = (
    InvalidRequest,
    HostRefused,
    CrossSite,
    Unauthorized,
    AccessDenied,
    WrongCluster,
    NotAcceptable,
    Overloaded,
)
"""The errors that any request can get, besides `internal`."""
_CODES_WITHOUT_CLASS = {
    400: {"malformed_request": "The request is not valid HTTP/1.1, or its headers are too long."},
    500: {"internal": "An internal error, which the node has logged. An append may have been committed."},
}
"""The error codes of the HTTP layer that have no exception class."""
_RETRY_AFTER = {
    "Retry-After": {
        "description": "Seconds to wait before retrying the request.",
        "schema": {"type": "integer", "format": "int64", "minimum": 1},
        "required": True,
    }
}
_CONFLICT: Mapping[str, Schema] = {
    "stream": {"type": "string"},
    "tag": {"type": "string"},
    "expected": {**EXPECTED, "description": "The version or tag number in the request."},
    "actual": {**COUNT, "description": "The stream's version or the tag's newest number; 0 for none."},
}
"""The details of `wrong_expected_version` and `wrong_expected_tag`, on which every writer acts."""

_FORMATS = {"integer": "int64", "number": "double"}
_RAW_IN_GO = {"x-go-type": "json.RawMessage", "x-go-type-skip-optional-pointer": True}
"""For oapi-codegen. Its default, `any`, would decode every number in an event as a float64."""


def document(
    operations: Sequence[Operation], limits: Limits, partitions: int, *, requires_auth: bool = False
) -> dict[str, Any]:
    """The document. `requires_auth` says that the cluster requires authentication."""
    schemas = _Schemas(operations)
    paths: dict[str, dict[str, Any]] = defaultdict(dict)
    for operation in operations:
        method, _, path = operation.route.partition(" ")
        access = _access(operation, requires_auth=requires_auth)
        paths[path][method.lower()] = _operation(operation, schemas, partitions) | access
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "allsource",
            "version": VERSION,
            "summary": "A partitioned, replicated event store.",
            "description": _about(limits, partitions),
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": ".."}],  # relative to `PATH`, so that it includes a proxy's prefix
        "paths": _with_formats(paths),
        "components": {
            "schemas": _with_formats(
                _in_force(schemas.components, limits, partitions)
                | _error_schemas(operations, schemas.components[Error.__name__])
            ),
            "responses": {
                _error_name(status): _error_response(status, codes)
                for status, codes in _by_status(_ALWAYS).items()
            },
            "securitySchemes": {
                _SIGNED: {
                    "type": "apiKey",
                    "in": "header",
                    "name": SIGNATURE_HEADER,
                    "description": "HMAC-SHA256 of method, target, time and body, keyed by the "
                    "cluster secret.",
                },
                _TOKEN: {
                    "type": "http",
                    "scheme": "bearer",
                    "description": "A user's access token, or the client secret.",
                },
            },
        },
    }


def _about(limits: Limits, partitions: int) -> str:
    return (
        "Any node serves any request. All errors have the same shape; programs should test `error` and "
        f"`definite`. Unknown parameters and body keys are rejected. A response's `{ON_REQUEST}` lists the "
        "media types that `Accept` can ask for in place of JSON.\n\nLimits of this node: "
        f"{partitions} partitions; an append has at most {limits.append_events_max} events and "
        f"{limits.append_bytes_max} bytes, an event {limits.event_bytes_max} bytes of data and metadata, "
        f"a body {body_bytes_max(limits)} bytes; a page has at most {limits.read_events_max} events and "
        f"about {limits.read_bytes_max} bytes; without a `timeout` a request may take "
        f"{limits.request_timeout_ms} ms."
    )


class _Schemas:
    """The schemas of the types that the operations name."""

    def __init__(self, operations: Iterable[Operation]) -> None:
        types = dict.fromkeys((Error, *(shape for operation in operations for shape in _types(operation))))
        schemas, self.components = msgspec.json.schema_components(tuple(types), ref_template=_REF)
        self._of = dict(zip(types, schemas, strict=True))

    def of(self, shape: Any) -> Schema:
        """The schema of a type: a reference, if it has a name."""
        schema: Schema = self._of[shape]
        return schema


def _types(operation: Operation) -> Iterator[Any]:
    if operation.body is not None:
        yield operation.body
    yield from (
        answer.shape for answer in operation.responses.values() if not isinstance(answer.shape, str)
    )


def _in_force(schemas: dict[str, Any], limits: Limits, partitions: int) -> dict[str, Any]:
    """Add this node's limits to the schemas, and the constraints that types cannot express."""
    complete: list[type] = [*Status.__subclasses__(), LoadRates, NodeLoad]
    for name in schemas.keys() & {part.__name__ for part in complete}:
        schema = schemas[name]  # its defaults are for reading; this node sends every field
        schema["required"] = sorted(schema["properties"])
        for field in schema["properties"].values():
            field.pop("default", None)
    schemas[CLOUD_EVENT["title"]] = CLOUD_EVENT
    schemas["InMsgpack"] = {"description": "The same map as in JSON. Data and metadata of events are bin."}
    for shape in (json_bodies.AppendToStream, json_bodies.StreamAppend):
        if shape.__name__ in schemas:
            schemas[shape.__name__]["properties"]["events"]["maxItems"] = limits.append_events_max
            schemas[shape.__name__] |= does_something(may_check=shape is json_bodies.StreamAppend)
    for kind in (json_bodies.NewEvent, json_bodies.NewTimerEvent):
        if event := schemas.get(kind.__name__):
            event["allOf"] = [in_base64("data", "encoding"), in_base64("metadata", "metadata_encoding")]
    if timer := schemas.get(json_bodies.NewTimer.__name__):
        timer |= either("due", "delay_ms")
    if append := schemas.get(json_bodies.Append.__name__):
        append["properties"]["marks"]["maxItems"] = MARKS_MAX
        append["properties"]["partition"]["maximum"] = partitions - 1
        append["if"] = {"properties": {"streams": {"maxItems": 0}}}  # not `anyOf`: see `either`
        append["then"] = {
            "required": ["marks", "partition"],
            "properties": {"marks": {"minItems": 1}, "partition": {"type": "integer"}},
        }
    if skip := schemas.get(Skip.__name__):
        skip["properties"]["partition"]["maximum"] = partitions - 1
    if error := schemas.get(AppendError.__name__):
        error |= {"properties": {**error["properties"], **_CONFLICT}, "additionalProperties": True}
    for schema in schemas.values():  # Java's generator writes the default of a union as invalid code
        schema.get("properties", {}).get("expected_version", {}).pop("default", None)
    return _with_raw_contents(schemas)


def _with_raw_contents(schemas: dict[str, Any]) -> dict[str, Any]:
    """Give the data and metadata of events their Go type."""
    for name, schema in schemas.items():
        if contents := schema.get("properties", {}).keys() & {"data", "metadata"}:
            raw = {key: schema["properties"][key] | _RAW_IN_GO for key in contents}
            schemas[name] = schema | {"properties": schema["properties"] | raw}
    return schemas


def _with_formats(part: Any) -> Any:
    """A copy of a part of the document in which every number has a format. Examples stay as they are."""
    if isinstance(part, list):
        return [_with_formats(item) for item in part]
    if not isinstance(part, dict):
        return part
    copy = {
        key: value if key.startswith("example") else _with_formats(value) for key, value in part.items()
    }
    for kind, size in _FORMATS.items():
        if part.get("type") in (kind, [kind, "null"]):
            copy.setdefault("format", size)
    return copy


def _operation(operation: Operation, schemas: _Schemas, partitions: int) -> dict[str, Any]:
    entry: dict[str, Any] = {"operationId": operation.name, "summary": operation.summary}
    if operation.description:
        entry["description"] = operation.description
    if parameters := (
        *operation.parameters,
        *[_CLOCK] * operation.has_clock,
        *_KEYS * operation.takes_key,
    ):
        entry["parameters"] = [_parameter(declared, partitions) for declared in parameters]
    if operation.body is not None:
        content = _content(schemas.of(operation.body), operation.example)
        if operation.takes_cloud_events:
            content |= _cloud_events(names_stream="{stream}" not in operation.route)
        entry["requestBody"] = {"required": operation.requires_body, "content": content}
    answers = _error_responses(operation)
    answers |= {str(status): _answer(declared, schemas) for status, declared in operation.responses.items()}
    for status, declared in operation.responses.items():
        etag = (
            {"ETag": {"description": declared.etag, "schema": {"type": "string"}}} if declared.etag else {}
        )
        if headers := etag | (_CLOCK_RETURNED if operation.has_clock else {}):
            answers[str(status)]["headers"] = answers[str(status)].get("headers", {}) | headers
    entry["responses"] = dict(sorted(answers.items()))
    return entry


def _access(operation: Operation, *, requires_auth: bool) -> dict[str, Any]:
    """The security requirement of a route."""
    entry: dict[str, Any] = {}
    if operation.is_signed or requires_auth:
        schemes = [_SIGNED] * operation.is_signed + [_TOKEN] * (requires_auth and not operation.is_public)
        entry["security"] = [{scheme: []} for scheme in schemes]
    if role := operation.role:
        about = f"{operation.description}\n\n" if operation.description else ""
        entry["description"] = f"{about}If the cluster has a users file, this requires the role `{role}`."
        if operation.serves_namespaces:
            entry["description"] += (
                " Without it, the user of a namespace gets the part about that namespace."
            )
    return entry


def _parameter(parameter: Parameter, partitions: int) -> dict[str, Any]:
    entry: dict[str, Any] = {"name": parameter.name, "in": parameter.place, "description": parameter.about}
    if parameter.place == "path" or parameter.is_required:
        entry["required"] = True
    entry["schema"] = parameter.schema
    if parameter.name == "partition":
        entry["schema"] = {**parameter.schema, "maximum": partitions - 1}
    if parameter.example is not None:
        entry["example"] = parameter.example
    return entry


def _answer(answer: Returns, schemas: _Schemas) -> dict[str, Any]:
    if isinstance(answer.shape, str):
        return {"description": answer.about, "content": {answer.shape: {"schema": {"type": "string"}}}}
    content = _content(schemas.of(answer.shape), answer.example)
    if not answer.is_page:
        return _response(answer.about, content)
    return _response(answer.about, content | {BATCH: _cloud_events()[BATCH]}) | {"headers": _LINK}


def _response(about: str, content: Mapping[str, Any]) -> dict[str, Any]:
    """A response in JSON. Generated clients put every type of `content` into `Accept` and then parse JSON,
    but a node prefers any other type that is named. So those have a key of their own."""
    others = {kind: form for kind, form in content.items() if kind != JSON}
    return {"description": about, "content": {JSON: content[JSON]}, ON_REQUEST: others}


def _cloud_events(*, names_stream: bool = False) -> dict[str, Any]:
    """One CloudEvent, or several. `names_stream`: each has a subject, which is a stream."""
    schema: Schema = {"$ref": _REF.format(name=CLOUD_EVENT["title"])}
    if names_stream:
        schema |= {"required": ["subject"], "properties": {"subject": OWN_NAME}}
    return {
        STRUCTURED: {"schema": schema},
        BATCH: {"schema": {"type": "array", "items": schema, "minItems": 1}},
    }


def _content(schema: Schema, example: Any) -> dict[str, Any]:
    """A body in JSON and in msgpack."""
    in_json = {"schema": schema} if example is None else {"schema": schema, "example": example}
    return {
        JSON: in_json,
        MSGPACK: {"schema": _PACKED},
    }


# -- errors


def _errors(operation: Operation) -> Errors:
    """All errors that a route can return."""
    of_body = WITH_BODY if operation.body is not None else ()
    of_lists = [TooLarge] * operation.takes_query_body
    return (*_ALWAYS, *operation.errors, *of_body, *of_lists, *[NotSigned] * operation.is_signed)


def _error_responses(operation: Operation) -> dict[str, Any]:
    common = _by_status(_ALWAYS)
    return {
        str(status): {"$ref": f"#/components/responses/{_error_name(status)}"}
        if codes == common.get(status)
        else _error_response(status, codes)
        for status, codes in _by_status(_errors(operation)).items()
    }


def _error_schemas(operations: Iterable[Operation], error: Schema) -> dict[str, Schema]:
    """The schema for each error status of these operations. `error` is the generic error schema."""
    schemas = {}
    for status, codes in _by_status(chain.from_iterable(map(_errors, operations))).items():
        code = {**error["properties"]["error"], "enum": sorted(codes)}
        name = _error_name(status)
        properties = {**error["properties"], "error": code, **(_CONFLICT if status in (409, 412) else {})}
        schemas[name] = {**error, "title": name, "properties": properties, "additionalProperties": True}
    return schemas


def _error_name(status: int) -> str:
    return f"Error{status}"


def _by_status(errors: Iterable[type[AllsourceError]]) -> dict[int, dict[str, str]]:
    """By status, the codes and what they mean."""
    codes_by_status: dict[int, dict[str, str]] = defaultdict(dict)
    for error in errors:
        codes_by_status[status_of_kind(error)][error.code] = _first_sentence(error)
    for status, codes in _CODES_WITHOUT_CLASS.items():
        codes_by_status[status].update(codes)
    return codes_by_status


def _first_sentence(error: type[Exception]) -> str:
    """The first paragraph of the class docstring."""
    return " ".join((error.__doc__ or "").split("\n\n")[0].split())


def _error_response(status: int, codes: Mapping[str, str]) -> dict[str, Any]:
    schema = {"$ref": f"#/components/schemas/{_error_name(status)}"}
    about = "\n".join(f"- `{code}`: {text}" for code, text in codes.items())
    response = _response(about, _content(schema, None))
    return {**response, "headers": _RETRY_AFTER} if status == 503 else response
