"""A lost node in the console: its state, the cluster's decisions, and the colours of the other nodes."""

import re

from playwright.sync_api import expect

from integration.console.nodes import running


def test_the_decisions_about_a_lost_node_appear_also_on_that_node(page, tmp_path, allowed_errors):
    allowed_errors += ["net::ERR_", "status of 503"]
    incidents = page.get_by_role("region", name="Incidents")
    with running(tmp_path, 4, partitions=4, reassign_after="4s") as cluster:
        page.goto(cluster.url("/timeline"))
        cluster.kill("n4")
        expect(incidents).to_contain_text("reassigned 3 replicas to n1, n2 and n3")
        page.goto(cluster.url("/operations"))
        members = page.get_by_role("region", name="Members").get_by_role("row")
        expect(members.last).to_have_text(re.compile(r"n4downlost.*\d00$"))

        cluster.restore()
        page.goto(cluster.url("/timeline", "n4"))
        expect(incidents).to_contain_text(re.compile("n4 gets its share.*reassigned 3 replicas"))
        page.close()


def test_a_node_keeps_its_colour_when_the_members_change(modules):
    def colors(*ids):
        assign = """async (ids) => {
          const colors = new Map();
          (await import("./lib/colors.js")).assignColors(colors, ids);
          return Object.fromEntries(colors);
        }"""
        found = modules.evaluate(assign, list(ids))
        assert len(set(found.values())) == len(ids)
        return found.items()

    assert colors("n2", "n5", "n8") <= colors(*(f"n{number}" for number in range(1, 9)))
    assert colors("n1", "n2", "n3") <= colors("n1", "n1-2", "n2", "n2-2", "n3", "n9")
    assert colors("db-b", "db-c") <= colors("db-a", "db-b", "db-c")
