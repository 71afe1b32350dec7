"""The causes and effects of an open event, and the time range of the search by label."""

from uuid import uuid4

from playwright.sync_api import expect

from integration.console.events import button, expect_numbers, open_view, remove, rows, run, stored


def effect(nodes, stream, type, cause=None, **metadata):
    """Append an event as a handler of `cause` would. `metadata` can replace the keys of the link."""
    labels = []
    if cause:
        correlation = cause["metadata"].get("correlation_id", cause["id"])
        labels = [f"correlation:{correlation}"]
        place = {"causation_stream": cause["stream"], "causation_version": cause["version"]}
        metadata = {"causation_id": cause["id"], **place, "correlation_id": correlation, **metadata}
    event = {"id": metadata.pop("id", str(uuid4())), "type": type, "data": {}, "metadata": metadata}
    part = {"stream": stream, "events": [event], "labels": labels}
    status, body = nodes.call("POST", "/v1/append", {"streams": [part]})
    assert status == 201, body
    return {**event, "stream": stream, "version": body["streams"][0]["last_version"]}


def section(page):
    return page.get_by_role("region", name="Causes and effects")


def items(page, name):
    return section(page).get_by_role("list", name=name, exact=True).get_by_role("listitem")


def show(page, nodes, event):
    open_view(page, nodes, "/stream", id=event["stream"], open=event["version"])
    expect(items(page, "This event")).to_contain_text([event["type"]])


def test_links_lead_to_the_first_cause_and_to_its_effects(page, cluster):
    placed = effect(cluster, "why-order", "Placed", actor="<img src=x>", request=2**63 + 1)
    paid = effect(cluster, "why-payment", "Paid", placed)
    invoiced = effect(cluster, "why-invoice", "Invoiced", paid)
    effect(cluster, "why-mail", "Mailed", placed, causation_stream=None)
    show(page, cluster, invoiced)
    expect(section(page).get_by_role("heading", name="Causes and effects")).to_be_visible()
    expect(items(page, "Causes, oldest first")).to_contain_text(
        [f'actor="<img src=x>" request={2**63 + 1}', "Paid why-payment, version 1"]
    )
    expect(items(page, "Effects")).to_have_count(0)

    section(page).get_by_role("link", name="Placed").press("Enter")
    effects = items(page, "Effects")
    expect(effects).to_contain_text(["Paid", "Invoiced", "Mailed"])
    assert [each.get_attribute("aria-level") for each in effects.all()] == ["1", "2", "1"]
    page.set_viewport_size({"width": 360, "height": 800})
    assert page.evaluate("document.documentElement.scrollWidth") <= 360
    effects.get_by_role("link", name="Mailed").click()
    expect(items(page, "Causes, oldest first")).to_contain_text(["Placed"])  # found by its id


def test_hidden_erased_and_deleted_causes_are_gaps(page, secured, sign_in, allowed_errors):
    allowed_errors.append("status of 404 .*gaps-deleted")
    first = effect(secured, "gaps-first", "First")
    second = effect(secured, "gaps-second", "Second", first)
    lost = [effect(secured, name, "Secret", second) for name in ("hidden", "gaps-erased", "gaps-deleted")]
    last = [effect(secured, "gaps-last", "Last", cause) for cause in lost]
    assert secured.call("POST", "/v1/streams/gaps-erased/erase", {})[0] < 300
    assert secured.call("DELETE", "/v1/streams/gaps-deleted")[0] < 300
    sign_in(secured.add_user("gaps", {"roles": ["read"], "streams": ["gaps-*"]}), "/streams")

    below_gaps = ["hidden by your grants", "Last", "is erased", "Last", "is deleted", "Last"]
    show(page, secured, first)
    expect(items(page, "Effects")).to_contain_text(["Second", *below_gaps])
    show(page, secured, second)
    expect(items(page, "Possible effects")).to_contain_text(below_gaps)
    show(page, secured, last[0])
    expect(items(page, "Causes, oldest first")).to_contain_text(["First", "hidden by your grants"])
    expect(section(page)).not_to_contain_text("Secret")


