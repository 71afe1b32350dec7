"""The consumer groups in the browser, with real consumers whose handlers fail on some events."""

import asyncio
import itertools
import os
import re
import subprocess
import sys
from contextlib import AsyncExitStack, contextmanager, suppress
from urllib.parse import urlencode

from playwright.sync_api import expect

from allsource.client import Backoff, Client, HandlerFailed
from integration.console.events import copied
from integration.harness import CLIENT_SECRET, PATIENCE_S

MARKUP = "<img src=x onerror=alert(1)>"


class Worker:
    """The handler of a group. It fails on the events whose data is in `broken`."""

    def __init__(self, broken):
        self.broken, self.handled = set(broken), []

    async def handle(self, event, context):
        if event.json() in self.broken:
            raise ValueError(f"{MARKUP} is \u202enot valid: {event.json()}")
        self.handled.append(event.json())


@contextmanager
def working(page, nodes, group, prefix, broken=(), poison="park", **options):
    """Run a member of the group, which follows the streams with this prefix."""
    worker, stack = Worker(broken), AsyncExitStack()

    async def start():
        addresses = [f"{node.host}:{node.port}" for node in nodes.process.settings.nodes]
        client = await stack.enter_async_context(
            Client(addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S)
        )
        consumer = client.consumer(group, prefix=prefix, poison=poison, **{"retry": Backoff(1), **options})(
            worker.handle
        )
        running = asyncio.create_task(consumer.run())

        @stack.push_async_callback
        async def stop():
            consumer.stop()
            with suppress(HandlerFailed):
                await running
            await client.group(group).delete()

        async with asyncio.timeout(PATIENCE_S):
            while not running.done() and not consumer.partitions:  # noqa: ASYNC110 (nothing signals it)
                await asyncio.sleep(0.02)

    try:
        nodes.run(start())
        yield worker
    finally:
        page.goto("about:blank")  # a page that polls the deleted group would log a 404
        nodes.run(stack.aclose())


def append(nodes, stream, *values):
    return nodes.append(stream, *({"type": "<b>Paid</b>", "data": value} for value in values))


def route(group):
    return f"/group?{urlencode({'id': group})}"


def fact(page, label):
    return page.get_by_role("term").filter(has_text=label).locator("+ dd")


def test_a_parked_event_is_discarded_and_its_stream_goes_on(page, cluster):
    append(cluster, "discards-<i>", 0, 1, 2)
    with working(page, cluster, "discards", "discards-", broken={0}) as worker:
        page.goto(cluster.url(route("discards")))
        expect(fact(page, "Parked")).to_have_text("3")
        parked = page.get_by_role("region", name="Parked events")
        parked.get_by_role("button", name="Discard discards-<i> #1").click()
        expect(page.get_by_role("dialog")).to_contain_text("never handle version 1 of discards-<i>")
        page.get_by_role("dialog").get_by_role("button", name="Discard", exact=True).click()
        expect(parked).to_contain_text("No parked events")
        assert worker.handled == [1, 2]
        discarded = cluster.call("GET", "/v1/groups/discards/discarded")[1]["events"]
        assert [event["version"] for event in discarded] == [1]


def test_after_a_discard_the_next_event_of_the_stream_can_be_discarded_too(page, cluster):
    append(cluster, "next-1", 0, 1, 2)
    with working(page, cluster, "next", "next-", broken={0}):
        page.goto(cluster.url(route("next")))
        expect(fact(page, "Parked")).to_have_text("3")
        assert cluster.call("POST", "/v1/groups/next/pause?wait=30s")[0] == 200  # no replay follows
        parked = page.get_by_role("region", name="Parked events")
        for version in (1, 2):
            expect(parked.get_by_role("row").filter(has_text="Behind")).to_contain_text(
                f"{3 - version} event"
            )
            expect(parked.get_by_role("button", name="Discard")).to_have_count(1)
            parked.get_by_role("button", name=f"Discard next-1 #{version}").click()
            page.get_by_role("dialog").get_by_role("button", name="Discard", exact=True).click()
        expect(parked.get_by_role("link")).to_have_text(["next-1 #3"])
        expect(parked).not_to_contain_text("Behind")
        expect(parked.get_by_role("button", name="Replay stream")).to_be_visible()


