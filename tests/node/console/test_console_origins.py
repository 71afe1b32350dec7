"""The API accepts cross-origin requests from the pages of the current members, and from no others."""

from dataclasses import replace

import aiohttp
import pytest
import structlog
from aiohttp.test_utils import TestClient, TestServer

from allsource.config.schema import HttpSettings, Limits, TlsSettings
from allsource.node.console.site import ConsoleSite, origins_of, schemes_of
from allsource.node.http.app import Access, Health, make_app
from allsource.node.http.callers import Callers
from allsource.node.observe.audit import Audit
from tests.node.users import token_of
from tests.support.nodes import Nodes, apply, running, settings_in
from tests.support.tokens import bearer, watcher
from tests.toy_service import ToyService

MEMBERS = [("127.0.0.1", 8101), ("N2.internal", 8102)]
MEMBER = "http://n2.internal:8102"
EVENTS, APPEND = "/v1/streams/order-1/events", {"events": [{"type": "T", "data": "<script>1</script>"}]}
TOKEN = bearer(token_of("importer").text)
PREFLIGHT = {"Access-Control-Request-Method": "POST", "Access-Control-Request-Headers": "authorization"}


@pytest.fixture(autouse=True)
def _quiet():
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())


@pytest.fixture
def service():
    service = ToyService()
    service.meet = lambda asked, _reply: service.SWALLOW if getattr(asked, "waits", False) else service.PASS
    return service


@pytest.fixture
async def http(tmp_path, service):
    app = make_app(
        service,
        limits=Limits(),
        health=Health(metrics_render=lambda: (b"", "text/plain"), readiness=list),
        access=Access(
            callers=Callers(watcher(tmp_path), (), (), Audit(structlog.get_logger())),
            console=ConsoleSite(lambda: MEMBERS, ("http",)),
        ),
    )
    async with TestClient(TestServer(app)) as client:
        yield client


def page_at(origin: str) -> dict[str, str]:
    return {"Origin": origin, "Sec-Fetch-Site": "cross-site"}


def cors_of(answer) -> dict[str, str]:
    prefix = "Access-Control-"
    return {name.removeprefix(prefix): text for name, text in answer.headers.items() if prefix in name}


@pytest.mark.parametrize(
    ("address", "tls", "expected"),
    [
        (("n1", 8101), TlsSettings(), "http://n1:8101"),
        (("n1", 8101), TlsSettings(cert="c"), "https://n1:8101"),
        (("n1", 8101), TlsSettings(cert="c", mode="allow"), "http://n1:8101 https://n1:8101"),
        (("n1", 443), TlsSettings(cert="c", mode="prefer"), "http://n1:443 https://n1"),
        (("n1", 80), TlsSettings(), "http://n1"),
        (("FD00:0::1", 1), TlsSettings(), "http://[fd00::1]:1"),
        (("::1", 1), TlsSettings(), "http://[::1]:1 http://127.0.0.1:1 http://localhost:1"),
        (("127.0.0.2", 1), TlsSettings(), "http://127.0.0.2:1"),
        (("0.0.0.0", 1), TlsSettings(), ""),
    ],
)
def test_origins_are_written_as_browsers_write_them(address, tls, expected):
    assert origins_of([address], schemes_of(tls)) == set(expected.split())


@pytest.mark.parametrize("origin", [MEMBER, "http://127.0.0.1:8101", "http://localhost:8101"])
async def test_a_members_page_passes_the_preflight_and_appends(http, origin):
    asked = await http.options(EVENTS, headers=page_at(origin) | PREFLIGHT)
    assert (asked.status, cors_of(asked)["Allow-Origin"]) == (204, origin)
    needed = {"authorization", "content-type", "if-match", "last-event-id", "x-allsource-clock"}
    needed |= {"x-request-timeout", "x-allsource-founding-id", "idempotency-key", "if-none-match"}
    assert set(cors_of(asked)["Allow-Headers"].split(", ")) == needed | {"x-allsource-request-key"}
    assert {"POST", "PUT", "DELETE"} <= set(cors_of(asked)["Allow-Methods"].split(", "))
    assert "Allow-Credentials" not in cors_of(asked)

    answer = await http.post(EVENTS, json=APPEND, headers=page_at(origin) | TOKEN)
    assert answer.status == 201
    assert cors_of(answer) == {
        "Allow-Origin": origin,
        "Expose-Headers": "ETag, Retry-After, X-Allsource-Clock, X-Allsource-Founding-Id",
    }
    assert set(answer.headers.getall("Vary")) == {"Accept", "Origin"}


