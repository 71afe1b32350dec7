"""The failover timeline: real kills while the page is open, and the rules for histories and incidents."""

import re
from itertools import pairwise

from playwright.sync_api import expect

from integration.harness import wait_for

DOWN_BUT_RUNNING = {
    "full": {"state": "down", "fault": "log stopped"},
    "outage": {"state": "down", "fault": "database outage"},
    "hang": {"state": "down", "fault": "disk hangs"},
}


def incidents(page, text):
    return page.get_by_role("region", name="Incidents").get_by_role("link", name=re.compile(text))


def leaders(cluster, node):
    return [one["owner"] for one in cluster.call("GET", "/v1/cluster", node=node)[1]["partitions"]]


def successors(cluster, node, partitions):
    """Who led these partitions first after the node's last leadership, before any rebalancing."""
    activity, found = cluster.call("GET", "/v1/cluster/activity")[1], {}
    for partition in partitions:
        changes = [one["leader"] for one in activity["changes"] if one.get("partition") == partition]
        for before, after in pairwise(filter(None, [activity["initial"]["leaders"][partition], *changes])):
            if before == node:
                found[partition] = after
    return found


def kill_and_see(page, cluster, node):
    """Kill a node, and return the link of its incident and the partitions that it led."""
    led = [partition for partition, leader in enumerate(leaders(cluster, node)) if leader == node]
    state = page.locator(f"[data-node={node}] .bar").last
    expect(state).to_have_class(re.compile(r"\bup\b"))
    cluster.kill(node)
    expect(state).to_have_class(re.compile(r"\bdown\b"))
    lost = incidents(page, f"{node} went down").first
    expect(lost).to_have_text(re.compile(rf"{len(led)} partitions had new leaders after [\d.]+ m?s\."))
    return lost, led


def test_a_kill_appears_live_and_its_incident_zooms_the_chart(page, cluster):
    page.goto(cluster.url("/timeline?range=60"))
    lost, led = kill_and_see(page, cluster, "n3")
    pause = re.search(r"after ([\d.]+ m?s)", lost.text_content())[1]
    expect(page.get_by_role("img", name="leader of each partition")).to_contain_text(pause)
    # In one step, because the chart is redrawn every second.
    widths = "(row) => [...document.querySelectorAll(row)].map((bar) => bar.getBoundingClientRect().width)"
    assert page.evaluate(widths, f"[data-partition='{led[0]}'] .outage rect")[-1] >= 2

    lost.focus()
    page.keyboard.press("Enter")
    expect(page).to_have_url(re.compile(r"#/timeline\?from=\d+&to=\d+$"))
    page.reload()
    rows = page.get_by_role("region", name="Leader changes").get_by_role("row")
    expect(rows.first).to_be_visible()
    cells = [text.split("\t") for text in rows.all_inner_texts()]
    assert {int(row[0]): row[3] for row in cells if row[2] == "n3"} == successors(cluster, "n3", led)

    def length():
        start, end = map(int, re.search(r"from=(\d+)&to=(\d+)", page.url).groups())
        return end - start

    before, box = length(), page.get_by_role("img", name="leader of each partition").bounding_box()
    zoomed = page.url
    page.mouse.move(box["x"] + 0.4 * box["width"], box["y"] + 200)
    page.mouse.down()
    page.mouse.move(box["x"] + 0.7 * box["width"], box["y"] + 200)
    page.mouse.up()
    expect(page).not_to_have_url(zoomed)
    assert length() < before / 2
    page.get_by_role("link", name="Back to live").click()
    expect(page.get_by_role("link", name="15 min")).to_have_attribute("aria-current", "true")


def test_the_loss_of_the_pages_own_node_is_shown_and_outlives_its_restart(page, cluster, allowed_errors):
    allowed_errors += ["net::ERR_", "status of 503"]
    page.goto(cluster.url("/timeline?range=60"))
    lost, led = kill_and_see(page, cluster, "n1")
    connection = page.get_by_role("status", name="Connection")
    expect(connection).to_contain_text(re.compile("n1 .* n[23]"))
    for partition in led:
        expect(page.locator(f"[data-partition='{partition}'] .led text").last).to_have_text(
            re.compile("n[23]")
        )

    def shown_range():
        return [int(time) for time in re.findall(r"\d+", lost.get_attribute("href"))]

    before = shown_range()

    cluster.restore()
    expect(connection).to_be_empty()
    expect(page.get_by_text("reported by n1")).to_be_visible()
    # A peer may have measured the last seconds slightly differently, but it is the same incident.
    expect(lost).to_contain_text(f"{len(led)} partitions had new leaders")
    after = shown_range()
    assert max(before[0], after[0]) < min(before[1], after[1])
    expect(incidents(page, "n1 was back").first).to_be_visible()

    page.reload()  # n1 itself knows nothing of its loss
    expect(incidents(page, f"n1 went down. {len(led)} partitions").first).to_be_visible()


