"""`allsource unsafe-recover`: what is here goes on, after it was said what may be lost."""

from __future__ import annotations

import json
from collections.abc import Callable
from io import StringIO
from pathlib import Path
from typing import Any

import pytest
import structlog

from allsource.cluster.consensus.messages import AppendReply
from allsource.cluster.membership.changes import acquainted, founding_map, is_awaited
from allsource.cluster.membership.cluster_map import CONTROL_STREAM
from allsource.config.load import load_settings
from allsource.node import daemon
from allsource.node.assembly import open_node_storage
from allsource.node.cli import recover
from allsource.node.cli.app import run
from allsource.node.formation.copies import founding_copies
from allsource.storage.interface import Storage
from allsource.storage.model.entry import CONFIG
from allsource.storage.model.log import HardState, PartitionWrite
from tests.cluster.consensus.lab import Bench
from tests.storage.logs import LogModel

CONTROL = 4


@pytest.fixture
def file(tmp_path: Path) -> Path:
    """A cluster of three, whose second node keeps two partitions and the cluster map's."""
    path = tmp_path / "cluster.yaml"
    nodes = "".join(
        f"  - {{id: n{n}, host: 127.0.0.1, port: {7000 + n}, http_port: {8000 + n}}}\n" for n in (1, 2, 3)
    )
    path.write_text(f"cluster_name: t\nsecret: long enough\npartitions: {CONTROL}\nnodes:\n{nodes}")
    storage = opened(path)
    for partition in (1, 2, CONTROL):
        log = log_of(partition)
        storage.write([PartitionWrite(partition, HardState(5, "n3", 3), None, log.entries)])
    storage.put_meta(founding_copies((1, 2, CONTROL)))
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
    """Who votes in each partition, by the node's own log."""

    def look() -> dict[int, Any]:
        storage = opened(file)
        states = [storage.load(partition) for partition in range(CONTROL + 1)]
        storage.close()
        return {s.partition: s.configurations[-1].configuration.voters for s in states if s.last_index}

    return look


ALL = ("n1", "n2", "n3")


def test_it_says_what_may_be_lost_and_does_nothing_unasked(
    file: Path,
    voters: Callable[[], dict[int, Any]],
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("sys.stdin", StringIO())
    assert run(["unsafe-recover", str(file), "--id", "n2"]) == 2
    assert "nobody is there to be asked: --partitions names" in capsys.readouterr().err
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr(recover.click, "prompt", lambda *_, **__: "")
    assert run(["unsafe-recover", str(file), "--id", "n2"]) == 0
    told = capsys.readouterr()
    assert "The events that only the lost nodes had are gone" in told.err
    rows = [line.split() for line in told.out.splitlines() if line[:1].isdigit()]
    assert [row[0] for row in rows] == ["1", "2", str(CONTROL)]
    assert rows[0] == ["1", *ALL, "3", "5", "2", "2023-11-14T22:13:20.005003Z"]
    assert voters() == dict.fromkeys((1, 2, CONTROL), ALL)


def test_the_partitions_that_were_named_are_its_alone_and_the_logs_say_so(
    file: Path, voters: Callable[[], dict[int, Any]], capsys: pytest.CaptureFixture[str]
) -> None:
    assert (
        run(["unsafe-recover", str(file), "--id", "n2", "--partitions", "2,4", "--lost", "n1", "--yes"])
        == 0
    )
    assert "2 partitions are n2's alone now" in capsys.readouterr().out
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
            daemon._say_what_was_forced(storage, load_settings(file), structlog.get_logger())
    assert [(line["partition"], line["log_level"]) for line in lines] == [
        (2, "warning"),
        (CONTROL, "warning"),
    ]
    storage.close()


def test_a_lost_voter_that_comes_back_does_not_take_its_log_for_the_one_that_went_on(file: Path) -> None:
    """It has an entry of the next term, of a leader whom the other node never heard. The forced one had
    the same term and index: so both logs counted as equal up to there, and kept different events."""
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


def test_who_is_lost_begins_anew_by_the_map(file: Path) -> None:
    storage = opened(file)
    founding = acquainted(founding_map(load_settings(file)), {"n1": "the old disk of n1"})
    storage.put_meta({"map": founding.encode()})
    storage.close()
    for _ in range(2):  # the second time there is nothing left to change in the map
        assert (
            run(["unsafe-recover", str(file), "--id", "n2", "--partitions", "all", "--lost", "n1", "--yes"])
            == 0
        )
        storage = opened(file)
        head, newest = storage.head(CONTROL, CONTROL_STREAM), recover._map_in(storage, CONTROL)
        assert head is not None
        assert newest is not None
        assert newest.version == head.version == 1
        assert [is_awaited(member) for member in newest.members] == [True, False, False]
        assert newest.replicas[1] == ("n2", "n3", "n1@1")
        assert newest.removed == {"the old disk of n1": 1}
        state = storage.load(CONTROL)
        assert state.hard.commit == state.last_index
        assert [list(storage.verify(partition)) for partition in range(CONTROL + 1)] == [[]] * 5
        storage.close()


def test_where_a_copy_is_only_damaged_nobody_is_lost(
    file: Path, voters: Callable[[], dict[int, Any]]
) -> None:
    """Whoever was named had to begin anew with all that it has."""
    assert (
        run(["unsafe-recover", str(file), "--id", "n2", "--partitions", "4", "--lost", "none", "--yes"])
        == 0
    )
    assert voters() == {1: ALL, 2: ALL, CONTROL: ("n2",)}
    storage = opened(file)
    assert recover._map_in(storage, CONTROL) is None, "it is as it was"
    storage.close()


def test_whoever_is_asked_may_still_say_no(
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


def test_a_copy_that_began_later_goes_on_under_its_own_name(
    file: Path, voters: Callable[[], dict[int, Any]]
) -> None:
    storage = opened(file)
    storage.put_meta({"copy/1": b"17"})
    storage.close()
    assert run(["unsafe-recover", str(file), "--id", "n2", "--partitions", "1", "--yes"]) == 0
    assert voters()[1] == ("n2@17",)


def test_what_cannot_be_is_refused(
    file: Path, voters: Callable[[], dict[int, Any]], capsys: pytest.CaptureFixture[str]
) -> None:
    storage = opened(file)
    storage.put_meta({"damaged/1": b"a record fails its CRC"})
    storage.close()

    def refused(why: str, *arguments: str, node: str = "n2") -> None:
        assert run(["unsafe-recover", str(file), "--id", node, *arguments, "--yes"]) == 2
        assert why in " ".join(capsys.readouterr().err.split())

    refused("keeps no partition '3'", "--partitions", "2,3")
    refused("keeps no partition 'x'", "--partitions", "x")
    refused("damaged here: partition 1", "--partitions", "all")
    refused("no node 'n9'", "--partitions", "1", node="n9")
    refused("'n2' is none of the other nodes, n1, n3", "--partitions", "4", "--lost", "n1,n2")
    refused("holds no data", "--partitions", "1", node="n1")
    assert voters() == dict.fromkeys((1, 2, CONTROL), ALL)


def test_what_it_has_as_json(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["unsafe-recover", str(file), "--id", "n2", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)["partitions"]
    assert [(one["partition"], one["last_term"], one["last_index"]) for one in found] == [
        (1, 3, 5),
        (2, 3, 5),
        (CONTROL, 3, 5),
    ]
