"""A real process writes, syncs and reports what is durable, and is then killed with SIGKILL.

Everything that it reported must be present afterwards: what was synced with durability "fsync", and what
was written with "os". The indexes must match the log. The time of the kill is random; the seed is printed.
"""

import signal
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

from allsource.storage.rocksdb.storage import RocksStorage
from tests.seeds import draw_seed
from tests.support.rocksdb import open_rocks

pytestmark = pytest.mark.process

WRITER = """
import sys
from pathlib import Path
from tests.storage.logs import LogModel
from tests.support.rocksdb import open_rocks
from allsource.storage.model.log import HardState, PartitionWrite

path, durability = Path(sys.argv[1]), sys.argv[2]
storage = open_rocks(path, durability=durability)
log = LogModel(0, storage.entries(0, 1, 1 << 30, 1 << 30), storage.load(0).hard)
other = LogModel(1, storage.entries(1, 1, 1 << 30, 1 << 30), storage.load(1).hard)
while True:
    made = [log.events((f"s{len(log.entries) % 5}", 1), data=b"x" * 200) for _ in range(3)]
    hard = HardState(1, "n1", len(log.entries) - 3)
    storage.write([PartitionWrite(0, hard, None, made), other.write(other.noop(1))])
    if durability == "fsync":
        storage.sync()
    print(len(log.entries), flush=True)
"""


@pytest.mark.parametrize("durability", ["fsync", "os"])
def test_what_was_acknowledged_survives_kill_9(tmp_path: Path, durability: str) -> None:
    random = Random(draw_seed())
    acknowledged = 0
    for round_ in range(1, 6):
        acknowledged = max(acknowledged, run_and_kill(tmp_path, durability, random.randint(1, 120)))
        storage = open_rocks(tmp_path, durability=durability)
        assert storage.identity.incarnation == 2 * round_
        acknowledged = check(storage, acknowledged)
        storage.close()


def run_and_kill(path: Path, durability: str, reports: int) -> int:
    """Kill a writer after the given number of acknowledgements. Returns the last acknowledged index."""
    writer = subprocess.Popen(
        [sys.executable, "-c", WRITER, str(path), durability], stdout=subprocess.PIPE, cwd=Path.cwd()
    )
    assert writer.stdout is not None
    with writer:
        for _ in range(reports):
            line = writer.stdout.readline()
            assert line, "the writer ended by itself"
        writer.send_signal(signal.SIGKILL)
        lines = [line, *writer.stdout.read().splitlines(keepends=True)]
    return max(int(line) for line in lines if line.endswith(b"\n"))


def check(storage: RocksStorage, acknowledged: int) -> int:
    """Assert that every acknowledged write is present, in complete batches only. Returns the last index."""
    last = storage.load(0).last_index
    assert last >= acknowledged
    assert last % 3 == 0, "half a batch survived"
    assert storage.load(1).last_index == last // 3, "the partitions of one write were torn apart"
    assert storage.load(0).hard.commit == last - 3
    assert list(storage.verify(0)) == []
    assert list(storage.verify(1)) == []
    return last
