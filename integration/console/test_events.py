"""The console's views across all streams: the newest events, the searches by label and id, and timers."""

import re
from uuid import uuid4

from playwright.sync_api import expect

from integration.console.events import (
    append,
    button,
    expect_numbers,
    link,
    open_view,
    remove,
    rows,
    run,
    stored,
)

ODD_LABELS = ["<img src=x onerror=alert(1)>", 'a/b#c%20d,e&f="g"+h', "שלום:עולם"]
EVENT = {"type": "Noted", "data": {}}
PAGES_OF_A_TEAM = {
    "/": "shop-",
    "/events": "shop-1",
    "/streams": "shop-1",
    "/timers": "shop-1",
    "/groups": "No consumer groups",
    "/operations": "Retention",
}


def post(nodes, stream, **part):
    status, body = nodes.call("POST", "/v1/append", {"streams": [{"stream": stream, **part}]})
    assert status == 201, body


def timer(name, due, **more):
    return {"name": name, "due": f"{due}-01-01T00:00:00Z", "event": {"type": "Due", "data": [1.5]}, **more}


def timer_rows(page):
    return page.get_by_role("list", name="Timers").get_by_role("listitem")


def expect_streams(page, streams):
    expect(rows(page).locator(".event-stream")).to_have_text(streams)


def test_the_newest_events_come_from_all_partitions(page, cluster):
    streams = [f"newest-{n}" for n in range(6)]
    for stream in streams:
        append(cluster, stream, 1, "Odd" if int(stream[-1]) % 2 else "Even")
    open_view(page, cluster, "/events")
    expect(rows(page).first).to_contain_text("newest-5")
    page.get_by_label("Stream prefix").fill("newest-")
    page.keyboard.press("Enter")
    expect_streams(page, streams[::-1])
    page.get_by_label("Types").fill("Odd")
    page.keyboard.press("Enter")
    expect_streams(page, streams[::-2])
    append(cluster, "newest-6", 1, "Odd")
    button(page, "Refresh").click()
    expect_streams(page, ["newest-6", *streams[::-2]])


def test_a_label_is_text_and_links_to_its_search(page, cluster):
    post(cluster, "labelled-1", events=[EVENT], labels=ODD_LABELS)
    post(cluster, "labelled-2", events=[{**EVENT, "type": "Other"}], labels=ODD_LABELS[1:])
    for label in ODD_LABELS:
        open_view(page, cluster, "/stream", id="labelled-1", open=1)
        link(page.get_by_role("definition"), label).press("Enter")
        expect(page.get_by_label("Labels")).to_be_visible()
        found = ["labelled-1"] if label == ODD_LABELS[0] else ["labelled-2", "labelled-1"]
        expect_streams(page, found)
        with page.expect_request("**/v1/events?*"):
            button(page, "Search").click()  # the field gives back the label that it shows
        expect_streams(page, found)
    assert page.get_by_role("main").locator("img").count() == 0

    page.get_by_label("Types").fill("Other")
    page.keyboard.press("Enter")
    expect_streams(page, ["labelled-2"])
    assert "labelled-2" in run(page, page, "curl")
    assert run(page, page, "Python").split()[:3] == ["labelled-2", "1", "Other"]
    link(rows(page), ODD_LABELS[1]).click()  # in the closed row
    expect_streams(page, ["labelled-2", "labelled-1"])
    page.get_by_label("Labels").fill(f"{ODD_LABELS[2]}, {ODD_LABELS[0]}")
    page.keyboard.press("Enter")
    expect_streams(page, ["labelled-1"])


def test_a_search_by_label_has_pages_and_finds_what_the_dialog_appends(page, cluster):
    post(cluster, "paged-labels", events=[EVENT] * 60, labels=["paged"])
    open_view(page, cluster, "/stream", id="paged-labels")
    button(page, "Append event").click()
    page.get_by_role("dialog").get_by_label("Labels").fill("paged, other")
    button(page.get_by_role("dialog"), "Append").click()
    expect_numbers(page, range(61, 11, -1))
    link(rows(page), "paged").click()
    expect(page.get_by_label("Labels")).to_have_value("paged")
    expect_numbers(page, range(61, 11, -1))
    link(page, "Older").click()
    expect_numbers(page, range(11, 0, -1))
    expect(link(page, "Older")).to_be_disabled()
    open_view(page, cluster, "/find", label="nobody has it")
    expect(page.get_by_text("No matching events")).to_be_visible()


def test_a_search_by_id_finds_any_event_of_an_append(page, cluster):
    append(cluster, "by-id", 3)
    open_view(page, cluster, "/id")
    for text, shown in [
        (stored(cluster, "by-id")[2]["id"].upper(), "by-id, version 3"),
        (str(uuid4()), "No event has this id"),
        ("7", "An event id is a UUID"),
    ]:
        page.get_by_label("Event id").fill(f" {text} ")
        page.keyboard.press("Enter")
        expect(page.get_by_role("main")).to_contain_text(shown)


