"""`import` brings no deleted row back unnoticed after the cluster has forgotten its id."""

from datetime import UTC, datetime, timedelta
from random import Random
from uuid import UUID

import pytest

from allsource.storage.model.partition import partition_of
from tests.support.imports import Commands, event, lines, refused, remove
from tests.support.samples import slow_after
from tests.support.transfers import Node, starting

AS_IN_0_4 = "--index=first"


@pytest.fixture(autouse=True)
def no_kept_ids(monkeypatch):
    """Imports keep no ids, like those of release 0.4. See also `test_cli_import_kept_ids.py`."""
    monkeypatch.setattr(
        "allsource.cli.transfer.importer.storing.Storing.expect_given_ids", lambda self: None
    )


@pytest.fixture
def cli(tmp_path, capsys):
    node = Node(partitions=1)
    node.window_ms = 0
    with node:
        yield Commands(node, tmp_path, capsys)


def forget(cli, *removal):
    remove(cli, *removal)
    cli.node.advance(timedelta(seconds=1))
    assert cli("scavenge", "--wait")[0] == 0


def time_of(number):
    """From 7 on, a row is newer than the deletion."""
    return f"{2024 if number < 7 else 2224}-03-0{number}"


def dated(*numbers):
    return lines(*[event(n, timestamp=time_of(n)) for n in numbers])


def with_ids(*numbers):
    return lines(*[event(n, timestamp=time_of(n), id=str(UUID(int=n))) for n in numbers])


def undated(*numbers):
    return lines(*map(event, numbers))


@pytest.mark.parametrize("rows", [dated, undated])
@pytest.mark.parametrize("removal", [("delete",), ("truncate", 3)], ids=str)
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--assume-deleted s", [7]),
        ("--assume-deleted s* --assume-new *", [7]),
        ("--undelete", [1, 2, 7]),
        ("--assume-new s --assume-deleted s*", [1, 2, 7]),
    ],
)
def test_the_user_decides_about_the_deleted_rows_of_a_grown_file(cli, rows, removal, options, expected):
    assert cli.load(rows(1, 2), "--new-times")[0] == 0
    forget(cli, *removal)
    assert "--assume-deleted s" in refused(cli, rows(1, 2, 7), "--new-times", "--skip-deleted")
    assert cli.load(rows(1, 2, 7), "--new-times", *options.split())[0] == 0
    assert cli.data() == expected
    assert cli.load(rows(1, 2, 7, 8), "--new-times", *options.split())[0] == 0
    assert cli.data() == [*expected, 8]


def test_a_stored_row_shows_that_those_of_earlier_appends_are_deleted(cli):
    text = undated(*range(1002))
    assert cli.load(text)[0] == 0
    forget(cli, "truncate", 1002)
    assert "--skip-deleted" in refused(cli, text)


@pytest.mark.parametrize("rows", [dated, with_ids])
def test_an_old_deletion_stops_another_file(cli, rows):
    assert cli.load(rows(2, 1), "--sort")[0] == 0
    forget(cli, "delete")
    refused(cli, rows(3, 2, 1), "--sort", "--new-times")
    assert cli.load(rows(7), "--new-times", "--assume-new=s") == (0, "1 event imported\n")


@pytest.mark.parametrize(
    ("selection", "options"), [(["--type", "T"], []), ([], ["--behind", "--unordered"])]
)
@pytest.mark.parametrize(
    ("choice", "count"), [("--assume-deleted=s", 1), ("--undelete", 11), ("--assume-new=s", 11)]
)
def test_the_user_decides_about_the_deleted_events_of_a_new_export(
    tmp_path, capsys, selection, options, choice, count
):
    with starting(tmp_path, capsys) as start:
        source, target = start(1), start(1, window_ms=0)
        source.add("s", *range(10))
        source.export(*selection)
        target.load(*options)
        target.db.delete("s")
        assert target.run("scavenge", "--wait")[0] == 0
        source.add("s", 10)
        source.file.unlink()
        source.export(*selection)
        assert "--assume-new s" in target.load(*options, "--skip-deleted", status=1)
        assert target.state("s") == 10
        for _ in range(2):
            target.load(*options, choice)
            assert list(target.data("s").values()) == list(range(11))[-count:]


