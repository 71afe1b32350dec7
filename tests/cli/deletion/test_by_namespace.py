"""An operator's commands on one namespace, and on a prefix that misses a part of it."""

import asyncio
import json
import re
from datetime import UTC, datetime
from typing import NamedTuple

import pytest

from allsource import NewEvent, RetentionPolicy
from allsource.cli.app import run
from allsource.cli.by_namespace import missed_prefixes
from allsource.cli.deletion import reading
from allsource.node.admission.file import read_users
from allsource.node.checkpoints import ScavengeControl
from allsource.storage.model.errors import UpgradeRequired
from allsource.storage.model.stream_names.groups import CREATED, stream_of_group
from allsource.storage.model.stream_names.namespaces import Namespace
from allsource.storage.model.stream_names.snapshots import stream_of_snapshots
from tests.cli.deletion.teams import CRM, CRMS, LABELS, SHOP, SHOPS, timer
from tests.node.users import token_of, write_users
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.long

TAGGED, SCHEDULE, ONLY_A_TIMER = "{shop-7}/cart", "schedule-shop-daily", "{shop-8}/reminder"
OF_SHOP = {"shop-1", TAGGED, SCHEDULE}
"""The streams with events."""


class Ended(NamedTuple):
    out: str
    err: str


class Operator:
    """Runs commands with the config file."""

    def __init__(self, teams, client, capsys):
        self.teams, self.client, self._capsys = teams, client, capsys

    async def run(self, *words, status=0):
        timeout = () if words[0] in ("namespaces", "users") else ("--timeout", DEADLINE_S)
        self._capsys.readouterr()
        arguments = [*map(str, (*words, "--config", self.teams.config, *timeout))]
        ended, output = await asyncio.to_thread(run, arguments), Ended(*self._capsys.readouterr())
        assert ended == status, output
        return output

    async def with_data(self):
        """The streams that have an event which is neither deleted nor erased."""
        events = [event async for event in self.client.scan()]
        return {event.stream for event in events if not (event.erased or event.stream.startswith("$"))}

    async def with_timers(self):
        return {each.stream async for each in self.client.scan_timers()}

    def declared(self):
        return {
            each.name: each.prefixes for each in read_users(self.teams.directory / "users.yaml").namespaces
        }


@pytest.fixture
async def operator(opened, capsys):
    async with (
        opened(narrow=[{"roles": ["read", "delete"], "streams": ["shop-*"]}]) as teams,
        teams.client() as client,
    ):
        await client.append(SCHEDULE, NewEvent.json("T", SHOPS))
        await client.append(ONLY_A_TIMER, [], timers=timer(SHOPS))
        yield Operator(teams, client, capsys)


def exported(file):
    return {line["stream"] for line in map(json.loads, file.read_text().splitlines()) if "position" in line}


@pytest.mark.parametrize("command", ["erase", "delete"])
async def test_a_removal_covers_all_streams_of_the_namespace_and_no_others(operator, command):
    snapshots = stream_of_snapshots(TAGGED, "Cart", is_scoped=False)
    await operator.client.append(snapshots, NewEvent.json("Snapshot", SHOPS))
    ended = await operator.run(command, "--namespace", "shop", "--yes", "--json")
    assert {each["stream"] for each in json.loads(ended.out)["streams"]} == {
        *OF_SHOP,
        ONLY_A_TIMER,
        snapshots,
    }
    assert await operator.with_data() == await operator.with_timers() == {"crm-1"}


async def test_a_namespace_narrows_a_tag(operator):
    await operator.client.append("crm-{shop-7}", NewEvent.json("T", CRMS))
    await operator.run("erase", "--tag", "shop-7", "--namespace", "shop", "--yes")
    assert await operator.with_data() == {"crm-1", "crm-{shop-7}", "shop-1", SCHEDULE}


async def test_a_wrong_namespace_or_a_name_outside_it_changes_nothing(operator, tmp_path):
    assert "shop" in (await operator.run("delete", "--namespace", "shoe", "--yes", status=1)).err
    for words in (["crm-1"], ["--prefix", "sh"], ["--namespace", "crm"]):
        await operator.run("delete", *words, "--namespace", "shop", "--yes", status=2)
    await operator.run("export", tmp_path / "out", "--namespace", "shop", "--prefix", "crm-", status=2)
    await operator.run("extract", tmp_path, "--out", tmp_path / "out", "--namespace", "shop", status=2)
    assert await operator.with_data() == {*OF_SHOP, "crm-1"}