def test_a_scan_shows_its_progress_stops_and_continues_after_an_error(page, cluster, allowed_errors):
    allowed_errors.append("status of 503")
    append(cluster, "scanned", 2)
    held = []

    def answer(route):
        """The first response asks for a scan of a large store, and the test answers the others."""
        if "from=" in route.request.url:
            held.append(route)
            page.evaluate("(count) => (document.body.dataset.held = count)", len(held))
        else:
            route.fulfill(json={"next_from": "0:999999999", "progress": 0.25, "events": []})

    def request(number):
        expect(page.locator("body")).to_have_attribute("data-held", str(number))
        return held[-1]

    page.route("**/v1/ids/**", answer)
    open_view(page, cluster, "/id", id=stored(cluster, "scanned")[1]["id"])
    request(1)
    expect(page.get_by_role("progressbar")).to_have_js_property("value", 0.25)
    button(page, "Stop").press("Enter")
    expect(page.get_by_text("may still exist")).to_be_visible()
    page.keyboard.press("Enter")
    request(2).fulfill(status=503, json={"error": "no_owner", "message": "no leader", "definite": True})
    expect(page.get_by_role("alert")).to_contain_text("no_owner")
    page.unroute("**/v1/ids/**")
    button(page, "Continue").click()
    expect(page.get_by_role("main")).to_contain_text("scanned, version 2")


def test_timers_are_listed_for_the_store_and_for_their_stream(page, cluster):
    name = ODD_LABELS[0]
    post(cluster, "timed-1", events=[EVENT], timers=[timer("last", 2903), timer(name, 2901, labels=["x"])])
    post(cluster, "timed-2", timers=[timer("middle", 2902)])
    open_view(page, cluster, "/timers")
    expect(timer_rows(page).locator(".event-number")).to_have_text([name, "middle", "last"])
    expect(page.get_by_role("main").get_by_role("definition").first).to_have_text("3")
    timer_rows(page).first.locator("summary").press("Enter")
    expect(page.get_by_role("region", name="Data")).to_contain_text("1.5")
    link(page, "timed-1").click()
    expect(timer_rows(page).locator(".event-number")).to_have_text([name, "last"])
    more = [f"more-{n}" for n in range(4)]
    post(cluster, "timed-1", timers=[timer(each, 2910 + n) for n, each in enumerate(more)])
    expect(timer_rows(page)).to_have_count(5)
    link(page, "Show all").click()
    expect(timer_rows(page).locator(".event-number")).to_have_text([name, "last", *more])
    link(page, "timed-1").click()
    expect(timer_rows(page)).to_have_count(5)
    post(cluster, "timed-1", cancel_timers=[name, "last", *more])
    expect(page.get_by_role("region", name="Pending timers")).to_be_hidden()
    post(cluster, "timed-2", cancel_timers=["middle"])


def test_an_open_timer_goes_when_its_stream_is_erased(page, cluster):
    post(cluster, "timed-erased", events=[EVENT], timers=[timer("private", 2901)])
    open_view(page, cluster, "/timers", stream="timed-erased")
    timer_rows(page).locator("summary").click()
    expect(page.get_by_role("region", name="Data")).to_be_visible()
    remove(cluster, "timed-erased", "erase")
    expect(page.get_by_text("No pending timers")).to_be_visible()


def test_overdue_timers_are_marked_and_the_overview_warns(page, cluster):
    def late_status(route):
        status = route.fetch().json()
        timers = {"pending": 9, "overdue": 7, "late_ms": 600_000, "waiting": "partition 1 has no leader"}
        route.fulfill(json={**status, "timers": timers})

    late = {"stream": "late", "labels": [], **timer("late", 2020)}
    late["event"] |= {"id": str(uuid4()), "metadata": None}
    page.route("**/v1/cluster", late_status)
    page.route("**/v1/timers?*", lambda route: route.fulfill(json={"timers": [late], "complete": True}))
    open_view(page, cluster, "/")
    expect(page.get_by_role("region", name="Warnings")).to_contain_text("overdue by up to 10 min")
    expect(page.get_by_role("region", name="Warnings")).to_contain_text("partition 1 has no leader")
    open_view(page, cluster, "/timers")
    expect(timer_rows(page)).to_contain_text(re.compile("Overdue by .* d"))
    page.unroute_all(behavior="ignoreErrors")


def test_a_user_sees_only_what_the_grants_cover(page, secured, sign_in):
    for stream in ("mine-1", "theirs-1"):
        post(secured, stream, events=[EVENT], labels=["shared"], timers=[timer(stream, 2901)])
    sign_in(secured.add_user("finder", {"roles": ["read"], "streams": ["mine-*"]}), "/events")
    expect_streams(page, ["mine-1"])
    open_view(page, secured, "/find", label="shared")
    expect(page.get_by_text("covers only the streams")).to_be_visible()
    expect_streams(page, ["mine-1"])
    open_view(page, secured, "/id", id=stored(secured, "theirs-1")[0]["id"])
    expect(page.get_by_text("No event that you can read")).to_be_visible()
    link(page, "Timers").click()
    expect(timer_rows(page).locator(".event-number")).to_have_text(["mine-1"])


def test_every_page_opens_for_a_team(page, secured, sign_in):
    """A denied request is an error in the browser's log, which fails the test."""
    for stream in ("shop-1", "crm-1"):
        post(secured, stream, events=[EVENT], timers=[timer(stream, 2902)])
    secured.add_namespace("crm")
    secured.add_namespace("shop")
    sign_in(
        secured.add_user("shop", {"roles": ["read", "append", "consume", "delete"], "namespace": "shop"}),
        "/",
    )
    for path, text in PAGES_OF_A_TEAM.items():
        open_view(page, secured, path)
        expect(page.get_by_role("main")).to_contain_text(text)
        expect(page.get_by_role("main")).not_to_contain_text("crm")
