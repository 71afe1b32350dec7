"""The console's views of streams, tags and partitions: search, pages, data, appends and deletions."""

import base64
import json
import re
from urllib.parse import urlencode

import pytest
from playwright.sync_api import expect

from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names import groups
from integration.console.events import (
    append,
    button,
    copied,
    expect_numbers,
    left_edges,
    link,
    open_view,
    rows,
    run,
    stored,
)
from integration.harness import PARTITIONS

DELETED_GROUP = {"events": [{"type": groups.DELETED, "data": {}}]}
MARKUP = "<img src=x onerror=alert(1)>"
EXACT = '{"b":12345678901234567890123,"2":1.0,"1":[1e999,-0,"\\u00e9\\"}],"],\n "b":{},"data":null}'


def append_text(cluster, stream, data, metadata="null", type="Noted"):
    body = f'{{"events":[{{"type":{json.dumps(type)},"data":{data},"metadata":{metadata}}}]}}'
    path = f"/v1/streams/-/events?{urlencode({'id': stream})}"
    status, answer = cluster.call("POST", path, body.encode())
    assert status == 201, answer


def confirm(page, name, action):
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("to confirm").fill(name + "x")
    expect(button(dialog, action)).to_be_disabled()
    dialog.get_by_label("to confirm").fill(name)
    button(dialog, action).click()


def test_search_follows_the_typed_prefix_and_has_pages(page, cluster):
    parts = [{"stream": f"{{find}}-{n:02}", "events": [{"type": "A", "data": 1}]} for n in range(60)]
    assert cluster.call("POST", "/v1/append", {"streams": parts})[0] == 201
    open_view(page, cluster, "/streams")
    found = page.get_by_role("link", name="{find}-")
    page.get_by_label("Prefix").press_sequentially("{find}-")
    expect(found).to_have_text([f"{{find}}-{n:02}" for n in range(50)])
    link(page, "Next").click()
    expect(found).to_have_text([f"{{find}}-{n}" for n in range(50, 60)])
    expect(link(page, "Next")).to_be_disabled()
    page.reload()
    link(page, "Previous").click()
    expect(found).to_have_count(50)

    page.get_by_label("Prefix").fill("{find}-07")
    expect(found).to_have_count(1)
    found.click()
    expect_numbers(page, [1])
    page.go_back()
    expect(page.get_by_label("Prefix")).to_have_value("{find}-07")
    page.get_by_label("Prefix").fill("{find}-x")
    expect(page.get_by_text("No stream begins with")).to_be_visible()


@pytest.mark.parametrize("kind", ["stream", "tag", "partition"])
def test_pages_in_both_directions_with_filters(page, cluster, kind):
    stream = f"{{paged-{kind}}}-a"
    answers = [append(cluster, stream, 40, type) for type in ("Early", "Middle, or so", "Late")]
    times = [event["timestamp"] for event in stored(cluster, stream)][::40]
    where, base = {"id": stream if kind == "stream" else f"paged-{kind}"}, 0
    if kind == "partition":
        where, base = {"id": answers[0]["partition"], "prefix": stream}, answers[0]["first_position"] - 1

    def shows(first, last):
        step = 1 if first < last else -1
        expect_numbers(page, range(base + first, base + last + step, step))

    open_view(page, cluster, f"/{kind}", **where)
    shows(120, 71)
    expect(link(page, "Newer")).to_be_disabled()
    for label, first, last in [("Older", 70, 21), ("Older", 20, 1), ("Newer", 70, 21), ("Oldest", 50, 1)]:
        link(page, label).click()
        shows(first, last)
    page.go_back()
    shows(70, 21)
    page.get_by_label("Order").select_option("Oldest first")
    shows(1, 50)
    link(page, "Newest").click()
    shows(71, 120)
    page.get_by_label("Go to").fill(str(base + 100))
    page.keyboard.press("Enter")
    shows(100, 120)
    page.get_by_label("Types").fill('Early, "Middle, or so"')
    page.keyboard.press("Enter")
    shows(1, 50)
    link(page, "Newer").click()
    shows(51, 80)

    open_view(page, cluster, f"/{kind}", **where, since=times[1], until=times[1])
    shows(80, 41)
    expect(link(page, "Older")).to_be_disabled()
    assert len(run(page, page, "Python").splitlines()) == 40
    page.get_by_label("Order").select_option("Oldest first")
    shows(41, 80)
    assert [one["version"] for one in json.loads(run(page, page, "curl"))["events"]] == [*range(41, 81)]
    page.get_by_label("Until time").fill("2001-01-01T00:00")
    button(page, "Apply").click()
    expect(page.get_by_text("No matching events")).to_be_visible()


