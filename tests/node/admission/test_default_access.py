"""Who may use the HTTP API of a node, or of `allsource serve`, that has no users."""

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

from allsource.config.schema import AuthSettings
from allsource.config.sign_in import is_sign_in_token, sign_in_token
from tests.node.users import token_of
from tests.support.http_servers import Servers
from tests.support.nodes import DEADLINE_S, settings_in

SECRET = "the secret of the clients"
EVENTS = "/v1/streams/customer-1/events"
APPEND = {"events": [{"type": "Registered", "data": "ada@example.com"}]}


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


@asynccontextmanager
async def running(servers: Servers, directory: Path, **given: Any) -> AsyncIterator[httpx.AsyncClient]:
    settings = settings_in(directory, 1, **{"auth": AuthSettings(), "client_secret": SECRET, **given})
    async with servers.in_loop(settings):
        url = f"http://127.0.0.1:{settings.nodes[0].http_port}"
        async with httpx.AsyncClient(base_url=url, timeout=DEADLINE_S, trust_env=False) as http:
            yield http


async def test_only_the_probes_and_the_console_need_no_credential(servers: Servers, tmp_path: Path) -> None:
    now = int(time.time())
    right = [SECRET, sign_in_token(SECRET, now + 3600)]
    wrong = [
        "not a secret",  # the cluster secret
        token_of("ada").text,
        sign_in_token(SECRET, now - 1),
        sign_in_token("another secret", now + 3600),
    ]
    async with running(servers, tmp_path) as http:
        for headers in map(bearer, right):
            assert (await http.post(EVENTS, json=APPEND, headers=headers)).status_code == 201
        routes = (await http.get("/v1", headers=bearer(SECRET))).json()["routes"]
        assert "DELETE /v1/streams/{stream}" in routes
        for method, path in map(str.split, [*routes, "GET /metrics"]):
            response = await http.request(method, path.format_map(_Ones()))
            assert response.status_code == 401, (method, path)
        for headers in map(bearer, wrong):
            assert (await http.delete("/v1/streams/customer-1", headers=headers)).status_code == 401
        for path in ("/health/live", "/health/ready", "/health/stoppable", "/ui/"):
            assert (await http.get(path)).status_code == 200, path
        for headers in map(bearer, right):
            assert len((await http.get(EVENTS, headers=headers)).json()["events"]) == 2
            assert (await http.get("/metrics", headers=headers)).status_code == 200
            me = (await http.get("/v1/me", headers=headers)).json()
            assert (me["auth_mode"], me["credential"]) == ("required", "client_secret")
            assert {"ops", "admin"} & set(me["grants"][0]["roles"]) == {"ops"}


@pytest.mark.needs_nodes("a server has no cluster secret")
async def test_only_a_link_of_the_cluster_secret_has_the_role_admin(
    servers: Servers, tmp_path: Path
) -> None:
    now, secret = int(time.time()), settings_in(tmp_path, 1).secret
    statuses = {
        sign_in_token(secret, now + 3600): 200,
        sign_in_token(secret, now - 1): 401,
        sign_in_token("", now + 3600): 401,  # there is no previous secret
        sign_in_token(SECRET, now + 3600): 403,
        SECRET: 403,
    }
    async with running(servers, tmp_path) as http:
        for token, status in statuses.items():
            assert (await http.get("/v1/scavenge", headers=bearer(token))).status_code == status


@pytest.mark.needs_nodes("a server has no cluster secret")
async def test_declaring_users_ends_the_earlier_links(servers: Servers, tmp_path: Path) -> None:
    link = sign_in_token(settings_in(tmp_path, 1).secret, int(time.time()) + 3600)
    (users := tmp_path / "users.yaml").write_text("[]")
    async with running(servers, tmp_path, auth=AuthSettings(users_file=str(users))) as http:
        assert (await http.get("/v1/me", headers=bearer(link))).status_code == 401


class _Ones(dict[str, str]):
    def __missing__(self, key: str) -> str:
        return "1"


@pytest.mark.parametrize(
    ("settings", "status"),
    [
        ({"auth": AuthSettings(anonymous="allow")}, 201),
        ({"insecure": True, "client_secret": ""}, 201),
        ({"insecure": True, "auth": AuthSettings(anonymous="refuse")}, 401),
    ],
)
async def test_the_file_can_admit_anonymous_callers(
    servers: Servers, tmp_path: Path, settings: dict[str, Any], status: int
) -> None:
    if servers.are_nodes:  # they always have one
        settings = {**settings, "client_secret": SECRET}
    async with running(servers, tmp_path, **settings) as http:
        assert (await http.post(EVENTS, json=APPEND)).status_code == status


@pytest.mark.needs_nodes("the store of a restarted node stays")
async def test_a_retry_is_recognized_after_the_node_has_begun_to_require_the_secret(
    servers: Servers, tmp_path: Path
) -> None:
    for anonymous in ("allow", "refuse"):
        async with running(servers, tmp_path, auth=AuthSettings(anonymous=anonymous)) as http:
            headers = {**bearer(SECRET), "Idempotency-Key": "payment-1"}
            assert (await http.post(EVENTS, json=APPEND, headers=headers)).json()["last_version"] == 1


async def test_a_sign_in_token_yields_no_other(servers: Servers, tmp_path: Path) -> None:
    token = sign_in_token(SECRET, int(time.time()) + 600)
    async with running(servers, tmp_path) as http:
        assert "sign-in" not in (await http.get("/v1/me", headers=bearer(token))).raise_for_status().text


def test_a_sign_in_token_cannot_be_extended() -> None:
    token = sign_in_token(SECRET, 1000)
    assert is_sign_in_token(token, SECRET, 999)
    assert not is_sign_in_token(token, SECRET, 1001)
    assert not is_sign_in_token(token.replace("-1000-", "-2000-"), SECRET, 999)
