"""Deletions wait for a backup, and a restore can end just before one."""

import asyncio
from datetime import timedelta

import msgspec
import pytest
import yaml

from allsource import RetentionPolicy, Timer
from allsource.cli.app import run
from allsource.client import BINARY, NewEvent
from allsource.config.load import load_settings
from allsource.storage.model.appends.append import deletion_request
from allsource.storage.model.deletion.deletions import DeletionState, deletion, expiry, truncation
from allsource.storage.model.errors import Unavailable
from allsource.storage.model.events import new_event_id
from allsource.storage.model.partition import partition_of
from allsource.storage.model.recovery.before_deletion import user_deletions
from allsource.storage.model.times import read_time, rfc3339
from tests.node.appends import append
from tests.node.appends import events as packed
from tests.support.backups import Site, logs_in, restore_write_by_write
from tests.support.trading import PARTITIONS, command, running

pytestmark = pytest.mark.long

NIGHTLY = [
    NewEvent("Placed", b'{"total":1.10,"n":123456789012345678901}'),
    NewEvent("Scanned", b"\xff", encoding=BINARY),
]


@pytest.fixture
async def site(tmp_path, capsys, monkeypatch):
    site = Site(tmp_path, capsys)
    monkeypatch.delenv("ALLSOURCE_SECRET", raising=False)
    monkeypatch.setenv("ALLSOURCE_CONFIG", str(site.old))
    monkeypatch.chdir(tmp_path)
    for module in ("backup.command", "deletion.scavenge"):
        monkeypatch.setattr(f"allsource.cli.{module}.run_loop", asyncio.run)  # a thread has no signals
    async with running(load_settings(site.old)) as site.nodes, site.nodes.client() as site.client:
        yield site


async def fill_around_backup(site):
    """Append two events that a backup holds, and four newer ones. Returns the time of the last."""
    await site.fill(1, "order-10")
    timer = Timer("payment", timedelta(days=1), NewEvent.json("TimedOut", {}))
    await site.client.append("order-1", NIGHTLY, labels=["customer:7"], timers=[timer])
    await site.backup()
    for _ in range(2):
        await site.client.append("order-1", [NewEvent.json("Paid", 1), NewEvent.json("Paid", 2)])
    return rfc3339((await site.client.read_stream("order-1")).events[-1].timestamp_us)


async def delete_by_mistake(site):
    moment = await fill_around_backup(site)
    await site.client.delete("order-1")
    return moment


async def test_a_restore_names_only_the_lost_versions_and_can_resume_among_them(site, monkeypatch):
    options = "--until", await delete_by_mistake(site), "--undelete"
    site.scavenge()
    await site.backup()
    assert site.restore(*options)[1]["missing"] == [
        {"stream": "order-1", "deleted": None, "erased": [[3, 6]]}
    ]
    directory = site.new.parent / "n1"
    assert site.command("verify", "--data-dir", directory)[0] == 0
    whole = logs_in(directory.rename(directory.with_name("whole")))
    monkeypatch.setattr("allsource.cli.backup.restoring._ENTRIES_AT_ONCE", 1)
    restore_write_by_write(
        monkeypatch, lambda: site.command("restore", site.dest, "--into", site.new, *options)[0]
    )
    assert [records for _, records in logs_in(directory)] == [records for _, records in whole]


async def versions_before_deletion(site):
    restored = await site.restored("--before-deletion", "order-1")
    return [event[3] for event in restored if event[2] == "order-1"]


async def test_the_restore_ends_before_the_newest_deletion_by_a_user(site):
    await fill_around_backup(site)
    await site.submit(deletion_request(expiry("order-1", 2), new_event_id(), PARTITIONS))
    await site.client.erase("order-1", [2])
    await site.backup()
    status, said = site.restore("--before-deletion", "order-1")
    assert status != 0
    assert "no user has deleted" in said

    for before in (3, 5, 5, 4):  # the last two remove nothing
        await site.client.truncate("order-1", before=before)
    await site.client.append("order-1", NewEvent.json("Paid", 3))
    await site.submit(deletion_request(expiry("order-1", 7), new_event_id(), PARTITIONS))
    await site.backup()
    site.scavenge()
    await site.backup(full=True)  # it has neither the events nor the records
    assert await versions_before_deletion(site) == [3, 4, 5, 6]


