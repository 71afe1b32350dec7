"""Builds the OpenAPI document from the table, for one node's routes and limits."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import msgspec

from allsource.config.admin_key import SIGNATURE_HEADER
from allsource.config.schema import Limits
from allsource.config.version import VERSION
from allsource.node.http import json_bodies
from allsource.node.http.bodies import JSON, MSGPACK, body_bytes_max
from allsource.node.http.callers import PROBES, ROLE_OF
from allsource.node.http.cloudevents.attributes import BATCH, STRUCTURED
from allsource.node.http.cloudevents.attributes import SCHEMA as CLOUD_EVENT
from allsource.node.http.groups.shapes import Skip
from allsource.node.http.openapi.administration import CHECKPOINTS, MEMBERS, SCAVENGE
from allsource.node.http.openapi.backups import BACKUPS
from allsource.node.http.openapi.deletions import DELETIONS
from allsource.node.http.openapi.errors import common_error_responses, error_schemas, refusals
from allsource.node.http.openapi.groups import GROUPS
from allsource.node.http.openapi.operation import Answer, Operation, Parameter
from allsource.node.http.openapi.operations import NODE, STREAMS
from allsource.node.http.openapi.parameters import OWN_STREAM
from allsource.node.http.openapi.retention import RETENTION
from allsource.node.http.schemas import OWN_NAME, Schema, in_base64
from allsource.node.http.shapes import Error
from allsource.storage.model.append import MARKS_MAX

PATH = "/v1/openapi.json"

OPERATIONS: Mapping[str, Operation] = {
    **STREAMS,
    **DELETIONS,
    **RETENTION,
    **GROUPS,
    **MEMBERS,
    **CHECKPOINTS,
    **SCAVENGE,
    **BACKUPS,
    **NODE,
}
"""Every route, by `METHOD /path`."""

_REF = "#/components/schemas/{name}"
_SIGNED, _TOKEN = "nodesKey", "token"
_PACKED: Schema = {"$ref": _REF.format(name="InMsgpack")}
_LINK = {
    "Link": {
        "description": 'With CloudEvents: the URL of the next page (`rel="next"`), if there is one.',
        "schema": {"type": "string"},
    }
}


def document(
    routes: Iterable[str], limits: Limits, partitions: int, *, requires_auth: bool = False
) -> dict[str, Any]:
    """The document for these routes (`METHOD /path`). Routes missing from the table are omitted.

    `requires_auth` says that the cluster requires authentication.
    """
    told = {route: OPERATIONS[route] for route in routes if route in OPERATIONS}
    schemas = _Schemas(told.values())
    paths: dict[str, dict[str, Any]] = defaultdict(dict)
    for route, operation in told.items():
        method, _, path = route.partition(" ")
        found = _operation(operation, schemas, partitions)
        paths[path][method.lower()] = found | _access(route, operation, requires_auth=requires_auth)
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
        "paths": dict(paths),
        "components": {
            "schemas": _in_force(schemas.components, limits, partitions)
            | error_schemas((one.errors for one in told.values()), schemas.components[Error.__name__]),
            "responses": common_error_responses(_PACKED),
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
                    "description": "A user's access token. Required if the cluster has a users file.",
                },
            },
        },
    }


def _about(limits: Limits, partitions: int) -> str:
    return (
        "Any node serves any request. All errors have the same shape; programs should test `error` and "
        "`definite`. Unknown parameters and body keys are rejected.\n\nLimits of this node: "
        f"{partitions} partitions; an append has at most {limits.append_events_max} events and "
        f"{limits.append_bytes_max} bytes, an event {limits.event_bytes_max} bytes of data and metadata, "
        f"a body {body_bytes_max(limits)} bytes; a page has at most {limits.read_events_max} events and "
        f"about {limits.read_bytes_max} bytes; without a `timeout` a request may take "
        f"{limits.request_timeout_ms} ms."
    )


class _Schemas:
    """The schemas of the types that a table names."""

    def __init__(self, operations: Iterable[Operation]) -> None:
        types = dict.fromkeys((Error, *(one for operation in operations for one in _types(operation))))
        found, self.components = msgspec.json.schema_components(tuple(types), ref_template=_REF)
        self._of = dict(zip(types, found, strict=True))

    def of(self, shape: Any) -> Schema:
        """The schema of a type: a reference, if it has a name."""
        found: Schema = self._of[shape]
        return found


def _types(operation: Operation) -> Iterator[Any]:
    if operation.body is not None:
        yield operation.body
    yield from (answer.shape for answer in operation.answers.values() if not isinstance(answer.shape, str))


def _in_force(schemas: dict[str, Any], limits: Limits, partitions: int) -> dict[str, Any]:
    """Add this node's limits to the schemas, and the constraints that types cannot express."""
    schemas[CLOUD_EVENT["title"]] = CLOUD_EVENT
    schemas["InMsgpack"] = {"description": "The same map as in JSON. Data and metadata of events are bin."}
    for one in (json_bodies.AppendToStream, json_bodies.StreamAppend):
        if one.__name__ in schemas:
            schemas[one.__name__]["properties"]["events"]["maxItems"] = limits.append_events_max
    if event := schemas.get(json_bodies.NewEvent.__name__):
        event["allOf"] = [in_base64("data", "encoding"), in_base64("metadata", "metadata_encoding")]
    if append := schemas.get(json_bodies.Append.__name__):
        append["properties"]["marks"]["maxItems"] = MARKS_MAX
        append["properties"]["partition"]["maximum"] = partitions - 1
        append["anyOf"] = [
            {"required": ["streams"], "properties": {"streams": {"minItems": 1}}},
            {
                "required": ["marks", "partition"],
                "properties": {"marks": {"minItems": 1}, "partition": {"type": "integer"}},
            },
        ]
    if skip := schemas.get(Skip.__name__):
        skip["properties"]["partition"]["maximum"] = partitions - 1
    return schemas


