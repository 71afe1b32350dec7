"""`allsource unsafe-recover` reports what may be lost, then continues from this node's data."""

import json
from collections.abc import Callable
from contextlib import closing
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
import structlog

from allsource.cli.app import run
from allsource.cli.control.ports import free_ports
from allsource.cli.recovery import recover
from allsource.cluster.consensus.messages import AppendReply
from allsource.cluster.consensus.validation import SURPLUS, ProtocolViolation
from allsource.cluster.membership.changes import founding_map, is_awaited, lose, pause, with_replica_ids
from allsource.cluster.membership.cluster_map import CONTROL_STREAM
from allsource.cluster.membership.recovery import MISSED_VERSIONS_MAX
from allsource.config.load import load_settings
from allsource.node.assembly import open_node_storage
from allsource.node.observe.startup_log import log_forced_recoveries
from allsource.node.reconcile.local_replicas import LocalReplicas, founding_replicas
from allsource.storage.interface import Storage
from allsource.storage.model.entry import CONFIG
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.log import HardState, PartitionWrite
from allsource.storage.rocksdb.copying import incoming
from tests.cluster.consensus.bench import Bench, entry
from tests.storage.logs import LogModel
from tests.support.copying import leave_half_installed

pytestmark = pytest.mark.long

CONTROL = 4


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """A three-node cluster whose second node stores two partitions and the cluster map's partition."""
    path = tmp_path / "cluster.yaml"
    ports = free_ports(6)
    nodes = "".join(
        f"  - {{id: n{n}, host: 127.0.0.1, port: {ports.pop()}, http_port: {ports.pop()}}}\n"
        for n in (1, 2, 3)
    )
    path.write_text(f"cluster_name: t\nsecret: long enough\npartitions: {CONTROL}\nnodes:\n{nodes}")
    storage = opened(path)
    for partition in (1, 2, CONTROL):
        log = log_of(partition)
        storage.write([PartitionWrite(partition, HardState(5, "n3", 3), None, log.entries)])
    storage.put_meta(founding_replicas((1, 2, CONTROL)))
    storage.close()
    return path


def log_of(partition: int) -> LogModel:
    log = LogModel(partition)
    log.configuration("n1", "n2", "n3", term=0)
    for _ in range(4):
        log.events(("s", 1), term=3)
    return log


def opened(file: Path, node: str = "n2") -> Storage:
    return open_node_storage(load_settings(file), node)


@pytest.fixture
def voters(file: Path) -> Callable[[], dict[int, Any]]:
    """The voters of each partition, according to the node's own log."""

    def look() -> dict[int, Any]:
        storage = opened(file)
        states = [storage.load(partition) for partition in range(CONTROL + 1)]
        storage.close()
        return {s.partition: s.configurations[-1].configuration.voters for s in states if s.last_index}

    return look


ALL = ("n1", "n2", "n3")