def test_only_the_events_before_a_stored_one_of_a_new_export_are_in_doubt(tmp_path, capsys):
    with starting(tmp_path, capsys) as start:
        source, target = start(2), start(2, window_ms=0)
        for number in range(3):
            for stream in "stuv":
                source.add(stream, number)
        source.export("--type", "T")
        target.load()
        target.db.truncate("s", 3)
        assert target.run("scavenge", "--wait")[0] == 0
        source.add("s", 3)
        source.file.unlink()
        source.export("--type", "T")
        assert "--assume-deleted" in target.load(status=1)
        assert "2 skipped" in target.load("--assume-deleted=s")
        assert target.data("s") == {3: 2, 4: 3}


def test_no_more_rows_count_as_deleted_than_the_stream_has_lost(cli):
    assert cli.load(dated(1, 2), "--new-times")[0] == 0
    forget(cli, "delete")
    assert cli.load(dated(1, 2, 3, 4), "--new-times", "--assume-deleted", "*")[0] == 0
    assert cli.data() == [3, 4]


def test_a_known_id_says_nothing_of_later_appends(cli):
    rows = [event(1), event(0) | {"stream": "other"}, event(2)]
    for count in (2, 3):
        assert cli.load(lines(*rows[:count]))[0] == 0
    forget(cli, "delete")
    assert "--assume-deleted" in refused(cli, lines(*rows), "--skip-deleted")


def test_rows_with_ids_stay_deleted_beyond_one_append(cli):
    text = lines(*[event(n, id=str(UUID(int=n))) for n in range(1, 1003)])
    assert cli.load(text)[0] == 0
    forget(cli, "truncate", 1002)
    assert "--assume-deleted" in refused(cli, text, "--skip-deleted")
    assert (cli.load(text, "--assume-deleted=s")[0], cli.data()) == (0, [1002])


@pytest.mark.parametrize(
    ("window_ms", "removal"), [(0, ("truncate", "s", 3)), (Node.window_ms, ("delete", "s"))]
)
def test_new_events_follow_a_streams_own_deleted_events(tmp_path, capsys, window_ms, removal):
    with starting(tmp_path, capsys) as start:
        source, target = start(1), start(1, window_ms=window_ms)
        target.add("s", 1, 2, 3)
        source.add("s", 4, 5)
        getattr(target.db, removal[0])(*removal[1:])
        source.export()
        target.load("--behind", "--skip-deleted", "--assume-new=s")
        assert list(target.data("s").values())[-2:] == [4, 5]


@pytest.fixture
def in_window(tmp_path, capsys):
    with Node(partitions=1) as node:
        yield Commands(node, tmp_path, capsys)


@pytest.mark.parametrize(
    "again", [(3, 4), (7, 4, 3), (1, 5, 6, 4)], ids=["overlap", "newest first", "wider"]
)
def test_erased_rows_stay_erased_in_another_selection(in_window, again):
    cli = in_window
    assert cli.load(with_ids(2, 3, 4), "--new-times", AS_IN_0_4)[0] == 0
    remove(cli, "erase")
    remove(cli, "delete")
    assert "--assume-deleted" in refused(cli, with_ids(*again), "--new-times", "--skip-deleted")
    status, _ = cli.load(with_ids(*again), "--new-times", "--assume-deleted", "s")
    assert (status, cli.data()) == (len(again) > 3, []), "it cannot tell which of too many rows are erased"


