"""Commands whose destination is full, or is the disk of a node."""

import asyncio
import errno
import os
import shutil
import sys
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from allsource.cli import loop
from allsource.cli.app import run
from allsource.cli.backup import copying
from allsource.cli.backup.manifest import UNFINISHED
from allsource.cli.backup.stores import Directory
from allsource.cli.file_locks import awaited_directory
from allsource.cli.output_disk import OutputDisk
from allsource.cli.targets import Target, find_target
from allsource.client import BINARY, Client, NewEvent
from allsource.config import resources
from allsource.config.disk import reserve_on, working_bytes_on
from allsource.config.load import load_settings
from allsource.config.resources import KEEP_FREE_VARIABLE
from allsource.config.values import AUTO
from allsource.node import backups
from allsource.node.admission.redaction import _public_status
from allsource.node.admission.users import User
from allsource.storage.files.checkpoint import size_of
from allsource.storage.files.site import file_system_id
from allsource.storage.model.errors import DiskFull, OutcomeUnknown
from tests.support.backups import Site, events_of
from tests.support.nodes import _quiet  # noqa: F401  # a fixture
from tests.support.trading import running
from tests.waiting import until

EVENT_BYTES, EVENTS = 32 << 10, 16
STORED_BYTES = EVENT_BYTES * EVENTS


@pytest.fixture
async def site(tmp_path, capsys, monkeypatch):
    monkeypatch.delenv("ALLSOURCE_SECRET", raising=False)
    monkeypatch.setattr(loop, "signal", SimpleNamespace())  # commands run in a thread, without handlers
    monkeypatch.setattr(backups, "PAGE_BYTES", 1)
    monkeypatch.setattr(copying, "SEGMENT_BYTES", 1)
    site = Site(tmp_path, capsys)
    async with running(load_settings(site.old)) as site.nodes, site.nodes.client() as site.client:
        for number in range(EVENTS):
            await site.client.append(f"s-{number}", NewEvent("T", os.urandom(EVENT_BYTES), encoding=BINARY))
        yield site


def own_volume(site, monkeypatch, size):
    """Make the destination a volume of this size, which no node uses."""
    write = Directory.write

    def limited(self, name, content):
        if size_of(site.dest) + len(content) > size:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        write(self, name, content)

    monkeypatch.setattr(Directory, "write", limited)
    monkeypatch.setattr(OutputDisk, "of", lambda path, *_: OutputDisk(path))


def spare(site, monkeypatch, size):
    """Let the node's disk spare this many bytes for the destination. Returns the least that was left."""
    disk, usage = OutputDisk.of(site.dest, find_target(site.old, (), None, 5)), shutil.disk_usage
    kept = disk.kept_bytes
    assert kept > STORED_BYTES
    monkeypatch.setattr(OutputDisk, "of", lambda path, *_: disk._replace(path=path))  # the store may grow
    lowest = [size]

    def measured(path):
        if Path(path).is_relative_to(site.old.parent):  # the node's own measurement
            return usage(path)
        lowest[0] = min(lowest[0], left := size - size_of(site.dest))
        return SimpleNamespace(free=kept + left)

    monkeypatch.setattr(shutil, "disk_usage", measured)
    return lowest


async def command(site, *words):
    return await asyncio.to_thread(run, [*map(str, words), "--config", str(site.old)])


