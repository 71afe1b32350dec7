"""`allsource export --format parquet`, read back with DuckDB."""

import shlex
from datetime import UTC, datetime, timedelta

import duckdb
import pytest

from allsource.cli.transfer import export, parquet
from allsource.client import BINARY, NewEvent
from allsource.testing.node import MemoryNode
from tests.examples import commands, fenced, page
from tests.support.imports import Commands, cli

pytestmark = pytest.mark.long

__all__ = ["cli"]

THEN = datetime(2021, 3, 4, 23, 59, 59, 999_999, tzinfo=UTC)


@pytest.fixture
def client(cli, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    cli.file = tmp_path / "input"
    with cli.node.blocking_client() as client:
        yield client


def exported(cli, *options):
    status, printed = cli("export", "--format", "parquet", "events", *options)
    assert status == 0, printed
    return printed


def query(sql):
    with duckdb.connect(config={"autoinstall_known_extensions": False}) as database:
        return [tuple(row.values()) for row in database.sql(sql).to_arrow_table().to_pylist()]


def rows(columns):
    return query(f"SELECT {columns} FROM read_parquet('events/*/*.parquet') ORDER BY stream, version")


def over_days(client, count):
    for day in range(count):
        client.append_many([("s", NewEvent.json("T", day), "any")], timestamp=THEN + timedelta(days=day))


def test_the_guide_finds_all_events_of_one_customer(cli, client):
    for number in range(6):
        client.append(f"order-{number % 3}", NewEvent.json("Placed", {"customer": f"c-{41 + number % 2}"}))
    client.append("photo", NewEvent("Taken", b"\xff", encoding=BINARY))
    guide = page("guides/analytics")
    (command,) = commands(fenced(guide, "sh")[0])
    assert cli(*shlex.split(command, comments=True)[1:])[0] == 0
    found = query(fenced(guide, "sql")[0])
    assert [row[1:3] for row in found] == [("order-1", 1), ("order-0", 2), ("order-2", 2)]


def test_every_field_is_kept(cli, client):
    events = [NewEvent("Text", '{"é": 1.50}'.encode(), b"\xff"), NewEvent("Bytes", b"", b"{}", BINARY)]
    client.append("a{t}", [*events, NewEvent.json("Secret", "gone", "too")])
    client.erase("a{t}", [3])
    exported(cli)
    assert rows("data, metadata, data_binary, metadata_binary, erased") == [
        ('{"é": 1.50}', None, None, b"\xff", False),
        (None, "{}", b"", None, False),
        (None, None, None, None, True),
    ]
    assert rows("id, stream, version, type, partition, position, epoch_us(timestamp), tag, tag_number") == [
        (
            str(e.uuid),
            e.stream,
            e.version,
            e.type,
            e.partition,
            e.position,
            e.timestamp_us,
            "t",
            e.tag_number,
        )
        for e in client.stream("a{t}")
    ]


def test_a_later_run_adds_only_the_new_events(cli, client, tmp_path):
    over_days(client, 2)
    exported(cli)
    before = {path: path.read_bytes() for path in tmp_path.glob("events/*/*")}
    exported(cli)
    assert set(tmp_path.glob("events/*/*")) == set(before)
    client.append_many([("s", NewEvent.json("T", 2), "any")], timestamp=THEN + timedelta(1, microseconds=1))
    exported(cli)
    assert rows("data, day::VARCHAR") == [("0", "2021-03-04"), ("1", "2021-03-05"), ("2", "2021-03-06")]
    assert all(path.read_bytes() == content for path, content in before.items())


@pytest.mark.parametrize("completed", range(3))
def test_an_interrupted_export_resumes_without_duplicates(cli, client, monkeypatch, completed):
    over_days(client, 3)
    write, left = parquet.Dataset._write, iter(range(completed))

    def failing(*arguments):
        if next(left, None) is None:
            raise OSError(28, "No space left on device")
        write(*arguments)

    with monkeypatch.context() as patched:
        patched.setattr(parquet.Dataset, "_write", failing)
        assert cli("export", "--format", "parquet", "events")[0] != 0
    exported(cli)
    assert rows("data") == [("0",), ("1",), ("2",)]


def test_a_large_export_is_written_in_sections(cli, client, monkeypatch, tmp_path):
    monkeypatch.setattr(parquet, "SECTION_BYTES", 1)
    for number in range(20):
        client.append(f"s{number:02}", NewEvent.json("T", number))
    exported(cli)
    assert len(list(tmp_path.glob("events/*/*"))) > 1
    assert rows("data") == [(str(number),) for number in range(20)]


def test_deleted_events_are_counted_and_left_out(cli, client):
    over_days(client, 3)
    client.truncate("s", 3)
    assert "2 events were deleted" in exported(cli)
    assert rows("version") == [(3,)]


def test_the_guide_leaves_out_what_was_removed_after_its_export(cli, client, tmp_path):
    for stream in ("a", "b", "c"):
        client.append(stream, [NewEvent.json("T", number) for number in range(3)])
    exported(cli)
    assert not (tmp_path / "events.deletions.parquet").exists()
    client.truncate("a", 2)
    client.erase("a", [3])
    client.delete("b")
    assert "deletions of 2 streams" in exported(cli)
    found = query(fenced(page("guides/analytics"), "sql")[1])
    assert sorted(found) == [("a", 2, "1"), ("c", 1, "0"), ("c", 2, "1"), ("c", 3, "2")]


def test_an_export_with_deletions_can_be_imported(cli, client, capsys, tmp_path):
    over_days(client, 3)
    client.truncate("s", 2)
    client.erase("s", [2])
    assert cli("export", "lines")[0] == 0
    with MemoryNode() as node:
        other = Commands(node, tmp_path, capsys)
        assert other("import", "lines")[0] == 0
        assert [(event.erased, event.json()) for event in other.events()] == [(True, None), (False, 2)]


def test_a_wrong_destination_or_selection_changes_nothing(cli, client, tmp_path, monkeypatch):
    over_days(client, 1)
    exported(cli)
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "notes.txt").touch()
    before = set(tmp_path.rglob("*"))
    for arguments in (["events", "--prefix", "x"], ["other"], ["other/notes.txt"], ["-"]):
        assert cli("export", "--format", "parquet", *arguments)[0] in (1, 2)
    assert (cli("export", "events")[0], cli("export", "new.parquet")[0]) == (2, 2)
    monkeypatch.setattr(export, "find_spec", lambda name: None)
    assert "pip install pyarrow" in cli("export", "--format", "parquet", "new")[1]
    assert set(tmp_path.rglob("*")) == before
