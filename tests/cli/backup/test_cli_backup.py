"""`allsource backup`, and `allsource restore` from what it wrote, with nodes in this process."""

import asyncio
import dataclasses
import json
import math
import shutil
import time
from math import inf

import aiohttp
import pytest
import structlog
from msgspec.structs import replace

from allsource import RetentionPolicy
from allsource.cli.app import run
from allsource.cli.backup import copying, taking
from allsource.cli.backup.archive import id_after
from allsource.cli.backup.manifest import BACKUPS, UNFINISHED
from allsource.cli.transfer.records import read_records
from allsource.client import Backoff, NewEvent
from allsource.config.load import load_settings
from allsource.node import backups
from allsource.storage.files.directory import RESTORING
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import Corrupt, InvalidRequest, Unavailable, WrongExpectedVersion
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.groups import PARKED, mark_of_group, parked_stream
from allsource.storage.model.times import rfc3339
from allsource.testing.node import MemoryNode
from tests.support.backups import Site, events_of, logs_in, restore_write_by_write
from tests.support.consumers import Running
from tests.support.trading import PARTITIONS, after_billing, config, running, trading

pytestmark = pytest.mark.long

MARKER = "a-customer's-secret"


@pytest.fixture(autouse=True)
def _quiet(monkeypatch):
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    monkeypatch.delenv("ALLSOURCE_SECRET", raising=False)


@pytest.fixture
def _small_segments(monkeypatch):
    """One entry per page and per segment."""
    monkeypatch.setattr(backups, "PAGE_BYTES", 1)
    monkeypatch.setattr(copying, "SEGMENT_BYTES", 1)


@pytest.fixture
async def site(tmp_path, capsys):
    site = Site(tmp_path, capsys)
    async with running(load_settings(site.old)) as site.nodes, site.nodes.client() as site.client:
        yield site


# -- taking backups


@pytest.mark.usefixtures("_small_segments")
async def test_a_backup_under_load_survives_a_node_and_restores_all_that_was_acknowledged(tmp_path, capsys):
    site = Site(tmp_path, capsys, nodes=3)
    async with running(load_settings(site.old)) as nodes, nodes.client() as client:
        async with trading(nodes) as acknowledged:
            before, count = await events_of(client), len(acknowledged)
            group = await client.group("billing").state()
            begun = asyncio.Event()
            taking = asyncio.create_task(site.backup(progress=lambda *_: begun.set()))
            await begun.wait()
            assert not taking.done()
            await nodes.stop((await client.cluster())["partitions"][0]["owner"])
            await taking
        after = await events_of(client)
    assert set(before) <= set(await site.restored()) <= set(after)
    async with running(load_settings(site.new)) as nodes, nodes.client() as client:
        restored = await client.group("billing").state()
    assert all(
        new.position >= old.position > 0
        for new, old in zip(restored.partitions, group.partitions, strict=True)
    )
    orders, invoices = await after_billing(site.new)
    assert len(orders) >= count
    assert orders == invoices == list(range(len(orders)))


@pytest.mark.smoke
async def test_a_later_backup_copies_only_what_is_new(site):
    await site.fill(20)
    first = await site.backup()
    files, before = site.files(), await events_of(site.client)
    await site.fill(1)
    second, third = await site.backup(), await site.backup()
    assert first.copied_bytes > 10 * second.copied_bytes > third.copied_bytes == 0
    assert files.items() <= site.files().items()
    listed = site.command("backup", "list", site.dest)[1]["backups"]
    assert [(one["events"], one["chain"]) for one in listed] == [
        (n, first.manifest.id) for n in (20, 21, 21)
    ]
    assert await site.restored() == await events_of(site.client)
    assert await site.restored("--backup", first.manifest.id) == before


