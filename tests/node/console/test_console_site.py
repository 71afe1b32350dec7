"""A node serves the console's files, and only those, with headers that confine the page."""

import pytest
import structlog
from aiohttp.test_utils import TestClient, TestServer
from yarl import URL

from allsource.config.schema import Limits
from allsource.node.console.site import STATIC, ConsoleSite, read_files
from allsource.node.http.app import Access, Health, make_app
from allsource.node.http.callers import Callers
from allsource.node.http.proxies import Proxies
from allsource.node.observe.audit import Audit
from allsource.node.observe.insecure_callers import InsecureCallers
from tests.support.tokens import watcher
from tests.toy_service import ToyService

FILES = {
    "index.html": "text/html",
    "main.js": "text/javascript",
    "views/streams.css": "text/css",
    "icon.svg": "image/svg+xml",
}
BROWSER = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8", "User-Agent": "Mozilla/5.0 (X11; Linux)"}
FOLLOWED_LINK = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate", **BROWSER}


@pytest.fixture
def members():
    return [("n1.internal", 8101), ("10.0.0.2", 8102)]


@pytest.fixture
def static(tmp_path):
    for name in (*FILES, "notes.txt", ".draft.js", "../outside.js"):
        path = tmp_path / "static" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"text of {name}")
    return tmp_path / "static"


@pytest.fixture
def serve(tmp_path, static, members):
    """Makes a client of a node that has users."""
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())

    def client(*, allows_anonymous=False, **options):
        audit = Audit(structlog.get_logger())
        options.setdefault("console", ConsoleSite(lambda: members, ("http",), static))
        app = make_app(
            ToyService(),
            limits=Limits(),
            health=Health(metrics_render=lambda: (b"", "text/plain"), readiness=list),
            access=Access(
                callers=Callers(watcher(tmp_path), (), (), audit, allows_anonymous=allows_anonymous),
                **options,
            ),
        )
        return TestClient(TestServer(app))

    return client


@pytest.fixture
async def http(serve):
    async with serve() as client:
        yield client


def policy_of(answer) -> dict[str, list[str]]:
    directives = map(str.split, answer.headers["Content-Security-Policy"].split(";"))
    return {name: values for name, *values in directives}


async def test_the_files_need_no_token_and_have_their_types(http):
    for name, kind in FILES.items():
        answer = await http.get(f"/ui/{name}")
        assert (answer.status, answer.content_type, await answer.text()) == (200, kind, f"text of {name}")
        assert answer.headers["X-Content-Type-Options"] == "nosniff"
        assert policy_of(answer)["default-src"] == ["'none'"]
    assert await (await http.get("/ui/?from=mail")).text() == "text of index.html"
    assert await (await http.head("/ui/")).read() == b""
    assert (await http.get("/v1/cluster")).status == 401


async def test_the_files_are_read_once(http, static):
    (static / "main.js").unlink()
    assert await (await http.get("/ui/main.js")).text() == "text of main.js"


def test_every_shipped_file_is_served():
    shipped = {path for path in STATIC.rglob("*") if path.is_file() and not path.name.startswith(".")}
    names = {f"/ui/{path.relative_to(STATIC).as_posix()}" for path in shipped}
    assert read_files(STATIC).keys() == {"/ui/", *names}


@pytest.mark.parametrize(
    "path",
    [
        "/ui/../outside.js",
        "/ui/%2e%2e/outside.js",
        "/ui/..%2foutside.js",
        "/ui/views/../../outside.js",
        "/ui/../v1/cluster",
        "/ui//main.js",
        "/ui/main.js%00",
        "/ui/views/",
        "/ui/notes.txt",
        "/ui/.draft.js",
    ],
)
async def test_no_other_path_is_served(http, path):
    answer = await http.session.get(URL(f"http://{http.host}:{http.port}{path}", encoded=True))
    assert (answer.status, (await answer.json())["error"]) == (404, "no_such_route")


