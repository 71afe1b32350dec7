"""`http.allowed_origins`: the pages of these web applications can call the API, and no others."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import structlog
from aiohttp.test_utils import TestClient, TestServer

from allsource.config.load import ConfigFault, load_settings
from allsource.config.schema import Limits
from allsource.node.http.app import Access, Health, make_app
from allsource.node.http.callers import Callers
from allsource.node.observe.audit import Audit
from tests.config.conftest import MINIMAL
from tests.node.users import token_of
from tests.support.http_app import http_app
from tests.support.tokens import bearer, watcher
from tests.toy_service import ToyService

Http = TestClient[Any, Any]
APP = "https://app.example.org"
EVENTS, APPEND = "/v1/streams/order-1/events", {"events": [{"type": "T", "data": 1}]}
PAGE = {"Origin": APP, "Sec-Fetch-Site": "cross-site"}
PREFLIGHT = {"Access-Control-Request-Method": "POST"}
TOKEN = bearer(token_of("importer").text)


def allowed_by(value: str, tmp_path: Path) -> tuple[str, ...]:
    file = tmp_path / "cluster.yaml"
    file.write_text(f"{MINIMAL}http:\n  allowed_origins: {value}\n")
    return load_settings(file).http.allowed_origins


@pytest.mark.parametrize(
    ("value", "origins"),
    [
        ("''", ()),
        (f"{APP}, http://localhost:5173", (APP, "http://localhost:5173")),
        (f"\n    - {APP}\n    - http://10.0.0.1", (APP, "http://10.0.0.1")),
        ("HTTPS://App.Example.org:443/", (APP,)),
        ("http://a:80, https://a:80", ("http://a", "https://a:80")),
        ("http://[FD00:0::1]:8080", ("http://[fd00::1]:8080",)),
    ],
)
def test_origins_are_stored_as_browsers_send_them(
    value: str, origins: tuple[str, ...], tmp_path: Path
) -> None:
    assert allowed_by(value, tmp_path) == origins


@pytest.mark.parametrize(
    "value",
    [
        *("*", "null", "app.example.org", "https://*.example.org", f"{APP}/shop", f"{APP}?a", f"{APP},"),
        *(
            "https://",
            "https://ada@a",
            "ws://a",
            "http://a:0",
            "http://a:65536",
            "http://[1]",
            "http://ä.de",
        ),
    ],
)
def test_anything_else_is_an_error_that_shows_the_form(value: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigFault, match=r"http\.allowed_origins.*https://app\.example\.org:8443"):
        allowed_by(f"'{value}'", tmp_path)


@pytest.fixture
async def http(tmp_path: Path, service: ToyService) -> AsyncIterator[Http]:
    """A node that requires a token, and has no console."""
    app = make_app(
        service,
        limits=Limits(),
        health=Health(metrics_render=lambda: (b"", "text/plain"), readiness=list),
        access=Access(
            callers=Callers(watcher(tmp_path), (), (), Audit(structlog.get_logger())), origins=(APP,)
        ),
    )
    async with TestClient(TestServer(app)) as client:
        yield client


async def test_the_preflight_allows_every_method_and_header_of_the_api(http: Http) -> None:
    answer = await http.options(EVENTS, headers=PAGE | PREFLIGHT)
    assert (answer.status, answer.headers["Access-Control-Allow-Origin"]) == (204, APP)
    assert "Access-Control-Allow-Credentials" not in answer.headers
    routes = list(http_app().router.routes())
    parameters = [parameter for route in routes for parameter in route.handler.operation.parameters]
    headers = {parameter.name.lower() for parameter in parameters if parameter.place == "header"}
    headers |= {"authorization", "content-type", "x-allsource-clock", "x-allsource-founding-id"}
    assert headers <= set(answer.headers["Access-Control-Allow-Headers"].split(", "))
    assert {route.method for route in routes} <= set(
        answer.headers["Access-Control-Allow-Methods"].split(", ")
    )


async def test_a_page_needs_a_token_and_can_read_each_response(http: Http) -> None:
    for token, status in (({}, 401), (TOKEN, 201)):
        answer = await http.post(EVENTS, json=APPEND, headers=PAGE | token)
        assert (answer.status, answer.headers["Access-Control-Allow-Origin"]) == (status, APP)
        exposed = answer.headers["Access-Control-Expose-Headers"].split(", ")
        assert {"Retry-After", "X-Allsource-Clock"} <= set(exposed)


@pytest.mark.parametrize(
    "origin", ["http://app.example.org", f"{APP}:8443", f"{APP}.example", "https://example.org", "null", ""]
)
async def test_any_other_origin_is_rejected(http: Http, service: ToyService, origin: str) -> None:
    for method, headers in (("OPTIONS", PREFLIGHT), ("POST", TOKEN)):
        answer = await http.request(method, EVENTS, json=APPEND, headers={"Origin": origin, **headers})
        assert (answer.status, (await answer.json())["error"]) == (403, "cross_site")
        assert "Access-Control-Allow-Origin" not in answer.headers
    assert service.store.version("order-1") == 0