@pytest.mark.parametrize("erased", ["event", "pending timer", "ended timer"])
async def test_a_restore_before_a_deletion_undoes_an_erasure_only_on_request(site, erased):
    await fill_around_backup(site)
    timer = Timer("t", timedelta(days=9), NewEvent.json("Due"), labels=["eve"] * (erased != "event"))
    await site.client.append("eve", NewEvent.json("T", 1), labels=["eve"] * (erased == "event"))
    await site.client.append("eve", [], timers=[timer])
    await site.client.append("order-1", [], timers=[timer._replace(labels=())])
    await site.client.delete("order-1")
    await site.client.delete("order-10")
    await site.client.erase_by_label(["nobody"])
    await site.backup()
    assert await versions_before_deletion(site) == [1, 2, 3, 4, 5, 6]

    if erased == "ended timer":
        await site.client.append("eve", [], cancel_timers=["t"])
    await site.client.erase_by_label(["eve"])
    await site.backup()
    status, said = site.restore("--before-deletion", "order-1")
    assert (status, "'eve'" in said) == (2, True)
    assert site.restore("--before-deletion", "order-1", "--undelete")[0] == 0


async def test_an_erasure_by_label_may_concern_the_deleted_events_that_it_could_not_see(site):
    await fill_around_backup(site)
    await site.client.append("order-1", NewEvent.json("T", 1), labels=["eve"])
    await site.client.delete("order-1")
    await site.client.append("order-1", NewEvent.json("T", 2), labels=["eve"])
    await site.client.erase_by_label(["eve"])
    await site.backup()
    status, printed = site.restore("--before-deletion", "order-1")[:2]
    assert (status, "--undelete" in printed) == (2, True)


async def test_a_truncation_is_undone_if_its_first_backup_follows_the_window(site):
    await fill_around_backup(site)
    await site.backup()
    removals = truncation("order-1", 3), expiry("order-1", 5)
    await site.submit(*(deletion_request(each, new_event_id(), PARTITIONS) for each in removals))
    site.scavenge()
    await site.backup()
    assert await versions_before_deletion(site) == [1, 2, 3, 4, 5, 6]
    await site.client.truncate("order-1", before=6)
    site.scavenge()
    storage, partition = site.nodes.running["n1"].parts.storage, partition_of("order-1", PARTITIONS)
    log = storage.entries(partition, 1, storage.load(partition).last_index, 1 << 20)
    assert [found.first_version for entry in log for found in user_deletions(entry, "order-1")] == [6]


async def test_a_restore_repeats_a_truncation_by_a_user_under_a_policy(site):
    await site.client.set_retention([RetentionPolicy("order-", max_count=100)])
    moment = await fill_around_backup(site)
    await site.client.truncate("order-1", before=2)
    await site.submit(deletion_request(expiry("order-1", 3), new_event_id(), PARTITIONS))
    site.scavenge()
    await site.backup()
    assert site.restore("--until", moment)[0] == 0


async def test_the_policies_decide_about_a_truncation_without_an_author(site, monkeypatch):
    def encode_like_0_8(state):
        return msgspec.json.encode(DeletionState(state.first_version))

    monkeypatch.setattr(DeletionState, "encode", encode_like_0_8)
    await site.client.set_retention([RetentionPolicy("order-10", max_count=100)])
    moment = await fill_around_backup(site)
    for stream, status in (("order-10", 0), ("order-1", 2)):
        await site.client.truncate(stream, before=2)
        await site.backup()
        assert site.restore("--until", moment)[0] == status
    assert site.restore("--before-deletion", "order-1")[0] == 0


async def test_an_append_in_the_entry_of_the_deletion_comes_back(site):
    await fill_around_backup(site)
    removal = deletion_request(deletion("order-1"), new_event_id(), PARTITIONS)
    last, record, _ = await site.submit(
        append(("order-1", packed())), removal, append(("order-1", packed()))
    )
    assert last.index == record.index
    await site.backup()
    assert await versions_before_deletion(site) == [1, 2, 3, 4, 5, 6, 7]


@pytest.mark.process
async def test_a_restore_before_a_deletion_names_the_lost_versions_and_expects_backups(site):
    await delete_by_mistake(site)
    site.scavenge()
    await site.backup()
    report = site.restore("--before-deletion", "order-1")[1]
    assert report["missing"] == [{"stream": "order-1", "deleted": None, "erased": [[3, 6]]}]
    assert report["before_deletion"]["operation"] == "delete"
    assert site.restore("--before-deletion", "order-1", "--until", "2026-01-31T12:00:00Z")[0] == 2
    assert site.restore()[0] == 0
    async with running(load_settings(site.new)) as nodes, nodes.client() as client:
        await client.delete("order-10")
        status = await command("backup", "status", "--config", site.new, "--timeout", 60)
    assert status[1]["age_s"] is not None
    assert [each["stream"] for each in status[1]["waiting"]["deletions"]] == ["order-10"]