async def test_a_cached_file_is_revalidated_and_gets_the_current_policy(http, members):
    first = await http.get("/ui/")
    tag = first.headers["ETag"]
    assert first.headers["Cache-Control"] == "no-cache"
    members[1] = ("10.0.0.3", 8103)
    for cached in (tag, f"W/{tag}", f'{tag[:-1]}-gzip"', f'"other", {tag}'):
        again = await http.get("/ui/", headers={"If-None-Match": cached})
        assert (again.status, await again.read(), again.headers["ETag"]) == (304, b"", tag)
        assert policy_of(again)["connect-src"] == [
            "'self'",
            "http://10.0.0.3:8103",
            "http://n1.internal:8101",
        ]
    assert (await http.get("/ui/main.js", headers={"If-None-Match": tag})).status == 200


async def test_the_policy_allows_only_own_files_and_the_members(http, members):
    members += [("fd00::4", 8104), ("n_5", 8105), ("x; script-src *", 8106)]  # a policy cannot name these
    answer = await http.get("/ui/")
    assert policy_of(answer) == {
        **dict.fromkeys(("default-src", "base-uri", "form-action", "frame-ancestors"), ["'none'"]),  # noqa: RUF024
        **dict.fromkeys(("script-src", "style-src", "img-src"), ["'self'"]),  # noqa: RUF024
        "require-trusted-types-for": ["'script'"],
        "trusted-types": ["'none'"],
        "connect-src": ["'self'", "http://10.0.0.2:8102", "http://n1.internal:8101"],
    }
    assert answer.headers["Referrer-Policy"] == "same-origin"


@pytest.mark.parametrize("path", ["/", "/ui"])
@pytest.mark.parametrize("prefix", ["", "/store"])
async def test_a_browser_is_redirected_under_any_prefix(http, path, prefix):
    answer = await http.get(path, headers=BROWSER, allow_redirects=False)
    opened = URL(f"https://example.org{prefix}{path}")
    assert answer.status == 302
    assert opened.join(URL(answer.headers["Location"])) == URL(f"https://example.org{prefix}/ui/")


async def test_the_redirect_uses_the_prefix_of_a_trusted_proxy(serve):
    """A relative URL would lose the prefix if the browser opened `/store` without a slash."""
    headers = {"X-Forwarded-Prefix": "/store", **BROWSER}
    for trusted, location in ((["127.0.0.1"], "/store/ui/"), ([], "ui/")):
        async with serve(proxies=Proxies(trusted)) as http:
            answer = await http.get("/", headers=headers, allow_redirects=False)
            assert answer.headers["Location"] == location


@pytest.mark.parametrize(
    "headers",
    [
        {"Accept": "*/*", "User-Agent": "curl/8.5.0"},
        {"Accept": "text/html, image/gif, image/jpeg, */*; q=.2", "User-Agent": "Java/17"},
        {**BROWSER, "Accept": "application/json"},
    ],
)
async def test_a_program_still_gets_a_json_404_at_the_root(serve, headers):
    async with serve(allows_anonymous=True) as http:
        answer = await http.get("/", headers=headers)
        assert (answer.status, (await answer.json())["error"]) == (404, "no_such_route")


async def test_another_site_can_link_to_the_console_but_not_to_the_api(http):
    assert await (await http.get("/", headers=FOLLOWED_LINK)).text() == "text of index.html"
    for method, path in (("GET", "/v1/streams"), ("POST", "/ui/"), ("POST", "/v1/scavenge")):
        answer = await http.request(method, path, headers=FOLLOWED_LINK)
        assert (await answer.json())["error"] == "cross_site"


async def test_the_console_is_not_served_under_an_unknown_host_name(http):
    answer = await http.get("/ui/", headers={"Host": "rebound.example"})
    assert (await answer.json())["error"] == "host_refused"


async def test_files_and_preflights_are_not_counted_as_anonymous_calls(serve):
    """They also pass when a token is required, so they must not keep an operator from requiring one."""
    calls = []
    insecure = InsecureCallers(on_call=lambda kind, source: calls.append(kind))
    preflight = {"Origin": "http://n1.internal:8101", "Access-Control-Request-Method": "GET"}
    async with serve(allows_anonymous=True, insecure=insecure) as http:
        assert (await http.get("/ui/")).status == 200
        assert (await http.options("/v1/me", headers=preflight)).status == 204
        assert calls == []
        await http.get("/v1/me")
        assert calls == ["anonymous_http"]