def test_a_filtered_page_without_matches_offers_to_search_on(page, cluster):
    append(cluster, "sparse", 1, "Rare")
    append(cluster, "sparse", 99, "Common")

    def bounded(route):
        """Answer as a node does that reaches its bound after ten events."""
        start = int((re.search(r"from=(\d+)", route.request.url) or [0, 100])[1])
        if start <= 10:
            return route.continue_()
        return route.fulfill(json={"current_version": 100, "next_from": start - 10, "events": []})

    page.route(re.compile(r"/v1/streams/-/events"), bounded)
    open_view(page, cluster, "/stream", id="sparse", type="Rare")
    expect(page.get_by_text("No match in versions 21 to 100")).to_be_visible()
    link(page, "Keep searching").click()
    expect_numbers(page, [1])


def test_requests_do_not_grow_with_the_stream(page, cluster):
    for _ in range(4):
        append(cluster, "{long}-a", 5000)
    reads = set()  # each page repeats one more read, to notice removals
    page.on("request", lambda request: "/events?" in request.url and reads.add(request.url))
    open_view(page, cluster, "/stream", id="{long}-a")
    expect_numbers(page, range(20_000, 19_950, -1))
    assert len(reads) <= 2
    until = stored(cluster, "{long}-a")[0]["timestamp"]
    open_view(page, cluster, "/tag", id="long", until=until)
    expect_numbers(page, range(5000, 4950, -1))
    assert len(reads) <= 5 + (20_000).bit_length()


def test_data_is_shown_as_stored(page, cluster):
    append_text(cluster, "exact", EXACT, '{"trace": 9007199254740993}')
    raw = base64.b64encode(bytes(range(56, 74))).decode()
    cluster.append("exact", {"type": "Raw", "encoding": "base64", "data": raw})
    append_text(cluster, "exact", "[" * 400 + ",".join(["1"] * 400_000) + "]" * 400)
    open_view(page, cluster, "/stream", id="exact")
    large, binary, exact = (rows(page).nth(n) for n in range(3))

    exact.locator("summary").click()
    expect(page).to_have_url(re.compile("open="))  # the browser reports the toggle in a later task
    page.reload()
    data = exact.get_by_role("region", name="Data", exact=True)
    assert data.locator("pre").text_content().splitlines() == [
        "{",
        '  "b": 12345678901234567890123,',
        '  "2": 1.0,',
        '  "1": [',
        "    1e999,",
        "    -0,",
        '    "\\u00e9\\"}],"',
        "  ],",
        '  "b": {},',
        '  "data": null',
        "}",
    ]
    button(data, "As stored").click()
    assert data.locator("pre").text_content() == copied(page, button(data, "Copy")) == EXACT
    expect(exact.get_by_role("region", name="Metadata")).to_contain_text('"trace": 9007199254740993')

    binary.locator("summary").press("Enter")
    expect(binary.locator("pre")).to_contain_text("3e 3f 40 41 42 43 44 45 46 47  89:;<=>?@ABCDEFG")
    expect(binary.locator("pre")).to_contain_text("00000010  48 49")

    large.locator("summary").click()
    shown = len(large.locator("pre").text_content())
    button(large, "Show more data").click()
    assert 0 < shown < len(large.locator("pre").text_content()) < 50_000