def test_parked_events_are_shown_paged_and_replayed(page, cluster):
    group = f"{MARKUP} & ?#%"
    append(cluster, "parks-<i>", *range(22))
    append(cluster, "parks-other", 100)
    page.route(  # shorter pages need fewer events
        re.compile(r"/parked\?"),
        lambda route: route.continue_(url=re.sub(r"limit=\d+", "limit=20", route.request.url)),
    )
    with working(page, cluster, group, "parks-", broken={0, 100}) as worker:
        page.goto(cluster.url("/groups"))
        row = page.get_by_role("row").filter(has_text=group)
        expect(row).to_contain_text("Running")
        row.get_by_role("link", name=group).click()
        expect(page.get_by_role("heading", level=1)).to_have_text(f"Group {group}")
        expect(fact(page, "Parked")).to_have_text("23")
        expect(page.get_by_role("region", name="Members")).to_contain_text("8 partitions")

        parked = page.get_by_role("region", name="Parked events")
        parked.get_by_role("button", name="Show all").click()
        expect(parked.get_by_role("link")).to_have_count(20)
        listed = cluster.call("GET", f"/v1/groups/-/parked?{urlencode({'id': group})}")[1]["events"]
        shown = parked.locator("time").evaluate_all("(all) => all.map((one) => one.dateTime)")
        assert sorted(shown) == sorted(event["time"] for event in listed[:20])
        expect(parked).to_contain_text(f"{MARKUP} is ")
        expect(parked).to_contain_text("<b>Paid</b>")
        assert "\u202e" not in parked.inner_text()
        assert page.get_by_role("main").locator("img").count() == 0
        parked.get_by_role("button", name="Next page").click()
        expect(parked.get_by_role("link")).to_have_count(3)
        parked.get_by_role("button", name="First page").click()

        worker.broken.clear()
        parked.get_by_role("button", name="Replay stream parks-<i>").click()
        page.get_by_role("dialog").get_by_role("button", name="Replay", exact=True).click()
        expect(fact(page, "Parked")).to_have_text("1")
        assert worker.handled == list(range(22))

        parked.get_by_role("link", name="parks-other #1").click()
        expect(page.get_by_role("heading", level=1)).to_contain_text("parks-other")
        page.go_back()
        page.get_by_role("button", name="Replay all").click()
        page.get_by_role("dialog").get_by_role("button", name="Replay", exact=True).click()
        expect(parked).to_contain_text("No parked events")
        assert worker.handled[22:] == [100]


def test_a_retry_is_shown_with_its_group_and_each_standing_with_its_stream(page, cluster):
    append(cluster, "stands-<i>", 1, 2, 3)
    patient = Backoff(100_000, 0.2, 0.2)
    with (
        working(page, cluster, "retries", "stands-", broken={2}, retry=patient) as worker,
        working(page, cluster, "gives-up", "stands-", broken={3}),
        working(page, cluster, "elsewhere", "other-"),
    ):
        page.goto(cluster.url("/groups"))
        row = page.get_by_role("row").filter(has_text="retries")
        expect(row).to_contain_text(re.compile("Retrying.*not valid: 2"))
        row.get_by_role("link").click()
        expect(fact(page, "Oldest unhandled")).to_have_text(re.compile(r"\d"))
        expect(page.get_by_role("main")).to_contain_text(f"{MARKUP} is ")
        page.get_by_role("link", name="stands-<i> #2").click()

        rows = page.get_by_role("region", name="Consumer groups").get_by_role("row")
        expect(rows.filter(has_text="retries")).to_contain_text(re.compile("Retrying1 of 3.*not valid: 2"))
        expect(rows.filter(has_text="gives-up")).to_contain_text("Parked2 of 31 parked event")
        expect(rows.filter(has_text="elsewhere")).to_contain_text("Outside its filter")
        assert page.get_by_role("main").locator("img").count() == 0
        worker.broken.clear()
        expect(rows.filter(has_text="retries")).to_contain_text("Handled3 of 3")


