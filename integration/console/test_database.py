"""The console of `allsource serve`, on a real PostgreSQL server."""

import asyncio
import re
import secrets
import threading
from contextlib import AsyncExitStack, contextmanager
from datetime import timedelta

import pytest
from playwright.sync_api import expect

from allsource.cli.serve.service import DatabaseService
from allsource.client import Backoff, Client, NewEvent, Timer
from allsource.cluster.protocol.user_proof import SECRET_BYTES, AccessToken
from allsource.config.schema import AuthSettings, Limits
from integration.console.events import button, link, run
from integration.console.nodes import USERS_FILE, write_users
from integration.harness import PATIENCE_S
from tests.storage.postgres_server import PostgresServer
from tests.support.serving import serving

ACTIONS = re.compile("Append|Erase|Delete|Pause|Resume|Replay|Discard|Skip|Add|Edit|Remove")
NODE_WORDS = re.compile(r"\b(nodes?|cluster|leader|replica|timeline|backups?|audit)\b|secret", re.I)


class Database:
    """A schema, whose servers and clients run on an event loop in another thread."""

    def __init__(self, postgres, loop):
        self.schema, self._loop = f"console_{secrets.token_hex(4)}", loop
        self.url = f"{postgres.dsn}&schema={self.schema}"

    def run(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    @contextmanager
    def served(self, page, **options):
        """The base URL of a server."""
        stack = AsyncExitStack()
        options.setdefault("limits", Limits(request_timeout_ms=int(PATIENCE_S * 1000)))
        try:
            yield self.run(stack.enter_async_context(serving(self.url, **options))).base
        finally:
            page.goto("about:blank")
            self.run(stack.aclose())

    async def park_an_order(self):
        """The group `billing` parks the only event of `order-1`, which also has a pending timer."""
        async with Client(self.url, timeout_s=PATIENCE_S) as client, asyncio.timeout(PATIENCE_S):
            timer = Timer("payment", timedelta(days=1), NewEvent.json("TimedOut", {}))
            await client.append("order-1", NewEvent.json("Placed", {}), timers=[timer])

            @client.consumer("billing", poison="park", retry=Backoff(1))
            async def bill(event, context):
                raise ValueError("no address")

            running = asyncio.create_task(bill.run())
            while not bill.partitions or not (await client.group("billing").state()).parked:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            bill.stop()
            await running


@pytest.fixture(scope="module")
def postgres():
    with PostgresServer() as server:
        yield server


@pytest.fixture
def database(postgres, allowed_errors):
    allowed_errors.append("status of 503 .*/v1/cluster$")  # on a busy machine, the status can time out
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    database = Database(postgres, loop)
    yield database
    database.run(loop.shutdown_default_executor())
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


def health(page):
    return page.get_by_role("status", name="Health")


def test_no_page_needs_nodes_and_read_only_hides_every_action(page, database, monkeypatch):
    monkeypatch.setenv("ALLSOURCE_NODE", database.url)
    database.run(database.park_an_order())
    views = [  # the route, a text that shows that it has loaded, and whether it has actions
        ("/", "“billing” has 1 parked event", False),
        ("/timeline", "Page not found", False),
        ("/operations?tab=audit", "order-", True),
        ("/operations?tab=scavenging", "allsource scavenge", True),
        ("/streams", "order-1", True),
        ("/timers", "TimedOut", False),
        ("/group?id=billing", "Parked at", True),
        ("/stream?id=order-1&open=1", "Handled up to", True),
    ]
    for read_only in (False, True):
        with database.served(page, read_only=read_only) as base:
            if not read_only:
                page.goto(f"{base}/ui/#/operations")
                button(page, "Add policy").click()
                page.get_by_label("Prefix").fill("order-")
                page.get_by_label("Maximum age").fill("30d")
                button(page, "Preview").click()
                button(page, "Save").click()
                expect(page.get_by_role("cell", name="order-")).to_be_visible()
            for route, text, has_actions in views:
                page.goto(f"{base}/ui/#{route}")
                expect(page.get_by_role("main")).to_contain_text(text)
                actions = page.get_by_role("button", name=ACTIONS).or_(link(page, "Delete"))
                assert bool(actions.count()) == (has_actions and not read_only), route
                assert not NODE_WORDS.search(page.locator("body").inner_text()), route
            expect(page.get_by_role("banner")).to_contain_text("Read-only" if read_only else "Database up")
            if read_only:
                assert "order-1 1 Placed" in run(page, page, "Python")


def test_a_preview_runs_after_a_cancelled_one(page, database, monkeypatch):
    preview, began = DatabaseService.preview, threading.Event()

    async def endless_at_first(*arguments):
        if not began.is_set():
            began.set()
            await asyncio.Event().wait()
        return await preview(*arguments)

    monkeypatch.setattr(DatabaseService, "preview", endless_at_first)
    with database.served(page) as base:
        page.goto(f"{base}/ui/#/operations")
        for is_cancelled in (True, False):
            button(page, "Add policy").click()
            page.get_by_label("Maximum age").fill("30d")
            button(page, "Preview").click()
            if is_cancelled:
                assert began.wait(PATIENCE_S)
                button(page, "Cancel").click()
        expect(page.get_by_role("dialog")).to_contain_text("deletes no events")


def test_the_console_reports_an_outage_and_recovers(page, database, postgres, allowed_errors):
    allowed_errors.append("status of 503")
    with database.served(page, limits=Limits()) as base:
        page.goto(base)
        expect(health(page)).to_contain_text("Healthy")
        postgres.stop()
        try:
            expect(health(page)).to_contain_text("The database is unavailable")
            expect(page.get_by_role("status", name="Connection")).to_contain_text(database.schema)
            link(page, "Streams").click()
            expect(page.get_by_role("alert")).to_be_visible()
            second = page.context.new_page()
            second.goto(base)
            expect(second.get_by_role("heading", level=1)).to_have_text("The database is unavailable")
            expect(second.get_by_role("alert")).to_contain_text(database.schema)
        finally:
            postgres.start()
        expect(page.get_by_text("No streams yet")).to_be_visible()
        expect(page.get_by_role("status", name="Connection")).to_be_empty()
        expect(health(second)).to_contain_text("Healthy")
        second.close()


def test_the_verdict_names_what_a_user_may_not_check(page, database, tmp_path, allowed_errors):
    allowed_errors.append(r"status of 401 .*/v1/me$")
    token = AccessToken("support", secrets.token_bytes(SECRET_BYTES))
    grants = [{"roles": ["read", "delete"], "streams": ["order-*"]}]
    write_users(tmp_path, [{"name": "support", "tokens": [f"sha256:{token.digest}"], "grants": grants}])
    with database.served(page, auth=AuthSettings(users_file=str(tmp_path / USERS_FILE))) as base:
        page.goto(base)
        page.get_by_label("Access token").fill(token.text)
        button(page, "Sign in").click()
        expect(health(page)).to_contain_text("Not checked: consumer groups, retention and timers")
        expect(health(page)).not_to_contain_text("Healthy")
        link(page, "Open retention").click()
        expect(button(page, "Add policy")).to_be_visible()


@pytest.mark.parametrize(
    ("change", "level"),
    [
        ({}, "ok"),
        ({"read_only": True}, "ok"),
        ({"retention_holds": None}, "info"),
        ({"refuses_writes": "it is a standby", "read_only": True}, "info"),
        ({"refuses_writes": "it is a standby"}, "bad"),
        ({"timers_late_ms": 61_000}, "warn"),
        ({"suspended_policies": []}, "warn"),
        ({"retention_holds": [{"group": "billing", "prefix": "", "events": 1}]}, "warn"),
        ({"warnings": [{"message": "a certificate expires", "advice": "Renew it."}]}, "warn"),
    ],
)
def test_the_verdict_follows_the_status(modules, change, level):
    script = """async (status) => {
      const { databaseHealthOf, databaseWarningsOf } = await import("/views/overview-health.js");
      const checks = { groups: [], pending: new Set(), unchecked: new Set() };
      return databaseHealthOf(status, databaseWarningsOf(status, checks), checks).level;
    }"""
    healthy = {
        "stored_bytes": 1,
        "timers_late_ms": 0,
        "retention_holds": [],
        "refuses_writes": "",
        "warnings": [],
    }
    assert modules.evaluate(script, healthy | change) == level