def test_a_row_after_the_deletion_is_not_part_of_a_deleted_append(in_window):
    assert in_window.load(with_ids(1, 2), "--new-times", AS_IN_0_4)[0] == 0
    remove(in_window, "delete")
    options = with_ids(1, 7), "--new-times", "--skip-deleted"
    assert "--assume-new" in refused(in_window, *options)
    assert (in_window.load(*options, "--assume-new", "s")[0], in_window.data()) == (0, [7])


@pytest.mark.parametrize("seed", slow_after(4, [0, 5, 10, 7, 1, 2, 3, 4, 6, 8, 9, 11]))
def test_a_growing_file_is_stored_once_whatever_is_removed_between_imports(tmp_path, capsys, seed):
    random, node, rows, first = Random(seed), Node(partitions=1), [], 1
    node.window_ms, has_ids, has_times = (0, Node.window_ms)[seed % 2], seed // 2 % 2, seed // 4 % 3
    with node:
        cli, has_erased = Commands(node, tmp_path, capsys), False
        for _ in range(5):
            imported = len(rows)
            for number in range(imported + 1, imported + random.randint(2, 4)):
                rows.append(event(number))
                rows[-1] |= {"id": str(UUID(int=number))} if has_ids else {}
                rows[-1] |= {"timestamp": datetime.now(UTC).isoformat()} if has_times else {}
            status, printed = cli.load(lines(*rows), "--new-times", "--assume-deleted", "*")
            if status and has_erased and not node.window_ms:  # no id shows which rows are the erased ones
                assert cli.data() == list(range(first, imported + 1))
                status, printed = cli.load(lines(*rows[imported:]), "--assume-new=s", "--new-events")
                assert (status, cli.data()) == (0, list(range(first, len(rows) + 1))), printed
                return
            assert (status, cli.data()) == (0, list(range(first, len(rows) + 1))), printed
            assert cli.events()[-1].version == len(rows)
            if (before := random.randint(first, len(rows) + 1)) > first:
                if random.random() < 0.4:
                    remove(cli, "erase", [first])
                    has_erased = True
                remove(cli, *(("delete",) if before > len(rows) else ("truncate", before)))
                first = before
                assert cli("scavenge", "--wait")[0] == 0


def test_a_reordered_file_brings_no_erased_row_back(cli):
    rows = [event(n, id=str(UUID(int=n))) for n in range(1, 5)]
    assert cli.load(lines(*rows), AS_IN_0_4)[0] == 0
    remove(cli, "erase", [1, 2])
    forget(cli, "truncate", 3)
    assert "--assume-deleted" in refused(cli, lines(*rows[2::-1], rows[3]), "--skip-deleted")


def test_a_repeated_file_with_local_times_is_in_doubt(cli):
    text = lines(event(1, timestamp=f"{datetime.now(UTC) + timedelta(hours=2):%Y-%m-%dT%H:%M:%S}"))
    assert cli.load(text, "--new-times")[0] == 0
    forget(cli, "delete")
    assert "--assume-deleted" in refused(cli, text, "--new-times")


@pytest.mark.parametrize("times", [{}, {"timestamp": "2024-03-01"}])
def test_a_repeated_file_with_ids_is_in_doubt_after_retention(cli, times):
    rows = [event(n, id=str(UUID(int=n)), **times) for n in (1, 2, 3)]
    assert cli.load(lines(*rows[:2]))[0] == 0
    forget(cli, "truncate", 3)
    assert "--assume-deleted" in refused(cli, lines(*rows), "--skip-deleted")
    assert (cli.load(lines(*rows), "--assume-deleted", "s")[0], cli.data()) == (0, [3])


@pytest.mark.parametrize("options", [["--partial"], ["--behind"], ["--behind", "--unordered"]], ids=str)
def test_a_repeated_export_is_in_doubt_after_retention(tmp_path, capsys, options):
    with starting(tmp_path, capsys) as start:
        source, target = start(1), start(1, window_ms=0)
        source.add("s", 1, 2)
        source.export()
        target.load(*options)
        target.db.truncate("s", 3)
        assert target.run("scavenge", "--wait")[0] == 0
        source.file.unlink()
        source.export()
        assert "--assume-deleted" in target.load(*options, "--skip-deleted", status=1)
        assert target.data("s") == {}


