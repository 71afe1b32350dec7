"""The OpenAPI document has none of the constructs from which openapi-generator makes broken Java.

`integration/test_java.py` runs the generator, which takes too long for every change.
"""

from collections.abc import Iterator
from typing import Any

import jsonschema
import pytest

from allsource.config.schema import Limits
from allsource.node.http.openapi.document import ON_REQUEST, document
from allsource.node.http.schemas import EXPECTED_IN_URL, ONLY_TRUE
from tests.support.http_app import http_app

OPERATIONS = {
    route.handler.operation.route: route.handler.operation for route in http_app().router.routes()
}
DOCUMENT = document(list(OPERATIONS.values()), Limits(), 32)


def objects(part: Any, path: str = "") -> Iterator[tuple[str, dict[str, Any]]]:
    """Each object with its path, except examples and the rules that generators leave to validators."""
    if isinstance(part, dict):
        yield path, part
    if isinstance(part, dict | list):
        for key, value in part.items() if isinstance(part, dict) else enumerate(part):
            if key not in ("example", "examples", "if", "then", "else", "not"):
                yield from objects(value, f"{path}/{key}")


def union(schema: dict[str, Any]) -> list[dict[str, Any]]:
    """The alternatives of a schema, if it has several besides null."""
    kinds = schema["type"] if isinstance(schema.get("type"), list) else []
    members = [*schema.get("anyOf", ()), *schema.get("oneOf", ()), *({"type": kind} for kind in kinds)]
    members = [member for member in members if member.get("type") != "null"]
    return members if len(members) > 1 else []


BROKEN = {
    "a union as a parameter is sent as a dump of its class": lambda one: (
        "in" in one and union(one.get("schema", {}))
    ),
    "a union with a default does not compile": lambda one: union(one) and one.get("default") is not None,
    "a union of members without a type does not compile": lambda one: any(
        not member.keys() & {"type", "$ref"} for member in union(one)
    ),
    "a union with a time does not compile": lambda one: any(
        member.get("format") == "date-time" for member in union(one)
    ),
    "a constant boolean does not compile": lambda one: any(
        isinstance(value, bool) for value in (one.get("const"), *one.get("enum", ()))
    ),
}


@pytest.mark.parametrize("fault", BROKEN)
def test_the_document_avoids_a_construct(fault: str) -> None:
    assert [path for path, one in objects(DOCUMENT) if BROKEN[fault](one)] == []


def test_an_optional_list_may_be_empty_because_clients_send_it_so() -> None:
    """Except where a list that is empty by mistake would erase or select everything."""
    assert [
        f"{path}/{name}"
        for path, one in objects(DOCUMENT)
        for name, field in one.get("properties", {}).items()
        if field.get("minItems") and name not in one.get("required", ())
    ] == [
        f"/components/schemas/{name}"
        for name in (
            "Erase/versions",
            "EraseByLabel/prefixes",
            "CompleteErasures/prefixes",
            "JoinGroup/prefixes",
            "JoinGroup/types",
        )
    ]


def test_a_response_has_one_media_type_because_clients_accept_all_and_parse_one() -> None:
    responses = {path: one for path, one in objects(DOCUMENT) if "content" in one and "/responses/" in path}
    assert responses
    assert [path for path, response in responses.items() if len(response["content"]) > 1] == []


def test_the_other_media_types_are_still_described() -> None:
    page = DOCUMENT["paths"]["/v1/streams/{stream}/events"]["get"]["responses"]["200"]
    assert list(page[ON_REQUEST]) == ["application/msgpack", "application/cloudevents-batch+json"]


@pytest.mark.parametrize(
    ("schema", "allowed", "forbidden"),
    [(EXPECTED_IN_URL, ["any", "exists", 0, 2**63 - 1], ["all", -1, None]), (ONLY_TRUE, [True], [False])],
)
def test_the_replacements_constrain_as_much(schema, allowed, forbidden) -> None:
    is_valid = jsonschema.Draft202012Validator(schema).is_valid
    assert [value for value in (*allowed, *forbidden) if is_valid(value)] == allowed