def test_parked_events_are_grouped_by_error_and_spoil_the_overviews_verdict(page, cluster):
    for number, value in enumerate(["rare", "common", "common"]):
        append(cluster, f"causes-{number}", value)
    append(cluster, "causes-0", "waits")
    with working(page, cluster, "causes", "causes-", broken={"rare", "common"}):
        page.goto(cluster.url(route("causes")))
        causes = page.get_by_role("region", name="Parked events").locator(".group-cause")
        expect(causes).to_have_text(
            [re.compile(text) for text in ("^2 events.*common", "^1 event.*rare", "^1 eventBehind")]
        )
        page.get_by_role("link", name="Overview").click()
        expect(page.get_by_role("region", name="Warnings")).to_contain_text("“causes” has 4 parked events")
        expect(page.locator("body")).not_to_contain_text("Healthy")


def test_the_lag_of_a_paused_group_is_charted_across_navigation(page, cluster):
    with working(page, cluster, "pauses", "pauses-") as worker:
        page.goto(cluster.url(route("pauses")))
        expect(fact(page, "Lag")).to_have_text("0")  # it has passed over the events of other tests
        page.get_by_role("button", name="Pause").click()
        expect(fact(page, "Status")).to_have_text("Paused")
        expect(fact(page, "Members")).to_have_text("0")
        chart = page.get_by_role("slider", name="Lag over time")
        chart.press("Home")
        oldest = chart.get_attribute("aria-valuenow")

        partition = append(cluster, "pauses-1", *range(900))["partition"]
        expect(page.get_by_role("region", name="Lag by partition")).to_contain_text(
            f"in partition {partition}"
        )
        page.get_by_role("link", name="Consumer groups").click()
        page.get_by_role("link", name="pauses").click()
        chart.press("Home")
        expect(chart).to_have_attribute("aria-valuenow", oldest)
        assert worker.handled == []

        page.get_by_role("button", name="Resume").click()
        expect(fact(page, "Lag")).to_have_text("0")
        assert len(worker.handled) == 900


def test_the_event_that_stopped_a_worker_is_skipped_after_a_confirmation(page, cluster):
    place = append(cluster, "stops-1", 0, 1, 2)
    with working(page, cluster, "stops", "stops-", broken={1}, poison="stop"):
        page.goto(cluster.url("/groups?prefix=stop"))
        expect(page.get_by_role("row").filter(has_text="stops")).to_contain_text(MARKUP)
        page.get_by_role("link", name="stops").click()
        skip, dialog = page.get_by_role("button", name="Skip this event"), page.get_by_role("dialog")
        skip.click()
        expect(dialog.get_by_label("position")).to_have_value(str(place["first_position"] + 1))
        expect(dialog).to_contain_text("never handle")
        page.keyboard.press("Enter")  # Cancel has the focus
        expect(dialog).to_have_count(0)
        assert cluster.call("GET", "/v1/groups/stops")[1]["failures"]

        skip.click()
        dialog.get_by_role("button", name="Skip", exact=True).click()
        expect(skip).to_have_count(0)
        progress = cluster.call("GET", "/v1/groups/stops")[1]["partitions"][place["partition"]]
        assert progress["position"] == place["first_position"] + 1


def test_a_handler_that_fails_in_several_partitions_has_one_banner(page, cluster):
    partitions = {append(cluster, f"banner-{number}", 1)["partition"] for number in range(4)}
    with working(page, cluster, "banner", "banner-", broken={1}, poison="wait"):
        page.goto(cluster.url(route("banner")))
        banner = page.locator(".group-failures .notice")
        expect(banner.get_by_text("so far")).to_have_count(len(partitions))
        expect(banner).to_have_count(1)
        expect(page.get_by_role("main")).not_to_contain_text("stopped")
        skips = banner.get_by_role("button", name="Skip this event")
        expect(skips).to_have_count(1)
        banner.locator("summary").click()
        expect(skips).to_have_count(len(partitions))
        skips.last.click()
        page.get_by_role("dialog").get_by_role("button", name="Skip", exact=True).click()
        expect(skips).to_have_count(len(partitions) - 1)  # the list stays open


