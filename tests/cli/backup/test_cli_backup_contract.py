"""Tests each sentence of "Backups" in docs/guarantees.md."""

import asyncio
import time

import pytest

from allsource.cli.backup import taking
from allsource.cli.backup.manifest import manifest_name
from allsource.cli.backup.stores import Directory
from allsource.cli.backup.verifying import Verification
from allsource.config.load import load_settings
from allsource.node.backups import backup_age_s
from allsource.node.replica.last_backup import stored_backup_us
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.times import rfc3339
from tests.support.backups import Site, events_of
from tests.support.nodes import _quiet  # noqa: F401
from tests.support.trading import running

pytestmark = pytest.mark.long


@pytest.fixture
async def site(tmp_path, capsys, monkeypatch):
    monkeypatch.delenv("ALLSOURCE_SECRET", raising=False)
    monkeypatch.setattr("allsource.cli.backup.command.run_loop", asyncio.run)  # a thread has no signals
    site = Site(tmp_path, capsys)
    async with running(load_settings(site.old)) as site.nodes, site.nodes.client() as site.client:
        yield site


async def take(site, *, full=False):
    await site.fill(1)
    return (await site.backup(full=full)).manifest


async def backup_command(site, *words):
    return await asyncio.to_thread(site.command, "backup", *words, "--config", site.old, "--timeout", 60)


def own_file(site, manifest):
    return site.dest / max(segment.name for segment in manifest.segments())


def reverse(path):
    """Damage a file, or repair it again."""
    path.write_bytes(path.read_bytes()[::-1])


def verify(site, *options):
    return site.command("backup", "verify", site.dest, *options)[0]


def listed(site, field):
    return [one[field] for one in site.command("backup", "list", site.dest)[1]["backups"]]


async def test_no_backup_builds_on_a_file_that_verify_has_found_damaged(site, capsys):
    newest = await take(site)
    for fault in ("corrupt", "missing", "manifest"):
        path = site.dest / manifest_name(newest.id) if fault == "manifest" else own_file(site, newest)
        if fault == "missing":
            path.unlink()
        else:
            reverse(path)
        assert verify(site) == 1
        newest = await take(site)
        assert (newest.chain, path.name in capsys.readouterr().err) == (newest.id, True)
    assert (await take(site)).chain == newest.id
    assert listed(site, "state") == ["damaged"] * 3 + ["complete"] * 2
    assert await site.restored() == await events_of(site.client)
    assert site.command("backup", "prune", site.dest, "--keep=1", "--yes")[0] == 0
    assert {path.parent.name for path in site.files()} == {"backups", "segments", "verified"}


async def test_the_list_has_the_last_verification_and_a_repaired_chain_continues(site):
    first, second = await take(site), await take(site)
    assert listed(site, "verified") == [None, None]
    reverse(own_file(site, second))
    assert verify(site) == 1
    earlier = listed(site, "verified")
    assert verify(site, "--backup", first.id) == 0
    later = listed(site, "verified")
    assert later[0] > earlier[0] == later[1]
    assert listed(site, "state") == ["complete", "damaged"]
    reverse(own_file(site, second))
    assert verify(site) == 0
    assert (await take(site)).chain == first.id


async def test_damage_that_is_found_during_a_backup_begins_a_new_chain(site, monkeypatch):
    reverse(own_file(site, await take(site)))
    finish = taking._finish

    def after_verify(*arguments):
        assert verify(site) == 1
        return finish(*arguments)

    monkeypatch.setattr(taking, "_finish", after_verify)
    assert verify(site, "--backup", (await take(site)).id) == 0


async def test_a_backup_that_verifies_replaces_a_damaged_chain_or_does_not_count(site, monkeypatch):
    reverse(own_file(site, await take(site)))
    status, said = await backup_command(site, site.dest, "--verify")
    assert (status, said["chain"]) == (0, said["id"])
    assert listed(site, "verified")[-1]

    def faulty(store, name, content, write=Directory.write):
        write(store, name, content[::-1] if name.startswith("segments/") else content)

    monkeypatch.setattr(Directory, "write", faulty)
    await site.client.delete("s-0")
    status, said = await backup_command(site, site.dest, "--verify")
    assert (status, "[corrupt]" in said) == (1, True)
    assert (await backup_command(site, "status"))[1]["waiting"]["total"] == 1


async def test_files_that_are_pruned_during_a_verification_are_not_damaged(site):
    old, new = await take(site), await take(site, full=True)
    verification = Verification(site.archive, [old.id, new.id])
    for _ in verification.steps():
        site.archive.prune(site.archive.plan_pruning(1))
    assert verification.findings == {new.id: ([], [])}
    assert not (site.dest / "damaged").exists()


