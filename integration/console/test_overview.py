"""The overview: on real clusters, and on made-up states that would take long to bring about."""

import re
import shlex
import time

from click.testing import CliRunner
from msgspec import to_builtins
from playwright.sync_api import expect

from allsource.cli.app import cli
from allsource.cluster.membership.health import assessed
from integration.console.events import copied
from integration.harness import PATIENCE_S
from tests.support.status import status_of

MARKUP = "<img src=x onerror=alert(1)>'\u202e"


def health(page):
    return page.get_by_role("status", name="Health")


def partitions(page, group):
    return page.get_by_role("group", name=group).get_by_role("link")


def leaders(cluster, node="n1"):
    return [one["owner"] for one in cluster.call("GET", "/v1/cluster", node=node)[1]["partitions"]]


def test_shows_each_disk_and_the_size_of_each_partition(page, cluster):
    page.goto(cluster.url("/"))
    disks = page.get_by_role("region", name="Disks")
    expect(disks.get_by_role("progressbar")).to_have_count(3)
    status = cluster.call("GET", "/v1/cluster")[1]
    states = [("roomy", 75, None), ("tight", 25, 7200), ("full", 0, 0)]
    for disk, (level, free, seconds) in zip(status["space"]["machines"], states, strict=True):
        disk |= {"level": level, "total_bytes": 100, "free_bytes": free, "seconds_left": seconds}
    status["space"]["partitions"][0]["bytes"] = 3 << 30
    page.route("**/v1/cluster", lambda route: route.fulfill(json=status))
    expect(disks.get_by_role("row")).to_contain_text(["roomy25%", "tight75%2 h", "full100%"])
    expect(page.get_by_role("link", name="Partition 0,")).to_contain_text("3 GiB")


def test_shows_the_figures_and_the_stuck_groups_of_each_namespace(page, cluster):
    status = cluster.call("GET", "/v1/cluster")[1]
    figures = {"size_bytes": 900 << 20, "events_per_s": 120, "bytes_per_s": 2048, "rejections_per_s": 0}
    shop = {"quota_bytes": 1 << 30, "counting": False, "growth_bytes_per_s": -1024, "rejections": 7}
    shop |= {"waiting_bytes": 4 << 30, "waiting_bytes_max": 3 << 30}
    bank = {"quota_bytes": None, "counting": True, "growth_bytes_per_s": None, "rejections": 0}
    status["namespaces"] = [
        {"name": name, "prefixes": [f"{name}-"], **figures, **own}
        for name, own in {"shop": shop, "bank": bank}.items()
    ]
    groups = [
        {"group": name, "status": "running", "lag": 0, "retries": [], "stuck": name != "bank-fine"}
        for name in ("bank-fine", "other", "shop-mailer")
    ]
    page.route("**/v1/cluster", lambda route: route.fulfill(json=status))
    page.route("**/v1/groups?*", lambda route: route.fulfill(json={"groups": groups, "next_after": None}))
    page.goto(cluster.url("/"))
    expect(page.get_by_role("region", name="Namespaces").get_by_role("row")).to_contain_text(
        [
            re.compile("87%900 MiB1 GiB4 GiB of 3 GiB.3.5 MiB1202 KiB7shop-mailer$"),
            re.compile("counting 900 MiB.*none$"),
        ]
    )


def test_shows_health_traffic_and_partitions_that_lead_to_their_events(page, cluster):
    ages = dict.fromkeys(cluster.process.ids, "NaN")  # a node never forgets a backup, so they are made up
    for node in ages:
        page.route(
            cluster.process.url(node, "/metrics"),
            lambda route, _, node=node: route.fulfill(
                body=f"allsource_backup_age_seconds {ages[node]}\n",
                headers={"access-control-allow-origin": "*"},
            ),
        )
    page.goto(cluster.url("/"))
    expect(page.get_by_role("region", name="Warnings")).to_contain_text("no backup")
    expect(health(page)).not_to_contain_text("Healthy")
    ages["n3"] = "60"
    page.reload()
    expect(health(page)).to_contain_text("Healthy: 3 nodes are up")
    owners = leaders(cluster)
    for node in cluster.process.ids:
        expect(partitions(page, f"Led by {node}")).to_have_count(owners.count(node))
        expect(
            page.get_by_role("region", name="Nodes").get_by_role("row").filter(has_text=node)
        ).to_contain_text(re.compile(r"up\d"))

    chart = page.get_by_role("slider", name="Appends")
    written = cluster.append("overview-traffic", {"type": "Counted", "data": {}})
    deadline = time.monotonic() + PATIENCE_S
    while not re.search(r"appends (?!0,|no data)", chart.get_attribute("aria-valuetext")):
        assert time.monotonic() < deadline, "the chart shows no appends"
        cluster.append("overview-traffic", {"type": "Counted", "data": {}})
        page.wait_for_timeout(200)
    chart.focus()
    newest = chart.get_attribute("aria-valuenow")
    page.wait_for_function(
        "(chart) => +chart.ariaValueMax > +chart.ariaValueNow", arg=chart.element_handle()
    )
    expect(chart).to_be_focused()
    assert chart.get_attribute("aria-valuenow") == newest
    page.keyboard.press("End")
    assert int(chart.get_attribute("aria-valuenow")) > int(newest)

    page.get_by_role("link", name=f"Partition {written['partition']},").click()
    expect(page).to_have_url(re.compile(rf"#/partition\?id={written['partition']}$"))


