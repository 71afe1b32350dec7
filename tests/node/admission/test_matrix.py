"""Every kind of user sends every request to both APIs. Whatever is not granted is rejected."""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any, cast, get_args

import pytest
import structlog
from aiohttp import ClientSession
from aiohttp.test_utils import TestClient, TestServer

from allsource.cluster.budgets.fair_share import FairShares
from allsource.cluster.budgets.request_inbox import RequestInbox
from allsource.cluster.budgets.time_slices import TimeSlices
from allsource.cluster.protocol.listing import granted_in
from allsource.cluster.protocol.requests import FindEvents, ListStreams, Pong, Request, Result
from allsource.config.admin_key import CLOCK_SKEW_MAX_S, signed_headers
from allsource.config.schema import Limits
from allsource.node.admission.accounts import Accounts
from allsource.node.admission.authorization import CHECKS, scoped
from allsource.node.admission.pipeline import Admission
from allsource.node.admission.users import User, Users
from allsource.node.admission.watcher import UsersWatcher
from allsource.node.http.app import Access, Administration, Health, make_app
from allsource.node.http.callers import Callers
from allsource.node.native.handler import NativeHandler
from allsource.node.observe.audit import Audit
from allsource.node.participation import Participation
from allsource.storage.model.errors import AccessDenied, AllsourceError
from tests.node.admission.matrix import REQUESTS, ROUTES, USERS, Route, Row
from tests.node.users import token_of
from tests.support.http_app import StubBackups, StubCheckpoints, StubScavenging
from tests.support.http_servers import Servers
from tests.support.tokens import CLIENT_KEY, KEY, bearer, users_of_matrix, watcher
from tests.toy_service import ToyService
from tests.waiting import until

PROBES = {"GET /health/live", "GET /health/ready", "GET /health/stoppable"}
OF_OPERATORS = (
    "/v1/cluster/users",
    *(
        f"/v1/cluster/{change}"
        for change in (
            "apply",
            "remove",
            "replace",
            "cancel",
            "rate",
            "pause",
            "resume",
            "cordon",
            "uncordon",
            "join",
            "found",
        )
    ),
    *("/v1/backup", "/v1/cut", "/v1/checkpoints", "/v1/scavenge", "/metrics", "/v1/cluster/top"),
)
"""The prefixes of the paths that require the role `admin` or `ops`."""
NEED_NODES = ("/v1/cluster/", "/v1/backup", "/v1/cut", "/v1/checkpoints", "/v1/scavenge")
"""The prefixes of the paths for which `allsource serve` gives every user `needs_nodes`."""


# -- the matrix is complete


@pytest.mark.completeness
def test_there_is_a_row_for_every_kind_of_request() -> None:
    kinds = set(get_args(Request))
    assert len(kinds) > 10
    assert {type(row.asked) for row in REQUESTS} == kinds
    assert CHECKS.keys() == kinds


@pytest.mark.completeness
def test_there_is_a_row_for_every_route(tmp_path: Path) -> None:
    routes = {
        f"{route.method} {route.resource.canonical}"
        for route in http_app(tmp_path).router.routes()
        if route.method not in ("HEAD", "QUERY") and route.resource is not None
    }
    assert {row.route for row in ROUTES} == routes - PROBES
    assert routes >= PROBES


# -- the native protocol


class Connection:
    """The parts of a client connection that its `RequestInbox` needs for a response."""

    closing = False

    def __init__(self, user: str) -> None:
        self.caller = RequestInbox(cast(Any, self), TimeSlices(id, int, 1), None)
        self.caller.user = user
        self.told: list[Result | AllsourceError] = []

    def answer(self, request_id: int, result: Result | AllsourceError) -> None:
        self.told.append(result)


class Served:
    """A stub for the service that `NativeHandler` calls. It answers every request that reaches it."""

    def __init__(self) -> None:
        self.member = None
        self.seen: list[Request] = []

    def submit(self, request: Request, *, reply: Any, **_: Any) -> None:
        self.seen.append(request)
        reply(Pong())


