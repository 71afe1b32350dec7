"""A row with its own id is stored once, also long after its deletion."""

from datetime import timedelta
from random import Random
from uuid import UUID

import pytest

from allsource.client import InvalidRequest, Mark, NewEvent
from allsource.storage.model.partition import KEPT_IDS_MARK
from tests.support.imports import Commands, event, lines, refused, remove
from tests.support.samples import slow_after
from tests.support.transfers import Node


def without_window():
    node = Node(partitions=1)
    node.window_ms = 0
    return node


@pytest.fixture
def cli(tmp_path, capsys):
    with without_window() as node:
        yield Commands(node, tmp_path, capsys)


def undated(*numbers):
    return lines(*[event(n, id=str(UUID(int=n))) for n in numbers])


def dated(*numbers):
    return lines(*[event(n, id=str(UUID(int=n)), timestamp=f"{1980 + n}-01-01") for n in numbers])


def expire(cli, *removal):
    remove(cli, *removal)
    cli.node.advance(timedelta(seconds=1))
    assert cli("scavenge", "--wait")[0] == 0


def expire_six(cli, *options):
    for first in (1, 3, 5):
        assert cli.load(undated(first, first + 1), *options)[0] == 0
    expire(cli, "truncate", 7)


@pytest.mark.parametrize("seed", slow_after(3, range(8)))
def test_any_selection_of_rows_is_stored_once_whatever_is_removed_between_imports(cli, seed):
    random, rows, stored, lost = Random(seed), (undated, dated)[seed % 2], [], 0
    options = ["--new-times", "--skip-deleted", "--assume-new=*"]
    for turn in range(6):
        numbers = random.sample([*random.sample(range(7, 30), 8), turn + 1], 9)
        status, printed = random.choice([cli.load, cli.pipe])(rows(*numbers), *options)
        stored += [n for n in numbers if n not in stored]
        assert (status, cli.data()) == (0, stored[lost:]), printed
        assert "no id shows" not in printed
        if random.random() < 0.4:
            remove(cli, "erase", [lost + 1])
        lost = random.choice([len(stored), random.randint(lost + 1, len(stored))])
        expire(cli, *(("delete",) if lost == len(stored) and turn % 2 else ("truncate", lost + 1)))


def test_the_import_reports_such_a_row_and_can_bring_it_back(cli):
    expire_six(cli)
    assert "--undelete" in refused(cli, undated(3), "--index=first")
    for _ in range(2):
        assert (cli.load(undated(3), "--undelete")[0], cli.data()) == (0, [3])


def test_rows_are_known_in_a_stream_that_an_application_writes_too(cli):
    remove(cli, "append", NewEvent.json("T", 0))
    expire_six(cli)
    remove(cli, "append", NewEvent.json("T", 0))
    expire(cli, "truncate", 9)
    assert "--assume-new" in refused(cli, undated(4, 7), "--skip-deleted")
    assert (cli.load(undated(4, 7), "--skip-deleted", "--assume-new=*")[0], cli.data()) == (0, [7])


def test_other_writers_can_use_the_ids_again(cli):
    expire_six(cli)
    remove(cli, "append", NewEvent.json("Other", "again", id=UUID(int=3).bytes))
    assert cli.data() == ["again"]


def exported_ids(cli):
    file = cli.file.with_name("export.jsonl")
    assert cli("export", file)[0] == 0
    return file.read_text().count('{"deleted_events"')


@pytest.mark.parametrize(("options", "kept"), [([], 6), (["--forget-ids"], 0), (["--index=first"], 0)])
def test_an_option_lets_the_ids_expire(cli, options, kept):
    expire_six(cli, *options)
    assert exported_ids(cli) == kept


def test_derived_ids_expire(cli):
    assert cli.load(lines(event(1), event(2)))[0] == 0
    expire(cli, "delete")
    assert exported_ids(cli) == 0


def test_the_ids_move_to_another_cluster(cli, tmp_path, capsys):
    expire_six(cli)
    assert cli.load(undated(7, 8))[0] == 0
    file = tmp_path / "export.jsonl"
    assert "--keep-ids" in cli("export", file)[1]
    with without_window() as node:
        moved = Commands(node, tmp_path, capsys)
        assert moved("import", file, "--keep-ids", "--new-times")[0] == 0
        expire(moved, "delete")
        assert (moved.load(undated(9, 7, 3), "--skip-deleted")[0], moved.data()) == (0, [9])


def test_no_client_moves_the_mark(cli):
    with cli.node.blocking_client() as client, pytest.raises(InvalidRequest):
        client.move_marks(0, [Mark(KEPT_IDS_MARK, 1, 1)])


def generated(*numbers):
    """Rows with versions, whose ids look like those of one append."""
    return lines(*[event(n, id=str(UUID(int=7 << 76 | n)), version=n) for n in numbers])


def test_each_id_of_a_generated_run_is_kept(cli):
    assert cli.load(generated(*range(2, 22, 2)))[0] == 0
    expire(cli, "delete")
    assert (cli.load(generated(*range(2, 22)), "--skip-deleted")[0], cli.data()) == (0, [*range(3, 22, 2)])


def test_the_user_decides_if_an_unknown_row_may_be_an_erased_one(cli):
    assert (cli.load(undated(1))[0], cli.load(undated(2), "--forget-ids")[0]) == (0, 0)
    remove(cli, "erase")
    expire(cli, "delete")
    assert "--assume-deleted" in refused(cli, undated(2), "--skip-deleted")


def test_an_id_that_two_streams_share_is_never_left_out_in_silence(cli):
    def other(number):
        return lines(event(0, "other", id=str(UUID(int=number))))

    assert "cannot keep" in cli.load(other(2) + undated(1, 2))[1]
    assert cli.load(other(4))[0] == 0
    assert (cli.load(undated(3, 4))[0], cli.data()) == (1, [1, 2, 3])


def test_a_repeated_import_says_that_it_cannot_keep_earlier_ids(cli):
    assert cli.load(undated(1), "--forget-ids")[0] == 0
    assert "--keep-ids" in cli.load(undated(1), "--keep-ids")[1]


def test_a_row_that_was_moved_from_a_wrong_stream_stays_deleted(cli):
    assert cli.load(undated(1).replace(b'"s"', b'"wrong"'))[0] == 0
    with cli.node.blocking_client() as client:
        client.delete("wrong")
    assert (cli.load(undated(1), "--undelete")[0], cli.data()) == (0, [1])
    expire(cli, "truncate", 2)
    assert (cli.load(undated(1, 2), "--skip-deleted")[0], cli.data()) == (0, [2])
