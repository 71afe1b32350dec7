"""Who can do an operator's work in the console, and what the audit log records as a rejection."""

import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from playwright.sync_api import Page, expect

from integration.console.events import button, link
from integration.console.nodes import Nodes, running
from integration.deploy.tools import tied
from integration.harness import CLIENT_SECRET, PATIENCE_S
from tests.support.command_line import ALLSOURCE, allsource

SignIn = Callable[..., None]


@contextmanager
def launched_in_a_terminal(directory: Path) -> Iterator[str]:
    """Run `allsource launch`, and yield the link that it prints."""
    screen, terminal = os.openpty()
    printed = bytearray()

    def read() -> None:
        with suppress(OSError):  # the terminal has closed
            while more := os.read(screen, 1 << 16):
                printed.extend(more)

    command, environment = tied(*ALLSOURCE, "launch"), {**os.environ, "COLUMNS": "300"}
    with (
        ThreadPoolExecutor() as pool,
        subprocess.Popen(
            command, cwd=directory, env=environment, stdin=terminal, stdout=terminal, stderr=terminal
        ) as launch,
    ):
        os.close(terminal)
        pool.submit(read)
        try:
            deadline = time.monotonic() + PATIENCE_S
            while not (found := re.search(rb"(http://\S+/ui/#[\w=-]+)[^\w=-]", bytes(printed))):
                assert time.monotonic() < deadline, printed.decode(errors="replace")
                time.sleep(0.1)
            yield found[1].decode()
        finally:
            launch.terminate()
    os.close(screen)


def rejections(page: Page, nodes: Nodes, node: str = "n1") -> list[str]:
    """The rejections that the audit log shows. A node stores its records in order, so a later one is
    awaited first."""
    marker = f"marker-{time.monotonic_ns()}"
    assert nodes.call("DELETE", f"/v1/checkpoints/{marker}", node=node)[0] == 404
    page.goto(nodes.url("/operations?tab=audit", node))
    expect(page.get_by_role("row").filter(has_text=marker)).to_be_visible()
    return page.get_by_role("row").filter(has_text="Rejected").all_inner_texts()


def test_the_link_of_launch_allows_an_operators_work(page: Page, tmp_path: Path) -> None:
    assert allsource("init", tmp_path, "--nodes", "1").returncode == 0
    with launched_in_a_terminal(tmp_path) as printed:
        page.goto(printed)
        link(page, "Operations").click()
        tabs = page.get_by_role("navigation", name="Sections").get_by_role("link")
        expect(tabs).to_have_text(
            ["Membership", "Retention", "Scavenging", "Backups", "Audit log", "Delete"]
        )
        link(page, "Retention").click()
        expect(button(page, "Add policy")).to_be_visible()
        link(page, "Backups").click()
        expect(page.get_by_text("No backup yet")).to_be_visible()
        link(page, "Scavenging").click()
        button(page, "Scavenge now").click()
        expect(page.get_by_role("row").filter(has_text="Finished")).to_have_count(1)
        page.reload()
        link(page, "Audit log").click()
        expect(page.get_by_role("row").filter(has_text="scavenge").first).to_contain_text("console's link")
        expect(page.get_by_role("main")).not_to_contain_text("Rejected")
        page.close()


def test_a_user_who_may_not_scavenge_gets_a_hint(page: Page, secured: Nodes, sign_in: SignIn) -> None:
    for token in (CLIENT_SECRET, secured.add_user("watcher", {"roles": ["ops"]})):
        sign_in(token, "/operations")
        link(page, "Scavenging").click()
        expect(page.get_by_role("main")).to_contain_text(re.compile("role admin.*allsource scavenge"))
        expect(button(page, "Scavenge now")).to_have_count(0)
        button(page, "Sign out").click()


def test_the_console_sends_no_request_that_its_user_may_not_make(
    page: Page, secured: Nodes, sign_in: SignIn
) -> None:
    """A node audits each of them. It merges an address's rejections, so the responses are counted."""
    denied: list[str] = []
    page.on("response", lambda response: denied.extend([response.url] * (response.status == 403)))
    sign_in(CLIENT_SECRET)
    expect(page.get_by_role("status", name="Health")).to_contain_text("Not checked: backups")
    button(page, "Sign out").click()

    sign_in(secured.add_user("cleaner", {"roles": ["admin"]}), "/operations?tab=scavenging")
    button(page, "Scavenge now").click()
    expect(page.get_by_role("dialog")).to_contain_text("may keep deleted events")
    assert denied == []


def test_a_node_that_waits_for_its_replacement_is_no_rejection(
    page: Page, tmp_path: Path, allowed_errors: list[str]
) -> None:
    allowed_errors += ["net::ERR_", "status of 503"]
    with running(tmp_path, 3, partitions=2) as cluster:
        cluster.kill("n3")
        shutil.rmtree(cluster.process.settings.node("n3").data_dir)
        cluster.process.start("n3")
        page.goto(cluster.url())
        expect(page.get_by_role("banner")).to_contain_text("n3: empty disk, replaced in")  # it has asked
        assert [rejections(page, cluster, node) for node in ("n1", "n2")] == [[], []]

        n3 = cluster.process.settings.node("n3")
        twin = {"id": "n2", "host": n3.host, "port": n3.port, "http_port": n3.http_port}
        asked = {**twin, "replica_id": "another directory", "partitions": 2, "replication_factor": 3}
        assert cluster.call("POST", "/v1/cluster/join", asked)[0] == 400
        (row,) = rejections(page, cluster)
        assert "join n2" in row
        page.close()