@pytest.mark.usefixtures("_small_segments")
@pytest.mark.parametrize("is_killed", [False, True])
async def test_an_interrupted_backup_is_resumed(site, monkeypatch, is_killed):
    await site.fill(60)
    if is_killed:  # only what was saved meanwhile is left
        monkeypatch.setattr(copying, "SAVE_INTERVAL_S", 0)
        monkeypatch.setattr(copying.LogCopier, "suspend", copying.LogCopier._wait_for_save)
    taking = asyncio.create_task(site.backup(progress=lambda _, share: share > 0.6 and taking.cancel()))
    with pytest.raises(asyncio.CancelledError):
        await taking
    assert [one["state"] for one in site.command("backup", "list", site.dest)[1]["backups"]] == [
        "unfinished"
    ]
    assert site.restore()[0] == 2
    taken = await site.backup()
    assert taken.resumed
    assert 0 < taken.copied_bytes < sum(one.size for one in taken.manifest.segments())
    assert [one["state"] for one in site.command("backup", "list", site.dest)[1]["backups"]] == ["complete"]
    assert site.command("backup", "prune", site.dest, "--keep=1", "--yes")[0] == 0
    assert await site.restored() == await events_of(site.client)


@pytest.mark.usefixtures("_small_segments")
async def test_a_cluster_that_stops_serving_leaves_a_backup_to_resume(site, monkeypatch):
    await site.fill(60)
    page = backups.Backups.page

    def failing(self, partition, first, last):
        if first > 5:
            raise Unavailable("gone")
        return page(self, partition, first, last)

    with monkeypatch.context() as patch:
        patch.setattr(backups.Backups, "page", failing)
        patch.setattr(copying, "PAUSE_S", 0)
        with pytest.raises(Unavailable):
            await site.backup()
    assert (await site.backup()).resumed
    assert await site.restored() == await events_of(site.client)


@pytest.mark.parametrize("step", ["check_present", "manifest"])
async def test_a_backup_may_be_overtaken_and_pruned_while_it_finishes(site, monkeypatch, step):
    """Before it checks its segments, or before it reads the manifest of a backup that has overtaken it."""
    await site.fill(5)
    archive, first = site.archive, (await site.backup()).manifest
    await site.fill(5)
    second, third = [(await site.backup(full=True)).manifest for _ in range(2)]
    for hidden in (first, third, second)[: 3 if step == "check_present" else 2]:
        archive.discard(hidden.id, BACKUPS)
    act = getattr(archive, step)

    def overtaken(*arguments):
        monkeypatch.undo()
        archive.save(third, BACKUPS)
        archive.prune(archive.plan_pruning(1))
        return act(*arguments)

    monkeypatch.setattr(taking, "_check_same_cluster", lambda *_: None)  # it reads manifests too
    monkeypatch.setattr(archive, step, overtaken)
    assert taking._finish(archive, first, None).id == third.id
    assert archive.ids() == [third.id]


async def test_pruning_passes_over_a_backup_that_withdraws_after_the_listing(site, monkeypatch):
    await site.backup()
    ids, withdrawn = site.archive.ids, []

    def listed(folder="backups"):
        if folder == "unfinished":  # the backups to keep are chosen by now
            withdrawn[:] = ["00000000-00000000"]
        return ids(folder) + (withdrawn if folder == "backups" else [])

    monkeypatch.setattr(site.archive, "ids", listed)
    assert not any(site.archive.plan_pruning(1))
    assert withdrawn


@pytest.mark.usefixtures("_small_segments")
async def test_backups_and_pruning_at_once_leave_intact_backups(site):
    await site.fill(30)
    await site.backup()
    await site.fill(30)
    taking = asyncio.gather(*(site.backup() for _ in range(3)))
    while not taking.done():
        site.archive.prune(site.archive.plan_pruning(1))
        await asyncio.sleep(0.01)
    assert [one.manifest.events for one in await taking] == [60] * 3
    assert site.command("backup", "verify", site.dest)[0] == 0
    assert await site.restored() == await events_of(site.client)


@pytest.mark.usefixtures("_small_segments")
async def test_an_overtaken_backup_whose_files_were_pruned_does_not_become_complete(site, monkeypatch):
    await site.fill(12)
    finish, waiting = taking._finish, []
    with monkeypatch.context() as patch:
        patch.setattr(taking, "_finish", lambda *arguments: waiting.append(arguments) or arguments[1])
        await site.backup()
    later = await site.backup(full=True)
    assert site.command("backup", "prune", site.dest, "--keep=1", "--yes")[1]["files"] > 0
    assert finish(*waiting[0]).id == later.manifest.id
    assert site.archive.history() == [(later.manifest.id, "backups")]