def test_follows_the_loss_of_its_own_node_and_then_of_the_quorum(page, cluster, allowed_errors):
    allowed_errors += ["net::ERR_", "status of 50[34] .*(health/ready|v1/groups)"]
    page.goto(cluster.url("/"))
    expect(health(page)).to_contain_text("ll 8 partitions accept writes")
    total = len(leaders(cluster))

    cluster.kill("n1")
    expect(health(page)).to_contain_text(f"n1 is down, but all {total} partitions accept writes")
    expect(page.get_by_role("status", name="Connection")).to_contain_text("n1")
    expect(partitions(page, "Led by n1")).to_have_count(0)
    expect(partitions(page, re.compile("Led by n[23]")).filter(has_text="2 of 3")).to_have_count(total)
    expect(page.get_by_role("link", name="n1 went down")).to_be_visible()
    warning = page.get_by_role("region", name="Warnings").locator(".notice", has_text="n1 is down")
    assert copied(page, warning.get_by_role("button", name="Copy").first) == "allsource node --id n1"

    cluster.kill("n2")
    expect(health(page)).to_contain_text("No partition accepts writes")
    expect(partitions(page, "No leader").filter(has_text="no quorum")).to_have_count(total)
    warnings = page.get_by_role("region", name="Warnings")
    expect(warnings.locator("code").first).to_have_text("allsource node --id n1")
    expect(warnings.get_by_text("unsafe-recover")).to_be_hidden()
    warnings.locator(".notice").last.get_by_text("Last resort").click()
    expect(warnings.get_by_text("unsafe-recover")).to_be_visible()

    cluster.kill("n3")
    expect(health(page)).to_contain_text("unknown")


def test_a_user_with_narrow_grants_sees_one_nodes_health_without_its_traffic(page, secured, sign_in):
    sign_in(secured.add_user("overview-writer", {"roles": ["append"], "streams": ["overview-*"]}))
    expect(health(page)).to_contain_text(
        re.compile("^1 node is up.*Not checked: backups and consumer groups")
    )
    expect(page.get_by_text("need the role ops")).to_be_visible()
    expect(page.get_by_role("slider")).to_have_count(0)
    expect(page.get_by_role("columnheader", name="Lag")).to_have_count(0)
    expect(page.get_by_role("img", name="Partition 0,")).to_be_visible()
    expect(partitions(page, "Led by n1")).to_have_count(0)


def test_markup_in_a_warning_stays_text_and_its_command_is_quoted(page, cluster):
    status = cluster.call("GET", "/v1/cluster")[1]
    status["retention_holds"] = [{"group": MARKUP, "prefix": "<b>", "events": 52_000, "by_parked": 0}]
    page.route("**/v1/cluster", lambda route: route.fulfill(json=status))
    page.goto(cluster.url("/"))
    warnings = page.get_by_role("region", name="Warnings")
    expect(warnings).to_contain_text("<img src=x onerror=alert(1)>'\\u202e")
    expect(warnings.locator("img, b")).to_have_count(0)
    command = copied(page, warnings.get_by_role("button", name="Copy").first)
    assert shlex.split(command) == ["allsource", "groups", "show", MARKUP]


def test_shows_the_warnings_of_other_members_once(page, cluster):
    warning = {"kind": "certificate", "message": "a CA expires soon", "advice": "Renew it."}
    for node in ("n2", "n3"):
        status = {**cluster.call("GET", "/v1/cluster", node=node)[1], "warnings": [warning]}
        page.route(
            cluster.process.url(node, "/v1/cluster"),
            lambda route, _, status=status: route.fulfill(
                json=status, headers={"access-control-allow-origin": "*"}
            ),
        )
    page.goto(cluster.url("/"))
    expect(page.get_by_role("region", name="Warnings").get_by_text("a CA expires soon")).to_have_count(1)


