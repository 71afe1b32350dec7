"""One browser for all tests of the console, and two clusters for each module.

The tests use Playwright's synchronous API, which occupies the main thread's event loop. So no test or
fixture here can be `async` (use `cluster.run`), and Playwright stops when this folder's tests have ended.
A module's tests share its clusters: give streams, groups and users names that no other test uses.
"""

import re
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, ConsoleMessage, Page, Route, expect, sync_playwright

from allsource.node.console.site import STATIC
from integration.chromium import launch_options
from integration.console.nodes import USERS_FILE, Nodes, running
from integration.harness import PATIENCE_S
from tests.orphans import children, kill_leaked

FASTER_POLLS = """{
  const [later, now] = [setTimeout, performance.now.bind(performance)];
  globalThis.setTimeout = (handler, ms) => later(handler, handler.name === "wake" ? ms / 5 : ms);
  performance.now = () => 5 * now();
}"""
"""Shortens the pauses of `sleep` in lib/poll.js and `watch`. Timeouts and toasts keep their real length."""


def pytest_itemcollected(item: pytest.Item) -> None:
    """A browser and two clusters leave no room for a second test."""
    item.add_marker(pytest.mark.alone)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Keep this folder's tests together in a shuffled run, so that the browser starts once."""
    folder = Path(__file__).parent
    items.sort(key=lambda item: item.path.parent == folder)


@pytest.fixture(autouse=True, scope="package")
def _forks(_forking_popen: type[subprocess.Popen]) -> Iterator[None]:
    """For all tests at once, because a module's tests share their nodes."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(subprocess, "Popen", _forking_popen)
        yield


@pytest.fixture(autouse=True, scope="package")
def _leaves_no_process(_forks: None) -> Iterator[None]:
    """Replaces the check after each test, because a restarted node outlives the test that killed it."""
    before = children()
    yield
    left = kill_leaked(before)
    assert not left, "left running: " + "; ".join(left)


@pytest.fixture(scope="package")
def browser() -> Iterator[Browser]:
    options = launch_options()
    expect.set_options(timeout=PATIENCE_S * 1000)
    with sync_playwright() as playwright, playwright.chromium.launch(**options) as browser:
        yield browser


@pytest.fixture(scope="module")
def _three_nodes(browser: Browser, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    with running(tmp_path_factory.mktemp("cluster"), 3) as nodes:
        yield nodes


@pytest.fixture
def cluster(_three_nodes: Nodes) -> Nodes:
    """Three settled nodes without users and groups. A test may leave nodes killed or paused, and groups
    without members. Those would hold back retention, and add warnings to the overview."""
    _three_nodes.restore()
    _three_nodes.delete_groups()
    return _three_nodes


@pytest.fixture(scope="module")
def secured(browser: Browser, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    """One node that requires a token; see `sign_in` and `Nodes.add_user`."""
    with running(tmp_path_factory.mktemp("secured"), 1, auth={"users_file": USERS_FILE}) as nodes:
        yield nodes


@pytest.fixture(scope="package")
def modules(browser: Browser) -> Iterator[Page]:
    """An empty page without a cluster, which can import the console's modules to test their decisions."""

    def serve(route: Route) -> None:
        path = STATIC / route.request.url.removeprefix(home)
        route.fulfill(path=path) if path.is_file() else route.fulfill(content_type="text/html")

    home = "http://localhost/"  # no request leaves the browser
    with browser.new_context() as context:
        context.route("**", serve)
        page = context.new_page()
        page.goto(home)
        yield page


@pytest.fixture
def allowed_errors() -> list[str]:
    """Regular expressions for the errors that a test expects in the browser's log, such as `net::ERR_`
    after a kill, or `status of 404`."""
    return []


@pytest.fixture
def page(browser: Browser, allowed_errors: list[str]) -> Iterator[Page]:
    """A new tab with empty storage. An error in its log fails the test, except `allowed_errors`."""
    errors: list[str] = []

    def on_message(message: ConsoleMessage) -> None:
        if message.type == "error":
            errors.append(f"{message.text} {message.location['url']}")

    with browser.new_context(
        viewport={"width": 1280, "height": 900},
        permissions=["clipboard-read", "clipboard-write"],
        reduced_motion="reduce",  # a click waits for the end of an animation
        ignore_https_errors=True,  # stands in for importing a cluster's CA
    ) as context:
        context.add_init_script(FASTER_POLLS)
        context.set_default_timeout(PATIENCE_S * 1000)
        context.on("console", on_message)
        context.on("weberror", lambda found: errors.append(f"uncaught: {found.error.stack or found.error}"))
        yield context.new_page()
    assert [one for one in errors if not any(re.search(allowed, one) for allowed in allowed_errors)] == []


@pytest.fixture
def sign_in(page: Page, secured: Nodes, allowed_errors: list[str]) -> Callable[..., None]:
    """`sign_in(token, route)` opens a route of the secured cluster through the sign-in form."""
    allowed_errors.append(r"status of 401 .*/v1/me$")

    def sign_in(token: str, route: str = "/") -> None:
        page.goto(secured.url(route))
        page.get_by_label("Access token").fill(token)
        page.get_by_role("button", name="Sign in").click()
        expect(page.get_by_role("button", name="Sign out")).to_be_visible()

    return sign_in