def test_an_open_row_loses_the_causes_and_effects_that_are_removed(page, cluster, allowed_errors):
    allowed_errors.append("status of 404 .*going-")
    open_view(page, cluster, "/live", prefix="going-payment")
    expect(page.get_by_role("status", name="Live view")).to_have_text("Live")
    placed = effect(cluster, "going-order", "Placed", actor="alice")
    paid = effect(cluster, "going-payment", "Paid", placed)
    effect(cluster, "going-invoice", "Invoiced", paid, actor="bob")
    effect(cluster, "going-mail", "Mailed", paid, actor="carol")
    rows(page).locator("summary").press("Enter")
    for stream, operation, actor in [
        ("going-order", "erase", "alice"),
        ("going-invoice", "erase", "bob"),
        ("going-mail", "delete", "carol"),
    ]:
        expect(section(page)).to_contain_text(actor)
        remove(cluster, stream, operation)
        expect(section(page)).not_to_contain_text(actor)
    expect(items(page, "Causes, oldest first")).to_contain_text(["is erased"])


def test_junk_and_cycles_end_the_chain(page, cluster):
    own = str(uuid4())
    other = effect(cluster, "junk", "Other")
    place = {"causation_stream": "junk", "causation_version": 1}
    cases = {
        "not an event id": {"causation_id": [1], "correlation_id": "x" * 200},
        "no recorded place": {"causation_id": str(uuid4()), **place, "causation_version": 1e300},
        "now another event": {"causation_id": str(uuid4()), **place},
        "form a cycle": {"id": own, "causation_id": own, "correlation_id": other},
    }
    for number, (text, metadata) in enumerate(cases.items()):
        show(page, cluster, effect(cluster, "junk", f"Junk{number}", **metadata))
        expect(items(page, "Causes, oldest first")).to_contain_text([text])


def test_a_long_chain_says_where_it_is_cut(page, cluster):
    ids = [str(uuid4()) for _ in range(520)]
    keys = {"causation_stream": "ticks", "correlation_id": ids[0]}
    links = [{"causation_id": id_, "causation_version": at, **keys} for at, id_ in enumerate(ids[:-1], 1)]
    events = [
        {"id": id_, "type": "Tick", "data": {}, "metadata": link}
        for id_, link in zip(ids, [{}, *links], strict=True)
    ]
    part = {"stream": "ticks", "events": events, "labels": [f"correlation:{ids[0]}"]}
    assert cluster.call("POST", "/v1/append", {"streams": [part]})[0] == 201
    open_view(page, cluster, "/stream", id="ticks", open=110, **{"from": 110})
    causes = items(page, "Causes, oldest first")
    expect(causes).to_have_count(102)
    expect(causes.first).to_contain_text("ticks, version 1")
    expect(section(page)).to_contain_text("ended at its limit")
    expect(causes.nth(1)).to_contain_text("version 9 was not read")


def test_a_search_by_label_takes_a_time_range(page, cluster):
    part = {"stream": "ranged", "events": [{"type": "Noted", "data": {}}], "labels": ["ranged"]}
    for _ in range(3):
        assert cluster.call("POST", "/v1/append", {"streams": [part]})[0] == 201
    middle = stored(cluster, "ranged")[1]["timestamp"]
    open_view(page, cluster, "/find", label="ranged", since=middle, until=middle)
    expect_numbers(page, [2])
    assert [line.split()[1] for line in run(page, page, "Python").splitlines()] == ["2"]
    page.get_by_label("Until time").fill("2999-01-01T00:00")
    button(page, "Search").click()
    expect_numbers(page, [3, 2])
    open_view(page, cluster, "/find", label="ranged", since="yesterday")
    expect(page.get_by_role("alert")).to_contain_text("must be a time")