@pytest.mark.parametrize(
    ("path", "token", "status"),
    [
        (EVENTS, {}, 401),
        ("/v1/streams/invoice-1", TOKEN, 403),
        (EVENTS, TOKEN, 404),
        ("/v1/nowhere", TOKEN, 404),
        ("/v1/subscribe?stream=order-1", TOKEN, 200),
    ],
)
async def test_a_members_page_can_read_errors_and_subscriptions(http, path, token, status):
    async with http.get(path, headers=page_at(MEMBER) | token) as answer:
        assert (answer.status, cors_of(answer)["Allow-Origin"]) == (status, MEMBER)


@pytest.mark.parametrize(
    "origin",
    [
        "http://n2.internal:8101",
        "http://n2.internal",
        "http://n2.internal:81020",
        "https://n2.internal:8102",
        "http://n3.internal:8102",
        "http://x.n2.internal:8102",
        "http://n2.internal.example:8102",
        "http://localhost:8102",
        "http://x.localhost:8101",
        "http://127.0.0.2:8101",
        f"{MEMBER}/",
        f"{MEMBER}, http://other.example",
        "null",
        "*",
        "",
    ],
)
async def test_a_near_miss_is_rejected(http, service, origin):
    for method, headers in (("OPTIONS", PREFLIGHT), ("POST", TOKEN)):
        answer = await http.request(method, EVENTS, json=APPEND, headers={"Origin": origin, **headers})
        assert (answer.status, (await answer.json())["error"], cors_of(answer)) == (403, "cross_site", {})
    assert service.store.version("order-1") == 0


async def test_a_members_origin_does_not_excuse_an_unknown_host_name(http):
    answer = await http.get("/v1/me", headers={"Host": "rebound.example", **page_at(MEMBER), **TOKEN})
    assert ((await answer.json())["error"], cors_of(answer)) == ("host_refused", {})


@pytest.mark.parametrize(
    "accept", ["text/html", "image/svg+xml", "application/xml", "text/html, */*;q=0.1"]
)
async def test_no_response_of_the_api_can_render_as_a_page(http, accept):
    assert (await http.post(EVENTS, json=APPEND, headers=TOKEN)).status == 201
    for path in (EVENTS, "/v1/streams/order-<b>", "/<b>.html", "/v1/subscribe?stream=order-1", "/metrics"):
        async with http.get(path, headers={"Accept": accept, **TOKEN}) as answer:
            assert answer.content_type in ("application/json", "text/event-stream")
            assert answer.headers["X-Content-Type-Options"] == "nosniff"


async def statuses(nodes: Nodes, origin: str) -> list[int]:
    """What n1 answers to a preflight and a read from this origin, and to a request for the console."""
    async with aiohttp.ClientSession(f"http://127.0.0.1:{nodes.settings.node('n1').http_port}") as http:
        return [
            (await http.options("/v1/me", headers=page_at(origin) | PREFLIGHT)).status,
            (await http.get("/v1/me", headers=page_at(origin))).status,
            (await http.get("/ui", allow_redirects=False)).status,
        ]


@pytest.mark.long
async def test_a_dead_member_is_accepted_until_it_is_removed(tmp_path):
    async with running(tmp_path, 4) as nodes:
        origin = f"http://localhost:{nodes.settings.node('n4').http_port}"
        await nodes.stop("n4")
        assert await statuses(nodes, origin) == [204, 200, 302]
        await apply(replace(nodes.settings, nodes=nodes.settings.nodes[:3]))
        await nodes.shows("n1", lambda view: len(view["nodes"]) == 3)
        assert await statuses(nodes, origin) == [403, 403, 302]


async def test_a_node_without_the_console_accepts_no_other_origin(tmp_path):
    nodes = Nodes(settings_in(tmp_path, 2, http=HttpSettings(console=False)))
    await nodes.start("n1")
    try:
        assert await statuses(nodes, f"http://127.0.0.1:{nodes.settings.node('n2').http_port}") == [
            403,
            403,
            404,
        ]
    finally:
        await nodes.stop()
