"""`allsource tail`, `export` and `import` against an in-process node."""

import errno
import json
from collections.abc import AsyncIterator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from allsource.cli.app import run
from allsource.cli.options import start_of
from allsource.cli.targets import DEFAULT_CONFIG, Target
from allsource.cli.transfer.export_format import sections
from allsource.cli.transfer.export_format.lines import new_export_id
from allsource.cli.transfer.exporter.export import Export
from allsource.cli.transfer.exporter.tail import Begin, Tail, shown_as
from allsource.cli.transfer.importer.importing import Import
from allsource.client import Event, InvalidRequest, NewEvent, NotFound
from allsource.storage.model.reads.subscriptions import selection_of
from tests.support.nodes import Nodes, settings_in

CONFIG = Path(__file__).parents[3] / DEFAULT_CONFIG


@pytest.fixture
async def target(tmp_path: Path) -> AsyncIterator[Target]:
    async for one in _serving(tmp_path / "one"):
        yield one


@pytest.fixture
async def other(tmp_path: Path) -> AsyncIterator[Target]:
    async for one in _serving(tmp_path / "other"):
        yield one


async def _serving(directory: Path) -> AsyncIterator[Target]:
    settings = settings_in(directory, 1, cluster_id=directory.name)
    nodes = Nodes(settings)
    await nodes.start()
    await nodes.ready()
    yield Target((f"127.0.0.1:{settings.nodes[0].port}",), settings.client_secret, timeout_s=60)
    await nodes.stop()


async def append(target: Target, first: int, count: int) -> None:
    async with target.connect() as client:
        for number in range(first, first + count):
            event = NewEvent(f"T{number % 2}", b'{"n" : %d}' % number, b'{"by":"test"}')
            await client.append(f"s{number % 5}", event)


async def everything(target: Target) -> list[Event]:
    """All events with their positions, without timestamps."""
    async with target.connect() as client:
        return sorted([event._replace(timestamp_us=0) async for event in client.scan()])


# -- tail


async def shown(
    target: Target, capsys: pytest.CaptureFixture[str], begin: Begin, **chosen: Any
) -> list[str]:
    """What `tail` prints of the chosen events."""
    given: dict[str, Any] = {"stream": None, "tag": None, "partition": None, "prefix": None}
    selection = selection_of(**{**given, "types": (), "not_types": (), **chosen})
    await Tail(selection, shown_as(selection, as_json=False), follow=False).run(target, begin)
    return capsys.readouterr().out.splitlines()


async def test_tail_shows_the_last_events_or_all_from_a_start(
    target: Target, capsys: pytest.CaptureFixture[str]
) -> None:
    await append(target, 0, 10)
    between = datetime.now(UTC)
    await append(target, 10, 10)

    def numbers(lines: list[str]) -> list[int]:
        return [json.loads(line.split("\t")[-1])["n"] for line in lines]

    last = Begin(3, "beginning", "")
    assert numbers(await shown(target, capsys, last)) == [17, 18, 19]
    assert numbers(await shown(target, capsys, last, not_types=("T1",))) == [14, 16, 18]
    (line,) = await shown(target, capsys, last._replace(last=1), stream="s1")
    assert line.split("\t")[::2] == ["4", "T0"]
    (line,) = await shown(target, capsys, last._replace(last=1), prefix="s1")
    assert line.split("\t")[:2] == ["s1", "4"]
    assert sorted(numbers(await shown(target, capsys, Begin(None, between, "")))) == list(range(10, 20))
    assert numbers(await shown(target, capsys, Begin(None, "beginning", ""), stream="s2")) == [2, 7, 12, 17]
    assert await shown(target, capsys, Begin(None, "end", "")) == []
    with pytest.raises(NotFound):
        await shown(target, capsys, last, stream="s9")


def test_the_start_is_a_keyword_or_a_time() -> None:
    assert [start_of(None), start_of("start"), start_of("end")] == ["beginning", "beginning", "end"]
    assert start_of("2026-01-31T12:00:00Z") == datetime(2026, 1, 31, 12, tzinfo=UTC)
    assert start_of("2026-01-31") == datetime(2026, 1, 31, tzinfo=UTC)
    for text in ("yesterday", "01/02/2026", ""):
        with pytest.raises(InvalidRequest, match="--from must be start, end, or a time"):
            start_of(text)


# -- export and import


async def exported(target: Target, path: Path, **what: Any) -> int:
    """Export to a file as the command does, and return the number of events."""
    selection = selection_of(None, None, None, None, what.get("type", ()), ())
    command = Export(selection, "beginning", what)
    await command.run(target, path)
    return command.progress.events


async def imported(target: Target, path: Path, *, behind: bool = False, again: bool = False) -> str:
    """Import a file as the command does, and return its message."""
    command = Import(behind=behind, again=again, new_times=True)
    with closing(command), path.open("rb") as file:
        await command.run(target, file)
    return command.report.summary()


