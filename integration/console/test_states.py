"""`allsource status` and the screens of the console show the same state of a node, and of the cluster."""

import json
import re
import secrets
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Locator, Page, expect

from allsource.client import Client, NewEvent
from integration.console.nodes import Nodes, running
from integration.harness import CLIENT_SECRET, PATIENCE_S, end, wait_for
from tests.releases.builds import PREVIOUS, build_of
from tests.support.cluster_files import file_of
from tests.support.command_line import allsource

REPLACED = r"empty disk, replaced in \d+ min"


@pytest.fixture(autouse=True)
def _nodes_fail(allowed_errors: list[str]) -> None:
    allowed_errors += ["net::ERR_", "status of 503"]


@pytest.fixture
def three_of_four(tmp_path: Path, page: Page) -> Iterator[Nodes]:
    """The config file also lists n4, which is no member."""
    with running(tmp_path, 4, founders=3, partitions=4) as cluster:
        yield cluster
        page.close()


def command(cluster: Nodes, line: str, *, exit_status: int = 0) -> str:
    done = allsource(*line.split(), "--config", cluster.process.config)
    assert done.returncode == exit_status, done.stdout + done.stderr
    return done.stdout


def region(page: Page, name: str) -> Locator:
    return page.get_by_role("region", name=name, exact=True)


def row(page: Page, table: str, node: str) -> Locator:
    return region(page, table).get_by_role("row").filter(has_text=re.compile(f"^{node}"))


def screens(page: Page) -> Iterator[str]:
    """Open each section that shows the state in detail, and yield the name of its table of nodes."""
    for section, table in (("Overview", "Nodes"), ("Timeline", "Leaders"), ("Operations", "Members")):
        page.get_by_role("banner").get_by_role("link", name=section, exact=True).click()
        expect(region(page, table)).to_be_visible()
        yield table


def wipe(cluster: Nodes, node: str) -> None:
    cluster.kill(node)
    shutil.rmtree(cluster.process.settings.node(node).data_dir)
    cluster.process.start(node)


def add_n4(cluster: Nodes) -> None:
    done = allsource("cluster", "apply", cluster.process.config, "--yes", "--no-wait")
    assert done.returncode == 0, done.stderr
    cluster.process.found("n4")
    cluster.process.start("n4")


def test_a_wiped_node_has_an_empty_disk_and_a_deadline_everywhere(page: Page, three_of_four: Nodes) -> None:
    cluster, banner = three_of_four, page.get_by_role("banner")
    page.goto(cluster.url(node="n2"))
    wipe(cluster, "n1")
    for home in ("n2", "n1"):
        page.goto(cluster.url(node=home))
        for table in screens(page):
            expect(banner).to_contain_text(re.compile(f"n1: {REPLACED}"))
            expect(region(page, "Warnings").get_by_role("heading").first).to_have_text(
                "n1 has an empty disk"
            )
            expect(region(page, "Warnings")).to_contain_text("allsource cluster replace n1")
            if table == "Leaders":
                expect(region(page, table).locator(".bar.empty-disk")).to_have_count(1)
            else:
                expect(row(page, table, "n1")).to_contain_text(re.compile(f"^n1{REPLACED}"))
            if table == "Nodes":
                expect(page.get_by_role("status", name="Health")).to_contain_text("all 4 partitions accept")
        page.goto(cluster.url("/operations?tab=scavenging", home))
        expect(page.get_by_role("row").filter(has_text="n1")).to_contain_text(re.compile(REPLACED))
    expect(page.get_by_role("status", name="Connection")).to_contain_text("n1 has an empty disk")
    for line in ("status", "cluster status"):
        assert re.search(f"^n1 .*{REPLACED}", command(cluster, f"{line} --check", exit_status=3), re.M)

    command(cluster, "cluster replace n1 --yes --no-wait")
    expect(banner).to_contain_text(re.compile("3 nodes up.*via n1"))


def test_a_refill_is_a_warning_until_the_copies_are_done(page: Page, three_of_four: Nodes) -> None:
    cluster, health = three_of_four, page.get_by_role("status", name="Health")
    kinds: set[str] = set()

    async def has_joined() -> bool:
        kinds.add((await cluster.process.status("n1")).nodes[2].conditions[0].kind)
        return "up" in kinds

    page.goto(cluster.url())
    wipe(cluster, "n3")
    expect(health).to_contain_text("n3 has an empty disk")
    command(cluster, "cluster pause")  # holds the copies back
    joining = cluster.spawn(wait_for(cluster.process, has_joined, "n3 to join"))
    command(cluster, "cluster replace n3 --yes --no-wait")
    joining.result()
    assert "down" not in kinds

    expect(region(page, "Partitions").get_by_text("2 of 3")).to_have_count(4)
    for _ in screens(page):
        expect(page.get_by_role("banner")).to_contain_text("4 partitions lack a replica")
        expect(region(page, "Warnings")).to_contain_text("4 partitions lack a replica")
    for line in ("status", "cluster status"):
        assert "4 partitions lack a replica" in command(cluster, f"{line} --check", exit_status=3)

    command(cluster, "cluster resume")
    expect(page.get_by_role("banner")).to_contain_text("3 nodes up")
    cluster.restore()
    command(cluster, "status --check")