@pytest.mark.parametrize("row", REQUESTS, ids=lambda row: str(row.asked)[:80])
def test_a_request_follows_the_matrix(row: Row) -> None:
    users = {name: User(name, grants=tuple(grants)) for name, grants in USERS.items()}
    served = set()
    for name in users:
        behind, connection, counted = Served(), Connection(name), list[AllsourceError]()
        entrance = NativeHandler(cast(Participation, behind), Admission(refused=counted.append), users.get)
        entrance.requests(connection.caller, [(1, 100, row.asked)], 0, False)
        [answer] = connection.told
        is_refused = isinstance(answer, AccessDenied)
        continues = is_refused and isinstance(row.asked, ListStreams) and granted_in(answer)
        assert counted == ([answer] if is_refused and not continues else [])
        passed = scoped(users[name], row.asked) if isinstance(row.asked, FindEvents) else row.asked
        assert behind.seen == ([] if isinstance(answer, AccessDenied) else [passed])
        served |= {name} if behind.seen else set()
    assert served == row.who


@pytest.mark.parametrize("row", REQUESTS, ids=lambda row: str(row.asked)[:80])
def test_the_client_secret_allows_every_native_request(row: Row) -> None:
    behind = Served()
    NativeHandler(cast(Participation, behind), Admission()).requests(
        Connection("").caller, [(1, 100, row.asked)], 0, False
    )
    assert behind.seen == [row.asked]


def test_a_removed_user_may_do_nothing() -> None:
    """The user's connection is closed, and requests that had already arrived on it are not served."""
    behind, connection = Served(), Connection("reader")
    NativeHandler(cast(Participation, behind), Admission(), lambda name: None).requests(
        connection.caller, [(1, 100, REQUESTS[0].asked)], 0, False
    )
    assert isinstance(connection.told[0], AccessDenied)
    assert behind.seen == []


# -- HTTP


def http_app(
    directory: Path,
    users: UsersWatcher | None = None,
    service: ToyService | None = None,
    admission: Admission | None = None,
) -> Any:
    """The HTTP application of a node that knows the users of the matrix, or the given users."""
    audit, service = Audit(structlog.get_logger()), service or ToyService()
    # A subscriber waits for the next event, and none comes.
    service.meet = lambda asked, _reply: service.SWALLOW if getattr(asked, "waits", False) else service.PASS
    return make_app(
        service,
        limits=Limits(),
        health=Health(metrics_render=lambda: (b"", "text/plain"), readiness=list),
        access=Access(
            callers=Callers(users or watcher(directory), (CLIENT_KEY, ""), (KEY,), audit),
            admission=admission,
        ),
        administration=Administration(
            checkpoints=StubCheckpoints(),
            scavenging=StubScavenging(),
            backups=StubBackups(),
            secrets=(KEY,),
        ),
    )