def set_hidden(page, is_hidden):
    """As when the user switches tabs. A headless browser shows all its tabs at once."""
    script = """(value) => {
      Object.defineProperty(document, "hidden", { value, configurable: true });
      if (!value) document.dispatchEvent(new Event("visibilitychange"));
    }"""
    page.evaluate(script, is_hidden)


def freeze_past_a_failover(cluster, node, witness):
    """Freeze a node until its partitions have long had other leaders, and thaw it. Returns those
    partitions, and a time at which they all accepted writes."""
    led = [partition for partition, leader in enumerate(leaders(cluster, node)) if leader == node]

    async def silence_s():
        status = await cluster.process.status(witness)
        has_failed_over = not {None, node} & {*status.owners()}
        return has_failed_over and next(each.silent_s for each in status.nodes if each.id == node)

    def wait_until_silent_for(seconds):
        async def is_silent():
            return await silence_s() >= seconds

        cluster.run(wait_for(cluster.process, is_silent, f"other leaders than {node}"))

    cluster.pause(node)
    wait_until_silent_for(1)
    wait_until_silent_for(cluster.run(silence_s()) + 2)
    writable_ms = cluster.call("GET", "/v1/cluster/activity", node=witness)[1]["now_ms"]
    cluster.restore()
    return led, writable_ms


def outages_at(page, time_ms):
    """The rows of the times without writes that the open page shows at a time."""
    page.evaluate("(hash) => { location.hash = hash }", f"/timeline?from={time_ms}&to={time_ms + 10}")
    expect(page.get_by_role("link", name="Back to live")).to_be_visible()
    return page.get_by_role("region", name="Leader changes").get_by_role("row")


def test_a_node_that_froze_behind_a_hidden_tab_caused_one_failover(page, cluster, allowed_errors):
    allowed_errors += ["net::ERR_", "status of 503"]
    page.goto(cluster.url("/timeline?range=60", "n2"))
    expect(page.get_by_text("reported by n2")).to_be_visible()
    returns = incidents(page, "n2 was back").count()
    set_hidden(page, True)
    led, writable_ms = freeze_past_a_failover(cluster, "n2", witness="n3")
    set_hidden(page, False)

    expect(incidents(page, "n2 was back").nth(returns)).to_be_visible()
    expect(page.get_by_text("reported by n2")).to_be_visible()
    expect(incidents(page, "n2 went down").first).to_contain_text(f"{len(led)} partitions had new leaders")
    assert outages_at(page, writable_ms).count() == 0

    # Behind a proxy, the page has only this node's account.
    page.route(
        lambda url: "/activity" in url and not url.startswith(cluster.process.url("n2", "/")),
        lambda route: route.abort(),
    )
    page.reload()
    expect(incidents(page, "n2 went down").first).to_contain_text("unknown")
    assert outages_at(page, writable_ms).count() == 0


def test_a_user_with_narrow_grants_sees_how_to_try_a_failover(page, secured, sign_in):
    token = secured.add_user("timeline-reader", {"roles": ["read"], "streams": ["timeline-*"]})
    sign_in(token, "/timeline?from=<img src=x>&to=9&range=<b>")
    expect(page.get_by_role("region", name="Incidents")).to_contain_text("allsource launch --demo")
    expect(page.locator("[data-partition='0'] .led")).not_to_have_count(0)
    page.goto(secured.url("/timeline?from=1000&to=2000"))
    expect(page.get_by_text("outside the history")).to_be_visible()


def report(*changes, node="n3", since=0, now=100_000, leaders=("n1", "n1", "n2", "n3"), complete=True):
    """A response of the activity route. A change is (time, node, state) or (time, partition, leader)."""
    return {
        "node": node,
        "since_ms": since,
        "now_ms": now,
        "interval_ms": 2000,
        "complete": complete,
        "samples": [],
        "initial": {
            "leaders": list(leaders),
            "nodes": dict.fromkeys(["n1", "n2", "n3"], "up"),
            "faults": {},
        },
        "changes": [
            {"time_ms": time, "kind": "node", "node": subject}
            | DOWN_BUT_RUNNING.get(value, {"state": value})
            if isinstance(subject, str)
            else {"time_ms": time, "kind": "leader", "partition": subject, "leader": value, "term": 2}
            for time, subject, value in changes
        ],
    }


