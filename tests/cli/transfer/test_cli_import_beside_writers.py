"""An import finishes although an application appends between any two of its requests."""

from uuid import UUID

import pytest

from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.importer import batching, placement
from allsource.client import NewEvent, WrongExpectedVersion
from allsource.storage.model.expected import EXISTS
from allsource.testing.node import MemoryNode
from tests.foreign import in_one_part
from tests.support.imports import Commands, event, lines, remove


@pytest.fixture
def cli(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(batching, "APPEND_EVENTS_MAX", 2)
    monkeypatch.setattr(placement, "APPEND_EVENTS_MAX", 2)
    with MemoryNode(partitions=1) as node:
        yield Commands(node, tmp_path, capsys)


def start_writer(monkeypatch):
    """Returns the results of its appends."""
    appended, original = [], Destination.retrying

    async def retrying(destination, *arguments, **options):
        assert len(appended) < 300, "the import makes no progress"
        appended.append(await destination.client.append("s", NewEvent.json("U", 0)))
        return await original(destination, *arguments, **options)

    monkeypatch.setattr(Destination, "retrying", retrying)
    return appended


def overtake(monkeypatch, *appends):
    """Store these rows just before the import's first append without an exact version."""
    left, original = list(appends), Destination.append

    async def append(destination, request, **options):
        while left and request.parts[0].expected == EXISTS:
            await destination.client.append(
                "s", in_one_part([NewEvent.json("T", n, id=UUID(int=n)) for n in left.pop(0)])
            )
        return await original(destination, request, **options)

    monkeypatch.setattr(Destination, "append", append)
    return left


def rows(*numbers, has_versions=False):
    return lines(*[event(n, id=str(UUID(int=n)), version=n * has_versions) for n in numbers])


def imported(cli):
    return [each.json() for each in cli.events() if each.type == "T" and not each.erased]


@pytest.mark.parametrize("has_versions", [False, True])
@pytest.mark.parametrize("options", [(), ("--index=first",), ("--id=id",)])
def test_rows_are_stored_once_and_in_whole_appends(cli, monkeypatch, has_versions, options):
    start_writer(monkeypatch)
    for _ in range(2):
        status, printed = cli.load(rows(1, 2, 3, 4, has_versions=has_versions), *options)
        assert (status, imported(cli)) == (0, [1, 2, 3, 4]), printed
    versions = [each.version for each in cli.events() if each.type == "T"]
    assert versions[1::2] == [version + 1 for version in versions[::2]]


@pytest.mark.parametrize("other", [[[1]], [[1], [2]], [[1, 2]], [[1, 2, 3]], [[1], [2], [3]]])
def test_a_second_import_of_the_input_stores_no_row_twice(cli, monkeypatch, other):
    start_writer(monkeypatch)
    left = overtake(monkeypatch, *other)
    status, printed = cli.load(rows(1, 2, 3, 4))
    assert (status, left, imported(cli)) == (0, [], [1, 2, 3, 4]), printed


@pytest.mark.parametrize(("options", "status", "last"), [((), 1, []), (("--id=id",), 0, [4])])
def test_a_later_row_that_overtakes_an_append_is_found(cli, monkeypatch, options, status, last):
    start_writer(monkeypatch)
    overtake(monkeypatch, [9, 3])
    assert (cli.load(rows(1, 2, 3, 4), *options)[0], imported(cli)) == (status, [9, 3, 1, 2, *last])


def test_an_unindexed_copy_that_overtakes_an_append_is_reported(cli, monkeypatch):
    start_writer(monkeypatch)
    overtake(monkeypatch, [9, 2])
    status, printed = cli.load(rows(1, 2, 3, 4))
    assert status == 1
    assert "line 2: another writer has stored this event" in printed


def test_an_id_of_another_stream_ends_the_import(cli, monkeypatch):
    cli.load(lines(event(0, "other", id=str(UUID(int=2)))))
    start_writer(monkeypatch)
    status, printed = cli.load(rows(1, 2))
    assert status == 1
    assert "line 2" in printed
    assert "new id" in printed


@pytest.mark.parametrize(
    ("removal", "left"), [(("erase", [2]), [1, 3]), (("truncate", 3), [3]), (("delete",), [])]
)
def test_a_removal_is_applied_to_the_imported_events_only(
    cli, tmp_path, capsys, monkeypatch, removal, left
):
    file = tmp_path / "export.jsonl"
    with MemoryNode(partitions=1) as node:
        source = Commands(node, tmp_path, capsys)
        source.load(rows(1, 2, 3))
        assert source("export", file)[0] == cli("import", file, "--new-times")[0] == 0
        remove(source, *removal)
        assert source("export", file)[0] == 0
    appended = start_writer(monkeypatch)
    status, printed = cli("import", file, "--new-times", "--behind")
    assert (status, imported(cli)) == (0, left), printed
    assert sum(each.type == "U" and not each.erased for each in cli.events()) == len(appended)


def test_a_stream_that_is_deleted_and_reopened_takes_the_row(cli, monkeypatch):
    start_writer(monkeypatch)
    errors, original = [WrongExpectedVersion("s", "exists", 0)], Destination.append

    async def append(destination, request, **options):
        if errors and request.parts[0].expected == EXISTS:
            raise errors.pop()
        return await original(destination, request, **options)

    monkeypatch.setattr(Destination, "append", append)
    assert (cli.load(rows(1))[0], errors, imported(cli)) == (0, [], [1])


@pytest.mark.parametrize("has_versions", [False, True])
def test_copies_keep_their_expected_version_and_say_why_they_wait(cli, monkeypatch, has_versions):
    """Their append is halved, unless that splits an exported one."""
    cli.load(text := rows(1, 2, has_versions=has_versions))
    remove(cli, "delete")
    expected, sizes, original = [], [], Destination.append

    async def append(destination, request):
        expected.append(request.parts[0].expected)
        sizes.append(len(request.parts))
        if len(expected) < 40:
            await destination.client.append("s", NewEvent.json("U", 0))
        return await original(destination, request)

    monkeypatch.setattr(Destination, "append", append)
    status, printed = cli.load(text, "--undelete")
    assert (status, imported(cli), printed.count("pause its writers")) == (0, [1, 2], 1)
    assert min(expected) >= 0
    assert sizes[39:] == ([2] if has_versions else [1, 1])
