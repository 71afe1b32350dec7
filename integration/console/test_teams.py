"""The console as the user of a namespace sees it."""

import os
import re
import subprocess
import sys

from playwright.sync_api import expect

from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.namespaces import PREFIXES_MAX
from integration.console.events import append, button, copied, link, open_view, rows
from integration.harness import PARTITIONS

ROLES = ["read", "append", "consume", "delete"]
DERIVED = re.compile(r"schedule-|snapshots-|\{\w+-[,*]")


def team(secured, name, **declared):
    secured.add_namespace(name, **declared)
    return {"roles": ROLES, "namespace": name}


def test_a_partition_shows_the_teams_events_and_names_only_its_prefix(page, secured, sign_in):
    streams = ["shop-1", "{shop-1}/cart"]
    for stream in streams:
        append(secured, stream, 1)
    sign_in(secured.add_user("shop", team(secured, "shop")), "/streams")
    for stream in streams:
        open_view(page, secured, "/streams")
        expect(page.get_by_role("navigation", name="Granted to you").get_by_role("link")).to_have_text(
            ["shop-*"]
        )
        page.get_by_label("Partition", exact=True).fill(str(partition_of(stream, PARTITIONS)))
        button(page, "Open partition").click()
        expect(rows(page).filter(has_text=stream)).not_to_have_count(0)
        expect(page.get_by_role("main")).not_to_contain_text(DERIVED)


def test_the_events_open_with_more_prefixes_than_one_namespace_can_have(page, secured, sign_in):
    wide = team(secured, "wide", prefixes=[f"wide{number}-" for number in range(PREFIXES_MAX)])
    streams = ["wide3-1", "{more-1}/cart"]
    for stream in streams:
        append(secured, stream, 1)
    sign_in(secured.add_user("wide", wide, team(secured, "more")), "/events")
    expect(rows(page)).to_contain_text(streams[::-1])
    expect(page.get_by_text("Their snapshots are left out")).not_to_contain_text(DERIVED)


def test_a_user_with_too_many_prefixes_for_one_read_chooses_one(page, secured, sign_in):
    names = ["one", "two"]
    grants = [team(secured, name, prefixes=[f"{name}{n}-" for n in range(PREFIXES_MAX)]) for name in names]
    append(secured, "two5-1", 1)
    sign_in(secured.add_user("widest", *grants), "/events")
    expect(page.get_by_text("Choose one of your prefixes")).to_be_visible()
    link(page, "two5-").click()
    expect(rows(page)).to_contain_text(["two5-1"])


def test_the_overview_warns_of_the_teams_quota_and_of_no_other(page, secured, sign_in):
    for name in ("full", "rival"):
        append(secured, f"{name}-1", 100)
    team(secured, "rival", bytes="1KiB")
    sign_in(secured.add_user("full", team(secured, "full", bytes="1KiB")), "/")
    expect(page.get_by_role("main")).to_contain_text(
        re.compile("namespace full uses .* appends are rejected")
    )
    expect(page.get_by_role("status", name="Health")).to_contain_text("attention")
    expect(page.get_by_role("main")).not_to_contain_text("rival")


def test_the_example_of_a_group_runs(page, secured, sign_in):
    token = secured.add_user("mail", team(secured, "mail", prefixes=["mail/", "post-"]))
    sign_in(token, "/groups")
    code = copied(page, button(page, "Copy the code"))
    with subprocess.Popen(
        [sys.executable, "-c", code], env={**os.environ, "ALLSOURCE_SECRET": token}
    ) as worker:
        try:
            expect(page.get_by_role("row").filter(has_text="post-my-group")).to_contain_text("Running")
        finally:
            worker.kill()


def test_an_append_outside_the_namespace_gets_the_servers_hint(page, secured, sign_in, allowed_errors):
    allowed_errors.append("status of 403")
    sign_in(secured.add_user("crm", team(secured, "crm")), "/streams")
    button(page, "Append event").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Stream", exact=True).fill("order-1")
    button(dialog, "Append").click()
    expect(dialog.get_by_role("alert")).to_contain_text("begins with 'crm-'")