@pytest.mark.process
async def test_the_commands_count_the_deletions_that_wait_for_a_backup(site, monkeypatch):
    async def shown(*words):
        status, said = await command(*words, "--timeout", 60)
        assert status == 0, said
        return said

    monkeypatch.setattr("allsource.node.backups._RECORDS_AT_ONCE", 1)
    await site.fill(1, "old")
    await site.client.delete("old")
    await fill_around_backup(site)
    await site.client.erase("order-10")
    await site.client.truncate("order-1", before=3)
    await site.client.delete("order-1")
    waiting = (await shown("backup", "status"))["waiting"]
    assert (waiting["total"], waiting["is_complete"]) == (2, True)
    assert [each["operation"] for each in waiting["deletions"]] == ["truncate", "delete"]
    newest = waiting["deletions"][-1]
    assert read_time(newest["until"]) - read_time(newest["deleted_at"]) == timedelta(hours=26)
    assert (await shown("scavenge", "--dry-run"))["final_deletions"] == 2
    assert (await shown("scavenge", "--wait"))["final_deletions"] == 2
    assert (await shown("backup", "status"))["waiting"]["total"] == 0


async def printed(capsys, *words):
    """What a command prints, also as warnings."""
    capsys.readouterr()
    assert await asyncio.to_thread(run, list(map(str, words))) == 0
    return "".join(capsys.readouterr())


@pytest.mark.parametrize(("examined_max", "is_complete"), [(4, False), (12, True)])
async def test_the_records_of_retention_hide_no_waiting_deletion(
    site, monkeypatch, examined_max, is_complete
):
    monkeypatch.setattr("allsource.node.backups._RECORDS_AT_ONCE", 2)
    monkeypatch.setattr("allsource.node.backups.EXAMINED_MAX", examined_max)
    await fill_around_backup(site)
    await site.client.append("order-1", [NewEvent.json("Paid", n) for n in range(6)])
    await site.client.truncate("order-1", before=2)
    for before in range(3, 12):
        await site.submit(deletion_request(expiry("order-1", before), new_event_id(), PARTITIONS))
    await site.client.delete("order-1")
    status = await asyncio.to_thread(site.command, "backup", "status", "--timeout", 60)
    waiting = status[1]["waiting"]
    assert [each["operation"] for each in waiting["deletions"]] == ["truncate", "delete"]
    assert (waiting["total"], waiting["is_complete"]) == (2, is_complete)


@pytest.mark.parametrize(("other_host", "advised"), [("127.0.0.2", "launch"), ("db2.invalid", "node")])
async def test_a_restore_to_a_time_keeps_causes_and_advises_launch_only_on_one_host(
    site, capsys, other_host, advised
):
    moment = await fill_around_backup(site)
    await site.fill(8)
    await site.backup()
    settings = yaml.safe_load(site.new.read_text())
    (first,) = settings["nodes"]
    settings["nodes"].append({**first, "id": "n2", "host": other_host, "data_dir": "n2"})
    if advised == "node":
        first["host"], settings["insecure"] = "db1.invalid", True
    site.new.write_text(yaml.safe_dump(settings))
    said = await printed(capsys, "restore", site.dest, "--into", site.new, "--until", moment, "--id", "n1")
    assert [name for name in ("launch", "node") if f"allsource {name} " in said] == [advised]
    assert ("only with them" in said, "without the event" in said) == (True, False)


async def test_a_restore_does_not_call_scavenged_versions_erased(site, capsys):
    await delete_by_mistake(site)
    site.scavenge()
    await site.backup()
    said = await printed(capsys, "restore", site.dest, "--into", site.new, "--before-deletion", "order-1")
    assert "order-1: versions 3-6 (scavenged)" in said


async def test_the_commands_warn_of_an_incomplete_count_if_the_cluster_takes_backups(
    site, monkeypatch, capsys
):
    async def unavailable(_):
        raise Unavailable("not now")

    async def warnings():
        commands = ("backup", "status"), ("scavenge", "--dry-run")
        return ["may keep deleted" in await printed(capsys, *each, "--timeout", 60) for each in commands]

    with monkeypatch.context() as patch:
        patch.setattr("allsource.node.backups.Backups.waiting", unavailable)
        assert await warnings() == [False, False]
        await delete_by_mistake(site)
        assert await warnings() == [True, True]
    monkeypatch.setattr("allsource.node.backups.EXAMINED_MAX", 0)
    assert await warnings() == [True, True]
    report = (await asyncio.to_thread(site.command, "scavenge", "--dry-run", "--timeout", 60))[1]
    assert (report["final_deletions"], report["final_deletions_complete"]) == (0, False)
