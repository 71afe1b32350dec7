"""`GET /v1/me` tells a caller what the node will let it do."""

import pytest
import structlog
from aiohttp.test_utils import TestClient, TestServer

from allsource.config.admin_key import signed_headers
from allsource.config.schema import Limits
from allsource.node.http.app import Access, Administration, Health, make_app
from allsource.node.http.callers import Callers
from allsource.node.observe.audit import Audit
from tests.node.users import token_of
from tests.support.http_app import StubScavenging
from tests.support.tokens import CLIENT_KEY, KEY, bearer, watcher
from tests.toy_service import ToyService

EVERYTHING = {"streams": ["*"], "tags": ["*"], "groups": ["*"]}


def client(directory, mode):
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    audit = Audit(structlog.get_logger())
    callers = Callers(watcher(directory), (CLIENT_KEY,), (KEY,), audit, allows_anonymous=mode == "optional")
    app = make_app(
        ToyService(),
        limits=Limits(),
        health=Health(metrics_render=lambda: (b"", "text/plain"), readiness=list),
        access=Access(callers=None if mode == "off" else callers),
        administration=Administration(scavenging=StubScavenging()),
    )
    return TestClient(TestServer(app))


@pytest.mark.parametrize(
    ("user", "grants"),
    [
        ("stranger", []),
        ("reader", [{"roles": ["read"], **EVERYTHING}]),
        (
            "importer",
            [
                {"roles": ["read", "append"], "streams": ["order-*"], "tags": ["order-*"], "groups": []},
                {"roles": ["consume"], "streams": [], "tags": [], "groups": ["import:*"]},
            ],
        ),
    ],
)
async def test_a_user_gets_its_name_and_grants(tmp_path, user, grants):
    async with client(tmp_path, "required") as http:
        assert await (await http.get("/v1/me", headers=bearer(token_of(user).text))).json() == {
            "user": user,
            "auth_mode": "required",
            "credential": "token",
            "unrestricted": False,
            "grants": grants,
        }


@pytest.mark.parametrize(
    ("mode", "credential"),
    [
        ("off", "none"),
        ("optional", "none"),
        ("optional", "client_secret"),
        ("required", "client_secret"),
        ("required", "cluster_secret"),
    ],
)
async def test_other_callers_are_told_the_roles_that_the_routes_accept(tmp_path, mode, credential):
    async with client(tmp_path, mode) as http:

        async def get(path):
            headers = {
                "client_secret": bearer(CLIENT_KEY),
                "cluster_secret": signed_headers(KEY, "GET", path, b""),
            }
            return await http.get(path, headers=headers.get(credential))

        me = await (await get("/v1/me")).json()
        [grant] = me.pop("grants")
        assert me == {"user": None, "auth_mode": mode, "credential": credential, "unrestricted": True}
        for role, path in (("read", "/v1/streams"), ("ops", "/metrics"), ("admin", "/v1/scavenge")):
            assert (await get(path)).status == (200 if role in grant["roles"] else 403), role
