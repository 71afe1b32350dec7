"""With slow syncs, no background work holds the GIL during a sync while its node leads a partition.

The nodes run in a child process, because a preloaded library delays and counts the syncs of n1.
"""

import asyncio
import ctypes
import os
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from allsource.cluster.protocol.requests import OfferRows, RowsOffer
from allsource.node import assembly
from allsource.node.backups import Backups
from allsource.node.checkpoints import Checkpoints
from allsource.node.copying import sender
from allsource.node.replica.reporter import Reporter
from allsource.storage import pause_gate
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.events import BINARY, NewEvent
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.options import BLOB_BYTES_MIN
from allsource.storage.rocksdb.purge import TABLES_BETWEEN_MIN
from allsource.storage.rocksdb.tables import table_names
from tests import waiting
from tests.node.members import streams_in
from tests.support.checkout import ROOT
from tests.support.nodes import DEADLINE_S, Nodes, settings_in

LIBRARY = r"""
#include <stdio.h>
#include <string.h>
#include <unistd.h>

extern int PyGILState_Check(void) __attribute__((weak));
int delay_us, is_leading, pauses_as_leader, pauses_as_follower;

int fsync(int descriptor) {
    char name[64], file[4096] = {0};
    snprintf(name, sizeof name, "/proc/self/fd/%d", descriptor);
    if (delay_us && readlink(name, file, sizeof file - 1) > 0 && strstr(file, "/n1/")) {
        if (PyGILState_Check()) ++*(is_leading ? &pauses_as_leader : &pauses_as_follower);
        usleep(delay_us);
    }
    return 0;
}

int fdatasync(int descriptor) { return fsync(descriptor); }
"""
SYNC_US = 300_000
SPEED_UP = 100
"""Shortens both the syncs and the pause that the node considers harmless."""


def variable(name):
    return ctypes.c_int.in_dll(ctypes.CDLL(None), name)


def until(condition):
    return waiting.until(condition, pause_s=0.02)


class Work:
    """Each kind of background work on n1."""

    def __init__(self, nodes, client):
        self.client, self.random = client, Random(0)
        self.storage = nodes.running["n1"].parts.storage
        self.member = nodes.running["n1"].parts.participation.member
        self.database, self.streams = self.storage._database, streams_in(0, 3)

    def leads(self):
        return any(map(self.member.core.is_leader, range(self.storage.partition_count)))

    async def write_a_file(self, stream, size):
        other = streams_in(1, 1, prefix=stream)[0]  # keeps the file in use
        for each in (stream, other):
            event = NewEvent("T", self.random.randbytes(size), encoding=BINARY)
            await self.client.append(each, event)
        await until(lambda: self.storage.head(0, stream) and self.storage.head(1, other))
        await asyncio.to_thread(self.database.events.compact_range, None, None)

    async def erase(self, stream):
        scavenger = self.member.tasks.scavenger
        await self.client.erase(stream)
        await scavenger.request()
        await until(lambda: scavenger.report()["finished"] == scavenger.report()["requested"])
        assert scavenger.report()["problems"] == []

    async def purge_of_tables(self):
        for _ in range(TABLES_BETWEEN_MIN + 1):  # disjoint tables, after the keys of all partitions
            self.database.events[b"\x7f" + self.random.randbytes(9)] = b""
            await asyncio.to_thread(self.database.events.compact_range, None, None)
        await self.write_a_file(self.streams[0], 100)
        await self.erase(self.streams[0])

    async def scrub(self):
        await until(lambda: self.member.tasks.scrub.passed_s)

    async def backup(self):
        backups = Backups(self.storage, lambda: self.member, assembly.wall_us)
        assert (await backups.page(0, 1, self.member.replica.commit_index(0))).records
        await backups.completed(0)

    async def purge_of_blob_files(self):
        await self.write_a_file(self.streams[1], 20 * BLOB_BYTES_MIN)
        await self.erase(self.streams[1])

    async def reclaiming_and_copying_a_replica(self):
        await self.write_a_file(self.streams[2], 20 * BLOB_BYTES_MIN)
        file = self.database.blob_files()[-1].path
        self.member.driver.quarantine(0, Corrupt("a record fails its CRC"))
        await until(lambda: not file.exists() and self.member.replica.hosts(0))

    async def repair(self):
        self.storage.note_damage(Corrupt(min(table_names(self.database.families[keys.IDS]))))
        assert self.storage.is_suspect
        self.member.tasks.scrub.wake()
        await until(lambda: not self.storage.is_suspect)

    async def checkpoint(self):
        await Checkpoints(self.storage, "n1", self.storage.path, lambda: self.member, 1).make("copy")

    async def sending_a_copy(self):
        response = asyncio.get_running_loop().create_future()
        self.member.tasks.copies.sender.submit("n2", OfferRows(0, ""), response.set_result)
        assert isinstance(await response, RowsOffer)
        await until(lambda: not any(self.member.tasks.copies.sender.folder.iterdir()))


NEVER_PAUSE = (Work.scrub, Work.purge_of_tables, Work.backup, Work.sending_a_copy)
PAUSE = (
    Work.purge_of_blob_files,
    Work.reclaiming_and_copying_a_replica,
    Work.repair,
    Work.checkpoint,
)


async def run_each(work):
    role_changed = Reporter.role_changed

    def track_leadership(reporter, change):
        variable("is_leading").value = work.leads()
        role_changed(reporter, change)

    Reporter.role_changed = track_leadership
    gate = work.storage.pause_gate
    gate.harmless_s /= SPEED_UP
    for kind in (*NEVER_PAUSE, *PAUSE):
        await until(lambda: work.leads() and not gate.is_open)
        variable("is_leading").value, variable("pauses_as_follower").value = True, 0
        variable("delay_us").value = SYNC_US // SPEED_UP
        await kind(work)
        assert kind in PAUSE or not gate.is_requested, kind.__name__
        await until(lambda: not gate.is_requested)
        assert variable("pauses_as_leader").value == 0, kind.__name__
        assert bool(variable("pauses_as_follower").value) == (kind in PAUSE), kind.__name__
    await until(work.leads)


async def main(directory):
    pause_gate.LINGER_S = 0.3
    sender.INTERRUPTED_S = 0
    settings = settings_in(directory, 3)
    async with Nodes(replace(settings, storage=replace(settings.storage, copy_bytes_min=0))) as nodes:
        await nodes.shows("n1", lambda view: view["map_version"] == 1)
        async with nodes.client() as client:
            await run_each(Work(nodes, client))


@pytest.mark.process
@pytest.mark.skipif(sys.platform != "linux", reason="preloads a library")
@pytest.mark.skipif(not (shutil.which("gcc") or os.environ.get("CI_TOOLS_REQUIRED")), reason="needs gcc")
def test_a_node_leads_nothing_while_a_sync_holds_the_gil(tmp_path):
    source, library = tmp_path / "syncs.c", tmp_path / "syncs.so"
    source.write_text(LIBRARY)
    subprocess.run(["gcc", "-shared", "-fPIC", source, "-o", library], check=True)
    subprocess.run(
        [sys.executable, "-m", "tests.node.test_slow_syncs", tmp_path],
        env=os.environ | {"LD_PRELOAD": str(library)},
        cwd=ROOT,
        check=True,
        timeout=3 * DEADLINE_S,
    )


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
