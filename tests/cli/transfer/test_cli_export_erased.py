"""A continued export loses the data that its store has erased, and stays an export."""

import json
from datetime import timedelta

import pyarrow.parquet as pq
import pytest

from allsource import NewEvent, Timer
from allsource.cli.transfer.export_format import blanking
from allsource.cli.transfer.export_format.blanking import lines_in
from allsource.storage.model.events import BINARY
from allsource.storage.model.stream_names.snapshots import stream_of_snapshots
from tests.node.users import grant

pytestmark = pytest.mark.long

MARKER = "q8Zr1Lw5Xc7Vb3Nm" * 4


def text_of(file):
    return b"".join(lines_in(file)).decode()


def is_clear(source):
    """What a receipt says about the export."""
    printed = source.run("receipt", "--export", source.file, "--json")[1]
    copies = json.loads(printed.splitlines()[0])["copies"]
    return next(copy["clear"] for copy in copies if copy["kind"] == "export")


@pytest.mark.parametrize("name", ["events", "events.zst"])
def test_a_continued_export_loses_the_erased_data_and_an_import_continues(start, tmp_path, name):
    source, continued, fresh = start(), start(), start()
    source.file = continued.file = fresh.file = tmp_path / name
    source.db.append("s", NewEvent.json("T", MARKER, metadata={"by": MARKER}), labels=[f"of:{MARKER}"])
    source.db.append("s", [NewEvent.json("T", 7), NewEvent("T", b"\xff" * 60, encoding=BINARY)])
    source.add("s", "kept")
    source.add("deleted", "for an undelete")
    source.export()
    continued.load()
    source.file.chmod(0o640)
    before = text_of(source.file)
    source.db.erase("s", [1, 2, 3])
    source.db.delete("deleted")
    assert not is_clear(source)
    source.add("s", "new")
    source.export()
    after = text_of(source.file)
    assert [word in after for word in (MARKER, '"data":7', "////", "undelete")] == [False] * 3 + [True]
    assert after.startswith(before.splitlines()[-1], len(before) - len(before.splitlines()[-1]) - 1)
    assert source.file.stat().st_mode & 0o777 == 0o640
    assert is_clear(source)
    source.add("s", "newer")
    source.export()
    for target in (continued, fresh):
        target.load()
        assert target.state("s") == source.state("s")


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_continued_export_loses_the_data_of_erased_timers(start, is_cancelled):
    source, target = start(), start()
    for stream, data in (("s", MARKER), ("other", "kept")):
        timer = Timer("remind", timedelta(days=1), NewEvent.json("T", data), labels=[f"of:{data}"])
        source.db.append(stream, [], timers=[timer])
    source.export()
    if is_cancelled:
        source.db.append("s", [], cancel_timers=["remind"])
        source.export()
    source.db.erase_by_label([f"of:{MARKER}"])
    assert not is_clear(source)
    source.export()
    assert MARKER not in text_of(source.file)
    assert is_clear(source)
    target.load()
    assert [(timer.stream, timer.event.data) for timer in target.db.scan_timers()] == [("other", b'"kept"')]


@pytest.mark.parametrize("options", [[], ["--prefix", "snapshots-"]])
def test_the_snapshots_of_an_erased_stream_go_also_if_a_later_run_gets_their_removal(start, options):
    source = start()
    names = {stream: stream_of_snapshots(stream, "a kind", is_scoped=False) for stream in ("s", "other")}
    source.add("s", 1)
    source.add(names["s"], MARKER)  # without a snapshot's metadata, so the store leaves it
    source.add(names["other"], "kept")
    source.export(*options)
    source.db.erase("s")
    source.export(*options)
    for name in names.values():
        source.db.truncate(name, 2)
    assert not is_clear(source)
    source.export(*options)
    assert [word in text_of(source.file) for word in (MARKER, "kept")] == [False, True]


@pytest.mark.parametrize("options", [(), ("--prefix", "s"), ("--tag", "t")])
def test_only_a_user_who_may_read_an_export_can_clear_it(start, options):
    eraser = [grant("delete"), grant("read", streams="other")]
    source = start(eraser=eraser, reader=[grant("delete", "read")])
    source.add("s{t}", MARKER)
    source.export(*options)
    source.db.erase("s{t}")
    source.user = "eraser"
    assert not is_clear(source)
    source.user = "reader"
    source.export(*options)
    assert is_clear(source)


def test_the_next_run_removes_what_an_interrupted_one_has_left(start, monkeypatch):
    source = start()
    source.add("s", MARKER)
    source.export()
    source.db.erase("s")

    def fail(file):
        raise OSError("the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr(blanking, "sync", fail)
        assert source.run("export", source.file)[0] != 0
    assert blanking.draft_of(source.file).read_bytes() == b""
    assert not is_clear(source)
    source.export()
    assert MARKER not in text_of(source.file)
    assert not list(source.file.parent.glob(".events*"))


def test_a_parquet_export_loses_the_erased_data(start, tmp_path):
    source = start()
    source.db.append("s", NewEvent.json("T", MARKER, metadata={"by": MARKER}), labels=[f"of:{MARKER}"])
    source.add("s", "kept")
    source.export("--format", "parquet")
    source.db.erase("s", [1])
    assert not is_clear(source)
    source.export("--format", "parquet")
    assert is_clear(source)
    assert source.run("export", tmp_path / "new", "--format", "parquet")[0] == 0
    assert pq.read_table(source.file).to_pylist() == pq.read_table(tmp_path / "new").to_pylist()
    source.add("s", "new")
    source.export("--format", "parquet")
    assert pq.read_table(source.file)["data"].to_pylist() == [None, '"kept"', '"new"']
