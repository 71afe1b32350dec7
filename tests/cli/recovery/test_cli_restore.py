"""`allsource restore` creates a new cluster from checkpoints, completely or not at all."""

import json
import shutil
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from allsource.cli.app import run
from allsource.cluster.consensus.validation import MISSED_TERMS_MAX
from allsource.cluster.membership.changes import founding_map
from allsource.config.load import load_settings
from allsource.node.bootstrap.join_state import Bootstrap
from allsource.node.reconcile.local_replicas import LocalReplicas
from allsource.storage.files.checkpoint import Cut, write_complete_from, write_cut
from allsource.storage.files.directory import RESTORING, claim_directory, claim_existing
from allsource.storage.files.format import read_format
from allsource.storage.model.deletion.deletions import truncation
from allsource.storage.model.deletion.views import state_at
from allsource.storage.model.entry import Configuration
from allsource.storage.model.errors import DirectoryInUse, ForeignDirectory
from allsource.storage.model.history import CONTINUED, Fork, history_id
from allsource.storage.model.identity import FOUNDING_ID
from allsource.storage.model.log import HardState, PartitionWrite
from allsource.storage.model.recovery.forced import RESTORED
from allsource.storage.rocksdb import keys, restoring
from allsource.storage.rocksdb.restoring import Place, Restoring
from allsource.storage.rocksdb.storage import RocksStorage
from tests.storage.contract import P, check_equal
from tests.storage.scavenge_contract import ALWAYS, A, Writer, check_lookups
from tests.support.backups import logs_in, restore_write_by_write
from tests.support.checkpoints import OLD, PARTITIONS, checkpoint, log_of, write_file
from tests.support.rocksdb import open_rocks

pytestmark = pytest.mark.long


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """The config file of the new four-node cluster."""
    return write_file(tmp_path / "new")


def restore(file: Path, *checkpoints: Path, more: Sequence[str] = ()) -> int:
    return run(["restore", *map(str, checkpoints), "--into", str(file), *more])


def opened(file: Path, node: str) -> RocksStorage:
    """The directory of a node of the new cluster, as the node opens it."""
    path = file.parent / node
    found = read_format(path)
    assert found is not None
    return RocksStorage(
        claim_directory(path, cluster_id=found.cluster_id, node_id=node, partitions=PARTITIONS)
    )