def test_every_name_works_and_stays_text(page, cluster, allowed_errors):
    names = ["-", "a/b/50%", "a+b #?&=", "{..}-x", "שלום 🦊", f"{MARKUP} named"]
    for name in names:
        append_text(
            cluster, name, json.dumps(name), json.dumps({MARKUP: "\u202e"}, ensure_ascii=False), MARKUP
        )
    open_view(page, cluster, "/streams", prefix="none")  # so that each link is a result of its own search
    for name in names:
        page.get_by_label("Prefix").fill(name)
        link(page, name).click()
        expect(page.get_by_role("heading", level=1)).to_have_text(f"Stream {name}")
        expect(rows(page)).to_contain_text([json.dumps(name)])
        rows(page).locator("summary").click()
        expect(page.get_by_role("region", name="Metadata")).to_contain_text(f'"{MARKUP}": "\\u202e"')
        expect(page.locator("main img")).to_have_count(0)
        page.go_back()

    open_view(page, cluster, "/tag", id="..")
    expect(rows(page)).to_contain_text(["{..}-x"])
    allowed_errors.append("status of 404")
    for name in (".", ".."):
        open_view(page, cluster, "/stream", id=name)
        expect(page.get_by_role("heading", level=1)).to_have_text(f"Stream {name}")
        expect(page.get_by_text("This stream does not exist")).to_be_visible()
    open_view(page, cluster, "/stream", id="-", since="yesterday")
    expect(page.get_by_role("alert")).to_contain_text("since")


KEY, VALUE = "מפתח", "قيمة"


def test_a_right_to_left_key_stays_before_its_value(page, cluster):
    append_text(cluster, "bidi", f'{{"{KEY}":"{VALUE}"}}')
    open_view(page, cluster, "/stream", id="bidi", open=1)
    data = page.get_by_role("region", name="Data")
    places = [left_edges(rows(page).locator("summary"), KEY, VALUE), left_edges(data, KEY, VALUE)]
    button(data, "As stored").click()
    assert [key < value for key, value in [*places, left_edges(data, KEY, VALUE)]] == [True] * 3


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (f"KeyError: {{'{KEY}': '{VALUE}'}}", [KEY, VALUE]),
        (f'["{KEY}\\\\", 12, "{VALUE}"]', [KEY, "12", VALUE]),
        (f"group “{KEY}” 12", [KEY, "12"]),
        (f"{KEY} · {VALUE}", [KEY, VALUE]),
        (f'"{KEY}, {VALUE}"', [VALUE, KEY]),  # one value reads from the right
        (f'"{KEY}\\"{VALUE}"', [VALUE, KEY]),
        (f"{KEY}'{VALUE}", [VALUE, KEY]),
    ],
    ids=["error", "array", "sentence", "notes", "phrase", "escaped quote", "apostrophe"],
)
def test_any_text_keeps_the_order_of_its_right_to_left_values(modules, text, words):
    show = (
        "async (text) => document.body.replaceChildren((await import('./lib/dom.js')).h('p', null, text))"
    )
    modules.evaluate(show, text)
    assert modules.locator("p").text_content() == text
    edges = left_edges(modules.locator("p"), *words)
    assert edges == sorted(edges)


def test_system_streams_are_listed_only_on_request(page, cluster):
    page.route(  # the system streams fill more than one response
        re.compile(r"/v1/streams\?"),
        lambda route: route.continue_(url=re.sub(r"limit=\d+", "limit=3", route.request.url)),
    )
    for number in range(4):
        assert cluster.call("POST", f"/v1/streams/$group%2Flisted-{number}/events", DELETED_GROUP)[0] == 201
    for stream in ("!first", "%second"):  # they sort before and after `$`
        append(cluster, stream, 1)
    open_view(page, cluster, "/streams")
    names = page.locator("td.stream-name")
    expect(names.first).to_have_text("!first")
    expect(names.nth(1)).to_have_text("%second")
    page.unroute_all(behavior="wait")  # other tests may have made system streams that come first
    link(page, "System streams").click()
    expect(names.filter(has_text="$group/").first).to_be_visible()


def test_append_checks_its_input_and_a_retry_stores_nothing_twice(page, cluster, allowed_errors):
    allowed_errors += ["status of 409", "net::ERR_"]
    open_view(page, cluster, "/streams", prefix="typed")
    button(page, "Append event").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Data", exact=True).fill('1}, {"type": "Smuggled", "data": 2')
    button(dialog, "Append").click()
    expect(dialog.get_by_role("alert")).to_contain_text("not valid JSON")
    dialog.get_by_label("Data", exact=True).fill(EXACT)
    dialog.get_by_label("Expected version").fill("7")
    button(dialog, "Append").click()
    expect(dialog.get_by_role("alert")).to_contain_text("wrong_expected_version")

    def lose_the_response(route):
        route.fetch()
        route.abort()

    page.route(re.compile("/v1/streams/-/events"), lose_the_response, times=1)
    dialog.get_by_label("Expected version").fill("any")
    button(dialog, "Append").click()
    expect(dialog).to_contain_text("safe to press Append again")
    button(dialog, "Append").click()
    expect(page.get_by_text("Already stored as version 1")).to_be_visible()
    expect_numbers(page, [1])
    rows(page).locator("summary").click()
    assert copied(page, button(page, "Copy")) == EXACT


