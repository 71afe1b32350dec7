"""The HTTP and error reference pages match the code exactly: routes, parameters, limits and codes."""

import ast
import re
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from aiohttp.test_utils import TestClient, TestServer

import allsource.node.daemon  # loads every error that a node can raise
from allsource.cluster.protocol.requests import TYPES_MAX
from allsource.node.http.errors import status_of
from allsource.node.http.ids import LOOKUP_IDS_MAX
from allsource.node.http.queries import DEFAULT_LIMIT
from allsource.storage.model.errors import AllsourceError, NotOwner, Rejected, StorageFault
from allsource.storage.model.labels import LABELS_MAX
from tests.examples import http_reference, page
from tests.support.http_app import http_app

ROOT = Path(__file__).resolve().parents[3]
PAGE = http_reference()
HTTP_SOURCES = ROOT / "node" / "http"

NEVER_ANSWERED = {
    Rejected: "only its kinds are raised",
    NotOwner: "between nodes: the receiving node asks the owner itself",
    StorageFault: "a node does not start, or gives the partition up",
}
"""Errors that no HTTP response carries, and why. Subclasses are included, except those of `Rejected`."""

IN_A_NODE = ("allsource.client.errors", "allsource.cluster.", "allsource.node.", "allsource.storage.")

LEFT_OUT = (
    "bad_certificates",
    "cannot_listen",
    "client_closed",
    "connection_refused",
    "nonsense",
    "partition_lost",
    "too_few_descriptors",
    "unreadable_answer",
)
"""Codes of errors that end a node's start, a client's call or consumer, or a peer's connection."""


@pytest.fixture
async def http() -> AsyncIterator[TestClient[Any, Any]]:
    async with TestClient(TestServer(http_app())) as client:
        yield client


# -- routes


def sections() -> dict[str, str]:
    """Return the page's text for each route, keyed by `METHOD /path`."""
    found = re.findall(r"^###? `([A-Z]+ /[^`]*)`\n(.*?)(?=^#|\Z)", PAGE, re.MULTILINE | re.DOTALL)
    assert len(found) == len(dict(found)), "a route stands there twice"
    return dict(found)


@pytest.mark.completeness
def test_the_page_has_every_route_and_no_other() -> None:
    routes = {
        f"{route.method} {route.resource.canonical}"
        for route in http_app().router.routes()
        if route.method not in ("HEAD", "QUERY") and route.resource.canonical != "/v1/"
    }
    assert sections().keys() == routes


# -- parameters


class Parameter(NamedTuple):
    """A row of a table of parameters."""

    name: str
    default: str
    allowed: str


def parameters(section: str) -> list[Parameter]:
    table = section.partition("| parameter |")[2].partition("\n\n")[0]
    rows = [line.strip("|").split("|") for line in table.splitlines()[2:]]
    return [Parameter(*(cell.strip().replace("`", "") for cell in row[:3])) for row in rows]


COMMON = {one.name: one for one in parameters(PAGE.partition("## Common parameters")[2])}


def parameters_of(route: str) -> list[Parameter]:
    """Those in the route's table, the common ones that it names, and `id` ("Names in URLs")."""
    section = sections()[route]
    named = re.findall(r"`(\w+)`", section.partition("[Common parameters]")[2].partition("\n")[0])
    found = [*parameters(section), *(COMMON[name] for name in named)]
    if name := re.search(r"/(streams|tags|marks|groups)/\{", route):
        found.append(Parameter("id", "", "a group's name" if name[1] == "groups" else "a name"))
    return found


def url_of(route: str) -> str:
    return (
        route.split()[1]
        .replace("{stream}", "s")
        .replace("{partition}", "1")
        .replace("{name}", "n")
        .replace("{tag}", "t")
        .replace("{event_id}", "0b6f5c1e-3d7a-4f7e-9a51-0c7d1f0a2b3c")
    )


ROUTES = [route for route in sections() if "/v1" in route]
WAITING = [
    route
    for route in ROUTES
    if route != "GET /v1"
    and not re.search("backup/|checkpoints|scavenge|/cut|/me$|cluster/|subscribe|openapi|asyncapi", route)
]
"""The routes that use their timeout."""


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.completeness
async def test_the_page_has_every_parameter_of_a_route(http: TestClient[Any, Any], route: str) -> None:
    """The error for an unknown parameter lists the known ones."""
    answer = await http.request(route.split()[0], url_of(route), params={"nonsense": "1"})
    message = (await answer.json())["message"]
    assert answer.status == 400, message
    known = message.partition("known here: ")[2].split(", ")
    assert sorted(["timeout", *(one.name for one in parameters_of(route))]) == sorted(known)


