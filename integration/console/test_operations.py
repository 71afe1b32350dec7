"""The Operations view: membership, retention, scavenging, backups and the audit log."""

import re
from collections.abc import Callable, Iterator
from typing import Any
from urllib.parse import quote

import pytest
from playwright.sync_api import Page, Route, expect

from integration.console.events import button
from integration.console.nodes import Nodes
from tests.support.command_line import allsource

MARKUP = "<img src=x onerror=alert(1)>"
EVENT = {"type": "Measured", "data": {}}


def set_policies(nodes: Nodes, *policies: dict[str, Any]) -> None:
    assert nodes.call("PUT", "/v1/retention", {"policies": policies}, **{"If-Match": "*"})[0] == 200


def policies(nodes: Nodes) -> list[dict[str, Any]]:
    return sorted(nodes.call("GET", "/v1/retention")[1]["policies"], key=lambda one: one["prefix"])


@pytest.fixture
def retaining(cluster: Nodes) -> Iterator[Nodes]:
    yield cluster
    set_policies(cluster)


def test_membership_and_the_overview_show_the_moves(page: Page, cluster: Nodes) -> None:
    """A real move of a small partition ends too soon to be seen, so two are added to the response."""

    def with_move(route: Route) -> None:
        response = route.fetch()
        status = response.json()
        copied = {"progress": 0.75, "bytes_total": 40 << 20, "bytes_left": 10 << 20}
        move = {"holders": ["n1", "n2"], "wanted": ["n1", "n2", "n3"], **copied}
        moves = [
            move | {"partition": 7, "state": "copying", "blocked_by": ""},
            move | {"partition": len(status["partitions"]), "state": "blocked", "blocked_by": "n3 is down"},
        ]
        made_up = copied | {
            "moves": moves,
            "under_replicated": [7],
            "bytes_per_s": 2 << 20,
            "seconds_left": 5,
        }
        assert made_up.keys() <= status["rebalance"].keys()
        status["rebalance"] |= made_up
        route.fulfill(response=response, json=status)

    page.goto(cluster.url("/operations"))
    rows = page.get_by_role("region", name="Members").get_by_role("row")
    expect(rows).to_contain_text([re.compile(rf"{node}up.*8$") for node in ("n1", "n2", "n3")])
    expect(page.get_by_text("No replica is moving")).to_be_visible()

    page.route("**/v1/cluster", with_move)
    card = page.get_by_role("region", name="Replica moves")
    expect(card.get_by_role("row")).to_contain_text(
        ["n3Copying75%10 MiB", re.compile("Cluster map.*is down")]
    )
    expect(card).to_contain_text("lacks a replica: 7")
    expect(rows.last).to_contain_text("7 → 8")
    page.get_by_role("link", name="Overview").click()
    expect(card.get_by_role("link")).to_be_visible()
    expect(card.get_by_role("progressbar")).to_have_js_property("value", 0.75)
    expect(card.get_by_role("definition")).to_contain_text(["30 MiB of 40 MiB", "2 MiB/s", "5 s"])
    page.unroute_all(behavior="ignoreErrors")


def test_the_nodes_of_one_machine_are_shown_with_it(page: Page, cluster: Nodes) -> None:
    """The shared cluster has one node on each machine, so the responses put n2 on the machine n1."""

    def with_machine(route: Route) -> None:
        response = route.fetch()
        status = response.json()
        status["nodes"][1]["machine"] = "n1"
        route.fulfill(response=response, json=status)

    page.route("**/v1/cluster", with_machine)
    page.goto(cluster.url("/operations"))
    rows = page.get_by_role("region", name="Members").get_by_role("row")
    expect(rows).to_contain_text(["n1upn1", "n2upn1", "n3upn3"])
    page.goto(cluster.url("/"))
    expect(
        page.get_by_role("region", name="Nodes").get_by_role("columnheader", name="Machine")
    ).to_be_visible()
    page.unroute_all(behavior="ignoreErrors")


