"""Generate the wire types of the TypeScript client from the OpenAPI document of a node.

Run it after changing a route: `npm run generate` in clients/typescript, after `npm ci`.

The types cover the routes that the client's source names, with their JSON bodies, and all error codes. A
change to any other route therefore needs no Node.js.
"""

import json
import re
import subprocess
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

from allsource.node.http.openapi.document import ON_REQUEST
from allsource.testing.node import MemoryNode

CLIENT = Path(__file__).resolve().parents[2] / "clients" / "typescript"
TYPES = CLIENT / "src" / "api.ts"

_HEADER = "// Generated from the OpenAPI document by `npm run generate`. Do not edit.\n\n"
_GENERATOR = ("generator/node_modules/openapi-typescript/bin/cli.js", "--default-non-nullable=false")


def served_document() -> dict[str, Any]:
    with (
        MemoryNode() as node,
        build_opener(ProxyHandler({})).open(f"{node.http}/v1/openapi.json") as answer,
    ):
        return json.load(answer)


def client_part(document: dict[str, Any]) -> dict[str, Any]:
    """The document with only what the client uses."""
    source = "".join(path.read_text() for path in TYPES.parent.glob("*.ts") if path != TYPES)
    paths: dict[str, dict[str, Any]] = {}
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            if f'"{method.upper()} {path}"' in source:
                paths.setdefault(path, {})[method] = _json_successes(operation)
    schemas = document["components"]["schemas"]
    pending = _references(paths) | {name for name in schemas if re.fullmatch(r"Error\d*", name)}
    used: dict[str, Any] = {}
    while pending:
        name = pending.pop()
        used[name] = schemas[name]
        pending |= _references(used[name]) - used.keys()
    head = {key: document[key] for key in ("openapi", "info")}
    return {**head, "paths": paths, "components": {"schemas": dict(sorted(used.items()))}}


def _json_successes(operation: dict[str, Any]) -> dict[str, Any]:
    responses = {status: answer for status, answer in operation["responses"].items() if status[0] == "2"}
    for message in (operation.get("requestBody", {}), *responses.values()):
        message.pop(ON_REQUEST, None)
        if "application/json" in message.get("content", ()):
            message["content"] = {"application/json": message["content"]["application/json"]}
    return {**operation, "responses": responses}


def _references(value: object) -> set[str]:
    return set(re.findall(r'"#/components/schemas/(\w+)"', json.dumps(value)))


def types(document: dict[str, Any], node: str | Path = "node") -> str:
    """The text of `TYPES`. `node` is the Node.js program."""
    part = json.dumps(client_part(document))
    text = subprocess.check_output([node, *_GENERATOR], input=part, cwd=CLIENT, text=True)
    return _HEADER + text[text.index("export ") :]


if __name__ == "__main__":
    TYPES.write_text(types(served_document()))
