"""`allsource verify`: reads all stored data and reports corruption.

The command never writes to a RocksDB directory, so it works on a read-only file system and leaves a corrupt
directory unchanged.
"""

from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

import click

from allsource.cli.config_file import config_without_node, optional_config_argument
from allsource.cli.options import (
    json_option,
)
from allsource.cli.output import echo_json, note, say, to_type
from allsource.cli.preflight import reject_misplaced_data, require_platform
from allsource.cli.transfer.progress import ProgressLine
from allsource.config.load import load_settings
from allsource.config.machines import stored_nodes
from allsource.config.schema import Settings
from allsource.node.reconcile.local_replicas import recorded_damage
from allsource.storage.concurrency.processes import in_processes
from allsource.storage.files.directory import DataDirectory, claim_existing, claim_to_read
from allsource.storage.files.format import Layout, read_format
from allsource.storage.interface import Storage
from allsource.storage.model.deletion.views import state_at
from allsource.storage.model.errors import STORE_ADVICE, Corrupt, StorageFault
from allsource.storage.model.log import INCOMPLETE
from allsource.storage.model.partition import is_system_stream
from allsource.storage.model.printable import name_control_partition, pluralize
from allsource.storage.platform import require_rocksdb

FAULTS_SHOWN = 20
"""How many faults per partition are printed; the rest are only counted."""
_HEAD_BYTES = 300

_DIRECTORY = click.Path(exists=True, file_okay=False, path_type=Path)


@click.command()
@optional_config_argument
@click.option("--id", "node_id", help="The node of FILE to check; it must be stopped.")
@click.option("--data-dir", type=_DIRECTORY, help="A RocksDB data directory or checkpoint to check.")
@json_option()
def verify(file: Path | None, node_id: str | None, data_dir: Path | None, as_json: bool) -> int:
    """Check stored data for corruption.

    Verifies every record's CRC, checks that versions and positions have no gaps, and compares the indexes
    with a replay of the log. The exit status is 1 if anything is wrong.

    Pass --id to check a stopped node of FILE. Pass --data-dir to check a checkpoint, or the directory of a
    stopped node or a closed repository.
    """
    if file is None and data_dir is None and node_id is not None:
        file = config_without_node()
    names_node = file is not None and node_id is not None and data_dir is None
    names_directory = data_dir is not None and file is None and node_id is None
    if not (names_node or names_directory):
        raise click.UsageError("specify either FILE and --id NODE, or --data-dir PATH")
    if data_dir is not None:
        subject = _directory(data_dir)
    else:
        assert file is not None
        assert node_id is not None
        subject = _node(file, node_id)
    findings: list[Finding] = []
    store_faults: list[str] = []  # those that belong to no partition
    try:
        storage = subject.open()
    except Corrupt as fault:
        store_faults.append(fault.message)
    else:
        try:
            store_faults += _faults_of_meta(storage)
            findings += sorted(_walk(storage, subject))
        finally:
            storage.close()
    faults = len(store_faults) + sum(len(finding.faults) for finding in findings)
    if as_json:
        echo_json(_as_json(subject, findings, store_faults))
    else:
        _print_report(subject, findings, store_faults, faults)
    return int(faults > 0)


class Subject(NamedTuple):
    """The store to check."""

    name: str
    facts: dict[str, Any]
    """The first keys of the JSON report."""
    partitions: int
    """The number of data partitions. One more, which stores the cluster map, is checked too."""
    open: Callable[[], Storage]
    if_broken: str
    """The advice to print if it is corrupt."""
    path: Path | None
    """Its directory, if it is in RocksDB."""


class Finding(NamedTuple):
    """The result for one partition."""

    partition: int
    entries: int
    events: int
    """The events that are not deleted, without system records. Corrupt indexes make it an upper bound."""
    faults: list[str]
    positions: int
    """The number of positions in the log. This and `entries` are 0 if the log's end cannot be read."""


def _node(file: Path, node_id: str) -> Subject:
    settings = load_settings(file)
    require_platform(settings.storage.traits)
    known = [node.id for node in settings.nodes]
    if node_id not in (node.id for node in settings.all_nodes):
        raise click.UsageError(f"{file} has no node {node_id!r}; it has {', '.join(known)}")
    if others := [node.id for node in stored_nodes(settings, settings.node(node_id))]:
        note(f"note: this checks only {node_id}; its machine also has the stores of {', '.join(others)}")
    return Subject(
        name=node_id,
        facts={"node": node_id},
        partitions=settings.partitions,
        open=lambda: _open_node(settings, file, node_id),
        if_broken=_advice(settings, node_id),
        path=settings.node(node_id).data_dir if settings.storage.traits.in_data_dir else None,
    )


def _advice(settings: Settings, node_id: str) -> str:
    if min(settings.replication_factor, len(settings.machines)) == 1:
        return (
            "no other node has a replica: leave this data unchanged, and restore a checkpoint or a backup"
        )
    return (
        "start the node, and it fetches the corrupt partitions from its peers. If it does not start, move"
        f" its data away, run `{to_type('cluster', 'replace', node_id)}` and start it again"
        " (docs/operating/troubleshooting.md)"
    )