async def test_a_backup_gives_a_nodes_space_back_and_runs_if_it_fits(site, monkeypatch):
    with monkeypatch.context() as patch:
        lowest = spare(site, patch, STORED_BYTES // 2)
        with pytest.raises(DiskFull, match="n1") as failure:
            await site.backup()
    assert failure.value.details["path"] == str(site.dest)
    assert 0 <= lowest[0] < STORED_BYTES // 2
    assert site.files() == {}
    spare(site, monkeypatch, 2 * STORED_BYTES)
    await site.backup()


@pytest.mark.parametrize("was_interrupted", [False, True])
async def test_a_full_backup_that_does_not_fit_blocks_no_later_one(site, monkeypatch, was_interrupted):
    first = await site.backup()
    before = site.files()
    if was_interrupted:
        taking = asyncio.create_task(
            site.backup(full=True, progress=lambda _, share: share > 0.3 and taking.cancel())
        )
        with pytest.raises(asyncio.CancelledError):
            await taking
    own_volume(site, monkeypatch, STORED_BYTES * 3 // 2)
    with pytest.raises(DiskFull, match=str(site.dest)):
        await site.backup(full=not was_interrupted)
    assert site.files() == before
    await site.fill(1)
    assert (await site.backup()).manifest.chain == first.manifest.chain
    assert await site.restored() == await events_of(site.client)


async def test_a_first_backup_resumes_when_its_volume_has_grown(site, monkeypatch):
    with monkeypatch.context() as patch:
        own_volume(site, patch, STORED_BYTES // 2)
        with pytest.raises(DiskFull):
            await site.backup()
    assert site.archive.ids(UNFINISHED)
    assert (await site.backup()).resumed


@pytest.mark.parametrize("full", [False, True])
async def test_a_first_backup_that_did_not_fit_blocks_none_that_fits(site, monkeypatch, full):
    own_volume(site, monkeypatch, STORED_BYTES * 3 // 4)
    with pytest.raises(DiskFull):
        await site.backup()
    for number in range(EVENTS):
        await site.client.delete(f"s-{number}")
    site.scavenge()
    for number in range(EVENTS // 2):
        await site.client.append(f"t-{number}", NewEvent("T", os.urandom(EVENT_BYTES), encoding=BINARY))
    await site.backup(full=full)
    assert site.archive.ids(UNFINISHED) == []
    assert await site.restored() == await events_of(site.client)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists its mounts")
@pytest.mark.parametrize("is_configured", [True, False])
@pytest.mark.parametrize(("free", "node"), [(1 << 30, "n1"), (2 << 30, "")], ids=["overlay", "disk"])
def test_a_device_that_reports_the_free_space_of_a_nodes_disk_is_that_disk(
    tmp_path, monkeypatch, is_configured, free, node
):
    device, falling = Path("/proc"), count(0, -4096)  # the node writes meanwhile

    def usage(path):
        return SimpleNamespace(total=1 << 40, free=(free if path == device else 1 << 30) + next(falling))

    monkeypatch.setattr(shutil, "disk_usage", usage)
    monkeypatch.setattr(resources, "_mount_table", lambda _: [("ext4", "rw", "/", tmp_path)])
    target = Target((), "", data_dirs=(("n1", tmp_path),) if is_configured else (), reserve_bytes=1)
    nodes = [{"id": "n1", "machine": "", "reserve_bytes": 1, "file_system_id": file_system_id(tmp_path)}]
    assert OutputDisk.of(device / "new", target, {} if is_configured else {"nodes": nodes}).node == node


@pytest.mark.parametrize("form", ["jsonl", "parquet"])
async def test_an_export_leaves_a_node_its_space_and_resumes(site, monkeypatch, capsys, form):
    site.dest.mkdir()
    export = "export", site.dest / "events", "--format", form
    with monkeypatch.context() as patch:
        spare(site, patch, STORED_BYTES // 2)
        assert await command(site, *export) == 1
    assert size_of(site.dest) <= STORED_BYTES // 2
    assert str(site.dest / "events") in capsys.readouterr().err
    spare(site, monkeypatch, 3 * STORED_BYTES)
    assert await command(site, *export) == 0
    assert size_of(site.dest) >= STORED_BYTES


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux identifies its file systems")
@pytest.mark.parametrize("is_privileged", [True, False])
async def test_an_export_finds_the_node_without_a_config_file(site, monkeypatch, capsys, is_privileged):
    async with asyncio.timeout(60):
        while not (await site.client.cluster())["nodes"][0]["file_system_id"]:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    site.dest.mkdir()
    settings, usage, cluster = load_settings(site.old), shutil.disk_usage, Client.cluster
    free = reserve_on(usage(site.dest).total, settings.limits.disk_free_bytes_min)

    async def redacted(client):
        return _public_status(await cluster(client), User("app"))

    if not is_privileged:
        monkeypatch.setattr(Client, "cluster", redacted)
    monkeypatch.setenv("ALLSOURCE_SECRET", find_target(site.old, (), None, 5).secret)
    export = ["export", str(site.dest / "events"), "--node", f"127.0.0.1:{settings.nodes[0].port}"]
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda path: usage(path)._replace(free=free + STORED_BYTES))
        assert await asyncio.to_thread(run, export) == 1
    assert "node n1 uses the same disk" in capsys.readouterr().err
    assert await asyncio.to_thread(run, export) == 0


def test_the_withheld_share_stays_free_also_without_a_node(tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=1 << 40, free=1 << 38))
    monkeypatch.setenv(KEEP_FREE_VARIABLE, f"15%:{tmp_path}")
    disk = OutputDisk.of(tmp_path / "dest", Target((), ""))
    disk.check((1 << 40) // 20)
    with pytest.raises(OSError, match=KEEP_FREE_VARIABLE):
        disk.check((1 << 40) // 10)


def test_each_store_on_the_disk_keeps_its_working_space(tmp_path, monkeypatch):
    total, reserve, buffer = shutil.disk_usage(tmp_path).total, 1000, 100
    most = working_bytes_on(total, buffer)
    for name, size in {"small": most // 2, "large": 2 * most}.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "table").write_bytes(bytes(size))
    # Machines often have the same path.
    data_dirs = ("n1", tmp_path / "small"), ("n1-2", tmp_path / "large"), ("n2", tmp_path / "large")
    target = Target((), "", data_dirs=data_dirs, reserve_bytes=reserve, buffer_bytes=buffer)
    kept = most // 2 + most + 2 * reserve
    assert OutputDisk.of(tmp_path / "dest", target).kept_bytes == kept
    monkeypatch.setenv(KEEP_FREE_VARIABLE, f"10%:{tmp_path}")
    assert OutputDisk.of(tmp_path / "dest", target).kept_bytes == kept + total // 10


def test_a_disk_that_has_shrunk_keeps_the_reserve_of_the_nodes_start(tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=200 << 20, free=0))
    target = Target((), "", data_dirs=(("n1", tmp_path),), reserve_bytes=AUTO)
    assert OutputDisk.of(tmp_path / "dest", target).kept_bytes > reserve_on(1 << 40, AUTO)


def test_a_node_on_another_machine_or_disk_takes_no_space(tmp_path):
    elsewhere = (("n1", tmp_path / "missing"), ("n2", Path(os.devnull)))
    OutputDisk.of(tmp_path / "new" / "dest", Target((), "", data_dirs=elsewhere, reserve_bytes=1)).check(
        1 << 60
    )


@pytest.mark.parametrize("change", [["pause"], ["resume"], ["reset-filter"], ["delete", "--yes"]])
async def test_a_change_of_a_group_ends_if_the_nodes_disk_is_full(site, monkeypatch, capsys, change):
    await site.client.group("billing").resume()

    async def rejected(*_, **__):
        raise DiskFull("no space")

    monkeypatch.setattr(Client, "append", rejected)
    assert await command(site, "groups", *change, "billing", "--timeout", "1") == 1
    assert DiskFull.code in capsys.readouterr().err


async def test_a_change_of_a_group_is_retried_and_never_denies_a_possible_effect(site, monkeypatch):
    append, errors = Client.append, [OutcomeUnknown("no response")]

    async def failing(*arguments, **options):
        if errors:
            raise errors.pop(0)
        return await append(*arguments, **options)

    monkeypatch.setattr(Client, "append", failing)
    await site.client.group("billing").resume()
    errors += [OutcomeUnknown("no response"), *[DiskFull("no space")] * 100]
    monkeypatch.setattr(site.client, "_timeout_s", 0.3)
    with pytest.raises(OutcomeUnknown):
        await site.client.group("billing").resume()


async def test_a_long_wait_says_what_it_is_for(tmp_path, monkeypatch, capsys):
    def locking():
        with awaited_directory(tmp_path):
            pass

    monkeypatch.setattr(loop, "QUIET_S", 0)
    with loop.waiting_for("the first"):
        pass
    with loop.waiting_for("the second"), awaited_directory(tmp_path):
        other, said = asyncio.ensure_future(asyncio.to_thread(locking)), []
        await until(
            lambda: (
                said.append(capsys.readouterr().err)
                or all(words in "".join(said) for words in ("the second", str(tmp_path)))
            )
        )
    await other
    assert "the first" not in "".join(said)