def test_a_store_without_nodes_has_no_namespaces(tmp_path, capsys):
    store = "--node", f"rocksdb://{tmp_path}/store"
    assert run(["append", "shop-1", "1", "--type", "T", *store]) == 0
    assert run(["delete", "--namespace", "shop", "--yes", *store]) == 2
    assert "no namespaces" in capsys.readouterr().err


async def test_an_export_has_the_namespace_and_can_be_continued(operator, tmp_path):
    file = tmp_path / "shop.jsonl"
    assert "warning" not in (await operator.run("export", file, "--namespace", "shop")).err
    assert exported(file) == OF_SHOP
    assert ONLY_A_TIMER in file.read_text()
    await operator.client.append("shop-2", NewEvent.json("T", SHOPS))
    await operator.run("export", file, "--namespace", "shop")
    assert exported(file) == {*OF_SHOP, "shop-2"}


async def test_an_export_names_its_namespace_and_says_when_that_has_changed(operator, tmp_path):
    export = "export", (file := tmp_path / "shop.jsonl"), "--namespace"
    await operator.run(*export, "shop")
    ended = await operator.run("erase", "shop-1", "--yes", "--wait", "--export", file, status=1)
    assert f"export {file} --namespace shop --config" in ended.out
    assert "exported with --namespace shop, but" in (await operator.run(*export, "crm", status=2)).err
    await operator.run("namespaces", "set", "shop", "--add-prefix", "cart-")
    while "cart-" not in str((await operator.client.cluster())["namespaces"]):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    assert "the namespace shop has changed" in (await operator.run(*export, "shop", status=2)).err


async def test_a_team_needs_only_its_token_to_export_its_namespace(operator, tmp_path, capsys):
    (token := tmp_path / "token").write_text(token_of("shop").text)
    words = ["export", f"{tmp_path}/out", "--node", operator.teams.address, "--secret-file", str(token)]
    assert await asyncio.to_thread(run, [*words, "--namespace", "crm"]) == 1
    assert await asyncio.to_thread(run, [*words, "--namespace", "shop"]) == 0
    assert exported(tmp_path / "out") == OF_SHOP


async def delete_everything(operator, tmp_path):
    """Returns the arguments of `extract`, without a selection."""
    await operator.run("backup", tmp_path / "backups")
    since = datetime.now(UTC).isoformat()
    for name in ("shop", "crm"):
        await operator.run("delete", "--namespace", name, "--yes")
    await operator.run("backup", tmp_path / "backups")
    return "extract", tmp_path / "backups", "--out", tmp_path / "undo", "--since", since


async def test_extract_brings_back_one_namespace(operator, tmp_path):
    await operator.client.delete(ONLY_A_TIMER)  # `extract` needs an event
    await operator.run(*await delete_everything(operator, tmp_path), "--namespace", "shop")
    await operator.run("undelete", tmp_path / "undo", "--namespace", "crm", status=1)
    await operator.run("undelete", tmp_path / "undo", "--namespace", "shop")
    assert await operator.with_data() == OF_SHOP
    assert await operator.with_timers() == {"shop-1", TAGGED}


async def test_undelete_takes_one_namespace_at_a_time_from_a_wider_extraction(operator, tmp_path):
    await operator.client.append("sales-1", NewEvent.json("T", 1), timers=timer(1))
    await operator.run("namespaces", "set", "crm", "--add-prefix", "sales-", "--adopt")
    while "sales-" not in str((await operator.client.cluster())["namespaces"]):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    await operator.run(*await delete_everything(operator, tmp_path), "--prefix", "s")
    for _ in range(2):
        await operator.run("undelete", tmp_path / "undo", "--namespace", "shop")
        assert (await operator.with_data(), await operator.with_timers()) == (
            {"shop-1", SCHEDULE},
            {"shop-1"},
        )
    await operator.run("undelete", tmp_path / "undo", "--namespace", "crm")
    assert await operator.with_data() == {"shop-1", SCHEDULE, "sales-1"}
    assert [each.event.data for each in await operator.client.timers("sales-1")] == [b"1"]
    assert [event.json() async for event in operator.client.stream("shop-1")] == [SHOPS]


