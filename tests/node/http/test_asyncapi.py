"""`GET /v1/asyncapi.json` matches the messages that a subscription really sends."""

import asyncio
import re
from collections.abc import Iterator
from typing import Any

import aiohttp
import jsonschema
import pytest
from yarl import URL

from allsource.node.http.openapi import asyncapi
from tests.support.followers import append, http, node

__all__ = ["http", "node"]
PAGE = asyncapi.document(8)


def references(value: Any) -> Iterator[str]:
    if isinstance(value, dict):
        yield from (one for key, one in value.items() if key == "$ref")
        value = list(value.values())
    if isinstance(value, list):
        for one in value:
            yield from references(one)


def test_every_reference_resolves() -> None:
    found = set(references(PAGE))
    assert found
    for reference in found:
        place: Any = PAGE
        for step in reference.removeprefix("#/").split("/"):
            place = place[step]


def schema_of(message: str) -> dict[str, Any]:
    """Return the schema of a message's payload, with the schemas that it refers to."""
    payload = PAGE["channels"]["subscription"]["messages"][message]["payload"]
    return {**payload, "components": PAGE["components"]}


async def test_messages_match_their_schemas(http: aiohttp.ClientSession) -> None:
    await append(http, "s", 1, {"a": None})
    names = {one["name"]: name for name, one in PAGE["channels"]["subscription"]["messages"].items()}
    kinds = []
    async with http.ws_connect("/v1/subscribe?stream=s&grant=5") as socket, asyncio.timeout(60):
        while "caught-up" not in kinds:
            said = await socket.receive_json()
            jsonschema.validate(said, schema_of(names[said["kind"]]))
            kinds.append(said["kind"])
        jsonschema.validate({"grant": 5}, schema_of("grant"))
    assert kinds == ["cursor", "event", "event", "caught-up"]
    with pytest.raises(jsonschema.ValidationError):
        jsonschema.validate({**said, "kind": "else"}, schema_of("caughtUp"))


async def test_the_document_lists_the_real_parameters(http: aiohttp.ClientSession) -> None:
    async with http.get(URL("/v1/subscribe?nonsense=1")) as answer:
        known = re.findall(r"\w+", (await answer.json())["message"].partition("known here: ")[2])
    told = PAGE["channels"]["subscription"]["bindings"]["ws"]["query"]["properties"]
    assert told.keys() == set(known) - {"timeout"}
    async with http.get("/v1/asyncapi.json") as answer:
        assert await answer.json() == PAGE
