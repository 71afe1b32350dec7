"""What every view shares: navigation, the keyboard, themes, narrow windows, and the loss of nodes."""

import colorsys
import re

import pytest
from playwright.sync_api import Page, expect

from integration.console.nodes import Nodes

SECTIONS = ["Overview", "Timeline", "Top", "Streams", "Events", "Groups", "Operations"]

FOLLOW = """async (stream) => {
    const api = await import("./lib/api.js");
    const versions = [];
    const onMessage = ({ event, data }) => {
        if (event === "event") versions.push(JSON.parse(data).version);
        document.body.dataset.versions = versions.join(" ");
    };
    api.stream("/v1/subscribe", { stream }, { onMessage });
}"""

CONTRASTS = """() => {
    const probe = document.body.appendChild(document.createElement("i"));
    const luminance = (token) => {
        probe.style.color = `var(--${token})`;
        const [r, g, b] = getComputedStyle(probe).color.match(/[\\d.]+/g).map((value) => value / 255)
            .map((value) => (value <= 0.04045 ? value / 12.92 : ((value + 0.055) / 1.055) ** 2.4));
        return 0.2126 * r + 0.7152 * g + 0.0722 * b + 0.05;
    };
    const pairs = (tokens, backgrounds, least) => tokens.flatMap((token) => backgrounds.map((back) => {
        const ratio = luminance(token) / luminance(back);
        return [token, back, Math.max(ratio, 1 / ratio), least];
    }));
    const nodes = Array.from({ length: 8 }, (_, index) => `node-${index}`);
    return [
        ...pairs(["text", "muted", "accent", "ok", "warn", "bad"], ["bg", "surface", "subtle"], 4.5),
        ...pairs(["on-color"], ["accent", "bad"], 4.5),
        ...pairs([...nodes, "border-strong"], ["surface"], 3),
    ];
}"""


def test_the_keyboard_reaches_every_section(page: Page, cluster: Nodes) -> None:
    page.goto(cluster.url("/operations?tab=delete"))
    expect(page.get_by_role("heading", name="Operations")).to_be_visible()
    page.get_by_role("link", name="Skip to content").press("Enter")
    expect(page.get_by_role("main")).to_be_focused()
    assert page.url.endswith("#/operations?tab=delete")

    titles = set()
    for position, section in enumerate(SECTIONS):
        page.get_by_role("link", name="Skip to content").focus()
        for _ in range(position + 2):
            page.keyboard.press("Tab")
        link = page.get_by_role("navigation", name="Main").get_by_role("link", name=section)
        expect(link).to_be_focused()
        expect(link).to_have_css("outline-style", "solid")
        page.keyboard.press("Enter")
        expect(link).to_have_attribute("aria-current", "page")
        expect(page.locator("main:focus-within")).to_be_visible()
        expect(page.get_by_role("heading", level=1)).to_be_visible()
        titles.add(page.title())
    assert len(titles) == len(SECTIONS)


def test_an_unknown_route_says_so_and_back_returns(page: Page, cluster: Nodes) -> None:
    page.goto(cluster.url("/constructor"))
    page.get_by_role("link", name="Go to the overview").click()
    expect(page.get_by_role("heading", name="Page not found")).to_be_hidden()
    page.go_back()
    expect(page.get_by_role("heading", name="Page not found")).to_be_visible()


def test_the_theme_follows_the_system_until_the_user_chooses(page: Page, cluster: Nodes) -> None:
    def background() -> str:
        assert [one for one in page.evaluate(CONTRASTS) if not one[2] >= one[3]] == []
        return str(page.evaluate("getComputedStyle(document.body).backgroundColor"))

    page.goto(cluster.url("/operations"))
    light = background()
    page.emulate_media(color_scheme="dark")
    assert background() != light
    page.get_by_role("button", name="Switch to the light theme").click()
    page.reload()
    expect(page.get_by_role("button", name="Switch to the dark theme")).to_be_visible()
    assert background() == light


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_no_node_has_the_hue_of_a_warning_or_an_error(modules: Page, scheme: str) -> None:
    modules.add_style_tag(url="style.css")

    def hue_and_saturation(token: str) -> tuple[float, float]:
        style = f"color-scheme: {scheme}; color: var(--{token})"
        color = modules.evaluate(
            "(style) => (document.body.style = style, getComputedStyle(document.body).color)", style
        )
        hue, saturation, _ = colorsys.rgb_to_hsv(*map(int, re.findall(r"\d+", color)))
        return 360 * hue, saturation

    for node in range(8):
        hue, saturation = hue_and_saturation(f"node-{node}")
        for state in ("warn", "bad"):
            distance = abs((hue - hue_and_saturation(state)[0] + 180) % 360 - 180)
            assert distance >= 45 or saturation < 0.1, (node, state)