def test_a_click_is_not_lost_when_the_list_refreshes_before_the_release(page, cluster):
    """The list is made up, so that each response changes it."""
    lags = itertools.count(1)

    def listed(route):
        group = {"group": "pressed", "status": "running", "members": [], "parked": 0, "lag": next(lags)}
        route.fulfill(json={"next_after": None, "groups": [{**group, "retries": []}]})

    page.route(re.compile(r"/v1/groups\?"), listed)
    with working(page, cluster, "pressed", "pressed-"):
        page.goto(cluster.url("/groups"))
        page.get_by_role("link", name="pressed").hover()
        page.mouse.down()
        for _ in range(2):  # the second request follows the handling of the first response
            page.wait_for_event("request", lambda request: "/v1/groups?" in request.url)
        page.mouse.up()
        expect(page.get_by_role("heading", level=1)).to_have_text("Group pressed")


def test_an_unknown_group_is_not_shown_as_an_idle_one(page, cluster, allowed_errors):
    allowed_errors.append("status of 404")
    page.goto(cluster.url(route("..")))
    expect(page.get_by_text("No such group")).to_be_visible()
    expect(page.get_by_role("button", name="Pause")).to_have_count(0)


def test_a_user_with_narrow_grants_gets_its_own_group(page, secured, sign_in, allowed_errors):
    sign_in(secured.add_user("biller", {"roles": ["consume"], "groups": ["narrow-billing"]}), "/groups")
    append(secured, "narrow-1", 0)
    with (
        working(page, secured, "narrow-billing", "narrow-", broken={0}),
        working(page, secured, "narrow-other", "narrow-"),
    ):
        expect(page.get_by_role("table").get_by_role("link")).to_have_text(["narrow-billing"])
        page.get_by_role("link", name="narrow-billing").click()
        parked = page.get_by_role("region", name="Parked events")
        expect(parked).to_contain_text("narrow-1 #1")
        expect(parked.get_by_role("link")).to_have_count(0)  # the user may not read the stream
        page.get_by_role("button", name="Pause").click()
        expect(fact(page, "Status")).to_have_text("Paused")

        allowed_errors.append("status of 403")
        page.goto(secured.url(route("narrow-other")))
        expect(page.get_by_role("alert")).to_contain_text("access_denied")


def test_the_example_program_starts_a_group_that_an_operator_can_only_view(page, secured, sign_in):
    token = secured.add_user(
        "groups-new", {"roles": ["read"]}, {"roles": ["consume"], "groups": ["my-group"]}
    )
    sign_in(token, "/groups")
    code = copied(page, page.get_by_role("button", name="Copy the code"))
    with subprocess.Popen(
        [sys.executable, "-c", code], env={**os.environ, "ALLSOURCE_SECRET": token}
    ) as worker:
        try:
            page.get_by_role("link", name="my-group").click()
            expect(fact(page, "Status")).to_have_text("Running")
        finally:
            worker.kill()

    page.get_by_role("button", name="Sign out").click()
    sign_in(secured.add_user("groups-ops", {"roles": ["ops"]}), route("my-group"))
    expect(page.get_by_text("Read only")).to_be_visible()
    expect(page.get_by_role("button", name=re.compile("Pause|Replay|Skip"))).to_have_count(0)


def test_a_user_without_a_grant_on_groups_is_told_what_is_missing(page, secured, sign_in):
    sign_in(secured.add_user("groups-reader", {"roles": ["read"]}), "/groups")
    expect(page.get_by_role("main")).to_contain_text("needs the role consume or ops")


def test_an_ordered_group_is_shown_as_such(page, cluster):
    with working(page, cluster, "in-order", "in-order-", ordered=True):
        page.goto(cluster.url("/groups?prefix=in-order"))
        expect(page.get_by_role("row").filter(has_text="in-order")).to_contain_text("Ordered")
        page.get_by_role("link", name="in-order").click()
        expect(page.get_by_text("one member handles all partitions")).to_be_visible()