@pytest.mark.parametrize(
    "command", [["erase"], ["delete"], ["truncate", "--before", 2]], ids=lambda c: c[0]
)
async def test_a_removal_by_prefix_names_what_it_leaves_out(operator, command):
    ended = await operator.run(*command, "--prefix", "shop-", "--yes", "--json")
    left_out = sorted([TAGGED, SCHEDULE, ONLY_A_TIMER])
    assert json.loads(ended.out)["left_out"] == left_out
    assert all(name in ended.err for name in left_out)
    assert "warning" not in (await operator.run(*command, "--prefix", "crm-", "--yes")).err


async def test_an_erasure_by_prefix_names_the_deleted_streams_that_it_leaves_out(operator):
    await operator.client.delete(TAGGED)
    assert TAGGED in (await operator.run("erase", "--prefix", "shop-", "--dry-run")).err
    assert TAGGED not in (await operator.run("delete", "--prefix", "shop-", "--dry-run")).err


async def test_export_and_extract_by_prefix_name_what_they_leave_out(operator, tmp_path):
    ended = await operator.run("export", tmp_path / "out", "--prefix", "shop-", "--prefix", "schedule-")
    assert (TAGGED in ended.err, SCHEDULE in ended.err) == (True, False)
    assert (
        TAGGED
        in (await operator.run(*await delete_everything(operator, tmp_path), "--prefix", "shop-")).err
    )


async def test_a_user_who_cannot_list_the_other_streams_is_told_their_prefixes(operator, tmp_path, capsys):
    (token := tmp_path / "token").write_text(token_of("narrow").text)
    ended = await operator.run("delete", "--prefix", "shop-", "--yes", "--secret-file", token)
    assert ("{shop-" in ended.err, TAGGED in ended.err) == (True, False)


@pytest.mark.parametrize(
    ("given", "stream", "is_missed"),
    [
        ("shop-", "{shop-7}/cart", True),
        ("shop-", "cart-1", True),
        ("sh", "{cart-1}", True),
        ("{shop-", "shop-1", True),
        ("shop-eu-", "{shop-eu-7}/cart", True),
        ("shop-eu-", "schedule-shop-eu-daily", True),
        ("shop-eu-", "shop-us-1", False),
        ("{shop-7}/", "shop-7", False),
        ("bank-", "shop-1", False),
    ],
)
def test_what_a_prefix_misses(given, stream, is_missed):
    assert stream.startswith(missed_prefixes(Namespace("shop", ("shop-", "cart-")), (given,))) == is_missed


@pytest.fixture
async def leaving(operator):
    """The team `shop` has a group and a policy, and no user any more."""
    for name in ("shop", "crm"):
        await operator.client.append(stream_of_group(f"{name}-mailer"), NewEvent.json(CREATED))
    await operator.client.set_retention(
        [RetentionPolicy(each, max_count=9) for each in ("shop-log", "crm-log")]
    )
    declared = [{"namespace": name, "prefixes": [f"{name}-"]} for name in ("shop", "crm")]
    write_users(operator.teams.directory / "users.yaml", *declared)
    return operator


LEFT = (*OF_SHOP, ONLY_A_TIMER, "shop-mailer", "shop-log")


async def test_remove_names_what_stays_and_add_does_not_hand_it_over(leaving):
    said = (await leaving.run("namespaces", "remove", "shop")).err
    assert all(name in said for name in LEFT)
    assert "crm" not in said
    add = "namespaces", "add", "new", "--prefix", "shop-"
    for words in (add, ("namespaces", "set", "crm", "--add-prefix", "shop-")):
        said = (await leaving.run(*words, status=1)).err
        assert all(name in said for name in LEFT)
    assert leaving.declared() == {"crm": ("crm-",)}
    await leaving.run("namespaces", "add", "bank", "--prefix", "bank-")
    await leaving.run(*add, "--adopt")
    assert leaving.declared().keys() == {"crm", "bank", "new"}
    assert await leaving.with_data() == {*OF_SHOP, "crm-1"}