def _operation(operation: Operation, schemas: _Schemas, partitions: int) -> dict[str, Any]:
    found: dict[str, Any] = {"operationId": operation.name, "summary": operation.summary}
    if operation.about:
        found["description"] = operation.about
    if operation.parameters:
        found["parameters"] = [_parameter(one, partitions) for one in operation.parameters]
    if operation.body is not None:
        content = _content(schemas.of(operation.body), operation.example)
        if operation.takes_cloud_events:
            content |= _cloud_events(names_stream=OWN_STREAM not in operation.parameters)
        found["requestBody"] = {"required": operation.requires_body, "content": content}
    answers = refusals(operation.errors, _PACKED)
    answers |= {str(status): _answer(one, schemas) for status, one in operation.answers.items()}
    found["responses"] = dict(sorted(answers.items()))
    return found


def _access(route: str, operation: Operation, *, requires_auth: bool) -> dict[str, Any]:
    """The security requirement of a route."""
    found: dict[str, Any] = {}
    if operation.is_signed or requires_auth:
        schemes = [_SIGNED] * operation.is_signed + [_TOKEN] * (requires_auth and route not in PROBES)
        found["security"] = [{scheme: []} for scheme in schemes]
    if role := ROLE_OF.get(route):
        about = f"{operation.about}\n\n" if operation.about else ""
        found["description"] = f"{about}If the cluster has a users file, this requires the role `{role}`."
    return found


def _parameter(one: Parameter, partitions: int) -> dict[str, Any]:
    found: dict[str, Any] = {"name": one.name, "in": one.place, "description": one.about}
    if one.place == "path":
        found["required"] = True
    found["schema"] = one.schema
    if one.name == "partition":
        found["schema"] = {**one.schema, "maximum": partitions - 1}
    if one.example is not None:
        found["example"] = one.example
    return found


def _answer(answer: Answer, schemas: _Schemas) -> dict[str, Any]:
    if isinstance(answer.shape, str):
        return {"description": answer.about, "content": {answer.shape: {"schema": {"type": "string"}}}}
    content = _content(schemas.of(answer.shape), answer.example)
    if not answer.is_page:
        return {"description": answer.about, "content": content}
    content[BATCH] = _cloud_events()[BATCH]
    return {"description": answer.about, "headers": _LINK, "content": content}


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