def test_a_console_on_a_wiped_node_finds_a_member_that_is_not_ready(
    page: Page, three_of_four: Nodes
) -> None:
    cluster, banner = three_of_four, page.get_by_role("banner")
    wipe(cluster, "n1")
    page.goto(cluster.url(node="n2"))
    expect(banner).to_contain_text("n1: empty disk")
    cluster.kill("n3")
    expect(banner).to_contain_text("no quorum")
    page.goto(cluster.url(node="n1"))
    expect(banner).to_contain_text(re.compile("no quorum.*via n2"))

    cluster.kill("n2")
    expect(banner).to_contain_text(re.compile("n1: empty disk.*via n1"))
    expect(page.get_by_role("group", name="Leader unknown").get_by_role("link")).to_have_count(4)
    expect(page.get_by_role("main")).not_to_contain_text(re.compile("No leader|Leads nothing|no_owner"))


def test_without_a_quorum_nothing_is_promised_and_the_dead_lead_nothing(page: Page, tmp_path: Path) -> None:
    with running(tmp_path, 4, partitions=4) as cluster:
        page.goto(cluster.url())
        cluster.kill("n3", "n4")
        for table in screens(page):
            expect(page.get_by_role("banner")).to_contain_text("no quorum")
            for node in ("n3", "n4"):
                expect(region(page, "Warnings")).to_contain_text(f"allsource node --id {node}")
                if table != "Leaders":
                    expect(row(page, table, node)).to_contain_text(f"{node}down, needed for a quorum")
            expect(region(page, "Warnings").get_by_role("heading").first).to_contain_text("No quorum")
            expect(page.get_by_role("main")).not_to_contain_text(
                re.compile(r"replicas move|cluster replace")
            )
            if table == "Nodes":
                for leader, count in (("No leader", 2), ("Led by n3", 0), ("Led by n4", 0)):
                    expect(page.get_by_role("group", name=leader).get_by_role("link")).to_have_count(count)
        printed = command(cluster, "status --check", exit_status=1)
        assert re.search(r"^NO_QUORUM: .*allsource node --id n3", printed, re.M)
        assert re.search(r"^n4 +down, needed for a quorum .* 0 +-$", printed, re.M)
        assert "replicas move" not in printed
        page.close()


def test_a_pause_and_a_cordon_appear_with_the_commands_that_end_them(page: Page, cluster: Nodes) -> None:
    page.goto(cluster.url())
    command(cluster, "cluster cordon n2")
    command(cluster, "cluster pause")
    ends = ["allsource cluster resume", "allsource cluster uncordon n2"]
    for table in screens(page):
        expect(page.get_by_role("banner")).to_contain_text("n2: cordoned (+1)")
        expect(region(page, "Warnings").locator("code")).to_contain_text(ends)
        if table != "Leaders":
            expect(row(page, table, "n2")).to_contain_text("cordoned")
    assert re.findall(r"`(.*)`", command(cluster, "status --check")) == ends

    for line in ends:
        command(cluster, line.removeprefix("allsource "))
    expect(region(page, "Warnings")).to_be_hidden()


def test_appends_during_a_pause_do_not_lower_what_has_been_copied(page: Page, three_of_four: Nodes) -> None:
    cluster = three_of_four

    async def append(count: int, size: int) -> None:
        async with Client(
            cluster.process.addresses[:3], secret=CLIENT_SECRET, timeout_s=PATIENCE_S
        ) as client:
            for number in range(64):
                events = [NewEvent.json("T", secrets.token_urlsafe(size)) for _ in range(count)]
                await client.append(f"copied-{number}", events)

    async def has_grown() -> bool:
        return (await cluster.process.status("n1")).rebalance.bytes_total > total

    cluster.run(append(2, 1 << 18))
    command(cluster, "cluster rate 1MiB")
    page.goto(cluster.url("/operations"))
    add_n4(cluster)
    copied = region(page, "Replica moves").get_by_role("definition").filter(has_text=" of ")
    expect(copied).to_have_text(re.compile("^[0-9.]+ MiB of"))
    body = {"map_version": cluster.call("GET", "/v1/cluster")[1]["map_version"]}
    assert cluster.call("POST", "/v1/cluster/pause", body)[0] == 200
    expect(region(page, "Warnings")).to_contain_text("allsource cluster resume")
    before_mib = float(copied.inner_text().split()[0])
    total = cluster.run(cluster.process.status("n1")).rebalance.bytes_total

    cluster.run(append(100, 1))  # the average event becomes 50 times smaller
    cluster.run(wait_for(cluster.process, has_grown, "the appends to count as missing"))
    page.reload()
    assert re.fullmatch(r"[0-9.]+ MiB of .*", text := copied.inner_text())
    assert float(text.split()[0]) >= before_mib