def test_a_policy_is_saved_only_after_its_dry_run(
    page: Page, retaining: Nodes, allowed_errors: list[str]
) -> None:
    allowed_errors.append("status of 400 .*/v1/retention")
    prefix, huge = f"kept-{MARKUP}", {"prefix": "huge-", "max_count": 2**53 + 1}
    retaining.append(f"{prefix}1", *[EVENT] * 5)
    set_policies(retaining, huge)
    page.goto(retaining.url("/operations?tab=retention"))
    page.get_by_role("button", name="Add policy").click()
    dialog = page.get_by_role("dialog")
    save, limit = dialog.get_by_role("button", name="Save"), dialog.get_by_label("Events per stream")
    dialog.get_by_label("Prefix").fill(prefix)
    limit.press("Enter")
    expect(dialog.get_by_role("alert")).to_contain_text("at least one")
    for label, values in {
        "Events per stream": ("many", "0", "1.5", "9" * 30),
        "Maximum age": ("30",),
        "Total size": ("0", "10 gigs"),
    }.items():
        for value in values:
            dialog.get_by_label(label).fill(value)
            limit.press("Enter")
            expect(dialog.get_by_role("alert")).to_contain_text(f"{label} must be")
            expect(save).to_be_disabled()
        dialog.get_by_label(label).clear()
    limit.fill("1")
    for wrong in ("$system", "x" * 5000):
        dialog.get_by_label("Prefix").fill(wrong)
        limit.press("Enter")
        expect(dialog.get_by_role("alert")).to_contain_text(re.compile("prefix", re.IGNORECASE))
        expect(dialog.get_by_role("alert")).not_to_contain_text("policies[")
    dialog.get_by_label("Prefix").fill(prefix)

    limit.fill("1")
    limit.press("Enter")
    expect(dialog).to_contain_text("deletes 4 events of 1 stream")
    limit.fill("2")
    expect(save).to_be_disabled()
    limit.press("Enter")
    expect(dialog).to_contain_text("deletes 3 events of 1 stream")
    assert policies(retaining) == [huge]
    save.click()
    row = page.get_by_role("row").filter(has_text=prefix)
    expect(row).to_be_visible()
    assert policies(retaining) == [huge, {"prefix": prefix, "max_count": 2}]

    row.get_by_role("button", name="Remove").click()
    save.click()
    expect(row).to_be_hidden()
    assert policies(retaining) == [huge]


def test_saving_a_policy_does_not_undo_a_concurrent_change(
    page: Page, retaining: Nodes, allowed_errors: list[str]
) -> None:
    allowed_errors.append("status of 412")
    mine, theirs = {"prefix": "mine-", "max_age": "30d"}, {"prefix": "theirs-", "max_age": "1d"}
    set_policies(retaining, mine)
    page.goto(retaining.url("/operations?tab=retention"))
    page.get_by_role("button", name="Edit").click()
    page.get_by_label("Maximum age").fill("60d")
    page.get_by_role("button", name="Preview").click()
    expect(page.get_by_role("button", name="Save")).to_be_enabled()

    set_policies(retaining, mine, theirs)
    page.get_by_role("button", name="Save").click()
    expect(page.get_by_role("dialog")).to_contain_text("nothing was saved")
    assert policies(retaining) == [mine, theirs]
    page.get_by_role("button", name="Preview").click()
    page.get_by_role("button", name="Save").click()
    expect(page.get_by_role("dialog")).to_be_hidden()
    assert policies(retaining) == [{**mine, "max_age": "60d"}, theirs]


def test_the_dialog_shows_and_keeps_what_the_command_has_changed(
    page: Page, retaining: Nodes, allowed_errors: list[str]
) -> None:
    allowed_errors.append("status of 412")
    set_policies(retaining, {"prefix": "both-", "max_age": "30d"}, {"prefix": "gone-", "max_count": 7})
    page.goto(retaining.url("/operations?tab=retention"))
    page.get_by_role("row").filter(has_text="both-").get_by_role("button", name="Edit").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Maximum age").fill("60d")
    button(dialog, "Preview").click()
    expect(button(dialog, "Save")).to_be_enabled()

    limits = "--max-age", "90d", "--max-count", "500"
    done = allsource("retention", "set", "both-", *limits, "--yes", "--config", retaining.process.config)
    assert done.returncode == 0, done.stderr
    set_policies(retaining, policies(retaining)[0])
    button(dialog, "Save").click()
    changes = dialog.get_by_role("listitem")
    expected = [re.compile("both-.*age.*30d.*90d.*per stream.*none.*500"), re.compile("gone-.*removed")]
    expect(changes).to_have_text(expected)
    button(dialog, "Preview").click()
    expect(button(dialog, "Save")).to_be_enabled()
    expect(changes).to_have_text(expected)
    button(dialog, "Save").click()
    expect(dialog).to_be_hidden()
    assert policies(retaining) == [{"prefix": "both-", "max_age": "60d", "max_count": 500}]