@pytest.mark.smoke
def test_each_partition_gets_its_longest_committed_log(
    tmp_path: Path, file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    copies = [checkpoint(tmp_path / "a", (11, 5)), checkpoint(tmp_path / "b", (7, 8))]
    assert restore(file, *copies, more=["--json"]) == 0
    told = json.loads(capsys.readouterr().out)
    logs = [log_of(0, 10), log_of(1, 7)]
    assert told["events"] == sum(log.next_position - 1 for log in logs)
    rows = [one["replicas"] for one in told["partitions"]]
    assert [len(row) for row in rows] == [3, 3]
    for node in ("n1", "n2", "n3", "n4"):
        storage = opened(file, node)
        assert storage.identity.node_id == node
        for partition, log in enumerate(logs):
            state = storage.load(partition)
            if node not in rows[partition]:
                assert state.last_index == 0
                continue
            kept, end = len(log.entries), state.last_index
            assert storage.entries(partition, 1, kept, 1 << 30) == log.entries
            assert end == kept + 1
            assert state.hard == HardState(5 + partition, "", end), (
                "newer than any term that a checkpoint knows"
            )
            voters = tuple(sorted(f"{name}@1000000" for name in rows[partition]))
            fork = Fork(end - 1, history_id(storage.get_meta(RESTORED)), CONTINUED, is_complete=True)
            assert state.configurations[-1] == (end, Configuration(voters, fork=fork))
            said = storage.entries(partition, end, end, 0)[0].payload()
            assert b"restored from checkpoints of node 'n1' of cluster '%b'" % OLD.encode() in said
            assert list(storage.verify(partition)) == []
        assert storage.load(PARTITIONS).last_index == 0, "the old map does not rule the new cluster"
        storage.close()


def test_a_corrupt_record_is_taken_from_another_checkpoint(tmp_path: Path, file: Path) -> None:
    copies = [checkpoint(tmp_path / "a", (11, 11), lost=4), checkpoint(tmp_path / "b", (9, 9), lost=6)]
    assert restore(file, *copies, more=["--id", "n1"]) == 0
    storage = opened(file, "n1")
    for partition in range(PARTITIONS):
        if storage.load(partition).last_index:
            assert storage.entries(partition, 1, 11, 1 << 30) == log_of(partition, 10).entries
    storage.close()
    assert not (file.parent / "n2").exists()


def test_a_record_corrupt_everywhere_is_named_and_no_node_can_start(
    tmp_path: Path, file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    damaged = checkpoint(tmp_path / "a", (11, 11), lost=4)
    assert restore(file, damaged) == 1
    assert "entry 4 of partition 0 is damaged in each checkpoint" in capsys.readouterr().err
    for node in ("n1", "n4"):
        with pytest.raises(ForeignDirectory, match="run `allsource restore` again"):
            opened_unfinished(file, node)
    assert restore(file, checkpoint(tmp_path / "b", (11, 11))) == 0
    opened(file, "n1").close()


def opened_unfinished(file: Path, node: str) -> None:
    claim_directory(file.parent / node, cluster_id="new", node_id=node, partitions=PARTITIONS)


@pytest.mark.parametrize("left", range(1, 5))
def test_no_directory_is_usable_until_all_are_complete(
    tmp_path: Path,
    file: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    left: int,
) -> None:
    """A crash after the events are written, while the markers are removed: any usable node is complete."""
    copy, finish = checkpoint(tmp_path / "a", (11, 11)), restoring.restored
    done: list[Path] = []

    def restored(path: Path) -> None:
        if len(done) == 4 - left:
            raise KeyboardInterrupt
        finish(path)
        done.append(path)

    monkeypatch.setattr(restoring, "restored", restored)
    assert restore(file, copy) == 130
    assert len(list(file.parent.glob(f"*/{RESTORING}"))) == left
    for path in done:
        storage = opened(file, path.name)
        for partition in range(PARTITIONS):
            assert storage.load(partition).last_index in (0, 12)
        storage.close()
    # The next attempt says how to continue.
    monkeypatch.setattr(restoring, "restored", finish)
    capsys.readouterr()
    assert restore(file, copy) == (1 if done else 0)
    if done:
        assert "n1 is already restored" in " ".join(capsys.readouterr().err.split())
        more = [word for n in range(5 - left, 5) for word in ("--id", f"n{n}")]
        assert restore(file, copy, more=more) == 0
        assert restore(file, copy) == 1
        assert "n1 is not empty" in " ".join(capsys.readouterr().err.split())
    for node in ("n1", "n2", "n3", "n4"):
        opened(file, node).close()


def test_an_interrupted_restore_resumes_and_writes_the_same_logs(
    tmp_path: Path, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy, nodes = checkpoint(tmp_path / "a", (11, 11)), [file.parent / "n2", file.parent / "n3"]
    more = ["--id", "n2", "--id", "n3"]
    monkeypatch.setattr(restoring, "_BATCH_BYTES", 1000)
    assert restore(file, copy, more=more) == 0
    expected = list(map(logs_in, nodes))
    for node in nodes:
        shutil.rmtree(node)
    assert restore_write_by_write(monkeypatch, lambda: restore(file, copy, more=more)) > 8
    assert list(map(logs_in, nodes)) == expected


@pytest.mark.parametrize("change", ["nothing", "input", "lost file", "corrupt record", "marker of 0.3"])
def test_a_restore_keeps_only_intact_work_from_the_same_input(
    tmp_path: Path,
    file: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    change: str,
) -> None:
    copy, node, more = checkpoint(tmp_path / "a", (11, 11)), file.parent / "n2", ["--id", "n2", "--json"]
    with monkeypatch.context() as patch:
        patch.setattr(restoring, "restored", Mock(side_effect=KeyboardInterrupt))
        assert restore(file, copy, more=more) == 130
    assert run(["verify", "--data-dir", str(node)]) == 1
    with pytest.raises(ForeignDirectory):
        claim_existing(node)
    if change == "input":
        copy = checkpoint(tmp_path / "b", (7, 7))
    elif change == "lost file":
        (node / "db" / "CURRENT").unlink()
    elif change == "corrupt record":
        owner = {"cluster_id": load_settings(file).cluster_id, "node_id": "n2", "partitions": PARTITIONS}
        with closing(RocksStorage(claim_directory(node, **owner, restores=True))) as storage:
            storage._database.events[keys.entry_key(0, 4)] = log_of(0, 10).entries[3].record[:-1] + b"?"
    elif change == "marker of 0.3":
        (node / RESTORING).write_bytes(b"")
    capsys.readouterr()
    assert restore(file, copy, more=more) == 0
    report = json.loads(capsys.readouterr().out)
    assert report["resumed_events"] == (report["events"] if change == "nothing" else 0)
    assert run(["verify", "--data-dir", str(node)]) == 0


def test_a_second_attempt_does_not_touch_what_the_first_is_writing(tmp_path: Path, file: Path) -> None:
    first, second = checkpoint(tmp_path / "a", (11, 11)), checkpoint(tmp_path / "b", (11, 11))
    places, replicas = [Place("n1", file.parent / "n1")], [["n1"]] * PARTITIONS
    with Restoring([first]) as one, Restoring([second]) as other:
        writing = one.run(places, "new", replicas)
        next(writing)
        with pytest.raises(DirectoryInUse):
            next(other.run(places, "new", replicas))
        assert len(list(writing)) == PARTITIONS - 1
    storage = opened(file, "n1")
    assert [storage.load(partition).last_index for partition in range(PARTITIONS)] == [12, 12]
    storage.close()


def test_mismatched_input_is_rejected_and_nothing_changes(
    tmp_path: Path, file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    good = checkpoint(tmp_path / "good", (11, 11))

    def refused(why: str, *checkpoints: Path, into: Path = file) -> None:
        before = sorted(into.parent.rglob("*"))
        assert restore(into, *checkpoints) in (1, 2)
        assert why in " ".join(capsys.readouterr().err.split())
        assert sorted(into.parent.rglob("*")) == before

    refused("committed entries of partition 1:", checkpoint(tmp_path / "short", (11, 0)))
    foreign = checkpoint(tmp_path / "foreign", (11, 11), cluster="c2")
    refused("name checkpoints of one cluster", good, foreign)
    refused("is the data directory of node 'n1'", tmp_path / "good-node")
    refused("is not a checkpoint", tmp_path / "new")
    refused("`partitions: 2`", good, into=write_file(tmp_path / "more", partitions=4))
    refused("the old cluster's id", good, into=write_file(tmp_path / "same", f"cluster_id: {OLD}\n"))
    memory = write_file(tmp_path / "memory", "storage: {backend: memory}\n")
    refused("restored to rocksdb", good, into=memory)
    (file.parent / "n3").mkdir()
    (file.parent / "n3" / "photo").touch()
    refused("n3 is not empty (it holds 'photo')", good)
    assert run(["restore", str(good), "--into", str(file), "--id", "n9"]) == 2
    assert "has no node 'n9'" in capsys.readouterr().err


def test_the_checkpoints_are_unchanged(tmp_path: Path, file: Path) -> None:
    copy = checkpoint(tmp_path / "a", (11, 11))
    for into in (file, write_file(tmp_path / "again")):
        assert restore(into, copy) == 0
    storage = RocksStorage(claim_existing(copy), read_only=True)
    check_equal(storage, [replace(log_of(0, 10), hard=HardState(4, "n2", 11))])
    storage.close()


def test_the_digest_is_equal_only_for_the_same_checkpoints(tmp_path: Path, file: Path) -> None:
    a, b = checkpoint(tmp_path / "a", (11, 5)), checkpoint(tmp_path / "b", (5, 11))
    digests = {}
    for node, checkpoints in {"n1": (a, b), "n2": (b, a), "n3": (a,), "n4": (b,)}.items():
        assert restore(file, *checkpoints, more=("--id", node)) == 0
        storage = opened(file, node)
        digests[node] = storage.get_meta(RESTORED)
        storage.close()
    assert digests["n1"] == digests["n2"]
    assert len({digests["n1"], digests["n3"], digests["n4"], None}) == 4


def test_certificates_of_another_name_and_a_missing_users_file_are_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    security = (
        "tls: {cert: '{node}.pem', key: '{node}.key', peer_ca: ca.pem}\nauth: {users_file: users.yaml}\n"
    )
    file = write_file(tmp_path / "new", security)
    old = file.with_name("old.yaml")
    old.write_text(file.read_text().replace("cluster_name: new", "cluster_name: old"))
    assert run(["certs", "init", str(old)]) == 0
    copy = checkpoint(tmp_path / "a", (11, 11))

    def obstacles(node: str) -> str:
        capsys.readouterr()
        assert restore(file, copy, more=["--id", node, "--json"]) == 0
        return "\n".join(json.loads(capsys.readouterr().out)["before_start"])

    found = obstacles("n1")
    assert [name in found for name in ("n1.pem", "n2.pem", "users.yaml")] == [True, False, True]
    assert run(["certs", "node", str(file), "n2", "--authority", str(file.parent / "authority/old")]) == 0
    assert run(["users", "add", str(file), "orders", "--role", "read"]) == 0
    assert obstacles("n2") == ""


def test_all_events_option_restores_events_after_the_cut(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    copy = checkpoint(tmp_path / "a", (11, 11))
    write_cut(copy, Cut("a", (4, 7)))
    assert restore(write_file(tmp_path / "cut"), copy, more=["--json"]) == 0
    cut = json.loads(capsys.readouterr().out)
    assert restore(write_file(tmp_path / "all"), copy, more=["--json", "--all-events"]) == 0
    everything = json.loads(capsys.readouterr().out)
    assert (cut["consistent_cut"], everything["consistent_cut"]) == (True, False)
    assert cut["events"] == log_of(0, 3).next_position + log_of(1, 6).next_position - 2
    assert cut["events"] + cut["omitted_events"] == everything["events"]


def test_founders_of_a_restored_cluster_have_names_that_its_logs_never_had(tmp_path: Path) -> None:
    source = checkpoint(tmp_path / "a", (11, 11))
    for name in ("first", "second"):  # the second restores a checkpoint of the first
        file = write_file(tmp_path / name)
        assert restore(file, source) == 0
        founding = founding_map(load_settings(file))
        node = min(set(founding.nodes_of(0)) & set(founding.nodes_of(1)))
        storage = opened(file, node)
        bootstrap = Bootstrap(storage, node, storage.identity.replica_id, founding, incarnation=1)
        for peer in bootstrap.missing():
            bootstrap.peer_accepted(peer)
        for partition in range(PARTITIONS):
            *before, now = (set(one.configuration.voters) for one in storage.load(partition).configurations)
            assert now == set(bootstrap.map.replicas[partition])
            assert now.isdisjoint(set().union(*before))
            assert f"{node}@{LocalReplicas(storage, PARTITIONS).kept[partition]}" in now
        source = tmp_path / f"{name}-checkpoint"
        storage.checkpoint(source)
        storage.close()


def test_checkpoints_of_two_foundings_are_rejected(tmp_path: Path, file: Path) -> None:
    checkpoints = []
    for name in ("first", "second"):
        checkpoint(tmp_path / name, (11, 11))
        storage = open_rocks(tmp_path / f"{name}-node", cluster_id=OLD, partition_count=PARTITIONS)
        storage.put_meta({FOUNDING_ID: name.encode()})
        checkpoints.append(tmp_path / f"{name}-founded")
        storage.checkpoint(checkpoints[-1])
        storage.close()
    assert restore(file, *checkpoints) != 0
    assert not (file.parent / "n1").exists()
    assert restore(file, checkpoints[0], tmp_path / "first") == 0


def recovered_checkpoint(path: Path) -> Path:
    """A checkpoint of a node at which `unsafe-recover` continued each log after entry 5."""
    storage = open_rocks(path.with_name(f"{path.name}-node"), cluster_id=OLD, partition_count=PARTITIONS)
    for partition in range(PARTITIONS):
        log = log_of(partition, 4)
        log.configuration("n1", term=MISSED_TERMS_MAX)
        log.events(("after", 1), term=MISSED_TERMS_MAX)
        storage.write([PartitionWrite(partition, HardState(MISSED_TERMS_MAX, "", 7), None, log.entries)])
    storage.checkpoint(path)
    storage.close()
    return path


def test_a_longer_replica_that_a_recovery_discarded_is_not_restored(
    tmp_path: Path, file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    stale, current = checkpoint(tmp_path / "a", (11, 11)), recovered_checkpoint(tmp_path / "b")
    for path in (stale, current):
        write_cut(path, Cut("monday", (7, 7)))
    assert restore(file, stale, current, more=["--json"]) == 0
    told = json.loads(capsys.readouterr().out)
    for one in told["partitions"]:
        storage = opened(file, one["replicas"][0])
        head = storage.head(one["partition"], "after")
        storage.close()
        assert head is not None
    assert (told["omitted_events"], told["ignored_replicas"]) == (0, {str(stale): [0, 1]})


@pytest.mark.parametrize(("commit", "is_prefix"), [(5, True), (6, False), (11, False)])
def test_backups_from_before_and_after_a_recovery_are_not_mixed(
    tmp_path: Path, file: Path, commit: int, is_prefix: bool
) -> None:
    before, after = checkpoint(tmp_path / "a", (5, commit)), recovered_checkpoint(tmp_path / "b")
    assert (restore(file, before, after) == 0) is is_prefix
    assert (file.parent / "n1").exists() is is_prefix


def test_a_restore_continues_inside_the_gap_of_another_checkpoint(tmp_path: Path) -> None:
    whole, sparse = (open_rocks(tmp_path / name, partition_count=8) for name in ("whole", "sparse"))
    for storage in (whole, sparse):
        for partition in set(range(8)) - {P}:
            storage.write(
                [PartitionWrite(partition, HardState(3, "", 2), None, log_of(partition, 1).entries)]
            )
    writer = Writer(sparse)
    for _ in range(12):
        writer.write(writer.request(A))
    whole.write([PartitionWrite(P, HardState(1, "", 5), None, writer.entries()[:5])])
    writer.remove(truncation(A, 11))
    writer.scavenge(ALWAYS)
    for storage in (whole, sparse):
        storage.checkpoint(storage.path.with_suffix(".checkpoint"))
        storage.close()
    with Restoring([tmp_path / "whole.checkpoint", tmp_path / "sparse.checkpoint"]) as restore:
        restore._copies[P].reverse()  # as if the beginning of the longer log were corrupt
        list(restore.run([Place("n1", tmp_path / "new")], OLD, [["n1"]] * 8))
    with closing(RocksStorage(claim_existing(tmp_path / "new"))) as storage:
        assert storage.has_deletions
        check_lookups(storage)
        assert (storage.entries_at(P, [7])[0].first_index, storage.head(P, A).version) == (6, 12)
        assert state_at(storage, P, A)[0].first_version == 11


@pytest.mark.parametrize(
    ("leader", "is_complete"), [("intact", True), ("damaged", False), ("unrecorded", False)]
)
def test_a_restore_is_complete_only_if_each_checkpoint_that_it_reads_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, leader: str, is_complete: bool
) -> None:
    checkpoints = [tmp_path / "follower.checkpoint", tmp_path / "leader.checkpoint"]
    for path in checkpoints:
        with closing(open_rocks(path.with_suffix(""), partition_count=8, node_id=path.stem)) as storage:
            for partition in set(range(8)) - {P}:
                entries = log_of(partition, 1).entries
                storage.write([PartitionWrite(partition, HardState(3, "", 2), None, entries)])
            writer = Writer(storage)
            for _ in range(3):
                writer.write(writer.request(A))
            writer.remove(truncation(A, 3))
            end = storage.load(P).hard.commit
            if (path.stem, leader) == ("leader", "damaged"):
                storage._database.events[keys.entry_key(P, 1)] = writer.entries()[0].record[:-1] + b"?"
            storage.checkpoint(path)
    if leader != "unrecorded":
        write_complete_from(checkpoints[1], {P: end})

    def attempt() -> int:
        with suppress(KeyboardInterrupt), Restoring(checkpoints) as restore:
            list(restore.run([Place("n1", tmp_path / "new")], OLD, [["n1"]] * 8))
            return 0
        return 130

    restore_write_by_write(monkeypatch, attempt)
    state, _ = logs_in(tmp_path / "new")[P]
    assert state.configurations[-1].configuration.fork.is_complete == is_complete