def test_the_warnings_about_retention_say_what_to_run(page, cluster):
    status = cluster.call("GET", "/v1/cluster")[1]
    status["retention_holds"] = [{"group": "billing", "prefix": "", "events": 3, "by_parked": 3}]
    status["suspended_policies"] = []
    page.route("**/v1/cluster", lambda route: route.fulfill(json=status))
    page.goto(cluster.url("/"))
    for command in ("allsource groups replay billing", "allsource retention resume"):
        expect(page.get_by_role("region", name="Warnings")).to_contain_text(command)


def made_up(count, changes=(), **fields):
    return to_builtins(assessed(status_of(count, changes, **fields)))


DOWN, FULL = {"state": "down"}, {"yields": True}
EXPECTED = {**DOWN, "membership": "joining", "incarnation": 0}
STATES = [
    # the status, the lag, the level of health, and the level and a part of the title of each warning
    (made_up(1), [], "ok", []),
    (made_up(9), [{"n2": 1000}], "ok", []),
    (made_up(9, {"n9": DOWN, 8: {"owner": "n1"}}), [{"n9": 5000}], "warn", [("warn", "n9 is down")]),
    (made_up(3, {"n3": DOWN}), [], "bad", [("bad", "No leader"), ("warn", "n3")]),
    (
        made_up(9, {"n5": DOWN, "n6": DOWN, 3: {"owner": None}, 5: {"owner": "n7"}}),
        [],
        "bad",
        [
            ("bad", "No quorum"),
            ("warn", "n5"),
            ("warn", "n6"),
            ("info", "lost for good"),
        ],
    ),
    (
        made_up(3, {"n2": {"damaged": [0]}}),
        [],
        "warn",
        [("warn", "n2 is damaged")],
    ),
    (
        made_up(3, {1: {"damaged": "checksum"}}),
        [],
        "warn",
        [("warn", "n1 is damaged")],
    ),
    (
        made_up(9, {"n9": DOWN | {"lost": True}, 8: {"owner": "n1"}}),
        [],
        "warn",
        [("warn", "n9 is down"), ("info", "n9 is lost")],
    ),
    (made_up(4, {"n4": {"lost": True, "reassign_in_s": 9}}), [], "ok", [("info", "n4 has returned")]),
    (
        made_up(3, {"n3": DOWN | {"empty_disk": True, "replace_in_s": 9}, 2: {"owner": "n1"}}),
        [],
        "warn",
        [("warn", "n3 has an empty disk")],
    ),
    (made_up(3, {"n2": FULL}), [], "warn", [("warn", "n2 has a full disk")]),
    (made_up(1, {"n1": FULL}), [], "bad", [("bad", "No free space"), ("warn", "n1 has a full disk")]),
    (made_up(3), [{"n2": 600}, {"n2": 0}, {"n2": 600}], "warn", [("warn", "n2 lags by 1,200")]),
    (made_up(3, clock_warnings=["the clock of n2 is ahead"]), [], "warn", [("warn", "clock")]),
    (
        made_up(3, warnings=[{"kind": "replication", "message": "n2 cannot catch up", "advice": "Look."}]),
        [],
        "warn",
        [("warn", "n2 cannot")],
    ),
    (made_up(3, transition="anything is accepted"), [], "warn", [("warn", "transitional")]),
    (made_up(4, {0: {"wanted": ["n1", "n2", "n4"]}}), [], "ok", [("info", "moving for partition 0")]),
    (made_up(3, {0: {"wanted": ["n2", "n3", "n1"]}}), [], "ok", []),
    (made_up(4, {"n4": EXPECTED, 3: {"owner": "n1"}}), [], "ok", [("info", "n4 has not joined")]),
]


def groups(count=1, **fields):
    group = {"group": "g", "status": "running", "lag": 0, "parked": 0, "retries": [], "last_error": None}
    return {"groups": [group | fields] * count}