def test_copied_snippets_run_and_contain_no_token(page, secured, sign_in):
    token = secured.add_user("copier", {"roles": ["read", "append"]})
    stream, data = '{it\'s} "$HOME" `id` \\ %s [1-2] 🦊', '{"a": "it\'s $HOME \\\\n %s é",\n "n": 1.0}'
    sign_in(token, "/streams")
    button(page, "Append event").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Stream", exact=True).fill(stream)
    dialog.get_by_label("Type", exact=True).fill("It's\"&")
    dialog.get_by_label("Data", exact=True).fill(data)
    dialog.get_by_label("Metadata").fill('"\'"')
    assert json.loads(run(page, dialog, "curl", token))["last_version"] == 1
    assert "duplicate=True" in run(page, dialog, "Python", token)  # the same id and the same bytes
    dialog.get_by_label("Event id").fill("0b6f5c1e-3d7a-4f7e-9a51-0c7d1f0a2b3c")
    dialog.get_by_label("The data is binary").check()
    dialog.get_by_label("Data", exact=True).fill("AAEC/w==")
    assert "duplicate=False" in run(page, dialog, "Python", token)
    assert json.loads(run(page, dialog, "curl", token))["last_version"] == 2

    open_view(page, secured, "/stream", id=stream, type="It's\"&")
    expect_numbers(page, [2, 1])
    assert data in run(page, page, "curl", token)
    assert run(page, page, "Python", token).splitlines() == [
        f"{stream} {version} It's\"& {raw!r}" for version, raw in [(2, b"\0\1\2\xff"), (1, data.encode())]
    ]


def test_erase_truncate_and_delete_need_the_typed_name(page, cluster, allowed_errors):
    allowed_errors.append("status of 4(04|09|10)")
    stream = f"doomed/{MARKUP}"
    append(cluster, stream, 5)
    open_view(page, cluster, "/stream", id=stream, open=5)
    button(page, "Erase this event…").click()
    confirm(page, stream, "Erase")
    expect(rows(page).first).to_contain_text("Erased")
    assert [one.get("erased") for one in stored(cluster, stream)] == [None] * 4 + [True]

    button(page, "Delete…").click()
    page.get_by_label("Older events only").check()
    page.get_by_label("First version to keep").fill("3")
    confirm(page, stream, "Delete")
    expect_numbers(page, [5, 4, 3])
    expect(page.get_by_text("Versions 1 to 2: deleted")).to_be_visible()

    button(page, "Erase…").click()
    confirm(page, stream, "Erase")
    expect(page.get_by_text("Erased", exact=True)).to_have_count(3)

    button(page, "Delete…").click()
    expect(page.get_by_label("still at version 5")).to_be_checked()
    append(cluster, stream, 1)
    confirm(page, stream, "Delete")
    expect(page.get_by_text("expected 5, got 6")).to_be_visible()
    assert len(stored(cluster, stream)) == 4
    expect_numbers(page, [6, 5, 4, 3])

    button(page, "Delete…").click()
    confirm(page, stream, "Delete")
    expect(page.get_by_text("An append reopens it at version 7")).to_be_visible()

    button(page, "Delete…").click()
    page.get_by_label("All events, forever").check()
    confirm(page, stream, "Delete")
    expect(page.get_by_text("This stream is deleted forever")).to_be_visible()
    expect(button(page, "Append event")).to_have_count(0)