def test_it_reports_what_may_be_lost_and_needs_confirmation(
    file: Path,
    voters: Callable[[], dict[int, Any]],
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("sys.stdin", StringIO())
    assert run(["unsafe-recover", str(file), "--id", "n2"]) == 2
    assert "without a terminal: name the partitions" in capsys.readouterr().err
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr(recover.click, "prompt", lambda *_, **__: "")
    assert run(["unsafe-recover", str(file), "--id", "n2"]) == 0
    told = capsys.readouterr()
    assert "only the lost nodes stored are gone" in told.err
    rows = [line.split() for line in told.out.splitlines() if line[:1].isdigit()]
    assert [row[0] for row in rows] == ["1", "2", str(CONTROL)]
    assert rows[0] == ["1", *ALL, "3", "5", "2", "2023-11-14T22:13:20.005003Z"]
    for options in ([], ["--partitions", "all", "--lost", "n1,n3", "--yes"]):
        assert run(["unsafe-recover", "--config", str(file), "--id", "n2", "--dry-run", *options]) == 0
        assert told.out in capsys.readouterr().out
    assert voters() == dict.fromkeys((1, 2, CONTROL), ALL)


def test_a_pause_outlasts_a_recovery_which_says_how_to_end_it(
    file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with closing(opened(file)) as storage:
        recover._append_map(storage, pause(founding_map(load_settings(file)), paused=True))
    options = ["--id", "n2", "--partitions", "all", "--lost", "n1,n3", "--yes"]
    for _ in range(2):  # the second run reads the map that the first has written
        assert run(["unsafe-recover", str(file), *options]) == 0
        assert "cluster resume" in capsys.readouterr().out


def test_the_node_becomes_sole_voter_of_the_named_partitions_and_logs_it(
    file: Path, voters: Callable[[], dict[int, Any]], capsys: pytest.CaptureFixture[str]
) -> None:
    assert (
        run(["unsafe-recover", str(file), "--id", "n2", "--partitions", "2,4", "--lost", "n1", "--yes"])
        == 0
    )
    assert "recovered 2 partitions with n2" in capsys.readouterr().out
    assert voters() == {1: ALL, 2: ("n2",), CONTROL: ("n2",)}
    storage, log = opened(file), log_of(2)
    assert storage.load(2).hard == HardState(6 + recover.MISSED_TERMS_MAX, "", 6)
    *before, said = storage.entries(2, 1, 10, 1 << 30)
    assert before == log.entries
    assert (said.kind, said.term) == (CONFIG, 6 + recover.MISSED_TERMS_MAX)
    assert b"n2 went on alone from term 3, index 5; the voters were n1 n2 n3" in said.payload()
    assert list(storage.verify(2)) == []
    with structlog.testing.capture_logs() as lines:
        for _ in range(2):
            log_forced_recoveries(storage, load_settings(file), structlog.get_logger())
    assert [(line["partition"], line["log_level"]) for line in lines] == [
        (2, "warning"),
        (CONTROL, "warning"),
    ]
    storage.close()


def test_the_log_of_a_returning_lost_voter_does_not_match_the_recovered_log(file: Path) -> None:
    """The lost voter has an entry of the next term, from a leader that the recovered node never heard from.
    If the forced entry had the same term and index, the logs would match while holding different events."""
    assert run(["unsafe-recover", str(file), "--id", "n2", "--partitions", "2", "--yes"]) == 0
    storage = opened(file)
    went_on = storage.load(2)
    storage.close()
    came_back = Bench([3, 3, 3, 3, 6])
    assert came_back.group.log.last_index == went_on.last_index
    end = (went_on.last_index, went_on.last_term)
    came_back.append("b", went_on.last_term + 1, end, [], commit=went_on.last_index)
    _, reply = came_back.last_sent()
    assert isinstance(reply, AppendReply)
    assert not reply.accepted


def test_the_map_gives_a_lost_node_new_replicas(file: Path) -> None:
    storage = opened(file)
    founding = with_replica_ids(founding_map(load_settings(file)), {"n1": "the old disk of n1"})
    storage.put_meta({"map": founding.encode()})
    storage.close()
    names, version = {"n1"}, 0
    for _ in range(2):
        assert (
            run(["unsafe-recover", str(file), "--id", "n2", "--partitions", "all", "--lost", "n1", "--yes"])
            == 0
        )
        storage = opened(file)
        head, newest = storage.head(CONTROL, CONTROL_STREAM), recover._map_in(storage, CONTROL)
        assert head is not None
        assert newest is not None
        assert newest.version == head.version > version + MISSED_VERSIONS_MAX
        assert [is_awaited(member) for member in newest.members] == [True, False, False]
        *others, name = newest.replicas[1]
        assert (others, name in names) == (["n2", "n3"], False)
        assert name == f"n1@{newest.copy_offset + version + 1}"
        names, version = {*names, name}, newest.version
        assert newest.removed == {"the old disk of n1": 1}
        state = storage.load(CONTROL)
        assert state.hard.commit == state.last_index
        assert [list(storage.verify(partition)) for partition in range(CONTROL + 1)] == [[]] * 5
        storage.close()


def test_no_node_is_lost_when_a_replica_is_only_corrupt(
    file: Path, voters: Callable[[], dict[int, Any]]
) -> None:
    """A node that is named as lost would have to discard all its data."""
    assert (
        run(["unsafe-recover", str(file), "--id", "n2", "--partitions", "4", "--lost", "none", "--yes"])
        == 0
    )
    assert voters() == {1: ALL, 2: ALL, CONTROL: ("n2",)}
    storage = opened(file)
    newest, founding = recover._map_in(storage, CONTROL), founding_map(load_settings(file))
    assert newest is not None
    assert (newest.replicas, newest.removed) == (founding.replicas, {})
    assert not any(map(is_awaited, newest.members))
    storage.close()


def test_an_incomplete_copy_counts_as_an_empty_replica(file: Path, tmp_path: Path) -> None:
    with closing(opened(file)) as storage:
        leave_half_installed(storage, 1, tmp_path / "checkpoint")
    assert run(["verify", str(file), "--id", "n2"]) == 0
    assert run(["unsafe-recover", str(file), "--id", "n2", "--partitions", "1", "--yes"]) == 0
    with closing(opened(file)) as storage:
        assert (storage.load(1).next_position, list(storage.verify(1))) == (1, [])
        assert not incoming.is_incomplete(storage, 1)
        assert not incoming.folder_of(storage.path, 1).exists()


def test_the_prompt_can_be_declined(
    file: Path, voters: Callable[[], dict[int, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = iter(["n", "1 2", "y"])
    monkeypatch.setattr("sys.stdin", StringIO())
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr("click.termui.visible_prompt_func", lambda _: next(answers))
    assert run(["unsafe-recover", str(file), "--id", "n2", "--partitions", "all"]) == 130
    assert voters()[1] == ALL
    assert run(["unsafe-recover", str(file), "--id", "n2"]) == 0
    assert voters() == {1: ("n2",), 2: ("n2",), CONTROL: ALL}


def test_a_replica_added_later_is_recovered_under_its_own_name(
    file: Path, voters: Callable[[], dict[int, Any]]
) -> None:
    storage = opened(file)
    storage.put_meta({"copy/1": b"17"})
    storage.close()
    assert run(["unsafe-recover", str(file), "--id", "n2", "--partitions", "1", "--yes"]) == 0
    assert voters()[1] == ("n2@17",)


def test_impossible_requests_are_rejected(
    file: Path, voters: Callable[[], dict[int, Any]], capsys: pytest.CaptureFixture[str]
) -> None:
    storage = opened(file)
    storage.put_meta({"damaged/1": b"a record fails its CRC"})
    storage.close()

    def refused(why: str, *arguments: str, node: str = "n2") -> None:
        assert run(["unsafe-recover", str(file), "--id", node, *arguments, "--yes"]) == 2
        assert why in " ".join(capsys.readouterr().err.split())

    refused("no replica of partition '3'", "--partitions", "2,3")
    refused("no replica of partition 'x'", "--partitions", "x")
    refused("partition 1 is corrupt", "--partitions", "all")
    refused("no node 'n9'", "--partitions", "1", node="n9")
    refused("'n2' is not one of the other nodes (n1, n3)", "--partitions", "4", "--lost", "n1,n2")
    refused("holds no data", "--partitions", "1", node="n1")
    assert voters() == dict.fromkeys((1, 2, CONTROL), ALL)


def test_the_local_state_as_json(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["unsafe-recover", str(file), "--id", "n2", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)["partitions"]
    assert [(one["partition"], one["last_term"], one["last_index"]) for one in found] == [
        (1, 3, 5),
        (2, 3, 5),
        (CONTROL, 3, 5),
    ]


def test_a_partition_without_a_replica_is_offered_and_restarts_empty_only_when_named(
    file: Path, voters: Callable[[], dict[int, Any]], capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["unsafe-recover", str(file), "--id", "n2", "--yes", "--partitions"]
    assert run([*command, "0", "--lost", "n1"]) == 2, "n3 has a copy"
    assert run([*command, "all", "--lost", "n1,n3"]) == 0
    assert "--id n2 --partitions 0,3 --lost n1,n3" in capsys.readouterr().out
    assert voters().keys() == {1, 2, CONTROL}

    assert run([*command, "3"]) == 0, "the node remembers which nodes are lost"
    assert "--partitions 0 --lost" in capsys.readouterr().out
    storage = opened(file)
    state, copy = storage.load(3), LocalReplicas(storage, CONTROL + 1).kept[3]
    assert (state.last_index, state.hard.commit, state.next_position) == (1, 1, 1)
    assert state.configurations[0].configuration.voters == (f"n2@{copy}",)
    assert state.configurations[0].configuration.fork
    assert list(storage.verify(3)) == []
    storage.close()


def test_the_advice_names_the_former_voters_and_what_still_lacks_a_majority(
    file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["unsafe-recover", str(file), "--id", "n2", "--yes", "--partitions"]
    assert run([*command, "1"]) == 0
    told = capsys.readouterr().out
    assert all(f"cluster replace {n}" in told and f"remove {n} --dead" in told for n in ("n1", "n3"))
    assert run([*command, "2", "--lost", "n1,n3"]) == 0
    assert f"partition {CONTROL} (the cluster map) still has no quorum" in capsys.readouterr().out


def test_nodes_that_the_recovered_map_awaits_need_no_replace(
    file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["unsafe-recover", str(file), "--id", "n2", "--yes", "--lost", "n1,n3", "--partitions"]
    assert run([*command, str(CONTROL)]) == 0
    assert run([*command, "1"]) == 0
    assert "cluster replace" not in capsys.readouterr().out


def test_the_recovered_map_continues_one_that_the_node_knows_and_its_log_lacks(file: Path) -> None:
    heard = lose(with_replica_ids(founding_map(load_settings(file)), {"n3": "the old disk of n3"}), "n3")
    storage = opened(file)
    storage.put_meta({"map": heard.encode()})
    storage.close()
    assert (
        run(["unsafe-recover", str(file), "--id", "n2", "--partitions", "4", "--lost", "n1", "--yes"]) == 0
    )
    storage = opened(file)
    newest = recover._map_in(storage, CONTROL)
    storage.close()
    assert newest is not None
    assert "the old disk of n3" in newest.removed


def test_a_replica_whose_committed_events_were_discarded_halts_and_can_be_recovered(
    file: Path, voters: Callable[[], dict[int, Any]]
) -> None:
    def overwrite(term: int) -> None:
        survivor = Bench([3, 3, 3], hard=HardState(3, "", 4))
        survivor.append("b", term, (2, 3), [entry(3, term)], commit=3)

    with pytest.raises(ProtocolViolation):
        overwrite(4)
    with pytest.raises(Corrupt, match=SURPLUS) as found:
        overwrite(4 + recover.MISSED_TERMS_MAX)
    storage = opened(file)
    storage.put_meta({"damaged/1": found.value.message.encode()})
    storage.close()
    assert run(["unsafe-recover", str(file), "--id", "n2", "--partitions", "1", "--yes"]) == 0
    assert voters()[1] == ("n2",)