@pytest.mark.parametrize("full", [False, True])
async def test_a_cluster_that_was_founded_again_is_refused(site, full):
    await site.backup()
    files = site.files()
    await site.nodes.stop()
    shutil.rmtree(site.old.parent / "n1")
    await site.nodes.start()
    await site.nodes.ready()
    with pytest.raises(InvalidRequest, match="another cluster"):
        await site.backup(full=full)
    assert site.files() == files


@pytest.mark.parametrize("count", [0, 40])
async def test_another_history_needs_a_full_backup(site, count):
    """The node returns to an old copy of its directory, and its log ends up shorter or longer."""
    data, copy = site.old.parent / "n1", site.old.parent / "copy"
    await site.nodes.stop()
    shutil.copytree(data, copy)
    for appends in (0, 16):
        await site.nodes.start()
        await site.nodes.ready()
        await site.fill(appends)
        if appends:
            await site.backup()
        await site.nodes.stop()
    shutil.rmtree(data)
    copy.rename(data)
    await site.nodes.start()
    await site.nodes.ready()
    await site.fill(count)
    files = site.files()
    with pytest.raises(InvalidRequest, match="another history"):
        await site.backup()
    assert site.files() == files
    await site.backup(full=True)
    assert await site.restored() == await events_of(site.client)


async def test_status_reports_the_newest_backup_and_takes_none(site, monkeypatch, tmp_path):
    async def status():
        return await asyncio.to_thread(site.command, "backup", "status", "--config", site.old)

    monkeypatch.setattr("allsource.cli.backup.command.run_loop", asyncio.run)  # a thread has no signals
    monkeypatch.chdir(tmp_path)
    waiting = {"total": 0, "deletions": [], "is_complete": True, "failures": {}}
    assert await status() == (0, {"age_s": None, "failures": {}, "waiting": waiting})
    begun = time.monotonic()
    await site.backup()
    _, report = await status()
    assert 0 <= report["age_s"] <= time.monotonic() - begun + 1
    assert not (tmp_path / "status").exists()
    await site.nodes.running["n1"].parts.http.stop()
    assert (await status())[0] == 1


async def test_the_nodes_report_the_age_and_audit_the_backup(site):
    async def age():
        async with aiohttp.ClientSession() as http:
            text = await (await http.get(f"http://127.0.0.1:{port}/metrics")).text()
        return float(text.partition("\nallsource_backup_age_seconds ")[2].split()[0])

    port = site.nodes.settings.nodes[0].http_port
    assert math.isnan(await age())
    await site.backup()
    async with site.client.subscribe(stream="$audit") as records:
        events = aiter(records)
        whats = [(await anext(events)).json()["what"] for _ in range(2)]
    assert whats == ["read logs for a backup", "complete a backup"]
    await site.nodes.stop()
    await site.nodes.start()
    assert await age() >= 0


# -- damage


@pytest.mark.parametrize("folder", ["segments", "backups"])
async def test_a_flipped_bit_is_found(site, folder):
    await site.fill(8)
    await site.backup()
    assert site.command("backup", "verify", site.dest)[1]["ok"]
    path = max((site.dest / folder).iterdir())
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)
    status, said = site.command("backup", "verify", site.dest)
    assert status == 1
    assert path.name in said["backups"][0]["faults"][0]
    status, said = site.restore()
    assert (status, "[corrupt]" in said, path.name in said) == (1, True, True)
    data = site.new.parent / "n1"
    assert not data.exists() or (data / RESTORING).exists()
    await site.backup(full=True)
    assert site.command("backup", "prune", site.dest, "--keep=1", "--yes")[0] == 0
    assert site.command("backup", "verify", site.dest)[0] == 0


async def test_a_missing_file_is_found_by_every_command(site):
    await site.backup()
    path = min((site.dest / "segments").iterdir())
    await site.backup()
    path.unlink()
    files = site.files()
    for status, said in (site.restore(), site.command("backup", "prune", site.dest, "--keep=1", "--yes")):
        assert (status, path.name in said) == (1, True)
    with pytest.raises(Corrupt):
        await site.backup()
    assert site.files() == files
    assert not (site.new.parent / "n1").exists()
    status, said = site.command("backup", "verify", site.dest)
    assert (status, [len(one["faults"]) for one in said["backups"]]) == (1, [1, 1])


