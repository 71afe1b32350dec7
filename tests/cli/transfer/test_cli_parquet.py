"""`allsource export --format parquet`, read back with DuckDB, Polars and pyarrow."""

import errno
import json
import os
import shlex
import shutil
import subprocess
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import duckdb
import polars as pl
import pyarrow.parquet as pq
import pytest

from allsource.cli.transfer.export_format import parquet
from allsource.cli.transfer.exporter import export
from allsource.cli.transfer.exporter.selection import EndPositions
from allsource.client import BINARY, AccessDenied, BlockingClient, NewEvent
from allsource.testing.node import MemoryNode
from tests.examples import commands, fenced, page
from tests.releases.builds import FORMAT_3, FORMAT_4, RELEASE_0_12, build_of
from tests.support.imports import Commands, cli

pytestmark = pytest.mark.long

__all__ = ["cli"]

THEN = datetime(2021, 3, 4, 23, 59, 59, 999_999, tzinfo=UTC)
GUIDE = page("guides/analytics")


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


def numbers(directory="events"):
    """The data of all events, on which every reader must agree, by directory and by pattern."""
    pattern = f"{directory}/*/*.parquet"
    columns = [
        *(
            [data for (data,) in query(f"SELECT data FROM read_parquet('{one}')")]
            for one in (directory, pattern)
        ),
        *(pl.scan_parquet(one).collect()["data"].to_list() for one in (directory, pattern)),
        pq.read_table(directory)["data"].to_pylist(),
    ]
    first, *others = (sorted(map(int, column)) for column in columns)
    assert others == [first] * 4
    return first


def found_by_the_guide():
    """The stream and version of what its first query finds, in DuckDB and in Polars."""
    found = [row[1:3] for row in query(fenced(GUIDE, "sql")[0])]
    names = {}
    exec(fenced(GUIDE, "python")[0], names)
    assert sorted(names["found"].select("stream", "version").rows()) == sorted(found)
    return found


def folders():
    return sorted(Path("events").glob("day=*"))


def interrupted(cli, monkeypatch, completed):
    """Run an export that fails after this many files."""
    write, left = parquet.Dataset._write, iter(range(completed))

    def failing(*arguments):
        if next(left, None) is None:
            raise OSError(errno.ENOSPC, "No space left on device")
        write(*arguments)

    with monkeypatch.context() as patched:
        patched.setattr(parquet.Dataset, "_write", failing)
        assert cli("export", "--format", "parquet", "events")[0] != 0


def on_day(client, day, stream, *events):
    client.append_many([(stream, list(events), "any")], timestamp=THEN + timedelta(days=day))


def over_days(client, count):
    for day in range(count):
        on_day(client, day, "s", NewEvent.json("T", day))


def test_the_guide_finds_all_events_of_one_customer(cli, client):
    for number in range(6):
        client.append(f"order-{number % 3}", NewEvent.json("Placed", {"customer": f"c-{41 + number % 2}"}))
    client.append("photo", NewEvent("Taken", b"\xff", encoding=BINARY))
    (command,) = commands(fenced(GUIDE, "sh")[0])
    assert cli(*shlex.split(command, comments=True)[1:])[0] == 0
    assert found_by_the_guide() == [("order-1", 1), ("order-0", 2), ("order-2", 2)]


def test_labels_are_a_column_of_lists(cli, client):
    client.append("s", NewEvent.json("T", 0))
    exported(cli)
    client.append("s", NewEvent.json("T", 1), labels=["a", "größe"])
    exported(cli)
    assert rows("labels") == [([],), (["a", "größe"],)]
    assert numbers() == [0, 1]


def append_both_versions(client):
    client.append("a", NewEvent.json("OrderPlaced", {"cents": 1050}))
    client.append("b", NewEvent.json("OrderPlaced", {"total": 7}, {"schema_version": 2}))


def test_the_schema_version_is_a_column(cli, client):
    append_both_versions(client)
    client.append(
        "c", [NewEvent("T", b"0", raw) for raw in (b'{"schema_version":"2"}', b"schema_version\xff")]
    )
    exported(cli)
    assert rows("schema_version") == [(None,), (2,), (None,), (None,)]
    assert query(fenced(GUIDE, "sql")[2]) == [("a", 10.5), ("b", 7)]