CHECKS = [
    # what is known of the groups and backups of a faultless cluster, and the results as above
    ({"backupAgeMs": 25 * 3_600_000}, "ok", []),
    ({"backupAgeMs": 27 * 3_600_000}, "warn", [("warn", "1 d 3 h old")]),
    ({"backupAgeMs": None}, "warn", [("warn", "no backup")]),
    ({"pending": ["backups"]}, "info", []),
    ({"unchecked": ["consumer groups"]}, "info", []),
    (groups(lag=10_000), "ok", []),
    (groups(status="stopped"), "ok", []),
    (groups(status="paused"), "ok", []),
    (groups(lag=10_001), "warn", [("warn", "10,001 events")]),
    (groups(lag=1, oldest_unhandled_age_s=299), "ok", []),
    (groups(lag=1, oldest_unhandled_age_s=360), "warn", [("warn", "6 min old")]),
    (groups(retries=[{"since": "2020-01-01T00:00:00Z"}]), "warn", [("warn", "retrying")]),
    (groups(status="stopped", lag=1), "warn", [("warn", "no worker")]),
    (groups(status="paused", lag=1), "warn", [("warn", "paused")]),
    (
        groups(status="failing", last_error="no", parked=2),
        "warn",
        [("warn", "stuck"), ("warn", "2 parked")],
    ),
    (groups(7, parked=1), "warn", [("warn", "1 parked")] * 5 + [("warn", "2 more")]),
]
JUDGE = """async ([status, lag, found]) => {
  const { healthOf, partitionsOf, warningsOf } = await import("./views/overview-health.js");
  const partitions = partitionsOf(status, lag);
  const [pending, unchecked] = [new Set(found.pending), new Set(found.unchecked)];
  const checks = { groups: [], ...found, pending, unchecked };
  const warnings = warningsOf(status, partitions, checks);
  return [healthOf(status, warnings, checks).level, warnings];
}"""


def test_each_problem_has_its_warning_and_commands_that_exist(modules):
    cases = [([status, lag, {}], *results) for status, lag, *results in STATES]
    cases += [([made_up(3), [], checks], *results) for checks, *results in CHECKS]
    for arguments, level, expected in cases:
        found_level, warnings = modules.evaluate(JUDGE, arguments)
        assert (found_level, [one["level"] for one in warnings]) == (level, [one[0] for one in expected]), (
            warnings
        )
        for warning, (_, title) in zip(warnings, expected, strict=True):
            assert title in warning["title"]
            for command in re.findall(r"[`'](allsource [^`']+)", str(warning["steps"])):
                result = CliRunner().invoke(cli, [*shlex.split(command)[1:], "--help"])
                assert result.exit_code == 0, result.output


def test_charts_add_rates_take_the_highest_percentile_and_have_round_ticks(modules):
    rows = {2000: {"n1": 1, "n2": 5}, 4000: {"n1": 2, "n2": None}, 10_000: {}}
    samples = [{"time_ms": at, "nodes": {n: {"x": x} for n, x in row.items()}} for at, row in rows.items()]
    found = modules.evaluate(
        """async (history) => {
          const { highest, ofNode, total } = await import("./views/overview-traffic.js");
          return [total(history, "x"), highest(history, "x"), ofNode(history, "n2", "x")];
        }""",
        {"samples": samples, "interval": 2000},
    )
    assert [[value for _, value in points] for points in found] == [
        [6, 2, None, None],
        [5, 2, None, None],
        [5, None, None, None],
    ]
    ticks = "async ([max, options]) => (await import('./lib/axes.js')).valueTicks(max, options)"
    assert modules.evaluate(ticks, [1234, {}]) == [0, 500, 1000, 1500]
    assert modules.evaluate(ticks, [0.27, {}]) == [0, 0.1, 0.2, 0.3]
    assert modules.evaluate(ticks, [0, {"minStep": 1}]) == [0, 1]
    assert modules.evaluate(ticks, [5.5 * 2**20, {"base": 1024}]) == [0, 2 << 20, 4 << 20, 6 << 20]


def test_the_overview_repeats_which_nodes_must_not_be_stopped(modules):
    judge = """async (status) => {
      const { healthOf, partitionsOf, warningsOf } = await import("./views/overview-health.js");
      const memberStops = new Map([["n2", ["a reason"]]]);
      const checks = { groups: [], pending: new Set(), unchecked: new Set(), memberStops };
      const partitions = partitionsOf(status);
      const warnings = warningsOf(status, partitions, checks);
      return [healthOf(status, warnings, checks).margin, warnings.map((one) => one.title)];
    }"""
    status = made_up(3)
    assert modules.evaluate(judge, status) == ["A quorum depends on n2 for now.", []]
    warning = {"kind": "disk", "message": "n3 has a hung disk", "advice": "Check it.", "fails_check": True}
    status = made_up(3, {"n3": DOWN | {"disk_hangs": True}, 2: {"owner": "n1"}}, warnings=[warning])
    assert modules.evaluate(judge, status)[1] == ["n3 has a hung disk"], "a warning is shown once"