@pytest.fixture(scope="module")
def served(servers: Servers, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of `allsource serve` with the users of the matrix. A node's application runs over stubs."""
    if servers.are_nodes:
        yield ""
        return
    users = users_of_matrix(tmp_path_factory.mktemp("users"))
    with servers.in_thread(partitions=2, users_file=users, secret=CLIENT_KEY) as server:
        yield server.http


@pytest.fixture
async def http(served: str, tmp_path: Path) -> AsyncIterator[Any]:
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    async with ClientSession(served) if served else TestClient(TestServer(http_app(tmp_path))) as client:
        yield client


async def status(http: TestClient[Any, Any], row: Route, headers: dict[str, str]) -> int:
    """Return the status of the response, without waiting for a subscription to end."""
    answer = await http.request(row.route.partition(" ")[0], row.url, json=row.body, headers=headers)
    if answer.status in (401, 403):
        body = await answer.json()
        assert body["error"] == ("unauthorized" if answer.status == 401 else "access_denied")
        assert (answer.headers.get("WWW-Authenticate") == "Bearer") == (answer.status == 401)
    if answer.ok and row.route == "POST /v1/append/batch":
        (outcome,) = (await answer.json())["outcomes"]
        return int(outcome["status"])
    answer.close()
    return answer.status


@pytest.mark.long
@pytest.mark.parametrize("row", ROUTES, ids=lambda row: f"{row.route} {row.url}")
async def test_a_route_follows_the_matrix(servers: Servers, http: TestClient[Any, Any], row: Route) -> None:
    answered = {name: await status(http, row, bearer(token_of(name).text)) for name in USERS}
    if not servers.are_nodes and row.url.startswith(NEED_NODES):
        assert set(answered.values()) == {501}, answered
        return
    assert {name for name, found in answered.items() if found != 403} == row.who, answered
    assert not {401, 500, *(() if servers.are_nodes else (501, 503))} & set(answered.values()), answered


@pytest.mark.long
@pytest.mark.parametrize("row", ROUTES, ids=lambda row: f"{row.route} {row.url}")
async def test_a_route_requires_authentication(http: TestClient[Any, Any], row: Route) -> None:
    """Authentication comes before any other check, including that of the body."""
    wrong = [
        {},
        bearer(""),
        bearer("x"),
        bearer(token_of("reader", 2).text),
        bearer(token_of("nobody").text),
        bearer(f"sha256:{token_of('reader').digest}"),
        bearer(KEY),
        {"Authorization": token_of("reader").text},
        {"Authorization": f"Basic {token_of('reader').text}"},
        signed_headers(CLIENT_KEY, row.route.partition(" ")[0], row.url, b""),
    ]
    assert [await status(http, row._replace(body=None), headers) for headers in wrong] == [401] * len(wrong)


@pytest.mark.long
@pytest.mark.parametrize("row", ROUTES, ids=lambda row: f"{row.route} {row.url}")
async def test_the_client_secret_allows_the_routes_that_applications_need(
    servers: Servers, http: TestClient[Any, Any], row: Route
) -> None:
    may = not row.route.partition(" ")[2].startswith(OF_OPERATORS)
    answered = await status(http, row, bearer(CLIENT_KEY))
    if not servers.are_nodes and row.url.startswith(NEED_NODES):
        assert answered == 501
    else:
        assert (answered != 403) == may


@pytest.mark.long
@pytest.mark.parametrize("row", ROUTES, ids=lambda row: f"{row.route} {row.url}")
@pytest.mark.needs_nodes("the cluster secret")
async def test_a_signature_with_the_cluster_secret_allows_everything(
    http: TestClient[Any, Any], row: Route
) -> None:
    """The signature covers the body, which reaches the handler unchanged."""
    method, url = row.route.partition(" ")[0], http.make_url(row.url)
    body = json.dumps(row.body).encode() if row.body is not None else b""
    answer = await http.request(
        method, row.url, data=body, headers=signed_headers(KEY, method, url.raw_path_qs, body)
    )
    assert answer.status not in (401, 403, 415, 500), await answer.text()
    if row.body == {"events": [{"type": "T", "data": 1}]}:
        assert answer.status == 201
    answer.close()


@pytest.mark.parametrize(
    ("user", "path", "body"),
    [
        ("writer", "/v1/streams/order-1/events", b'{"events": [{"type": "T", "data": 1}]}'),
        ("operator", "/v1/checkpoints", b'{"name": "monday"}'),
        ("administrator", "/v1/cluster/remove", b'{"map_version": 1, "node": "n1"}'),
    ],
)
async def test_a_revoked_token_has_no_further_effect(
    tmp_path: Path, user: str, path: str, body: bytes
) -> None:
    """This includes a request that began before the token was revoked."""
    users, is_known = watcher(tmp_path), asyncio.Event()

    class Watched(Users):
        def with_token(self, text: str) -> User | None:
            is_known.set()
            return super().with_token(text)

    async def slowly() -> AsyncIterator[bytes]:
        yield body[:9]
        await is_known.wait()
        users.now = Users()
        yield body[9:]

    users.now = Watched(list(users.now))
    async with TestClient(TestServer(http_app(tmp_path, users))) as http:
        headers = bearer(token_of(user).text) | {"Content-Type": "application/json"}
        answer = await http.post(path, data=slowly(), headers=headers)
        assert answer.status == 401


async def test_a_revoked_token_gets_no_result_of_a_read_in_flight(tmp_path: Path) -> None:
    """An append that has already happened is still reported as successful."""
    users, service = watcher(tmp_path), ToyService()
    known = users.now

    def lately(asked: Request, _reply: object) -> object:
        users.now = Users()
        return service.PASS

    async with TestClient(TestServer(http_app(tmp_path, users, service))) as http:
        service.meet = lately
        url, body = "/v1/streams/order-1/events", {"events": [{"type": "T", "data": 1}]}
        answer = await http.post(url, json=body, headers=bearer(token_of("writer").text))
        assert answer.status == 201
        users.now = known
        answer = await http.get(url, headers=bearer(token_of("reader").text))
        assert answer.status == 401


async def test_a_token_revoked_while_its_request_is_queued_has_no_effect(tmp_path: Path) -> None:
    """The next request gets its slot."""
    users, service = watcher(tmp_path), ToyService()
    shares = FairShares(lambda: 0, lambda: 0, lambda name: 1)
    admission = Admission(shares, Accounts(users.named, lambda: 0, lambda limit: None), lambda: 0)
    share = shares.of("writer")
    async with TestClient(TestServer(http_app(tmp_path, users, service, admission))) as http:
        share.ended(-1)  # a request is in flight
        url, body = "/v1/streams/order-1/events", {"events": [{"type": "T", "data": 1}]}
        asking = asyncio.create_task(http.post(url, json=body, headers=bearer(token_of("writer").text)))
        await until(lambda: share.waits)
        users.now = Users()
        share.ended(1)
        assert (await asking).status == 401
    assert service.seen == []
    assert share.in_flight == 0


@pytest.mark.needs_nodes("the cluster secret")
async def test_a_signature_is_valid_for_one_request_and_a_few_minutes(http: TestClient[Any, Any]) -> None:
    """An eavesdropper cannot use the signature for anything else."""
    path, now = "/v1/partitions/1/events?limit=1", int(time.time())
    for target, at_s, status in (
        (path, now, 200),
        (path, now - CLOCK_SKEW_MAX_S // 2, 200),
        (path, now + CLOCK_SKEW_MAX_S // 2, 200),
        (path, now - 2 * CLOCK_SKEW_MAX_S, 401),
        (path, now + 2 * CLOCK_SKEW_MAX_S, 401),
        ("/v1/partitions/1/events", now, 401),
        ("/v1/partitions/1/events?limit=2", now, 401),
        ("/v1/partitions/2/events?limit=1", now, 401),
    ):
        answer = await http.get(path, headers=signed_headers(KEY, "GET", target, b"", at_s))
        assert answer.status == status, (target, at_s - now)
        if at_s < now - CLOCK_SKEW_MAX_S:
            assert "set the clocks" in (await answer.json())["message"]


@pytest.mark.parametrize("probe", sorted(PROBES))
async def test_the_probes_need_no_authentication(http: TestClient[Any, Any], probe: str) -> None:
    for headers in ({}, bearer("x")):
        assert (await http.get(probe.partition(" ")[2], headers=headers)).status == 200


@pytest.mark.needs_nodes("the membership")
async def test_a_denied_attempt_at_an_operator_action_is_audited(http: TestClient[Any, Any]) -> None:
    with structlog.testing.capture_logs() as logs:
        answer = await http.post("/v1/cluster/remove", headers=bearer(token_of("writer").text), json={})
    assert answer.status == 403
    assert [(line["who"], line["what"], line["result"]) for line in logs if line["event"] == "audit"] == [
        ("writer", "POST /v1/cluster/remove", "lacks the role admin")
    ]


async def test_only_authenticated_users_get_404_and_405(http: TestClient[Any, Any]) -> None:
    assert (await http.get("/nowhere")).status == 401
    assert (await http.put("/v1")).status == 401
    known = bearer(token_of("stranger").text)
    assert (await http.get("/nowhere", headers=known)).status == 404
    assert (await http.put("/v1", headers=known)).status == 405


async def test_an_unauthenticated_caller_cannot_make_a_node_read_a_large_body(
    http: TestClient[Any, Any],
) -> None:
    """A signature covers the body, so the node must read the body first. It reads only a small one."""
    path, body = "/v1/streams/order-1/events", b"x" * (1 << 20)
    answer = await http.post(path, data=body, headers=signed_headers("x", "POST", path, body))
    assert answer.status == 413
    assert await asyncio.wait_for(answer.json(), 60)
