"""Signing in and out, and what each user is shown."""

import time
from collections.abc import Callable
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from allsource.cli import app
from allsource.config.sign_in import is_sign_in_token
from integration.console.events import append, expect_numbers, open_view, run
from integration.console.nodes import USERS_FILE, Nodes, running

SignIn = Callable[..., None]


def test_a_token_stays_in_the_tab_until_the_user_signs_out(
    page: Page, secured: Nodes, allowed_errors: list[str]
) -> None:
    allowed_errors.append(r"status of 401 .*/v1/me$")
    token = secured.add_user("ada", {"roles": ["ops"]})
    urls: list[str] = []
    page.on("request", lambda request: urls.append(request.url))
    page.goto(secured.url("/operations?tab=backups"))
    field = page.get_by_label("Access token")
    expect(field).to_be_focused()
    expect(page.get_by_role("navigation", name="Main").get_by_role("link")).to_have_count(0)

    for wrong, complaint in (("wrong", "not valid"), ("tøken✓", "ASCII")):
        field.fill(wrong)
        field.press("Enter")
        expect(page.get_by_role("alert")).to_contain_text(complaint)
    field.fill(f" {token} ")
    field.press("Enter")
    expect(page.get_by_role("region", name="Last backup")).to_be_visible()
    page.reload()
    expect(page.get_by_role("banner")).to_contain_text("ada")
    assert not [url for url in [*urls, page.url] if token in url]
    assert page.evaluate("[localStorage.length, document.cookie]") == [0, ""]

    page.get_by_role("button", name="Sign out").click()
    expect(field).to_be_visible()
    assert page.evaluate("sessionStorage.length") == 0


def test_a_printed_link_signs_in(
    page: Page, tmp_path: Path, allowed_errors: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    allowed_errors.append(r"status of 401 .*/v1/me$")
    with running(tmp_path, 1, insecure=False) as nodes:
        assert app.run(["config", "console-link", str(nodes.process.config)]) == 0
        link = capsys.readouterr().out.strip()
        for _ in ("in a new tab", "pasted over the form"):
            page.goto(link)
            expect(page.get_by_role("link", name="Operations")).to_be_visible()
            assert "token" not in page.url
            (kept,) = (each for each in page.evaluate("Object.values(sessionStorage)") if "sign-in" in each)
            assert is_sign_in_token(kept, nodes.process.settings.secret, time.time() + 3600)
            page.get_by_role("button", name="Sign out").click()
            expect(page.get_by_label("Access token")).to_be_visible()
        page.close()


def test_a_revoked_token_returns_to_the_form_and_keeps_the_route(
    page: Page, secured: Nodes, sign_in: SignIn, allowed_errors: list[str]
) -> None:
    allowed_errors.append("status of 401")
    sign_in(secured.add_user("leaver", {"roles": ["ops"]}), "/operations?tab=retention")
    token = secured.add_user("successor", {"roles": ["ops"]})
    secured.remove_user("leaver")
    expect(page.get_by_text("no longer valid")).to_be_visible()
    expect(page.get_by_role("button", name="Continue without a token")).to_have_count(0)
    page.get_by_label("Access token").fill(token)
    page.keyboard.press("Enter")
    expect(page.get_by_role("region", name="Retention policies")).to_be_visible()
    expect(page.get_by_role("banner")).to_contain_text("successor")


def test_a_reader_sees_only_the_sections_that_it_may_use(
    page: Page, secured: Nodes, sign_in: SignIn
) -> None:
    token = secured.add_user("narrow", {"roles": ["read"], "streams": ["order-*"]})
    sign_in(token, "/operations?tab=audit")
    links = page.get_by_role("navigation", name="Main").get_by_role("link")
    expect(links).to_have_text(["Overview", "Timeline", "Streams", "Events"])
    expect(page.get_by_text("no access")).to_be_visible()


def test_signing_in_is_optional_while_anonymous_callers_are_allowed(
    page: Page, tmp_path: Path, allowed_errors: list[str]
) -> None:
    with running(tmp_path, 1, auth={"users_file": USERS_FILE, "anonymous": "allow"}) as nodes:
        token = nodes.add_user("grace", {"roles": ["read"]})
        page.goto(nodes.url("/operations"))
        members = page.get_by_role("region", name="Members")
        expect(members).to_be_visible()
        page.get_by_role("button", name="Sign in").click()
        page.get_by_role("button", name="Continue without a token").click()
        expect(members).to_be_visible()

        page.get_by_role("button", name="Sign in").click()
        page.get_by_label("Access token").fill(token)
        page.keyboard.press("Enter")
        expect(page.get_by_text("no access")).to_be_visible()
        page.get_by_role("button", name="Sign out").click()
        expect(members).to_be_visible()

        allowed_errors.append("status of 401")
        page.get_by_role("button", name="Sign in").click()
        page.get_by_label("Access token").fill(token)
        page.keyboard.press("Enter")
        expect(page.get_by_text("no access")).to_be_visible()
        nodes.remove_user("grace")
        expect(page.get_by_text("no longer valid")).to_be_visible()
        page.get_by_role("button", name="Continue without a token").click()
        expect(members).to_be_visible()

        page.evaluate("(token) => sessionStorage.setItem('allsource.token', token)", token)
        page.reload()  # as if the token had been revoked just before
        page.get_by_role("button", name="Continue without a token").click()
        expect(members).to_be_visible()
        page.close()


def test_a_session_over_tls_continues_through_another_member(
    page: Page, tmp_path: Path, allowed_errors: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    allowed_errors += [r"status of 401 .*/v1/me$", "net::ERR_", "status of 503"]
    with running(tmp_path, 3, uses_tls=True, auth={"users_file": USERS_FILE}) as nodes:
        token = nodes.add_user("lin", {"roles": ["read"]})
        append(nodes, "encrypted", 2)
        open_view(page, nodes, "/stream", id="encrypted", live=1)
        assert page.url.startswith("https://")
        page.get_by_label("Access token").fill(token)
        page.keyboard.press("Enter")
        expect_numbers(page, [2, 1])

        nodes.kill("n1")
        nodes.append("encrypted", {"type": "Noted", "data": {}}, node="n2")
        expect_numbers(page, [3, 2, 1])
        expect(page.get_by_role("status", name="Connection")).to_contain_text("continues through")

        page.get_by_role("link", name="Browse").click()
        expect(page.get_by_role("region", name="Events", exact=True)).to_be_visible()
        for variable in ("ALLSOURCE_CA", "CURL_CA_BUNDLE"):
            monkeypatch.setenv(variable, str(nodes.process.settings.tls.peer_ca))
        for language in ("curl", "Python"):
            assert run(page, page, language, token).count("Noted") == 3
        page.close()


def test_top_names_a_stream_only_to_an_admin(page: Page, secured: Nodes, sign_in: SignIn) -> None:
    def is_sampled() -> bool:
        secured.append("<b>hot", *[{"type": "Booked", "data": {}}] * 200)
        return "<b>hot" in str(secured.call("GET", "/v1/cluster/top")[1]["streams"])

    assert any(is_sampled() for _ in range(200))
    for role, shown in (("ops", "Needs the role admin"), ("admin", "<b>hot")):
        sign_in(secured.add_user(f"top-{role}", {"roles": [role]}), "/top")
        expect(page.get_by_role("region", name="Streams")).to_contain_text(shown)
        expect(page.get_by_role("region", name="Nodes")).to_contain_text("n1")
        page.get_by_role("button", name="Sign out").click()