def test_no_view_scrolls_sideways_in_a_narrow_window(page: Page, cluster: Nodes) -> None:
    stream = "narrow-" + "w" * 120
    event, labels = {"type": "T" * 200, "data": {"text": "x" * 500}}, [letter * 128 for letter in "abc"]
    timer = {"name": "n" * 128, "due": "2999-01-01T00:00:00Z", "event": event, "labels": labels}
    path = f"/v1/streams/{stream}/events"
    assert cluster.call("POST", path, {"events": [event], "labels": labels, "timers": [timer]})[0] == 201
    page.set_viewport_size({"width": 390, "height": 800})
    tabs = ("membership", "retention", "scavenging", "backups", "audit", "delete")
    routes = ["/", "/timeline", "/streams?prefix=narrow-", f"/stream?id={stream}&open=1", "/groups"]
    routes += ["/events", f"/find?label={labels[0]}", "/id", "/timers", "/top"]
    for route in [*routes, *(f"/operations?tab={tab}" for tab in tabs)]:
        page.goto(cluster.url(route))
        page.evaluate("new Promise(requestAnimationFrame)")  # after the `hashchange` event
        expect(page.get_by_role("heading", level=1)).to_be_visible()
        expect(page.locator(".loading:visible")).to_have_count(0)
        assert page.evaluate("document.documentElement.scrollWidth") <= 390, route
    expect(page.get_by_role("link", name=SECTIONS[-1], exact=True)).to_be_in_viewport(ratio=1)
    assert cluster.call("POST", path, {"cancel_timers": [timer["name"]]})[0] == 201


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_a_subscription_continues_through_another_member(
    page: Page, cluster: Nodes, allowed_errors: list[str], fault: str
) -> None:
    allowed_errors += ["net::ERR_", "status of 503"]
    stream, appended = f"frame-{fault}", 0
    notice = page.get_by_role("status", name="Connection")

    def append_and_receive() -> None:
        nonlocal appended
        cluster.append(stream, *[{"type": "Counted", "data": {}}] * 5, node="n2")
        appended += 5
        versions = " ".join(map(str, range(1, appended + 1)))
        expect(page.locator("body")).to_have_attribute("data-versions", versions)

    page.goto(cluster.url("/operations?tab=delete"))
    expect(page.get_by_role("banner")).to_contain_text("via n1")
    page.evaluate(FOLLOW, stream)
    append_and_receive()

    getattr(cluster, fault)("n1")
    expect(notice).to_contain_text(re.compile("n1 is .* through n[23]"))
    expect(page.get_by_role("banner")).to_contain_text("n1: down")
    append_and_receive()
    page.get_by_role("link", name="Membership").click()
    expect(page.get_by_role("row").filter(has_text="down")).to_contain_text("n1")

    cluster.restore()
    expect(notice).to_be_empty()
    expect(page.get_by_role("banner")).to_contain_text("via n1")
    append_and_receive()


def test_without_any_node_the_page_says_that_it_is_stale_and_recovers(
    page: Page, cluster: Nodes, allowed_errors: list[str]
) -> None:
    allowed_errors.append("net::ERR_")
    notice = page.get_by_role("status", name="Connection")
    page.goto(cluster.url("/operations"))
    expect(page.get_by_role("region", name="Members")).to_be_visible()

    page.context.set_offline(True)
    expect(notice).to_contain_text("stale")
    expect(page.get_by_role("banner")).not_to_contain_text("nodes up")
    expect(page.get_by_role("region", name="Members")).to_be_visible()
    page.get_by_role("link", name="Retention").click()
    expect(page.get_by_role("alert")).to_contain_text("unreachable")

    page.context.set_offline(False)
    expect(page.get_by_role("region", name="Retention policies")).to_be_visible()
    expect(notice).to_be_empty()
    expect(page.get_by_role("banner")).to_contain_text("3 nodes up")
