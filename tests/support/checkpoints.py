"""Checkpoints and config files that tests write without starting a node."""

from collections.abc import Sequence
from pathlib import Path

from allsource.storage.model.log import HardState, PartitionWrite
from allsource.storage.rocksdb import keys
from tests.storage.logs import LogModel
from tests.support.rocksdb import open_rocks

PARTITIONS = 2
OLD = "8d3cd1f0-2f4e-4f6b-9f9a-3a4a8f2c1d10"
"""The old cluster's id."""


def log_of(partition: int, entries: int) -> LogModel:
    log = LogModel(partition)
    log.configuration("n1", "n2", "n3", term=0)
    for number in range(entries):
        log.events((f"s{partition}", 1 + number % 2), ("{t}", 1), term=3, labels=["t"][: number % 2])
    return log


def checkpoint(path: Path, commits: Sequence[int], *, cluster: str = OLD, lost: int = 0) -> Path:
    """A checkpoint of a node whose logs have eleven entries each, committed up to the given indexes. `lost`
    names a corrupt entry in each log."""
    node = path.with_name(f"{path.name}-node")
    storage = open_rocks(node, cluster_id=cluster, partition_count=PARTITIONS)
    for partition, commit in enumerate(commits):
        log = log_of(partition, 10)
        hard = HardState(4 + partition, "n2", commit)
        storage.write([PartitionWrite(partition, hard, None, log.entries)])
        if lost:
            damaged = log.entries[lost - 1].record[:-1] + b"?"
            storage._database.events[keys.entry_key(partition, lost)] = damaged
    control = LogModel(PARTITIONS)
    storage.write([control.write(control.events(("$cluster", 1)))])
    storage.checkpoint(path)
    storage.close()
    return path


def write_file(folder: Path, more: str = "", partitions: int = PARTITIONS) -> Path:
    folder.mkdir()
    nodes = "".join(
        f"  - {{id: n{n}, host: 127.0.0.1, port: {7000 + n}, http_port: {8000 + n}, data_dir: n{n}}}\n"
        for n in (1, 2, 3, 4)
    )
    path = folder / "cluster.yaml"
    path.write_text(
        f"cluster_name: {folder.name}\nsecret: long enough\npartitions: {partitions}\n{more}nodes:\n{nodes}"
    )
    return path