@pytest.mark.parametrize("name", ["all.jsonl", "all.jsonl.zst"])
async def test_a_failed_sync_fails_the_export(tmp_path, target, monkeypatch, name):
    await append(target, 0, 3)
    monkeypatch.setattr(sections, "fsync", Mock(side_effect=OSError(errno.EIO, "bad disk")))
    with pytest.raises(OSError, match="bad disk"):
        await exported(target, tmp_path / name)
    monkeypatch.setattr(sections, "fsync", Mock(side_effect=OSError(errno.EINVAL, "a pipe")))
    assert await exported(target, tmp_path / name) == 3


@pytest.mark.parametrize("name", ["all.jsonl", "all.jsonl.zst"])
async def test_a_copy_is_the_same_and_grows(
    tmp_path: Path, target: Target, other: Target, name: str
) -> None:
    file = tmp_path / name
    await append(target, 0, 40)
    async with target.connect() as client:
        await client.append_many([("{t}a", NewEvent("B", b"\xff", b"", 1), 0), ("{t}b", NewEvent("J"), 0)])
    assert await exported(target, file) == 42
    with file.open("r+b") as opened:  # as after a power cut
        opened.truncate(file.stat().st_size - 3)
    assert await exported(target, file) == 42
    assert await exported(target, file) == 0
    assert await imported(other, file) == "42 events imported"
    assert await everything(other) == await everything(target), "versions and positions too"
    await append(target, 40, 5)
    assert await exported(target, file) == 5
    assert await imported(other, file) == "5 events imported, 42 were there already"
    for again in (True, False):
        assert await imported(other, file, again=again) == "0 events imported, 47 were there already"
    assert await everything(other) == await everything(target)


async def test_an_import_detects_a_file_that_was_rolled_back_and_extended(
    tmp_path: Path, target: Target, other: Target
) -> None:
    file = tmp_path / "all.jsonl"
    await append(target, 0, 10)
    await exported(target, file)
    copy = file.read_bytes()
    for first in (10, 20, 30):
        await append(target, first, 10)
        await exported(target, file)
    assert await imported(other, file) == "40 events imported"

    file.write_bytes(copy)  # restored from a backup
    for first in (40, 41):
        await append(target, first, 1)
        await exported(target, file)
        with pytest.raises(InvalidRequest, match="--again"):
            await imported(other, file)
        assert await imported(other, file, again=True) == f"1 event imported, {first} were there already"
        assert await imported(other, file) == f"0 events imported, {first + 1} were there already"
        file.write_bytes(copy)
    assert await everything(other) == await everything(target)


@pytest.mark.parametrize("name", ["c.jsonl.gz", "c.jsonl.ZST"])
def test_an_export_does_not_pretend_to_be_compressed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], name: str
) -> None:
    file = tmp_path / name
    assert run(["export", str(file), "--config", str(CONFIG)]) == 2
    assert "allsource export - | gzip" in capsys.readouterr().err
    assert not file.exists()


async def test_an_export_resumes_only_with_its_original_options(
    tmp_path: Path, target: Target, other: Target
) -> None:
    file = tmp_path / "some.jsonl"
    await append(target, 0, 10)
    assert await exported(target, file, type=("T1",)) == 5
    with pytest.raises(InvalidRequest, match=r"--type T1, but this command has no options"):
        await exported(target, file)
    with pytest.raises(InvalidRequest, match="another store"):
        await exported(other, file, type=("T1",))
    for _ in range(2):
        await imported(other, file)
        assert sorted(event.json()["n"] for event in await everything(other)) == [1, 3, 5, 7, 9]


async def test_a_line_that_cannot_be_read_is_named_and_nothing_is_stored(
    tmp_path: Path, target: Target, other: Target
) -> None:
    file = tmp_path / "all.jsonl"
    await append(target, 0, 10)
    await exported(target, file)
    lines = file.read_bytes().splitlines(keepends=True)
    file.write_bytes(b"".join([*lines[:6], b"{}\n", *lines[6:]]))
    with pytest.raises(InvalidRequest, match="line 7: "):
        await imported(other, file)
    assert not await everything(other)
    file.write_bytes(b"".join(lines))
    assert await imported(other, file) == "10 events imported"


async def test_lines_of_other_programs_are_accepted(tmp_path: Path, target: Target) -> None:
    file = tmp_path / "hand-made"
    event = NewEvent.json("T", 1)
    file.write_text(json.dumps({"id": event.id.hex(), "stream": "s", "type": "T", "data": 1}))
    for said in ("1 event imported", "0 events imported, 1 was there already"):
        assert await imported(target, file) == said
    assert [event.id for event in await everything(target)] == [event.id]


async def test_an_export_does_not_resume_in_a_cluster_that_was_founded_again(
    tmp_path: Path, target: Target
) -> None:
    file = tmp_path / "all.jsonl"
    await append(target, 0, 3)
    await exported(target, file)
    export_id = json.loads(file.read_text().partition("\n")[0])["export"]
    file.write_text(file.read_text().replace(export_id, new_export_id("another founding")))
    with pytest.raises(InvalidRequest, match="another store"):
        await exported(target, file)
