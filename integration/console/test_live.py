"""The console's live views miss and double no event, drop removed data, and stay bounded under a flood."""

import asyncio
import os
import re
import select
import threading
import time
from contextlib import ExitStack

import pytest
from playwright.sync_api import expect

from allsource import Client, NewEvent
from allsource.storage.model.partition import partition_of
from integration.console.events import (
    append,
    button,
    expect_numbers,
    open_view,
    remove,
    rows,
    running_snippet,
    stored,
)
from integration.harness import CLIENT_SECRET, PATIENCE_S

LIVE_ROWS = 500


def expect_state(page, state):
    expect(page.get_by_role("status", name="Live view")).to_have_text(state)


def follow(page, cluster, kind, stream):
    """Open a live view that includes the stream."""
    if kind == "prefix":
        open_view(page, cluster, "/live", prefix=stream)
    else:
        open_view(page, cluster, "/stream", id=stream, live=1)
    expect_state(page, "Live")


def is_forward(url):
    return "from=" in url and "direction=backward" not in url


def expect_data(page, texts):
    """The rows show these beginnings of their data, from the top."""
    expect(rows(page).locator("summary .event-data")).to_have_text([re.compile(text) for text in texts])


@pytest.mark.parametrize("kind", ["stream", "tag", "partition", "prefix"])
def test_rows_lose_what_another_client_removes_also_while_paused(page, cluster, allowed_errors, kind):
    allowed_errors.append("status of 404")
    stream = f"{{removed-{kind}}}-a"
    partition = partition_of(stream, len(cluster.call("GET", "/v1/cluster")[1]["partitions"]))
    route, params = {
        "stream": ("/stream", {"id": stream}),
        "tag": ("/tag", {"id": stream[1:-3]}),
        "partition": ("/partition", {"id": partition, "prefix": stream}),
        "prefix": ("/live", {"prefix": stream}),
    }[kind]
    open_view(page, cluster, route, live=1, **params)
    expect_state(page, "Live")
    append(cluster, stream, 4)
    expect_data(page, ["3", "2", "1", "0"])
    remove(cluster, stream, "erase", versions=[2])
    expect_data(page, ["3", "2", "^Erased$", "0"])

    rows(page).first.locator("summary").click()
    expect(page.get_by_role("region", name="Data")).to_be_visible()
    remove(cluster, stream, "erase", versions=[4])
    remove(cluster, stream, "truncate", before=2)
    expect_data(page, ["^Erased$", "2", "^Erased$"])
    expect(page.get_by_role("region", name="Data")).to_have_count(0)
    expect_state(page, "Paused")

    button(page, "Resume").click()
    remove(cluster, stream, "delete")
    expect_data(page, [])
    expect_state(page, "Deleted" if kind == "stream" else "Live")
    append(cluster, stream, 1)
    expect_data(page, ["0"])
    expect_state(page, "Live")


@pytest.mark.parametrize("route", ["/stream", "/events", "/find", "/id"])
def test_a_page_that_is_not_live_also_loses_what_is_removed(page, cluster, allowed_errors, route):
    allowed_errors.append("status of 404")
    stream = f"kept-by-{route[1:]}"
    part = {"stream": stream, "events": [{"type": "Noted", "data": "private"}], "labels": [stream]}
    assert cluster.call("POST", "/v1/append", {"streams": [part]})[0] == 201
    params = {
        "/stream": {"id": stream},
        "/events": {"prefix": stream},
        "/find": {"label": stream},
        "/id": {"id": stored(cluster, stream)[0]["id"]},
    }[route]
    open_view(page, cluster, route, **params)
    expect_data(page, ["private"])
    remove(cluster, stream, "erase")
    expect_data(page, ["^Erased$"])
    rows(page).locator("summary").press("Enter")
    expect(rows(page)).to_contain_text("The data and metadata of this event are erased")
    remove(cluster, stream, "delete")
    expect_data(page, [])


def test_an_erasure_in_the_live_view_of_a_prefix_leaves_the_other_rows(page, cluster):
    follow(page, cluster, "prefix", "partly-")
    append(cluster, "partly-kept", 2)
    expect_data(page, ["1", "0"])
    append(cluster, "partly-erased", 1)
    rows(page).filter(has_text="partly-erased").locator("summary").click()
    button(page, "Erase this event…").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_role("textbox").fill("partly-erased")
    button(dialog, "Erase").click()
    expect_data(page, ["^Erased$", "1", "0"])


def test_the_events_of_all_partitions_are_newest_first_as_on_events(page, cluster):
    follow(page, cluster, "prefix", "merged-")
    button(page, "Pause").click()  # so that one batch has them all
    streams = [f"merged-{number % 7}" for number in range(14)]
    for stream in streams:
        append(cluster, stream, 1)
    button(page, "Resume").click()
    expect(rows(page)).to_have_count(len(streams))
    live = rows(page).locator(".event-stream").all_inner_texts()
    open_view(page, cluster, "/events", prefix="merged-")
    expect(button(page, "Refresh")).to_be_visible()
    assert live == rows(page).locator(".event-stream").all_inner_texts() == streams[::-1]