def test_no_text_breaks_a_query_or_is_lost(cli, client):
    cut = {
        rb"\ud83d": "\ufffd",
        rb"\uDE00\uD83D": "\ufffd\ufffd",
        rb"\ud83d\ud83d\ude00\ud83d\u0041": "\ufffd😀\ufffdA",
        rb"\\\udbff\\udc00": "\\\ufffd\\udc00",
    }
    whole = [rb"\uD83D\ude00", rb"\\ud83d", rb"\u0000\uffff", "\x7f\uffff".encode(), "😀".encode() * 2000]
    texts = [b'{"customer":"c-42","%s":"%s"}' % (one, one) for one in (*cut, *whole)]
    name = "a'\"\\*=/%\ufffd😀{😀}"
    client.append(name, [NewEvent(name, text, text) for text in texts])
    exported(cli)
    assert found_by_the_guide() == [(name, version + 1) for version in range(len(texts))]
    assert rows("type, tag, metadata ->> '$.customer'") == [(name, "😀", "c-42")] * len(texts)
    for column in ("data", "metadata"):
        assert rows(f"coalesce({column}_binary, encode({column}))") == [(text,) for text in texts]
        assert rows(f"{column}_binary IS NULL") == [(False,)] * len(cut) + [(True,)] * len(whole)
        shown = [list(json.loads(text).items())[1] for (text,) in rows(column)[: len(cut)]]
        assert shown == [(text, text) for text in cut.values()]


def test_the_readers_differ_as_the_guide_says(cli, client):
    values = [b"1", b"1e999", b"[" * 127 + b"]" * 127]
    events = [NewEvent("T", b'{"customer":"c-42","x":%s}' % value) for value in values]
    on_day(client, 0, "s", *events)
    exported(cli)
    assert len(query(fenced(GUIDE, "sql")[0])) == 3
    assert rows("day, timezone('Asia/Tokyo', timestamp)::DATE")[0] == (THEN.date(), date(2021, 3, 5))
    assert pq.read_table("events").select(["day", "timestamp"]).to_pylist()[0] == {
        "day": "2021-03-04",
        "timestamp": THEN,
    }
    frame = pl.read_parquet("events")
    assert frame.select("day", "timestamp").row(0) == (THEN.date(), THEN)
    assert frame["data"].str.json_path_match("$.customer").to_list() == ["c-42", None, None]
    Path("events/.DS_Store").write_text("x")
    exported(cli)
    assert pl.read_parquet("events/*/*.parquet").height == 3
    with pytest.raises(pl.exceptions.PolarsError):
        pl.read_parquet("events")


def test_an_export_without_events_can_be_queried_and_continued(cli, client):
    client.append("s", NewEvent.json("T", 0))
    exported(cli, "--from", "end")
    assert numbers() == found_by_the_guide() == query(fenced(GUIDE, "sql")[1]) == []
    client.append("s", NewEvent.json("T", 1))
    exported(cli, "--from", "end")
    assert numbers() == [1]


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


@pytest.mark.parametrize("removed", [1, 3])
def test_old_days_can_be_archived_and_put_back(cli, client, removed):
    over_days(client, 3)
    exported(cli)
    archived = {folder: folder.rename(folder.name) for folder in folders()[:removed]}
    client.truncate("s", 3)
    client.append("t", NewEvent.json("T", 3))
    exported(cli)
    assert numbers() == [0, 1, 2, 3][removed:]
    for folder, place in archived.items():
        place.rename(folder)
    Path("events").rename("moved")
    assert cli("export", "--format", "parquet", "moved")[0] == 0
    assert numbers("moved") == [0, 1, 2, 3]


def test_removing_the_newest_days_repeats_no_event_and_loses_no_other(cli, client):
    over_days(client, 3)
    exported(cli)
    client.truncate("s", 2)
    for kept, expected in [(2, [0, 1, 2]), (0, [1, 2])]:
        for folder in folders()[kept:]:
            shutil.rmtree(folder)
        exported(cli)
        assert numbers() == expected