async def test_prune_keeps_the_last_intact_chain_and_the_last_intact_backup(site):
    _, old, start, end = [await take(site, full=full) for full in (True, False, True, False)]
    outdated = site.archive.plan_pruning(1)
    reverse(own_file(site, end))
    assert verify(site) == 1
    with pytest.raises(Corrupt):
        site.archive.prune(outdated)
    assert site.command("backup", "prune", site.dest, "--keep=1", "--yes")[1]["spared"] == [
        old.id,
        start.id,
    ]
    assert verify(site, "--backup", old.id) == 0
    for manifest in (old, start):
        reverse(own_file(site, manifest))
    assert verify(site) == site.command("backup", "prune", site.dest, "--keep=1", "--yes")[0] == 1
    assert listed(site, "id") == [old.id, start.id, end.id]


async def test_prune_needs_a_number_and_verifies_what_stays(site):
    old, new = await take(site), await take(site, full=True)
    prune = "backup", "prune", site.dest, "--yes"
    status, said = site.command(*prune)
    assert (status, "--keep" in said) == (2, True)
    reverse(own_file(site, new))
    status, said = site.command(*prune, "--keep=1")
    assert (status, "[corrupt]" in said, listed(site, "id")) == (1, True, [old.id, new.id])
    assert site.command(*prune, "--keep=1")[1]["spared"] == [old.id]
    newest = await take(site)
    assert site.command(*prune, "--keep=1")[1]["backups"] == [old.id, new.id]
    assert (listed(site, "id"), all(listed(site, "verified"))) == ([newest.id], True)


async def test_a_restore_refuses_a_time_that_its_backup_does_not_reach(site):
    first = await take(site)
    await site.fill(2)
    events, until = await events_of(site.client), rfc3339(time.time_ns() // 1000)
    assert site.restore("--until", until)[0] == 2
    await site.backup()  # its logs end before that time too
    assert site.restore("--until", until, "--backup", first.id)[0] == 2
    assert not (site.new.parent / "n1").exists()
    assert await site.restored("--until", until) == events


async def test_the_first_backup_in_a_destination_ends_no_wait(site, tmp_path):
    await take(site)
    await site.client.delete("s-0")
    assert (await backup_command(site, tmp_path / "copy"))[0] == 0
    assert (await backup_command(site, "status"))[1]["waiting"]["total"] == 1
    storage = site.nodes.running["n1"].parts.storage
    assert backup_age_s(storage, stored_backup_us(storage) / 1e6 + 1000) < 999.9999, "the copy is newer"
    await site.backup()
    assert (await backup_command(site, "status"))[1]["waiting"]["total"] == 0


async def test_a_backup_that_verifies_replaces_a_chain_that_has_lost_a_file(site):
    own_file(site, await take(site)).unlink()
    status, said = await backup_command(site, site.dest, "--verify")
    assert status == 0, said
    reverse(site.dest / manifest_name(said["id"]))
    assert (await backup_command(site, site.dest, "--verify"))[0] == 0
    assert listed(site, "state") == ["damaged", "damaged", "complete"]


async def test_a_backup_reads_verified_files_again_for_a_limited_time(site, monkeypatch):
    first, reads = await take(site), set()
    assert verify(site) == 0
    await take(site)

    def counted(store, name, read=Directory.read):
        reads.add(name)
        return read(store, name)

    with monkeypatch.context() as patch:
        patch.setattr(Directory, "read", counted)
        patch.setattr("allsource.cli.backup.verifying.REREAD_S", 0)
        _, said = await backup_command(site, site.dest, "--verify")
    segments = {segment.name for segment in site.archive.manifest(said["id"]).segments()}
    assert reads & segments == segments - first.files()
    assert listed(site, "verified")[-1] == listed(site, "verified")[0]
    reverse(own_file(site, first))
    _, said = await backup_command(site, site.dest, "--verify")
    assert said["chain"] == said["id"]


async def test_a_restore_avoids_known_damage_or_refuses_before_it_writes(site):
    path = own_file(site, await take(site))
    events, until = await events_of(site.client), rfc3339(time.time_ns() // 1000)
    await site.client.delete("s-0")
    damaged = (await site.backup()).manifest
    reverse(path)
    assert verify(site) == site.restore()[0] == 1
    assert not (site.new.parent / "n1").exists()
    await site.backup()
    for point in (("--until", until), ("--before-deletion", "s-0")):
        assert await site.restored(*point, "--undelete") == events
    reverse(path)
    assert site.restore("--backup", damaged.id)[0] == 0


async def test_the_files_of_a_damaged_manifest_do_not_count_as_verified(site, monkeypatch):
    first = await take(site)
    manifest = site.dest / manifest_name(first.id)
    reverse(own_file(site, first))
    reverse(manifest)
    assert verify(site) == 1
    reverse(manifest)
    monkeypatch.setattr("allsource.cli.backup.verifying.REREAD_S", 0)
    _, said = await backup_command(site, site.dest, "--verify")
    assert said["chain"] == said["id"]
    assert listed(site, "verified")[0] is None