def only_ids(*numbers):
    return lines(*[event(n, id=str(UUID(int=n))) for n in numbers])


@pytest.mark.parametrize("seed", slow_after(4, range(10)))
def test_any_selection_of_rows_with_ids_is_stored_once_during_the_window(in_window, seed):
    cli, random, imported = in_window, Random(seed), set()
    for _ in range(4):
        numbers = random.sample(range(1, 30), 12)
        status, printed = cli.load(only_ids(*numbers), "--skip-deleted", "--assume-new=s")
        assert (status, cli.data()) == (0, [n for n in numbers if n not in imported]), printed
        imported.update(numbers)
        remove(cli, "delete")
        if random.random() < 0.5:
            assert cli("scavenge", "--wait")[0] == 0


@pytest.mark.parametrize("rows", [only_ids, dated, undated])
@pytest.mark.parametrize("index", ["auto", "first"])
def test_a_late_row_brings_no_erased_one_back(in_window, rows, index):
    assert in_window.load(rows(1, 3, 4), "--new-times", "--index", index)[0] == 0
    remove(in_window, "erase")
    remove(in_window, "delete")
    status, _ = in_window.load(rows(1, 2, 3, 4), "--new-times", "--skip-deleted")
    has_known_ids = (rows, index) == (only_ids, "auto")
    assert (status, in_window.data()) == ((0, [2]) if has_known_ids else (1, []))


def test_a_new_row_before_stored_ones_is_not_skipped(in_window):
    assert in_window.load(only_ids(1, 2))[0] == 0
    remove(in_window, "truncate", 2)
    assert "--assume-new" in refused(in_window, only_ids(3, 2), "--skip-deleted")


def test_rows_that_repeat_far_apart_are_stored_once(in_window, monkeypatch):
    monkeypatch.setattr("allsource.cli.transfer.inputs.seen_rows.IN_MEMORY", 2)
    for _ in range(2):
        status, printed = in_window.load(only_ids(*range(1, 12), *range(2, 14)))
        assert (status, "10 were repeated" in printed, in_window.data()) == (0, True, [*range(1, 14)])


def test_a_file_may_use_an_id_in_two_streams(in_window):
    text = only_ids(*range(1, 1001)) + lines(event(5, "other", id=str(UUID(int=5))))
    for _ in range(2):
        assert (in_window.load(text)[0], in_window.data("other")) == (0, [5])


def test_a_late_row_is_not_taken_for_one_that_was_deleted_long_ago(cli):
    assert cli.load(only_ids(1, 2))[0] == 0
    forget(cli, "truncate", 3)
    assert cli.load(only_ids(10, 12), "--assume-new=s")[0] == 0
    assert "--assume-new" in refused(cli, only_ids(11, 12), "--skip-deleted")


def test_an_id_is_indexed_in_each_partition_that_has_it(tmp_path, capsys):
    other = next(name for name in "abcdefgh" if partition_of(name, 2) != partition_of("s", 2))
    with Node(partitions=2) as node:
        cli = Commands(node, tmp_path, capsys)
        assert cli.load(only_ids(1, 2) + lines(event(2, other, id=str(UUID(int=2)))))[0] == 0
        remove(cli, "delete")
        assert (cli.load(only_ids(2, 3), "--skip-deleted", "--assume-new=s")[0], cli.data()) == (0, [3])


def test_new_rows_at_the_top_are_not_taken_for_deleted_ones(cli):
    assert cli.load(only_ids(1, 2, 3))[0] == 0
    forget(cli, "truncate", 3)
    for _ in range(2):
        assert "--assume-new" in refused(cli, only_ids(4, 3), "--skip-deleted")
