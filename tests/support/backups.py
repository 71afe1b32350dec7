"""A config file and a backup location, with the commands that act on them."""

import asyncio
import json
import shutil
from contextlib import closing

from allsource.cli.app import run
from allsource.cli.backup.archive import Archive
from allsource.cli.backup.taking import take_backup
from allsource.cli.targets import find_target
from allsource.client import NewEvent
from allsource.cluster.protocol.requests import AppendResult
from allsource.config.load import load_settings
from allsource.node.requests.internal import call
from allsource.storage.files.directory import claim_existing
from allsource.storage.model.cleanup.scavenge import Scavenge
from allsource.storage.rocksdb.storage import RocksStorage
from tests.support.trading import PARTITIONS, config, running


class Site:
    """A running cluster, a destination for its backups, and the config file of a new cluster."""

    def __init__(self, folder, capsys, nodes=1):
        self.old, self.new = config(folder, "old", nodes), config(folder, "new", 1)
        self.dest = folder / "dest"
        self.archive = Archive(str(self.dest))
        self._capsys = capsys

    async def backup(self, *, full=False, progress=lambda events, share: None):
        return await take_backup(
            find_target(self.old, (), None, 30), self.archive, full=full, progress=progress
        )

    def command(self, *words):
        """The exit status, and the JSON result or else the error."""
        self._capsys.readouterr()
        status = run([*map(str, words), "--json"])
        said = self._capsys.readouterr()
        return status, json.loads(said.out) if said.out else said.err

    def restore(self, *options):
        shutil.rmtree(self.new.parent / "n1", ignore_errors=True)
        return self.command("restore", self.dest, "--into", self.new, *options)

    async def restored(self, *options):
        """The events of a cluster that is restored with these options."""
        status, said = self.restore(*options)
        assert status == 0, said
        assert self.command("verify", "--data-dir", self.new.parent / "n1")[0] == 0
        async with running(load_settings(self.new)) as nodes, nodes.client() as client:
            return await events_of(client)

    def files(self):
        return {path: path.read_bytes() for path in self.dest.rglob("*") if path.is_file()}

    async def fill(self, count, stream="s-{}"):
        for number in range(count):
            await self.client.append(stream.format(number), NewEvent.json("T", number))

    def submit(self, *requests):
        """The node receives the requests in one loop iteration, so they share a log entry."""
        submit = self.nodes.running["n1"].parts.participation.member.requests.service.submit
        return asyncio.gather(*(call(submit, request, AppendResult) for request in requests))

    def scavenge(self, *, window_has_passed=True):
        """Scavenge now, by default as if the deduplication window had passed."""
        parts = self.nodes.running["n1"].parts
        parts.participation.member.driver.save_commits()
        for partition in range(PARTITIONS):
            bound = parts.participation.member.replica.commit_index(partition)
            list(Scavenge(parts.storage, partition, bound, window_has_passed << 61).steps())


def restore_write_by_write(monkeypatch, restore):
    """Repeat `restore`, which returns an exit status, and interrupt each attempt before its second write.
    That ends only if attempts resume. Returns their number."""
    write, writes = RocksStorage.write, []

    def at_most_once(self, batch):
        if writes:
            raise KeyboardInterrupt
        writes.append(write(self, batch))

    with monkeypatch.context() as patch:
        patch.setattr(RocksStorage, "write", at_most_once)
        for attempt in range(1, 40):
            writes.clear()
            if (status := restore()) == 0:
                return attempt
            assert status == 130
    raise AssertionError("the restore makes no progress")


def logs_in(directory):
    """The state and the records of each partition in a data directory."""
    with closing(RocksStorage(claim_existing(directory, read_only=True), read_only=True)) as store:
        states = map(store.load, range(store.partition_count))
        return [(state, store.records(state.partition, 1, state.last_index, 1 << 30)) for state in states]


async def events_of(client):
    found = [one async for one in client.scan() if not one.stream.startswith("$")]
    return sorted(
        (e.partition, e.position, e.stream, e.version, e.id, e.timestamp_us, e.data) for e in found
    )