async def test_a_missing_manifest_does_not_silently_select_an_older_backup(site):
    first = await site.backup()
    await site.fill(1)
    second = await site.backup()
    (site.dest / f"backups/{second.manifest.id}.json").unlink()
    assert site.command("backup", "verify", site.dest)[0] == 1
    status, said = site.restore()
    assert (status, second.manifest.id in said) == (1, True)
    assert site.restore("--backup", first.manifest.id)[0] == 0
    await site.backup()
    assert site.command("backup", "verify", site.dest)[0] == 0


# -- deletion and scavenging


async def test_deleted_events_stay_deleted_and_leave_with_their_chain(site):
    for stream in ("erased", "deleted", "deleted", "deleted"):
        await site.client.append(stream, NewEvent.json("T", MARKER))
    await site.fill(5, "truncated")
    await site.backup()
    await site.fill(5, "truncated")  # the first segment ends inside what becomes a gap
    await site.client.erase("erased")
    await site.client.delete("deleted")
    for before in (3, 10):
        await site.client.truncate("truncated", before=before)
    site.scavenge()
    await site.backup()
    live = await events_of(site.client)
    assert sorted(one[2:4] for one in live) == [("erased", 1), ("truncated", 10)]
    assert await site.restored() == live

    assert site.command("backup", "prune", site.dest, "--keep=1", "--yes")[0] == 0
    assert holds_marker(site)
    await site.backup(full=True)
    (site.dest / "notes.txt").write_text("not a backup's")
    assert site.command("backup", "prune", site.dest, "--keep=1", "--dry-run")[1]["files"] > 0
    assert site.command("backup", "prune", site.dest, "--keep=1")[0] == 2
    assert holds_marker(site)
    assert site.command("backup", "prune", site.dest, "--keep=1", "--yes")[0] == 0
    assert not holds_marker(site)
    assert (site.dest / "notes.txt").exists()
    assert await site.restored() == live


def holds_marker(site):
    return any(MARKER.encode() in content for content in site.files().values())