KILL = [(1000, "n1", "down"), (1000, 0, None), (1000, 1, None), (1030, 0, "n2"), (1043, 1, "n3")]
RETURN = [(9000, "n1", "up"), (9500, 0, None), (9504, 0, "n1")]
LOSS, BACK = ["loss", "n1", [0, 1], 43, False], ["return", "n1", [0], 4, False]
PAUSED = [(1000, "n1", "down"), *((1000, p, None) for p in range(4)), (9000, "n1", "up")]
HISTORIES = {
    # the responses, and the incidents from old to new: kind, node, partitions, longest pause, whether open
    "a kill and a return": ([report(*KILL, *RETURN)], [LOSS, BACK]),
    "in two responses": ([report(*KILL[:3], now=1010), report(*KILL[3:], complete=False)], [LOSS]),
    "a rebalancing belongs to its loss": ([report(*KILL, (1300, 0, None), (1308, 0, "n3"))], [LOSS]),
    "a node takes its share once": (
        [report(*KILL, *RETURN, (30_000, 2, None), (30_002, 2, "n1"))],
        [LOSS, BACK, ["election", None, [2], 2, False]],
    ),
    "a harmless suspicion": ([report((1000, "n1", "suspect"), (1100, "n1", "up"))], []),
    "a graceful stop": (
        [report((1000, 2, None), (1005, 2, "n3"), (1200, "n2", "down"))],
        [["stop", "n2", [2], 5, False]],
    ),
    "a lost quorum": (
        [
            report(
                *KILL,
                (5000, "n2", "down"),
                (5000, 0, None),
                (5000, 2, None),
                (5400, 1, None),
                (5400, 3, None),
            )
        ],
        [LOSS, ["loss", "n2", [0, 2, 1, 3], 95_000, True]],
    ),
    "an election without a loss": (
        [report((1000, 2, None), (1020, 2, "n2"))],
        [["election", None, [2], 20, False]],
    ),
    "a full disk": (
        [report((1000, "n1", "full"), *KILL[1:], *RETURN)],
        [LOSS, BACK],
    ),
    "an outage of the database is no graceful stop": (
        [report((1000, 2, None), (1005, 2, "n3"), (1200, "n2", "outage"))],
        [["loss", "n2", [], 0, False]],
    ),
    "a hung disk explains the silence before it": (
        [report(*KILL, (5000, "n1", "hang"), *RETURN)],
        [LOSS, BACK],
    ),
    "a removal": ([report((1000, "n2", "removed"))], [["removal", "n2", [], 0, False]]),
    "two nodes report the same kill": ([report(*KILL, now=5000), report(*KILL, node="n2")], [LOSS]),
    "a past incident keeps its figures": (
        [report(*KILL, now=50_000), report(*KILL[:4], (1099, 1, "n3"), node="n2")],
        [LOSS],
    ),
    "a restarted node knows less": (
        [
            report(*KILL, *RETURN, now=10_000),
            report(*RETURN[1:], node="n1", since=9100, leaders=["n2", "n3", "n2", "n3"]),
        ],
        [LOSS, BACK],
    ),
    "a later response reaches further back": (
        [report(node="n1", since=20_000, leaders=["n1", "n3", "n2", "n3"]), report(*KILL, *RETURN)],
        [LOSS, BACK],
    ),
    "a node returns between two responses": (
        [
            report(*KILL, now=8800),
            report(*RETURN[1:], node="n1", since=9100, leaders=["n2", "n3", "n2", "n3"]),
        ],
        [LOSS, BACK],
    ),
    "a paused node saw no leaders": (
        [
            report(*KILL, *RETURN, now=10_000),
            report(*PAUSED, *((9010, p, n) for p, n in enumerate(["n1", "n3", "n2", "n3"])), node="n1"),
        ],
        [LOSS, BACK],
    ),
    "nobody watched in between": ([report(now=5000), report(since=50_000, leaders=["n2"] * 4)], []),
}
INCIDENTS = """async (responses) => {
  const { merged } = await import("./lib/history.js");
  const { incidentsOf } = await import("./lib/incidents.js");
  return incidentsOf(responses.reduce((history, one) => merged(history, one), null)).reverse().map((one) =>
    [one.kind, one.node, one.outages.map((outage) => outage.partition), one.pause, one.isOpen]);
}"""


def test_responses_of_any_nodes_become_one_list_of_incidents(modules):
    found = {name: modules.evaluate(INCIDENTS, responses) for name, (responses, _) in HISTORIES.items()}
    assert found == {name: expected for name, (_, expected) in HISTORIES.items()}


def test_a_full_node_is_called_lost_only_when_it_has_stopped(modules):
    causes = """async (response) => {
      const { merged } = await import("./lib/history.js");
      const { incidentsOf } = await import("./lib/incidents.js");
      return incidentsOf(merged(null, response)).reverse().map((one) => one.cause);
    }"""
    full, lost = modules.evaluate(causes, report((1000, "n1", "full"), (9000, "n1", "down")))
    assert ("full" in full, "down" in full, "down" in lost) == (True, False, True)
    earlier = report((9000, "n1", "up"))
    earlier["initial"] |= {"nodes": {"n1": "down"}, "faults": {"n1": "log stopped"}}
    assert ["space" in cause for cause in modules.evaluate(causes, earlier)] == [True]


def test_a_leader_that_is_elected_again_is_not_called_new(modules):
    stall = report(*KILL[:4], (1700, "n1", "up"), (1750, 1, "n1"))
    effect = modules.evaluate(
        """async (response) => {
          const { merged } = await import("./lib/history.js");
          const { incidentsOf } = await import("./lib/incidents.js");
          return incidentsOf(merged(null, response)).at(-1).effect;
        }""",
        stall,
    )
    assert re.findall(r"(\d+) partitions? had .*?(new|same) .*? (\d+) ms", effect) == [
        ("1", "new", "30"),
        ("1", "same", "750"),
    ]
