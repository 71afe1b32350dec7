"""`tail`, `export` and `import` on a cluster with deleted and erased events."""

import json

import pytest

from allsource import NewEvent
from allsource.testing.node import MemoryNode
from tests.support.imports import Commands, cli, event, lines

__all__ = ["cli"]


@pytest.fixture
def source(tmp_path, capsys):
    with MemoryNode(partitions=1) as node, node.blocking_client() as client:
        client.append("s", [NewEvent.json("T", number) for number in range(5)])
        client.truncate("s", before=4)
        client.erase("s", [4])
        yield Commands(node, tmp_path, capsys)


def test_tail_says_how_many_events_were_deleted(source):
    status, printed = source("tail", "--from", "start")
    assert (status, "3 deleted" in printed, "$deletions" in printed) == (0, True, False)
    status, printed = source("tail", "-n", "9", "--json")
    assert [json.loads(line)["version"] for line in printed.splitlines()] == [4, 5]


@pytest.mark.parametrize("command", ["export", "tail"])
def test_an_erased_event_stays_erased_after_an_import(source, cli, tmp_path, command):
    if command == "export":
        assert source("export", tmp_path / "export")[0] == 0
        text = (tmp_path / "export").read_bytes()
    else:
        text = source("tail", "--json")[1].encode()
    assert [line["version"] for line in map(json.loads, text.splitlines()) if line.get("erased")] == [4]
    assert cli.load(text)[0] == 0
    assert [(one.erased, one.json()) for one in cli.events()] == [(True, None), (False, 4)]


def test_an_erased_event_with_data_is_refused(cli):
    assert (cli.load(lines(event(1, erased=True)))[0], cli.events()) == (1, [])
