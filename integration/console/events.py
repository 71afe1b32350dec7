"""What the tests of the console's event lists share."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from urllib.parse import urlencode

from playwright.sync_api import expect

from integration.harness import CLIENT_SECRET, PATIENCE_S


def open_view(page, nodes, route, **params):
    page.goto(nodes.url(f"{route}?{urlencode(params)}"))


def append(nodes, stream, count, type="Noted"):
    return nodes.append(stream, *({"type": type, "data": {"n": n}} for n in range(count)))


def stored(nodes, stream):
    """The first events of a stream."""
    status, body = nodes.call("GET", f"/v1/streams/-/events?{urlencode({'id': stream, 'limit': 1000})}")
    assert status == 200, body
    return body["events"]


def remove(nodes, stream, operation, **body):
    """Delete, truncate or erase, as another client would."""
    query = urlencode({"id": stream})
    if operation == "delete":
        assert nodes.call("DELETE", f"/v1/streams/-?{query}")[0] == 200
    else:
        assert nodes.call("POST", f"/v1/streams/-/{operation}?{query}", body)[0] == 200


def button(within, name):
    return within.get_by_role("button", name=name, exact=True)


def link(within, name):
    return within.get_by_role("link", name=name, exact=True).first


def rows(page):
    return page.get_by_role("list", name="Events").locator("li:has(details)")


def expect_numbers(page, numbers):
    """The list has exactly the events with these versions, tag numbers or positions, from the top."""
    expect(rows(page).locator(".event-number")).to_have_text([f"{number:,}" for number in numbers])


def left_edges(element, *words):
    """Where the first occurrence of each word is drawn in an element."""
    script = """(element, words) => words.map((word) => {
      const walker = document.createTreeWalker(element, NodeFilter.SHOW_TEXT);
      while (walker.nextNode() && !walker.currentNode.data.includes(word));
      const [range, text] = [new Range(), walker.currentNode];
      range.setStart(text, text.data.indexOf(word));
      range.setEnd(text, text.data.indexOf(word) + word.length);
      return range.getBoundingClientRect().left;
    })"""
    return element.evaluate(script, words)


def copied(page, control):
    """What a button copies."""
    control.click()
    expect(control).not_to_have_attribute("aria-busy", "true")
    return page.evaluate("navigator.clipboard.readText()")


@contextmanager
def running_snippet(page, within, language, secret):
    """The process that runs what "Copy as curl" or "Copy as Python" copies."""
    snippet = copied(page, button(within, f"Copy as {language}").first)
    assert secret not in snippet
    with subprocess.Popen(
        ["sh" if language == "curl" else sys.executable, "-c", snippet],
        env={**os.environ, "ALLSOURCE_SECRET": secret, "no_proxy": "*"},
        stdout=subprocess.PIPE,
        encoding="utf-8",
        start_new_session=True,
    ) as process:
        try:
            yield process
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)


def run(page, within, language, secret=CLIENT_SECRET):
    """Copy a snippet and run it. Returns its output."""
    with running_snippet(page, within, language, secret) as process:
        output, _ = process.communicate(timeout=PATIENCE_S)
    assert process.returncode == 0
    return output