@pytest.mark.parametrize("completed", range(4))
def test_an_interrupted_export_resumes_without_duplicates(cli, client, monkeypatch, completed):
    over_days(client, 3)
    interrupted(cli, monkeypatch, completed)
    assert f"{3 - completed} event" in exported(cli)
    assert numbers() == [0, 1, 2]


def test_an_export_that_is_interrupted_again_and_again_loses_and_repeats_nothing(cli, client, monkeypatch):
    for number in range(12):
        on_day(client, number // 4, f"s{number % 4}", NewEvent.json("T", number))
    interrupted(cli, monkeypatch, 1)
    client.delete("s0")  # its first event is only in the files now
    monkeypatch.setattr(parquet, "SECTION_BYTES", 1)  # these sections end before the first one
    for completed in (2, 1, 1):
        interrupted(cli, monkeypatch, completed)
    for _ in range(2):
        exported(cli)
        assert numbers() == [0, 1, 2, 3, 5, 6, 7, 9, 10, 11]


@pytest.mark.parametrize("has_unnamed_files", [True, False])
def test_a_kill_at_any_moment_leaves_a_readable_export(cli, client, monkeypatch, has_unnamed_files):
    on_day(client, 0, "s", NewEvent.json("T", -1))
    exported(cli)
    over_days(client, 2)
    copies = []

    def after_a_copy(call):
        def copying(*given, **named):
            copies.append(shutil.copytree("events", f"killed-{len(copies)}"))
            return call(*given, **named)

        return copying

    def write_in_halves(file, schema, **options):
        file.write(b"PAR1")
        file.flush()
        file.seek(0)
        return after_a_copy(writer)(file, schema, **options)

    writer = pq.ParquetWriter
    with monkeypatch.context() as patched:
        if not has_unnamed_files:
            patched.delattr(os, "O_TMPFILE", raising=False)
        patched.setattr(pq, "ParquetWriter", write_in_halves)
        patched.setattr(parquet, "fsync_directory", after_a_copy(parquet.fsync_directory))
        exported(cli)
    states = {
        tuple(sorted(path.relative_to(copy) for path in Path(copy).rglob("*"))): copy for copy in copies
    }
    assert {len(numbers(copy)) for copy in states.values()} == {1, 2, 3}
    for copy in states.values():
        assert cli("export", "--format", "parquet", copy)[0] == 0
        assert numbers(copy) == [-1, 0, 1]


@pytest.mark.parametrize("count", [20, 80])
def test_few_events_are_converted_at_once_however_many_a_file_has(cli, client, monkeypatch, count):
    client.append("s", [NewEvent.json("T", number, {"note": "x" * 2000}) for number in range(count)])
    monkeypatch.setattr(parquet, "ROW_GROUP_BYTES", 10_000)
    converted, table_of = [], parquet.table_of
    monkeypatch.setattr(parquet, "table_of", lambda batch: converted.append(len(batch)) or table_of(batch))
    exported(cli)
    assert max(converted) <= 5
    assert pq.read_table("events")["data"].to_pylist() == list(map(str, range(count)))


def test_a_mount_point_without_unnamed_files_can_be_exported_into(cli, client, monkeypatch):
    def replace(source, target):
        if "events" not in source.parts and "events" in target.parts:
            raise OSError(errno.EXDEV, "Invalid cross-device link")
        os.rename(source, target)

    over_days(client, 2)
    monkeypatch.delattr(os, "O_TMPFILE", raising=False)
    monkeypatch.setattr(Path, "replace", replace)
    exported(cli)
    assert numbers() == [0, 1]
    assert not list(Path().rglob("*.unfinished"))


@pytest.fixture
def old_node(tmp_path, capsys, monkeypatch):
    """The commands and a client for a node of 0.12, the last release that serves the commands of 0.3."""
    monkeypatch.setattr("allsource.config.version.PREVIOUS_RELEASE", ())  # no node is too old
    monkeypatch.chdir(tmp_path)
    program = (
        "from allsource.testing.node import MemoryNode\n"
        "with MemoryNode() as node: print(node.address, node.secret, flush=True); open(0).read()"
    )
    line = [*build_of(RELEASE_0_12).python, "-c", program]
    with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        address, secret = process.stdout.readline().split()
        with BlockingClient(address, secret=secret, timeout_s=60) as client:
            yield Commands(SimpleNamespace(address=address, secret=secret), tmp_path, capsys), client


@pytest.mark.tooling
def test_the_exports_of_release_0_3_are_continued(old_node):
    cli, client = old_node

    def released():
        Path("key").write_text(cli.node.secret)
        target = ["--node", cli.node.address, "--secret-file", "key"]
        build_of(FORMAT_3).run("-m", "allsource", "export", "--format", "parquet", "events", *target)

    on_day(client, -1, "s", NewEvent.json("T", -1))
    released()
    over_days(client, 3)
    released()
    shutil.copytree("events", "whole")
    shutil.rmtree(folders()[1])  # a kill looks the same, so the day is exported again
    Path("events/.unfinished").write_text("PAR1")
    for directory, number in [("whole", 3), ("events", 4)]:
        assert cli("export", "--format", "parquet", directory)[0] == 0
        assert numbers(directory) == list(range(-1, number))
        client.append("s", NewEvent.json("T", number))
    released()
    assert numbers() == list(range(-1, 5))
    client.append("s", NewEvent.json("T", 5), labels=["a"])
    exported(cli)
    source = "read_parquet('events/*/*.parquet', union_by_name = true)"
    assert query(f"SELECT data FROM {source} WHERE list_contains(labels, 'a')") == [("5",)]
    assert pl.scan_parquet("events", extra_columns="ignore").collect().height == 7


@pytest.mark.tooling
def test_an_export_of_release_0_4_keeps_its_columns(cli, client):
    client.append("s", NewEvent.json("T", {"customer": "c-42"}))
    Path("key").write_text(cli.node.secret)
    target = ["--node", cli.node.address, "--secret-file", "key", "--timeout", "60"]
    build_of(FORMAT_4).run("-m", "allsource", "export", "--format", "parquet", "events", *target)
    append_both_versions(client)
    exported(cli)
    assert found_by_the_guide() == [("s", 1)]
    assert pl.scan_parquet("events").collect().height == len(pq.read_table("events")) == 3
    in_its_place = "(metadata ->> '$.schema_version')::BIGINT"
    assert in_its_place in page("reference/old-data")
    assert query(fenced(GUIDE, "sql")[2].replace("schema_version", in_its_place)) == [("a", 10.5), ("b", 7)]


@pytest.mark.parametrize("arguments", [["lines"], ["--format", "parquet", "events"]])
def test_an_export_ends_if_an_empty_partition_gets_an_event_meanwhile(cli, client, monkeypatch, arguments):
    async def before_more_appends(reader, selection):
        end = await find_end(reader, selection)
        for number in range(1, 20):
            await reader.append(f"s{number}", NewEvent.json("T", number))
        return end

    find_end = EndPositions.of
    for number in range(3):  # so that it reads other partitions between these
        client.append(f"t{number}", NewEvent.json("T", 0))
    monkeypatch.setattr(EndPositions, "of", before_more_appends)
    assert cli("export", *arguments)[0] == 0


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


def test_the_guide_leaves_out_what_was_removed_after_its_export(cli, client, monkeypatch):
    for stream in ("a", "b", "c"):
        client.append(stream, [NewEvent.json("T", number) for number in range(3)])
    exported(cli)
    assert len(query(fenced(GUIDE, "sql")[1])) == 9
    client.truncate("a", 2)
    client.erase("a", [3])
    client.delete("b")
    assert "deletions of 2 streams" in exported(cli)

    async def deny(*_):
        raise AccessDenied("not on this node")

    monkeypatch.setattr(export, "read_records", deny)
    assert cli("export", "--format", "parquet", "events")[0] == 1  # the known deletions stay
    found = query(fenced(GUIDE, "sql")[1])
    assert sorted(found) == [("a", 2, "1"), ("c", 1, "0"), ("c", 2, "1"), ("c", 3, "2")]


def test_an_export_with_deletions_can_be_imported(cli, client, capsys, tmp_path):
    over_days(client, 3)
    client.truncate("s", 2)
    client.erase("s", [2])
    assert cli("export", "lines")[0] == 0
    with MemoryNode() as node:
        other = Commands(node, tmp_path, capsys)
        assert other("import", "lines", "--new-times")[0] == 0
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