@pytest.mark.parametrize("action", ["Delete", "Erase"])
def test_a_removal_spares_the_events_that_the_page_does_not_show(page, cluster, allowed_errors, action):
    allowed_errors.append("status of 4(04|09)")
    stream = f"unseen-{action}"

    def is_refused(version, guard=""):
        append(cluster, stream, 1)
        button(page, f"{action}…").click()
        expect(page.get_by_label(guard or f"still at version {version}")).to_be_checked()
        confirm(page, stream, action)
        expect(page.get_by_text(f"got {version + 1}")).to_be_visible()
        assert not stored(cluster, stream)[-1].get("erased")

    append(cluster, stream, 1)
    assert cluster.call("DELETE", f"/v1/streams/{stream}")[0] == 200
    open_view(page, cluster, "/stream", id=stream)
    expect(page.get_by_text("This stream is deleted")).to_be_visible()
    is_refused(1, "still has no events")
    expect_numbers(page, [2])
    is_refused(2)
    expect_numbers(page, [3, 2])

    link(page, "Follow live").click()
    expect(page.get_by_role("status", name="Live view")).to_have_text("Live")
    append(cluster, stream, 1)
    expect(rows(page).first.locator(".event-number")).to_have_text("4")
    button(page, "Pause").click()
    is_refused(4)


def test_a_change_of_grants_waits_until_the_dialog_is_closed(page, secured, sign_in):
    append(secured, "typed-1", 1)
    token = secured.add_user("typist", {"roles": ["read", "append"], "streams": ["typed-*"]})
    sign_in(token, "/stream?id=typed-1")
    button(page, "Append event").click()
    data = page.get_by_role("dialog").get_by_label("Data", exact=True)
    data.fill('"a long text"')
    secured.set_grants("typist", {"roles": ["read", "append", "delete"], "streams": ["typed-*"]})
    for _ in range(2):  # the second request shows that the page has handled the first response
        page.wait_for_event("response", lambda found: "/v1/me" in found.url and "delete" in found.text())
    expect(data).to_have_value('"a long text"')
    page.keyboard.press("Escape")
    expect(button(page, "Delete…")).to_be_visible()


def test_a_user_is_offered_only_what_is_granted(page, secured, sign_in):
    """The page sends no request that is denied: a 403 would be an error in the browser's log."""
    for stream in ("ours-1", "ours-{shared}", "single", "other-1"):
        append(secured, stream, 1)
    token = secured.add_user(
        "browser",
        {"roles": ["read"], "streams": ["ours-*", "single"]},
        {"roles": ["append"], "streams": ["ours-{*"]},
        {"roles": ["append", "delete"], "streams": ["single"]},
    )
    sign_in(token, "/streams")
    expect(page.get_by_label("Prefix")).to_have_value("")
    listed = page.get_by_role("table").locator(".stream-name").get_by_role("link")
    expect(listed).to_have_text(["ours-1", "ours-{shared}", "single"])
    expect(page.get_by_label("Tag", exact=True)).to_have_count(0)
    page.get_by_label("Prefix").fill("other")
    expect(page.get_by_text("Your grants do not cover")).to_be_visible()
    expect(link(page, "Follow live")).to_have_count(0)

    changes = page.get_by_role("button", name=re.compile("Append|Delete|Erase"))
    link(page, "single").click()
    expect(changes).to_have_count(3)
    open_view(page, secured, "/stream", id="ours-{shared}", open=1)  # an append needs the tag too
    expect(page.get_by_role("region", name="Data")).to_be_visible()
    expect(changes).to_have_count(0)
    for route, name in [("/stream", "other-1"), ("/tag", "shared")]:
        open_view(page, secured, route, id=name)
        expect(page.get_by_role("heading", level=1)).to_contain_text(name)
        expect(page.get_by_text("Your grants do not cover")).to_be_visible()
    open_view(page, secured, "/partition", id=partition_of("ours-1", PARTITIONS))
    expect(rows(page).filter(has_text="ours-1")).to_have_count(1)
    open_view(page, secured, "/events")
    expect(rows(page)).to_contain_text(["ours-{shared}", "ours-1"])
    expect(rows(page)).to_have_count(2)
    expect(page.get_by_text("Only the prefixes granted to you")).to_be_visible()
    link(page, "Follow live").click()
    expect(page.get_by_role("status", name="Live view")).to_have_text("Live")
    append(secured, "other-1", 1)
    append(secured, "ours-1", 1)
    expect(rows(page)).to_contain_text(["ours-1"])
    expect_numbers(page, [2])
