"""`export`, `import` and `tail` keep the labels of events."""

import json

import pytest

from allsource import InvalidRequest, NewEvent
from allsource.cli.events.basic import events_of_lines
from allsource.testing.node import MemoryNode
from tests.support.imports import Commands, cli, event, lines, with_times

pytestmark = pytest.mark.long

__all__ = ["cli"]


def labels_in(cli, stream="s"):
    return [list(stored.labels) for stored in cli.events(stream)]


@pytest.mark.parametrize("count", [1, 10], ids=["line by line", "in columns"])
def test_an_import_restores_the_labels_of_an_export(cli, tmp_path, capsys, count):
    given = [["a", 'größe "1"'], [], ["b"]]
    with cli.node.blocking_client() as client:
        for labels in given:
            client.append("s", [NewEvent.json("T", n) for n in range(count)], labels=labels)
        client.append("erased", [NewEvent.json("T"), NewEvent.json("T")], labels=["c"])
        client.erase("erased", [1])
    assert cli("export", cli.file)[0] == 0
    exported = [json.loads(line) for line in cli.file.read_text().splitlines()]
    assert [line.get("labels") for line in exported if line.get("stream") == "erased"] == [None, ["c"]]
    with MemoryNode() as node:
        other = Commands(node, tmp_path, capsys)
        for options in ((), ("--again",)):
            assert other("import", cli.file, *with_times(options))[0] == 0
            assert labels_in(other) == [labels for labels in given for _ in range(count)]
            assert labels_in(other, "erased") == [[], ["c"]]


def test_the_output_of_tail_can_be_imported_with_its_labels(cli):
    assert cli.load(lines(event(1, labels=["a"]), event(2)))[0] == 0
    status, printed = cli("tail", "--json")
    assert status == 0
    assert cli.load(printed.replace('"s"', '"t"').encode())[0] == 0
    assert labels_in(cli, "t") == [["a"], []]


def test_undeleted_events_get_their_labels_back(cli):
    text = lines(event(1, labels=["a"]), event(2), event(3, labels=["b"]))
    assert cli.load(text)[0] == 0
    with cli.node.blocking_client() as client:
        client.delete("s")
    assert cli.load(text)[0] == 1
    status, printed = cli.load(text, "--undelete")
    assert (status, "erasure by label" in printed) == (0, True)
    assert labels_in(cli) == [["a"], [], ["b"]]


def test_a_csv_cell_has_the_labels_as_an_array(cli):
    assert cli.load(b'stream,type,data,labels\ns,T,1,"[""a"", ""b,c""]"\ns,T,2,\n')[0] == 0
    assert labels_in(cli) == [["a", "b,c"], []]


@pytest.mark.parametrize(
    "line",
    [
        *(event(1, labels=labels) for labels in ("a", [1], [""], {"a": 1}, ["\ud83d"])),
        event(None, labels=["a"], erased=True),
    ],
)
def test_invalid_labels_stop_the_import_at_their_line(cli, line):
    status, printed = cli.load(lines(event(0), line))
    assert (status, "line 2" in printed, cli.data()) == (1, True, [])


def test_a_line_that_repeats_an_id_with_other_labels_is_an_error(cli):
    same = {"id": "00000000-0000-4000-8000-000000000001"}
    assert cli.load(lines(event(1, labels=["a"], **same), event(1, labels=["b"], **same)))[0] == 1


def test_a_cloud_event_is_imported_with_its_labels(cli):
    attributes = {"specversion": "1.0", "id": "1", "source": "/s", "type": "T", "subject": "s"}
    assert cli.load(lines(attributes | {"allsourcelabels": '["a"]'}))[0] == 0
    assert labels_in(cli) == [["a"]]


def test_labels_that_become_data_are_reported(cli):
    text = lines(*(event(n, labels=["a"], at="2020-01-01T00:00:00Z") for n in (1, 2)))
    status, printed = cli.load(text, "--time", "at")
    assert (status, printed.count("'labels'"), labels_in(cli)) == (0, 1, [[], []])


def test_append_says_where_the_labels_of_lines_go():
    with pytest.raises(InvalidRequest, match="--label"):
        events_of_lines(b'{"type": "T", "data": 1, "labels": ["a"]}')
