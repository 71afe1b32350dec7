"""What the tests of the console's event lists share."""

from __future__ import annotations

from urllib.parse import urlencode

from playwright.sync_api import expect


def open_view(page, nodes, route, **params):
    page.goto(nodes.url(f"{route}?{urlencode(params)}"))


def append(nodes, stream, count, type="Noted"):
    return nodes.append(stream, *({"type": type, "data": {"n": n}} for n in range(count)))


def stored(nodes, stream):
    """The first events of a stream."""
    status, body = nodes.call("GET", f"/v1/streams/-/events?{urlencode({'id': stream, 'limit': 1000})}")
    assert status == 200, body
    return body["events"]


def button(within, name):
    return within.get_by_role("button", name=name, exact=True)


def link(within, name):
    return within.get_by_role("link", name=name, exact=True).first


def rows(page):
    return page.get_by_role("list", name="Events").locator("li:has(details)")


def expect_numbers(page, numbers):
    """The list has exactly the events with these versions, tag numbers or positions, from the top."""
    expect(rows(page).locator(".event-number")).to_have_text([f"{number:,}" for number in numbers])