@pytest.mark.parametrize("is_watched", [True, False])
def test_the_page_of_a_removed_node_links_to_the_members(
    page: Page, tmp_path: Path, allowed_errors: list[str], is_watched: bool
) -> None:
    allowed_errors += ["blocked by CORS", "status of 403"]
    with running(tmp_path, 4, partitions=4) as cluster:
        page.goto(cluster.url("/operations", "n4"))
        expect(page.get_by_role("banner")).to_contain_text("via n4")
        page.context.set_offline(not is_watched)  # a hidden tab misses the removal too
        command(cluster, "cluster remove n4 --yes")
        cluster.run(cluster.process.ended("n4", timeout_s=PATIENCE_S))
        page.context.set_offline(False)
        notice = page.get_by_role("status", name="Connection")
        expect(notice).to_contain_text("n4 has left the cluster")
        expect(page.get_by_role("main")).to_be_hidden()
        expect(notice.get_by_role("link")).to_have_text(["n1", "n2", "n3"])
        notice.get_by_role("link", name="n2").click()
        expect(page.get_by_role("banner")).to_contain_text(re.compile("3 nodes up.*via n2"))
        expect(region(page, "Members")).to_be_visible()
        page.close()


def test_a_tab_that_is_older_than_a_member_asks_for_a_reload(page: Page, three_of_four: Nodes) -> None:
    cluster = three_of_four
    page.goto(cluster.url("/operations?tab=scavenging"))
    expect(page.get_by_role("banner")).to_contain_text("3 nodes up")
    add_n4(cluster)
    cluster.restore()
    expect(page.get_by_role("banner")).to_contain_text("4 nodes up")
    page.get_by_role("button", name="Scavenge now").click()
    expect(page.get_by_role("main")).to_contain_text(re.compile("Nothing was started. Reload.* n4"))

    page.get_by_role("status", name="Connection").get_by_role("button", name="Reload").click()
    page.get_by_role("button", name="Scavenge now").click()
    expect(page.get_by_text("Scavenging started on every node")).to_be_visible()


def test_the_overview_has_one_figure_and_one_word_for_a_full_disk(page: Page, tmp_path: Path) -> None:
    with running(tmp_path, 1, partitions=4) as cluster:
        cluster.append("stored", {"type": "Placed", "data": {}})
        cluster.kill()
        config = cluster.process.config
        reserve = shutil.disk_usage(tmp_path).total
        config.write_text(f"{config.read_text()}limits: {{disk_free_bytes_min: {reserve}}}\n")
        cluster.restore()
        page.goto(cluster.url())
        expect(row(page, "Nodes", "n1")).to_contain_text("updisk full")
        expect(row(page, "Disks", "n1")).to_contain_text("n1full")
        expect(page.get_by_role("banner")).to_contain_text("no free space")
        expect(page.get_by_role("slider")).not_to_have_count(0)
        expect(page.get_by_role("main").get_by_text("Stored")).to_have_count(1)
        expect(page.get_by_role("main")).not_to_contain_text("nearly full")
        printed = command(cluster, "cluster status --check", exit_status=1)
        assert re.search(r"^n1 +member +up, disk full ", printed, re.M)
        assert "nearly full" not in printed
        page.close()


@pytest.mark.tooling
def test_the_states_hold_beside_nodes_of_the_previous_release(page: Page, three_of_four: Nodes) -> None:
    cluster, release, banner = three_of_four, build_of(PREVIOUS), page.get_by_role("banner")
    process, config = cluster.process, file_of(three_of_four.process, "n1", "n2", "n3")
    for node in ("n2", "n3"):
        cluster.run(end(process, node))
        process.nodes[node] = release.node(config, node)
        cluster.restore()
    page.goto(cluster.url())
    expect(banner).to_contain_text("3 nodes up")
    wipe(cluster, "n3")
    expect(banner).to_contain_text(re.compile(f"n3: {REPLACED}"))
    old_command = release.allsource("status", "--config", config)
    assert re.search(f"^n3 +.*{REPLACED}", old_command, re.M)

    cluster.kill("n1")
    expect(banner).to_contain_text(re.compile("no quorum.*via n2"))
    assert re.search(r"^NO_QUORUM: ", command(cluster, "status"), re.M)
    status = json.loads(command(cluster, "status --json"))
    assert [node["conditions"][0]["kind"] for node in status["nodes"]] == ["down", "up", "empty_disk"]