@pytest.mark.parametrize("kind", ["stream", "prefix"])
def test_pause_and_resume_and_a_flood(page, cluster, kind):
    stream = f"followed-{kind}"
    append(cluster, stream, 2)
    earlier = [2, 1] if kind == "stream" else []
    follow(page, cluster, kind, stream)
    append(cluster, stream, 1)
    expect_numbers(page, [3, *earlier])

    rows(page).first.locator("summary").click()
    expect_state(page, "Paused")
    append(cluster, stream, 2)
    expect(page.get_by_role("region", name="Data")).to_contain_text('"n": 0')
    expect_numbers(page, [3, *earlier])
    button(page, "Resume").click()
    expect_numbers(page, [5, 4, 3, *earlier])

    dropped = page.get_by_text("Older rows were dropped")
    expect(dropped).to_be_hidden()
    append(cluster, stream, 600)
    expect_numbers(page, range(605, 605 - LIVE_ROWS, -1))
    expect(dropped).to_be_visible()

    button(page, "Pause").click()
    append(cluster, stream, 10_000)
    reads = []
    page.on("request", lambda request: is_forward(request.url) and reads.append(request.url))
    button(page, "Resume").click()
    if kind == "stream":
        expect_numbers(page, range(10_605, 10_605 - LIVE_ROWS, -1))
        assert "from=10106" in reads[1]
    else:
        expect(page.get_by_text("Some were skipped")).to_be_visible()
        expect(rows(page)).to_have_count(LIVE_ROWS - 1)


def test_a_live_view_waits_for_a_stream_and_filters_by_type(page, cluster, allowed_errors):
    allowed_errors.append("status of 4(04|10)")
    open_view(page, cluster, "/stream", id="awaited", live=1, type="Wanted")
    expect_state(page, "Live")
    for type in ("Wanted", "Other", "Wanted"):
        append(cluster, "awaited", 1, type)
    expect_numbers(page, [3, 1])
    assert cluster.call("DELETE", "/v1/streams/awaited?forever=true")[0] == 200
    expect_state(page, "Stopped")
    expect(page.get_by_role("alert")).to_contain_text("stream_deleted")
    expect_numbers(page, [])

    page.reload()
    expect_state(page, "Stopped")
    expect(page.get_by_text("Waiting for events")).to_be_hidden()


@pytest.mark.parametrize("language", ["curl", "Python"])
def test_a_copied_subscription_prints_new_events(page, cluster, language):
    stream = f"it's tailed by {language}"
    follow(page, cluster, "prefix", stream)
    output, deadline = b"", time.monotonic() + PATIENCE_S
    with running_snippet(page, page, language, CLIENT_SECRET) as process:
        while stream.encode() not in output:
            assert process.poll() is None, output
            assert time.monotonic() < deadline, output
            append(cluster, stream, 1)
            if select.select([process.stdout], [], [], 0.2)[0]:
                output += os.read(process.stdout.fileno(), 1 << 16)


def test_no_event_is_missing_or_doubled_when_the_serving_node_dies(page, cluster, allowed_errors):
    allowed_errors += ["net::ERR_", "status of 50[34]"]
    status = cluster.call("GET", "/v1/cluster")[1]
    owners = [one["owner"] for one in status["partitions"]]
    names = (f"{{survivor-{n}}}-a" for n in range(1000))
    stream = next(name for name in names if owners[partition_of(name, len(owners))] == "n1")
    stopped = threading.Event()

    async def write():
        addresses = [node["address"] for node in status["nodes"]]
        async with Client(addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
            for version in range(1, LIVE_ROWS + 1):
                await client.append(stream, NewEvent.json("Written", version))
                if stopped.is_set():
                    break
                await asyncio.sleep(version / 1000 + 0.05)  # slows down, to outlast a busy machine
        return version

    tag_page, prefix_page = page.context.new_page(), page.context.new_page()
    follow(prefix_page, cluster, "prefix", stream)
    open_view(tag_page, cluster, "/tag", id=stream[1:-3], live=1)
    expect_state(tag_page, "Live")
    with ExitStack() as stack:
        writer = cluster.spawn(write())
        stack.callback(writer.result)
        stack.callback(stopped.set)
        expect(rows(tag_page).nth(2)).to_be_attached()
        follow(page, cluster, "stream", stream)  # its first page is read while the writer runs
        oldest = int(rows(page).last.locator(".event-number").text_content())
        cluster.kill("n1")
        for one in (page, tag_page, prefix_page):
            expect(rows(one).nth(rows(one).count() + 10)).to_be_attached()

    for one, first in [(page, oldest), (tag_page, 1), (prefix_page, 1)]:
        expect_numbers(one, range(writer.result(), first - 1, -1))
        expect_state(one, "Live")