def tries() -> Iterator[tuple[str, str, str, bool]]:  # noqa: C901
    """Test cases `(route, parameter, value, allowed)`, derived from the values that the page allows."""
    for route in WAITING:
        yield from ((route, "timeout", value, True) for value in ("1ms", "60s", "1500ms", "2s", "1500"))
        yield from ((route, "timeout", value, False) for value in ("0ms", "60001ms", "1m"))
        for name, _, allowed in parameters_of(route):
            if allowed in ("from 1", "from 1, or 0 if forward"):
                yield route, name, "0", allowed != "from 1"
                yield from ((route, name, value, True) for value in ("1", str(2**63 - 1)))
                yield from ((route, name, value, False) for value in ("-1", str(2**63), "x"))
            elif name == "token":
                yield route, name, "nonsense", False
            elif name in ("type", "not_type"):
                assert allowed == f"up to {TYPES_MAX} types"
                yield from ((route, name, value, True) for value in ("T", "ü", "x" * 255))
                yield from ((route, name, value, False) for value in ("", "x" * 256, "\x00"))
            elif allowed == "a time":
                times = ("2026-01-31T12:00:00Z", "2026-01-31T12:00:00", "2026-01-31")
                yield from ((route, name, value, True) for value in times)
                yield from ((route, name, value, False) for value in ("", "01/02/2026", "now"))
            elif allowed in ("a name", "a non-empty prefix"):
                yield from ((route, name, value, True) for value in ("..", "a/b"))
                yield from ((route, name, value, False) for value in ("", "x" * 129))
            elif allowed == "a group's name":
                yield from ((route, name, value, True) for value in ("..", "x" * 64))
                yield from ((route, name, value, False) for value in ("", "a/b", "{a}", "x" * 65))
            elif allowed == "PARTITION:POSITION":
                yield from ((route, name, value, True) for value in ("0:0", "8:120"))
                yield from ((route, name, value, False) for value in ("", "8", "8:-1", "8:120:1"))
            elif allowed == "a JSON array":
                yield from ((route, name, value, True) for value in ("[{}]", '[{"labels": ["a"]}, {}]'))
                yield route, name, "[]", False
                yield from ((route, name, value, False) for value in ("", "{}", '["a"]'))
            elif allowed == "a cursor":
                yield route, name, "nonsense", False
            elif allowed in ("a tag", f"up to {LABELS_MAX} labels"):
                yield from ((route, name, value, True) for value in ("a:ü", "x" * 126))
                yield from ((route, name, value, False) for value in ("", "x" * 129))
            elif allowed == "a prefix":
                yield from ((route, name, value, True) for value in ("", "order ", "x" * 128))
                yield from ((route, name, value, False) for value in ("x" * 129, "\x00"))
            else:
                examples = {f"up to {LOOKUP_IDS_MAX} UUIDs": "0b6f5c1e-3d7a-4f7e-9a51-0c7d1f0a2b3c"}
                examples["a receipt's id"] = "3-1795529501000000-3f1c2a"
                yield from (
                    (route, name, value, True) for value in examples.get(allowed, allowed).split(", ")
                )
                yield route, name, "nonsense", False


async def test_what_the_page_allows_is_allowed_and_nothing_else(http: TestClient[Any, Any]) -> None:
    for route, name, value, allowed in tries():
        if not route.startswith("GET"):
            continue  # they check the body first; the same code parses their parameters
        url = url_of(re.sub("{(stream|tag|name)}", "-", route) if name == "id" else route)
        required = {row.name: "x" for row in parameters_of(route) if row.default == "required"}
        answer = await http.get(url, params={**required, name: value})
        refused = answer.status == 400
        assert refused is not allowed, (route, name, value, await answer.text())


def test_the_page_says_the_default_limit() -> None:
    defaults = {one.default for route in ROUTES for one in parameters_of(route) if one.name == "limit"}
    assert defaults == {str(DEFAULT_LIMIT), "all"}


# -- errors


class Row(NamedTuple):
    """A row of the table of errors."""

    status: str
    code: str
    definite: str


def rows() -> list[Row]:
    table = page("reference/errors").partition("| status | code |")[2].partition("\n\n")[0]
    found = [line.strip("|").split("|") for line in table.splitlines()[2:]]
    return [Row(*(cell.strip().strip("`") for cell in row[:3])) for row in found]


def kinds(cls: type[AllsourceError]) -> Iterator[type[AllsourceError]]:
    """Yield the class and its loaded subclasses, except those that no response carries."""
    if cls not in NEVER_ANSWERED:
        yield cls
    if cls not in NEVER_ANSWERED or cls is Rejected:
        for sub in cls.__subclasses__():
            if sub.__module__.startswith(IN_A_NODE):  # other tests may have loaded what users import
                yield from kinds(sub)


def spelled() -> set[str]:
    """Codes that the HTTP layer writes itself, as `"error": "..."` or in a variable named `code`."""
    found = set()
    for path in HTTP_SOURCES.glob("*.py"):
        text = path.read_text()
        found |= set(re.findall(r'"error": ?"([a-z_]+)"', text)) | set(
            re.findall(r'"error":"([a-z_]+)"', text)
        )
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.Assign):
                found |= set(_codes(node))
    return found


def _codes(node: ast.Assign) -> Iterator[str]:
    """The value for a name `code` in `code = "x"` and `code, message = "x", ...`."""
    for target in node.targets:
        names = target.elts if isinstance(target, ast.Tuple) else [target]
        values = node.value.elts if isinstance(node.value, ast.Tuple) else [node.value]
        for name, value in zip(names, values, strict=False):
            if isinstance(name, ast.Name) and name.id == "code" and isinstance(value, ast.Constant):
                yield str(value.value)


@pytest.mark.completeness
def test_the_page_has_every_error_code_and_no_other() -> None:
    raised = {cls.code for cls in kinds(AllsourceError)} - set(LEFT_OUT)
    assert allsource.node.daemon
    codes = [row.code for row in rows()]
    assert len(codes) == len(set(codes))
    assert set(codes) == raised | spelled()


@pytest.mark.completeness
def test_the_page_says_the_status_of_each_error_and_whether_it_is_definite() -> None:
    classes = {cls.code: cls for cls in kinds(AllsourceError)}
    for row in rows():
        if row.code in classes:
            error = classes[row.code].__new__(classes[row.code])
            assert row.status == str(status_of(error)), row
            assert row.definite == ("yes" if error.definite else "no"), row


async def test_the_http_layers_own_rejections_match_the_page(http: TestClient[Any, Any]) -> None:
    told = {(row.status, row.code) for row in rows()}
    for method, url in (("GET", "/nowhere"), ("PUT", "/v1"), ("POST", "/v1/append")):
        answer = await http.request(method, url)
        body = await answer.json()
        assert (str(answer.status), body["error"]) in told, body
        assert body["definite"] is True