async def erase_marker(site):
    """Erase an event that holds the marker, and return a time just after that."""
    await site.client.erase("customer")
    return rfc3339(time.time_ns() // 1000)


def prune(site, erased_at, *options):
    """The exit status, and whether the kept backups may hold deleted data."""
    status, said = site.command(
        "backup", "prune", site.dest, "--keep=1", "--yes", "--deleted-before", erased_at, *options
    )
    return status, said["may_hold_deleted"]


@pytest.fixture
async def customer(site):
    """A site with a backup that holds the marker. Its node scavenges only when the test does."""
    site.nodes.running["n1"].parts.participation.member.tasks.scavenger.stop()
    await site.client.append("customer", NewEvent.json("T", MARKER))
    await site.backup()
    return site


async def test_prune_says_when_the_kept_backups_may_hold_deleted_data(customer, capsys):
    site, before = customer, rfc3339(time.time_ns() // 1000)
    erased_at = await erase_marker(site)
    assert prune(site, erased_at) == (1, False)  # no backup contains the erasure
    await site.backup()
    assert prune(site, erased_at) == (1, True)
    await site.backup(full=True)  # from a replica that has not scavenged
    assert (prune(site, erased_at), holds_marker(site)) == ((1, True), True)
    assert prune(site, before) == (0, True)
    assert run(["backup", "prune", str(site.dest), "--keep=1"]) == 0
    assert "may still hold" in capsys.readouterr().out
    site.scavenge()
    await site.backup(full=True)
    assert prune(site, erased_at, "--keep", 2) == (1, True)
    assert (prune(site, erased_at, "--dry-run"), holds_marker(site)) == ((0, False), True)
    assert (prune(site, erased_at), holds_marker(site)) == ((0, False), False)


async def test_a_full_backup_warns_if_the_cluster_has_not_scavenged(customer, capsys, monkeypatch):
    monkeypatch.setattr("allsource.cli.backup.command.run_loop", asyncio.run)  # in a thread
    await erase_marker(customer)
    for is_scavenged in (False, True):
        words = ["backup", str(customer.dest), "--full", "--json", "--config", str(customer.old)]
        assert await asyncio.to_thread(run, words) == 0
        said = capsys.readouterr()
        assert json.loads(said.out)["may_hold_deleted"] == ("warning" in said.err) == (not is_scavenged)
        customer.scavenge()


async def test_files_that_no_manifest_vouches_for_may_hold_deleted_data(customer):
    site, erased_at = customer, await erase_marker(customer)
    site.scavenge()
    manifest = (await site.backup(full=True)).manifest
    assert prune(site, erased_at) == (0, False)

    killed = replace(manifest, id=id_after(manifest.id))
    site.archive.save(killed, UNFINISHED)
    site.archive.store.write(f"segments/{killed.id}-0-1.log", b"copied from any replica")
    assert prune(site, erased_at) == (1, True)
    site.archive.discard(killed.id, UNFINISHED)
    assert prune(site, erased_at) == (0, False)

    released = [[replace(one, cleared_before=(0, 0)) for one in log] for log in manifest.logs]
    site.archive.save(replace(manifest, logs=released), BACKUPS)
    assert prune(site, erased_at) == (1, True)


async def test_a_full_backup_that_fails_early_is_not_resumed_as_the_old_chain(
    customer, monkeypatch, capsys
):
    site, erased_at = customer, await erase_marker(customer)
    site.scavenge()

    async def failing(*_):
        raise copying._NodeFailed("down")

    for step, is_begun in (("_request", False), ("cut", True)):
        with monkeypatch.context() as patch:
            patch.setattr(copying.Nodes, step, failing)
            patch.setattr(copying, "PAUSE_S", 0)
            with pytest.raises(Unavailable) as failure:
                await site.backup(full=True)
        assert ("with --full" in capsys.readouterr().err) != is_begun
        assert ("without --full" in failure.value.message) == is_begun
    assert (await site.backup()).resumed
    assert (prune(site, erased_at), holds_marker(site)) == ((0, False), False)


async def test_counts_are_named_for_what_they_include(site, capsys):
    await site.fill(5, "truncated")
    await site.fill(3)
    await site.client.truncate("truncated", before=4)
    await site.client.delete("s-0")
    await site.client.erase("s-1")
    await site.backup()
    live = len(await events_of(site.client))
    assert [one["positions"] for one in site.command("backup", "list", site.dest)[1]["backups"]] == [11]
    assert run(["backup", "list", str(site.dest)]) == 0
    assert "events" not in capsys.readouterr().out
    site.scavenge()
    await site.nodes.stop()
    rows = site.command("verify", "--data-dir", site.old.parent / "n1")[1]["partitions"][:PARTITIONS]
    assert [sum(row[key] for row in rows) for key in ("events", "positions")] == [live, 11] == [4, 11]


async def test_scavenging_after_the_cut_moves_the_cut(site, monkeypatch):
    """Up to the first cut, the log has neither the mark nor the record that explains the missing events."""
    await site.fill(4, "s")
    partition = (await events_of(site.client))[0][0]
    await site.client.move_marks(partition, [Mark("m", 1, 1)])
    await site.fill(1, "s")
    cut, cuts = copying.Nodes.cut, []

    async def followed_by_scavenging(self):
        cuts.append(await cut(self))
        if len(cuts) == 1:
            await site.client.move_marks(partition, [Mark("m", 2, 1)])
            await site.client.truncate("s", before=4)
            site.scavenge()
        return cuts[-1]

    monkeypatch.setattr(copying.Nodes, "cut", followed_by_scavenging)
    await site.backup()
    assert await site.restored() == await events_of(site.client)
    async with running(load_settings(site.new)) as nodes, nodes.client() as client:
        assert (await client.read_mark(partition, "m")).position == 2
        assert (await client.stream_info("s")).first_version == 4


async def now_in(site):
    """A time after all events so far, and before all later ones."""
    newest = max(one[5] for one in await events_of(site.client))
    await asyncio.sleep(0.002)
    return rfc3339(newest)


async def test_until_restores_the_events_up_to_a_time(site):
    await site.fill(12)
    before, moment = await events_of(site.client), await now_in(site)
    await site.fill(12)
    await site.backup()
    assert await site.restored("--until", moment) == before
    said = site.restore("--until", moment)[1]
    assert (said["consistent_cut"], said["omitted_events"], said["warnings"]) == (False, 12, [])
    assert site.restore("--until", "2999-01-01")[0] == 2
    assert site.restore("--until", "2001-01-01")[0] == 2


async def test_a_deletion_is_undone_only_on_request_and_only_if_the_events_are_there(site):
    await site.fill(4, "s")
    before, moment = await events_of(site.client), await now_in(site)
    first = await site.backup()
    await site.client.delete("s")
    site.scavenge()
    await site.backup()
    for options in (("--until", moment), ("--backup", first.manifest.id)):
        status, said = site.restore(*options)
        assert (status, "--undelete" in said) == (2, True)
        assert not (site.new.parent / "n1").exists()
        assert await site.restored(*options, "--undelete") == before
    await site.backup(full=True)
    assert await site.restored("--until", moment, "--undelete") == before
    site.command("backup", "prune", site.dest, "--keep=1", "--yes")
    status, said = site.restore("--until", moment, "--undelete")
    assert (status, said["missing"]) == (0, [{"stream": "s", "deleted": [1, 4], "erased": []}])


async def test_a_restore_to_an_earlier_point_repeats_archived_erasures(site):
    await site.client.append("s", [NewEvent.json("T", number) for number in range(8000)])
    for first in (1, 3):
        await site.client.erase("s", range(first, 8000, 8))
    await site.fill(1)
    before, moment = await events_of(site.client), await now_in(site)
    await site.backup()
    for first in (5, 7):
        await site.client.erase("s", range(first, 8000, 8))
    await site.client.erase("s", [2])
    expected = await events_of(site.client)
    assert [data for *_, data in expected].count(b"") == 4001
    await site.backup()
    assert await site.restored() == expected
    assert await site.restored("--until", moment, "--undelete") == before
    site.scavenge()
    await site.backup(full=True)
    site.command("backup", "prune", site.dest, "--keep=1", "--yes")
    assert await site.restored("--until", moment, "--undelete") == expected


async def test_the_removal_of_a_stored_error_is_neither_restored_as_a_deletion_nor_exported(site):
    links = parked_stream("g", partition_of("s", PARTITIONS), PARTITIONS)
    await site.fill(2, "s")
    link = {"position": 1, "stream": "s", "version": 1, "type": "T", "attempts": 1, "error": "pin 1111"}
    await site.client.append(links, NewEvent.json(PARKED, link))
    await site.client.erase("s", [1])
    await site.fill(1, "s")
    before, moment = await events_of(site.client), await now_in(site)
    await site.nodes.running["n1"].parts.participation.member.tasks.stored_errors.remove_now()
    await site.backup()
    assert await site.restored("--until", moment) == before
    found = await read_records(site.client, partition_of("s", PARTITIONS), PARTITIONS)
    assert ([record.stream for record in found.records], found.version) == (["s"], 2)


async def test_until_warns_of_pruned_marks(site):
    await site.client.move_marks(0, [Mark("m", 0, 1)])
    await site.fill(1)
    moment = await now_in(site)
    await site.client.move_marks(0, [Mark("m", 0, 2)])
    site.scavenge()
    await site.backup()
    status, said = site.restore("--until", moment)
    assert status == 0
    assert ["scavenged history" in one for one in said["warnings"]] == [True]


# -- retention


async def apply_policies(nodes):
    for node in nodes.running.values():
        await node.parts.participation.member.tasks.retention.apply_now()


@pytest.mark.parametrize("source", ["backup", "checkpoint"])
async def test_policies_stay_suspended_until_they_are_resumed(site, source):
    policy, other = RetentionPolicy("s", max_count=1), RetentionPolicy("t", max_age="1d")
    site.nodes.running["n1"].parts.participation.member.tasks.retention._next_start_us = inf  # no round
    await site.client.set_retention([policy])
    await site.fill(4, "s")
    if source == "backup":
        await site.backup()
        said = site.restore()[1]
    else:
        await site.nodes.http("n1", "/v1/checkpoints", {"name": "monday"})
        said = site.command("restore", site.old.parent / "n1/checkpoints/monday", "--into", site.new)[1]
    assert said["suspended_policies"] == [policy.as_json()]

    async def first_version():
        await apply_policies(nodes)
        return (await client.stream_info("s")).first_version

    async with running(load_settings(site.new)) as nodes, nodes.client() as client:
        assert await client.retention() == [policy]
        await nodes.shows("n1", lambda view: view["suspended_policies"] == [policy.as_json()])
        for policies in ([policy], [], [other, policy]):
            await client.set_retention(policies, replacing=await client.retention())
            assert await first_version() == 1
        assert (await nodes.http("n1", "/v1/retention/resume", {"dry_run": True}))[0] == 400
        with pytest.raises(WrongExpectedVersion):
            await client.resume_retention(expected=[policy])
        assert (await nodes.http("n1", "/v1/retention"))[1]["suspended"]
        if source == "backup":
            await client.resume_retention()
        else:
            port = nodes.settings.nodes[0].http_port
            async with aiohttp.ClientSession() as http:
                assert (await http.post(f"http://127.0.0.1:{port}/v1/retention/resume")).ok
        assert await first_version() == 4
        await client.set_retention([policy], replacing=[other, policy])
        assert not await client.is_retention_suspended()
        await nodes.shows("n1", lambda view: view["suspended_policies"] is None)


async def test_retention_does_not_forbid_a_point_in_time(site):
    await site.client.set_retention([RetentionPolicy("m", max_count=2)])
    for stream, count in (("m-kept", 2), ("order", 2)):
        await site.fill(count, stream)
    first = await site.backup()
    await site.fill(2, "m-lost")
    before, moment = await events_of(site.client), await now_in(site)
    for stream in ("m-kept", "m-lost", "order"):
        await site.fill(3, stream)
    await apply_policies(site.nodes)
    site.scavenge()
    await site.backup()

    async def check(*options, lacks):
        assert await site.restored(*options) == [one for one in before if one[2] not in lacks]
        assert [one["stream"] for one in site.restore(*options)[1]["missing"]] == lacks

    await check("--until", moment, lacks=["m-kept", "m-lost"])
    async with running(load_settings(site.new)) as nodes, nodes.client() as client:
        assert (await client.append("m-lost", NewEvent.json("T", 0), 2)).streams[0].last_version == 3
    assert site.restore("--backup", first.manifest.id)[1]["missing"] == [
        {"stream": "m-kept", "deleted": [1, 2], "erased": []}
    ]
    await site.client.truncate("order", before=2)
    await site.backup()
    status, said = site.restore("--until", moment)
    assert (status, "--undelete" in said) == (2, True)
    await check("--until", moment, "--undelete", lacks=["m-lost"])


@pytest.mark.parametrize("state", ["behind", "parked", "done", "reset elsewhere"])
async def test_a_repeated_truncation_takes_no_event_that_a_restored_group_needs(site, state):
    client = site.client
    await client.set_retention([RetentionPolicy("m", max_count=100)])

    @client.consumer(
        "g", prefix="x" if state == "reset elsewhere" else "m", retry=Backoff(attempts=1), poison="park"
    )
    async def handle(event, context):
        if state == "parked":
            raise ValueError

    appended = await client.append("m", NewEvent.json("T", 0))
    async with Running() as members:
        task = members.start(handle)
        async with asyncio.timeout(60):
            while not (await client.read_mark(appended.partition, mark_of_group("g"))).position:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        handle.stop()
        await task
    if state == "reset elsewhere":  # only its filter still says which streams it follows
        mark = await client.read_mark(appended.partition, mark_of_group("g"))
        await client.move_marks(appended.partition, [Mark(mark_of_group("g"), 0, mark.generation + 1)])
    await site.fill(2, "m")
    before, first = await events_of(client), await site.backup()
    await client.truncate("m", before=2 if state in ("parked", "done") else 3)
    ignoring = RetentionPolicy("m", max_count=100, wait_for_groups=False)
    await client.set_retention([ignoring], replacing=await client.retention())
    await site.backup()
    status, said = site.restore("--backup", first.manifest.id)
    assert status == (2 if state in ("behind", "parked") else 0), said
    assert await site.restored("--backup", first.manifest.id, "--undelete") == before


async def test_machines_that_restore_one_node_each_write_the_same_logs(site):
    await site.client.set_retention([RetentionPolicy("s", max_count=1)])
    await site.fill(8)
    first = await site.backup()
    await site.fill(8)
    await apply_policies(site.nodes)
    await site.backup()
    file, logs = config(site.dest.parent, "three", 3), []
    for node in ("n1", "n2"):
        said = site.command(
            "restore", site.dest, "--into", file, "--backup", first.manifest.id, "--id", node
        )[1]
        assert (len(said["missing"]), len(said["suspended_policies"])) == (8, 1)
        logs.append(logs_in(file.parent / node))
    assert logs[0] == logs[1]


async def test_a_resumed_restore_adds_its_own_records_once(site, monkeypatch):
    """It must delete what retention has deleted since, suspend the policy, and rewind a group."""
    await site.client.set_retention([RetentionPolicy("s", max_count=1)])
    await site.fill(1, "s")
    partition = (await events_of(site.client))[0][0]
    for position in (0, 1):
        await site.client.move_marks(partition, [Mark(mark_of_group("billing"), position, 1)])
    await site.backup()
    await site.fill(1, "t")
    moment = await now_in(site)
    await site.fill(1, "s")
    await apply_policies(site.nodes)
    await site.backup()
    words, data = ("restore", site.dest, "--into", site.new, "--until", moment), site.new.parent / "n1"
    whole, logs, reports = site.command(*words)[1], logs_in(data), []
    assert all(whole[key] for key in ("missing", "suspended_policies", "rewound_groups"))
    shutil.rmtree(data)

    def attempt():
        status, report = site.command(*words)
        reports.append(report)
        return status

    restore_write_by_write(monkeypatch, attempt)
    assert logs_in(data) == logs
    assert {key for key in whole if reports[-1][key] != whole[key]} == {"resumed_events", "partitions"}


@pytest.mark.parametrize("limit", [{"max_count": 1}, {"max_bytes": 1}])
async def test_a_preview_covers_the_partitions_of_other_nodes(tmp_path, limit):
    settings = dataclasses.replace(load_settings(config(tmp_path, "spread", 2)), replication_factor=1)
    body = {"policies": [{"prefix": "s", "wait_for_groups": False, **limit}]}
    url = f"http://127.0.0.1:{settings.nodes[0].http_port}/v1/retention?dry_run=true"
    async with running(settings) as nodes, nodes.client() as client, aiohttp.ClientSession() as http:
        for number in range(8):
            await client.append(f"s-{number}", [NewEvent.json("T", n) for n in range(3)])
        preview = await (await http.put(url, json=body)).json()
        assert preview["effects"][0]["events"] == (16 if "max_count" in limit else 24)
        assert (preview["partitions_examined"], preview["is_upper_bound"]) == (4, "max_bytes" in limit)
        await nodes.running["n2"].parts.http.stop()
        assert (await http.put(url, json=body)).status == 503


# -- arguments and rights


async def test_the_logs_are_not_open_in_a_cluster_without_users(site):
    for path, body in (("logs/0", None), ("cut", {"hold": True}), ("done", {"age_s": 0})):
        status, answer = await site.nodes.http("n1", f"/v1/backup/{path}", body)
        assert (status, answer["error"]) == (403, "not_signed")


def test_the_client_secret_makes_no_backup(tmp_path, monkeypatch, capsys):
    with MemoryNode(partitions=1) as node:
        monkeypatch.setenv("ALLSOURCE_SECRET", node.secret)
        assert run(["backup", "--node", node.address, str(tmp_path / "dest")]) == 1
    assert "[not_signed]" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    "line",
    [
        "backup gs://bucket --config NEW",
        "backup s3:// --config NEW",
        "backup NEW --config NEW",
        "backup verify DEST",
        "backup prune DEST --keep 1 --yes",
        "backup prune DEST --keep 0",
        "backup prune DEST --keep 1 --deleted-before yesterday",
        "restore DEST --into NEW",
        "restore DEST DEST --into NEW",
        "restore DEST --into NEW --until yesterday",
        "restore DEST --into NEW --all-events",
        "restore OTHER --into NEW --until 2026-01-31",
    ],
)
def test_bad_arguments_change_nothing(tmp_path, line):
    words = {"NEW": config(tmp_path, "new", 1), "DEST": tmp_path / "dest", "OTHER": tmp_path}
    (tmp_path / "dest/backups").mkdir(parents=True)
    files = set(tmp_path.rglob("*"))
    assert run([str(words.get(word, word)) for word in line.split()]) == 2
    assert set(tmp_path.rglob("*")) == files