@pytest.mark.parametrize("action", ["Cancel", "type"])
def test_a_preview_ends_when_it_is_no_longer_wanted(page: Page, cluster: Nodes, action: str) -> None:
    """The first request is held in the browser. `test_database.py` cancels one that a server runs."""
    page.route("**/v1/retention?dry_run=true", lambda _: None, times=1)
    page.goto(cluster.url("/operations?tab=retention"))
    button(page, "Add policy").click()
    age = page.get_by_label("Maximum age")
    age.fill("30d")
    with page.expect_request("**/v1/retention?dry_run=true"):
        age.press("Enter")
    with page.expect_event("requestfailed", lambda request: "dry_run" in request.url):
        button(page, "Cancel").click() if action == "Cancel" else age.fill("40d")
    if action == "Cancel":
        button(page, "Add policy").click()
        age.fill("40d")
    button(page, "Preview").click()
    expect(button(page, "Save")).to_be_enabled()


def test_suspended_policies_are_resumed_after_a_dry_run(page: Page, cluster: Nodes) -> None:
    stored = {"policies": [{"prefix": "", "max_age": "1d"}], "suspended": True}
    page.route("**/v1/retention", lambda route: route.fulfill(json=stored, headers={"etag": "*"}))
    page.goto(cluster.url("/operations?tab=retention"))
    page.get_by_role("button", name="Resume").click()
    expect(page.get_by_role("dialog")).to_contain_text("deletes no events now")
    with page.expect_response("**/v1/retention/resume") as resumed:
        page.get_by_role("button", name="Save").click()
    assert resumed.value.ok
    expect(page.get_by_role("dialog")).to_be_hidden()


def test_the_button_scavenges_every_node(page: Page, cluster: Nodes) -> None:
    page.goto(cluster.url("/operations?tab=scavenging"))
    waiting = {"counts": [2, 1], "deletions": [], "is_complete": True}
    page.route("**/v1/backup/deletions", lambda route: route.fulfill(json=waiting))
    page.get_by_role("button", name="Scavenge now").click()
    expect(page.get_by_role("dialog")).to_contain_text("3 deletions")
    page.get_by_role("dialog").get_by_role("textbox").fill("scavenge")
    page.keyboard.press("Enter")
    expect(page.get_by_text("Scavenging started on every node")).to_be_visible()
    expect(page.get_by_role("button", name="Scavenge now")).not_to_have_attribute("aria-busy", "true")
    expect(page.get_by_role("row").filter(has_text="Finished")).to_have_count(3)
    for node in cluster.process.ids:
        report = cluster.call("GET", "/v1/scavenge", node=node)[1]
        assert report["finished"] == report["requested"] > 0


def test_a_node_that_was_frozen_has_missed_the_scavenge(
    page: Page, cluster: Nodes, allowed_errors: list[str]
) -> None:
    allowed_errors += ["net::ERR_", "status of 503"]
    rows = page.get_by_role("row")
    finished = rows.filter(has=page.locator(".badge.ok", has_text="Finished"))
    nothing_kept = {"counts": [], "deletions": [], "is_complete": True}  # another test reports a backup
    page.route("**/v1/backup/deletions", lambda route: route.fulfill(json=nothing_kept))
    cluster.append("frozen-1", EVENT)
    assert allsource("scavenge", "--wait", "--config", cluster.process.config).returncode == 0
    page.goto(cluster.url("/operations?tab=scavenging"))
    expect(finished).to_have_count(3)

    cluster.pause("n3")
    expect(rows.filter(has_text="n3")).to_contain_text("down")
    while cluster.call("DELETE", "/v1/streams/frozen-1")[0] > 500:
        pass  # its partition has no leader yet
    expect(finished).to_have_count(0)
    button(page, "Scavenge now").click()
    expect(page.get_by_text("did not start on every node")).to_be_visible()
    expect(finished).to_have_count(2)

    cluster.restore()
    page.reload()
    expect(rows.filter(has_text="n3")).to_contain_text("Missed")
    expect(page.get_by_role("main")).to_contain_text(re.compile("n3: .*may still hold deleted data"))
    expect(finished).to_have_count(2)
    printed = allsource("scavenge", "--dry-run", "--config", cluster.process.config).stdout
    assert re.findall(r"(n\d) +missed", printed) == ["n3"]

    button(page, "Scavenge now").click()
    expect(finished).to_have_count(3)