async def test_add_fails_if_a_running_cluster_does_not_say_what_it_has(operator):
    config = operator.teams.config
    config.write_text(config.read_text().replace("a client secret", "a wrong secret"))
    assert "--adopt" in (await operator.run("namespaces", "add", "new", "--prefix", "new-", status=1)).err


async def test_remove_erases_only_when_told_to(leaving):
    await leaving.run("namespaces", "remove", "shop", "--erase", status=2)  # there is no terminal
    assert TAGGED in (await leaving.run("namespaces", "remove", "shop", "--erase", "--dry-run")).err
    await leaving.run("namespaces", "remove", "shop", "--dry-run")
    assert ("shop" in leaving.declared(), await leaving.with_data()) == (True, {*OF_SHOP, "crm-1"})


async def test_remove_with_erase_leaves_nothing_for_the_next_team(leaving):
    await leaving.run("checkpoint", "before")
    erase = "namespaces", "remove", "shop", "--erase", "--yes"
    steps = re.findall("`allsource (.*?)`", (await leaving.run(*erase, status=1)).out)
    assert {(step.split()[0], "--namespace shop" in step) for step in steps} == {
        ("checkpoint", False),
        ("receipt", True),
    }
    assert "shop" in leaving.declared()
    await leaving.run("checkpoint", "remove", "before")
    await leaving.run(*erase)
    assert (leaving.teams.hold(SHOPS), leaving.teams.hold(CRMS)) == (False, True)
    assert [each.prefix for each in await leaving.client.retention()] == ["crm-log"]
    assert "crm-mailer" in (await leaving.run("groups", "list")).out
    await leaving.run("namespaces", "add", "new", "--prefix", "shop-")


async def test_an_erasure_by_label_stays_within_the_namespace(operator):
    ended = await operator.run("erase", "--label", *LABELS, "--namespace", "shop", "--yes", "--json")
    assert json.loads(ended.out)["namespaces"] == ["shop"]
    assert await operator.with_data() == {"crm-1", SCHEDULE}
    assert await operator.with_timers() == {"crm-1", ONLY_A_TIMER}


async def delete_by_mistake(operator, tmp_path):
    for _ in range(2):  # the first backup in a destination does not count
        await operator.run("backup", tmp_path / "backups")
    await operator.client.append("crm-2", NewEvent.json("T", CRMS), labels=LABELS)
    await operator.client.delete("crm-2")


@pytest.mark.parametrize(
    "selection",
    [
        "--namespace shop",
        f"--namespace shop --label {LABELS[0]}",
        "--namespace shop --label unused",
        "shop-1",
        "--tag shop-7",
    ],
)
async def test_an_erasure_with_its_receipt_keeps_the_undo_of_other_teams(operator, tmp_path, selection):
    await delete_by_mistake(operator, tmp_path)
    ended = await operator.run("erase", *selection.split(), "--yes", "--wait", "--json")
    receipt = json.loads(ended.out)["receipt"]
    assert (receipt["complete"], receipt["namespaces"]) == (True, ["shop"])
    for words in ((), (receipt["id"],)):
        again = await operator.run("receipt", *words, "--namespace", "shop", "--json")
        assert json.loads(again.out)["namespaces"] == ["shop"]
    await operator.run("backup", tmp_path / "backups")
    extract = "extract", tmp_path / "backups", "--out", tmp_path / "undo", "--stream", "crm-2"
    await operator.run(*extract)
    await operator.run("undelete", tmp_path / "undo")
    assert "crm-2" in await operator.with_data()


async def receipt_of(operator, *words):
    ended = await operator.run("erase", *words, "--yes", "--wait", "--json")
    return json.loads(ended.out)["receipt"].get("namespaces", []), ended.err


async def test_a_receipt_covers_the_namespaces_of_all_that_is_selected(operator):
    await operator.client.append("crm-{shop-7}", NewEvent.json("T", CRMS))
    assert (await receipt_of(operator, "--tag", "shop-7"))[0] == ["crm", "shop"]
    for prefix in ("shop-1", "shop-none"):
        assert (await receipt_of(operator, "--prefix", prefix))[0] == ["shop"]
    await operator.client.append("shop-2", NewEvent.json("T", SHOPS), labels=["a"])
    await operator.client.append("outside", [], labels=["a"], timers=timer(1))
    assert (await receipt_of(operator, "--label", "a"))[0] == []