def _open_node(settings: Settings, file: Path, node_id: str) -> Storage:
    if not settings.storage.traits.in_data_dir:
        from allsource.node.assembly import open_node_storage

        return open_node_storage(settings, node_id)
    path = settings.node(node_id).data_dir
    if not path.exists() or read_format(path) is None:
        reject_misplaced_data(settings, file, [node_id])
        raise click.UsageError(f"{path} holds no data: the node was never started, nothing to verify")
    return _open(
        claim_to_read(path, cluster_id=settings.cluster_id, node_id=node_id, partitions=settings.partitions)
    )


def _directory(path: Path) -> Subject:
    require_rocksdb()
    directory = claim_existing(path, read_only=True)
    directory_format = directory.format
    taken = directory_format.checkpoint.taken if directory_format.checkpoint is not None else None
    return Subject(
        name=f"{path} ({f'checkpoint taken {taken} of ' if taken else ''}{directory_format.source})",
        facts={
            "node": directory_format.node_id,
            "cluster_id": directory_format.cluster_id,
            "directory": str(path),
            "checkpoint": taken,
        },
        partitions=directory_format.partitions,
        open=lambda: _open(directory),
        if_broken="take another checkpoint" if taken else STORE_ADVICE,
        path=path,
    )


def _open(directory: DataDirectory) -> Storage:
    from allsource.storage.rocksdb.storage import RocksStorage

    return RocksStorage(directory, read_only=True)


def _faults_of_meta(storage: Storage) -> list[str]:
    """Faults in the node's metadata about itself and its peers, without which it cannot start."""
    try:
        if check_meta := getattr(storage, "check_meta", None):  # only RocksDB has it
            check_meta()
    except Corrupt as fault:
        return [fault.message]
    return []


def _walk(storage: Storage, subject: Subject) -> Iterator[Finding]:
    # Include partitions that the node does not host: they are empty, or their leftovers are worth checking.
    partitions = range(subject.partitions + 1)
    total = max(1, sum(_end(storage, partition)[1] for partition in partitions))
    line, check = ProgressLine("verified", "positions"), _Check(storage, subject.path)
    line.passed(0, 0.0)
    try:
        with closing(in_processes(check, partitions, _processes(subject, total))) as findings:
            for finding in findings:
                line.passed(finding.positions, (line.events + finding.positions) / total)
                yield finding
    finally:
        line.end()


def _processes(subject: Subject, positions: int) -> int:
    stored = read_format(subject.path) if subject.path else None
    if stored is None or stored.layout is not Layout.CURRENT:  # each process would convert log format 1
        return 1
    from allsource.storage.rocksdb.bulk import processes_for

    # A process holds the head of every stream of its partition.
    return processes_for(positions, _HEAD_BYTES * positions // subject.partitions)


class _Check:
    """Verifies a partition. A worker process opens the directory again."""

    def __init__(self, storage: Storage, path: Path | None) -> None:
        self._storage = storage
        self._path = path

    def __getstate__(self) -> Path | None:
        return self._path

    def __setstate__(self, path: Path) -> None:
        self._storage, self._path = _open(claim_existing(path, read_only=True)), path

    def __call__(self, partition: int) -> Iterator[Finding]:
        storage = self._storage
        entries, positions = _end(storage, partition)
        faults = list(storage.verify(partition))
        with suppress(Corrupt):  # corrupt metadata was already reported
            if faults and (damage := recorded_damage(storage, partition)):
                faults.append(f"partition {partition}: quarantined by its node: {damage}")
                if damage == INCOMPLETE:  # the replica counts as empty until its node has added all tables
                    faults = []
        yield Finding(partition, entries, _count_events(storage, partition, positions), faults, positions)


def _end(storage: Storage, partition: int) -> tuple[int, int]:
    """The number of entries and positions in a partition's log; 0 if unknown."""
    try:
        state = storage.load(partition)
    except StorageFault:
        return 0, 0
    return state.last_index, state.next_position - 1


def _count_events(storage: Storage, partition: int, positions: int) -> int:
    """The events that readers can get, or `positions` if the indexes are unreadable."""
    events, after = 0, ""
    try:
        while positions and (streams := storage.streams(partition, after=after)):
            for stream, head in streams:
                if not is_system_stream(stream):
                    deletion_state, _ = state_at(storage, partition, stream)
                    events += head.version - deletion_state.first_version + 1
            after, _ = streams[-1]
    except StorageFault:
        return positions
    return events


def _as_json(subject: Subject, findings: list[Finding], store_faults: list[str]) -> dict[str, Any]:
    return {
        "ok": not store_faults and not any(finding.faults for finding in findings),
        **subject.facts,
        "faults": store_faults,
        "partitions": [finding._asdict() for finding in findings],
    }


def _print_report(subject: Subject, findings: list[Finding], store_faults: list[str], faults: int) -> None:
    for sentence in store_faults:
        say(sentence)
    for finding in findings:
        shown = finding.faults[:FAULTS_SHOWN]
        if further := len(finding.faults) - len(shown):
            shown.append(f"partition {finding.partition}: {further} further faults")
        for sentence in shown:
            say(name_control_partition(sentence, subject.partitions))
    events = sum(finding.events for finding in findings if finding.partition < subject.partitions)
    verdict = f"{pluralize(faults, 'fault')}: {subject.if_broken}" if faults else "all is well"
    partitions = pluralize(subject.partitions, "partition")
    say(f"{subject.name}: {partitions}, {pluralize(events, 'event')}: {verdict}")