@pytest.mark.parametrize("status", [200, 503])
def test_the_button_asks_if_the_waiting_deletions_are_unknown(
    page: Page, cluster: Nodes, status: int, allowed_errors: list[str]
) -> None:
    allowed_errors.append("503")
    page.goto(cluster.url("/operations?tab=scavenging"))
    body = {"counts": [0, 0], "deletions": [], "is_complete": False, "error": "unavailable", "message": ""}
    page.route("**/v1/backup/deletions", lambda route: route.fulfill(status=status, json=body))
    page.route("**/metrics", lambda route: route.fulfill(body="allsource_backup_age_seconds 60.0\n"))
    page.get_by_role("button", name="Scavenge now").click()
    expect(page.get_by_role("dialog")).to_contain_text("may keep deleted events")


def test_backups_show_the_newest_that_any_node_knows(page: Page, cluster: Nodes) -> None:
    page.goto(cluster.url("/operations?tab=backups"))
    expect(page.get_by_text("No backup yet")).to_be_visible()
    for node, hours in (("n1", 9.5), ("n3", 2.5)):
        assert cluster.call("POST", "/v1/backup/done", {"age_s": hours * 3600}, node)[0] == 200
    assert cluster.call("POST", "/v1/checkpoints", {"name": "monday"}, "n2")[0] == 201
    try:
        page.reload()
        expect(page.get_by_role("region", name="Last backup")).to_contain_text("2 h ago")
        expect(page.get_by_role("row").filter(has_text="monday")).to_contain_text("n2")
    finally:
        cluster.call("DELETE", "/v1/checkpoints/monday", node="n2")


def test_the_audit_log_is_paged_with_the_newest_record_first(page: Page, cluster: Nodes) -> None:
    streams = [f"audited-{number:02}-{MARKUP}" for number in range(30)]
    for stream in streams:
        cluster.append(stream, EVENT)
        assert cluster.call("DELETE", f"/v1/streams/{quote(stream, safe='')}")[0] == 200
    page.goto(cluster.url("/operations?tab=audit"))
    deleted = page.get_by_role("link", name="audited-")
    expect(deleted).to_have_text(streams[:4:-1])
    page.get_by_role("link", name="Older").click()
    expect(deleted).to_have_text(streams[4::-1])
    page.get_by_role("link", name="Newer").click()
    expect(deleted).to_have_text(streams[:4:-1])


def test_the_audit_log_names_the_erased_versions(page: Page, cluster: Nodes) -> None:
    cluster.append("erased-whole", EVENT)
    assert cluster.call("POST", "/v1/streams/erased-whole/erase", {})[0] == 200
    page.goto(cluster.url("/operations?tab=audit"))
    expect(page.get_by_role("row").filter(has_text="erased-whole")).to_contain_text("all versions")


def test_the_audit_log_links_only_to_streams_that_the_user_may_read(
    page: Page, secured: Nodes, sign_in: Callable[..., None]
) -> None:
    token = secured.add_user("auditor", {"roles": ["ops"]}, {"roles": ["read"], "streams": ["logged-open"]})
    for stream in ("logged-open", "logged-closed"):
        secured.append(stream, EVENT)
        assert secured.call("DELETE", f"/v1/streams/{stream}")[0] == 200
    sign_in(token, "/operations?tab=audit")
    expect(page.get_by_role("row").filter(has_text="logged-")).to_have_count(2)
    expect(page.get_by_role("link", name="logged-")).to_have_text(["logged-open"])


def test_a_user_changes_only_what_its_grant_covers(
    page: Page, secured: Nodes, sign_in: Callable[..., None]
) -> None:
    secured.append("own-1", EVENT)
    set_policies(secured, {"prefix": "own-", "max_age": "9d"}, {"prefix": "other-", "max_age": "9d"})
    sign_in(secured.add_user("owner", {"roles": ["read", "delete"], "streams": ["own-*"]}), "/operations")
    tabs = page.get_by_role("navigation", name="Sections").get_by_role("link")
    expect(tabs).to_have_text(["Retention", "Scavenging", "Delete"])
    expect(page.get_by_role("row").filter(has_text="own-").get_by_role("button")).to_have_count(2)
    expect(page.get_by_role("row").filter(has_text="other-").get_by_role("button")).to_have_count(0)

    tabs.last.click()
    page.get_by_label("Stream", exact=True).fill("own-1")
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", level=1)).to_contain_text("own-1")