async def test_the_command_for_later_keeps_the_namespaces_of_the_erasure(operator):
    await operator.client.append("crm-{shop-7}", NewEvent.json("T", CRMS))
    await operator.run("checkpoint", "before")
    ended = await operator.run("erase", "--tag", "shop-7", "--yes", "--wait", status=1)
    again = re.findall("`allsource (.*?) --config .*? (--namespace .*)`", ended.out)[-1]
    assert again[1] == "--namespace crm --namespace shop"
    await operator.run("checkpoint", "remove", "before")
    assert "in the namespaces crm, shop" in (await operator.run(*" ".join(again).split())).out


@pytest.mark.parametrize("selection", ["outside", "--label only:shop", "--label unused"])
async def test_an_erasure_in_the_whole_store_waits_for_the_backup_of_a_teams_deletion(
    operator, tmp_path, selection
):
    await operator.client.append("outside", NewEvent.json("T", 1))
    await operator.client.append("shop-2", NewEvent.json("T", SHOPS), labels=["only:shop"])
    await delete_by_mistake(operator, tmp_path)
    ended = await operator.run("erase", *selection.split(), "--yes", "--wait", status=1)
    assert re.search("warning: .* namespace crm", ended.err)
    await operator.run("backup", tmp_path / "backups")
    labels = ["--erased-label", selection.split()[1]] if "--label" in selection else []
    await operator.run(
        "extract", tmp_path / "backups", "--out", tmp_path / "undo", "--stream", "crm-2", *labels
    )
    await operator.run("receipt")


@pytest.mark.parametrize("command", ["receipt", "scavenge --wait"])
async def test_a_scavenge_of_the_whole_store_names_the_teams_that_lose_their_undo(
    operator, tmp_path, command
):
    await operator.client.append("outside", NewEvent.json("T", 1))
    await delete_by_mistake(operator, tmp_path)
    assert "warning" not in (await operator.teams.attempt("shop", "receipt"))[1].err
    assert re.search("warning: .* namespace crm", (await operator.run(*command.split())).err)


async def test_the_receipt_of_a_user_with_a_part_of_a_namespace_spares_the_teams(operator, tmp_path):
    await delete_by_mistake(operator, tmp_path)
    assert (await operator.teams.receipt("narrow", "erase", "shop-1", "--yes", "--wait"))["complete"]
    await operator.run("backup", tmp_path / "backups")
    await operator.run("extract", tmp_path / "backups", "--out", tmp_path / "undo", "--stream", "crm-2")


@pytest.mark.parametrize("old_node", ["asked", "another"])
async def test_beside_the_last_release_a_namespaces_receipt_is_refused_before_the_erasure(
    operator, monkeypatch, old_node
):
    async def without_release(*arguments, report=ScavengeControl.report):
        return {name: value for name, value in (await report(*arguments)).items() if name != "release"}

    async def without_prefixes(client, request, read=reading.read_receipt):
        if request.prefixes:
            raise UpgradeRequired("a node does not know the last 1 field", nodes=[])
        return await read(client, request)

    if old_node == "asked":
        monkeypatch.setattr(reading, "read_receipt", without_prefixes)
    else:
        monkeypatch.setattr(ScavengeControl, "report", without_release)
    ended = await operator.run("erase", "shop-1", "--namespace", "shop", "--yes", "--wait", status=1)
    assert ("nothing was erased" in ended.err, "shop-1" in await operator.with_data()) == (True, True)
    namespaces, said = await receipt_of(operator, "shop-1")
    assert (namespaces, "cannot be limited" in said) == ([], True)


async def test_a_user_of_two_namespaces_erases_a_label_in_one(opened):
    async with opened(both=[SHOP, CRM]) as teams, teams.client() as client:
        receipt = await teams.receipt(
            "both", "erase", "--label", *LABELS, "--namespace", "crm", "--yes", "--wait"
        )
        assert (receipt["complete"], receipt["namespaces"]) == (True, ["crm"])
        assert {event.stream async for event in client.find(labels=LABELS)} == {"shop-1", TAGGED}
