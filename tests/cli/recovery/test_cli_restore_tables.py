"""A large restore ingests tables from worker processes, and resumes after a crash at any step."""

import json
import shutil
import time
from contextlib import closing
from datetime import timedelta
from random import Random
from unittest.mock import Mock

import pytest

from allsource import RetentionPolicy, Timer
from allsource.cli.app import run
from allsource.client import NewEvent
from allsource.config.load import load_settings
from allsource.storage.files.directory import claim_existing
from allsource.storage.model.times import rfc3339
from allsource.storage.rocksdb import bulk, keys, log_copy, restoring, storage
from tests.support.backups import Site, logs_in
from tests.support.checkpoints import PARTITIONS, checkpoint, write_file
from tests.support.trading import running

pytestmark = pytest.mark.long


def rows_in(directory):
    with closing(storage.RocksStorage(claim_existing(directory, read_only=True), read_only=True)) as store:
        rows = [list(store._database.scan(family, b"")) for family in keys.BY_PARTITION]
        return logs_in(directory), rows, store.has_deletions, store.has_format_4


def use_workers(monkeypatch):
    monkeypatch.setattr(bulk, "EVENTS_PER_PROCESS", 1)
    monkeypatch.setattr(bulk, "usable_cores", lambda: 2)
    monkeypatch.setattr(bulk, "usable_memory", lambda: 1 << 40)


def restore(source, *directories):
    places = [restoring.Place(f"n{number}", path) for number, path in enumerate(directories, 1)]
    return sorted(source.run(places, "new", [["n1", "n2"]] * PARTITIONS))


@pytest.mark.parametrize("blobs_from", [1, 4096], ids=["blobs", "tables"])
def test_a_crash_at_any_step_repeats_at_most_one_piece(tmp_path, monkeypatch, blobs_from):
    crashes, ingest, read, reads = [], storage.ingest_tables, log_copy.Copied.read, []

    def crash(database):
        """Keep the files as a kill would leave them."""
        crashes.append(tmp_path / f"crash-{len(crashes)}")
        shutil.copytree(database.path.parent, crashes[-1], ignore=shutil.ignore_patterns("restoring-*"))

    def crashing(database, tables, **options):
        for family in database.families.values():  # no file may vanish while it is copied
            family.set_options({"disable_auto_compactions": "true"})
        indexes = {name: path for name, path in tables.items() if name != keys.EVENTS}
        for some in (indexes, {name: tables[name] for name in tables.keys() - indexes.keys()}):
            ingest(database, some, **options)
            wait_for_one_log(database)
            crash(database)

    def counted(copied, entries):
        reads.extend(entries)
        read(copied, entries)

    with restoring.Restoring([checkpoint(tmp_path / "a", (11, 2))]) as source:
        restore(source, tmp_path / "plain")
        expected = rows_in(tmp_path / "plain")
        monkeypatch.setattr(restoring, "_BATCH_BYTES", 1000)
        monkeypatch.setattr(log_copy, "TABLES_FROM_BYTES", 600)
        monkeypatch.setattr(bulk, "LOAD_BYTES", 1)
        monkeypatch.setattr(bulk, "BLOB_BYTES_MIN", blobs_from)
        with monkeypatch.context() as patch:
            patch.setattr(storage, "ingest_tables", crashing)
            restore(source, tmp_path / "whole")
        assert rows_in(tmp_path / "whole") == expected
        monkeypatch.setattr(log_copy.Copied, "read", counted)
        counts = []
        for directory in crashes[:4]:
            reads.clear()
            restore(source, directory)
            counts.append(len(reads))
            assert rows_in(directory) == expected
        assert 13 == counts[0] == counts[1] > counts[2] == counts[3], "a saved piece is not read again"
        assert restore(source, crashes[5], tmp_path / "empty")[0].resumed
        assert rows_in(crashes[5]) == rows_in(tmp_path / "empty") == expected


def wait_for_one_log(database):
    """A thread of RocksDB deletes the obsolete files."""
    deadline = time.monotonic() + 60
    while len(list(database.path.glob("*.log"))) > 1:
        assert time.monotonic() < deadline, "an ingestion needs an empty write-ahead log"
        time.sleep(0.01)


@pytest.mark.process
def test_workers_report_corrupt_checkpoints_as_one_process_does(tmp_path, monkeypatch, capfd):
    damaged, file = str(checkpoint(tmp_path / "a", (11, 11), lost=4)), write_file(tmp_path / "new")
    assert run(["verify", "--data-dir", damaged, "--json"]) == 1
    expected = json.loads(capfd.readouterr().out)
    use_workers(monkeypatch)
    monkeypatch.delattr(storage.RocksStorage, "verify")  # only the workers have it
    assert run(["verify", "--data-dir", damaged, "--json"]) == 1
    assert json.loads(capfd.readouterr().out) == expected
    assert run(["restore", damaged, "--into", str(file), "--id", "n2"]) == 1
    assert "is damaged in each checkpoint" in capfd.readouterr().err


@pytest.mark.process
async def test_workers_restore_a_backup_as_one_process_does(tmp_path, monkeypatch, capsys):
    site, directory = Site(tmp_path, capsys), tmp_path / "new" / "n1"
    async with running(load_settings(site.old)) as site.nodes, site.nodes.client() as site.client:
        await site.client.set_retention([RetentionPolicy("other-", max_count=1)])
        timer = Timer("payment", timedelta(days=1), NewEvent.json("TimedOut", {}))
        for stream in ("order-1", "{a}-1", "{b}-1"):
            await site.client.append(stream, NewEvent.json("T", 0), labels=["a"], timers=[timer])
        await site.client.append("large", NewEvent.json("T", Random(1).randbytes(300_000).hex()))
        until = rfc3339((await site.client.read_stream("large")).events[-1].timestamp_us)
        await site.client.delete("order-1")
        site.scavenge()
        await site.backup()

    options = "--until", until, "--undelete", "--revive-timers"

    def restored():
        status, report = site.restore(*options)
        assert status == 0, report
        return report, rows_in(directory)

    monkeypatch.setattr(log_copy, "TABLES_FROM_BYTES", 1 << 40)
    expected = restored()
    assert expected[0]["missing"]

    # The timers and the policies survive in the saved progress.
    monkeypatch.setattr(log_copy, "TABLES_FROM_BYTES", 1)
    with monkeypatch.context() as patch:
        patch.setattr(restoring.Restore, "_finish", lambda *_: 0)
        patch.setattr(restoring, "saved_key", Mock(side_effect=KeyboardInterrupt))
        assert site.restore(*options)[0] == 130
    with monkeypatch.context() as patch:
        patch.delattr(log_copy.Copied, "read")
        _, report = site.command("restore", site.dest, "--into", site.new, *options)
    assert (report["resumed_events"], rows_in(directory)) == (report["events"], expected[1])

    use_workers(monkeypatch)
    monkeypatch.delattr(restoring, "pieces")  # only the workers have it
    assert restored() == expected
    assert list(directory.glob("db/*.blob"))
