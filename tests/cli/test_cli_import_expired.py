"""`import` recognizes an input that reaches back beyond the deduplication window."""

from datetime import timedelta
from random import Random
from uuid import UUID

import pytest

from tests.support.imports import Commands, event, lines, refused, remove
from tests.support.transfers import Node


@pytest.fixture
def cli(tmp_path, capsys):
    node = Node(partitions=1)
    node.window_ms = 0
    with node:
        yield Commands(node, tmp_path, capsys)


def undated(*numbers):
    return lines(*[event(n, id=str(UUID(int=n))) for n in numbers])


def dated(*numbers):
    return lines(*[event(n, id=str(UUID(int=n)), timestamp=f"{1980 + n}-01-01") for n in numbers])


def without_ids(*numbers):
    return lines(*map(event, numbers))


def expire(cli, before):
    remove(cli, "truncate", before)
    cli.node.advance(timedelta(seconds=1))
    assert cli("scavenge", "--wait")[0] == 0


def expire_six(cli, rows, *options):
    """Of these rows, the cluster keeps the ids of 1, 2, 5 and 6."""
    for first in (1, 3, 5):
        assert cli.load(rows(first, first + 1), "--new-times", *options)[0] == 0
    expire(cli, 7)


@pytest.mark.parametrize("rows", [undated, dated])
@pytest.mark.parametrize("index", ["--index=auto", "--index=first"])
def test_an_overlapping_file_stores_no_expired_row(cli, rows, index):
    expire_six(cli, rows, index)
    load = rows(4, 5, 6, 7), "--new-times", "--skip-deleted"
    assert "--assume-deleted" in refused(cli, *load, "--assume-new", "*")
    for _ in range(2):
        assert (cli.load(*load, "--assume-deleted", "*")[0], cli.data()) == (0, [7])


def test_a_known_id_needs_no_decision(cli):
    expire_six(cli, undated)
    assert (cli.load(undated(6, 7), "--skip-deleted")[0], cli.data()) == (0, [7])
    assert (cli.load(undated(6, 7), "--undelete")[0], cli.data()) == (0, [7, 6])


@pytest.mark.parametrize("numbers", [(2, 3), (6, 5, 4), (7, 6, 5, 4)], ids=str)
def test_an_unknown_row_beside_expired_ones_stops_the_import(cli, numbers):
    expire_six(cli, undated)
    assert "--assume-deleted" in refused(cli, undated(*numbers), "--skip-deleted")


def test_times_show_the_new_rows_of_a_file_that_begins_with_them(cli):
    expire_six(cli, dated)
    status, _ = cli.load(dated(7, 6, 5, 4), "--new-times", "--assume-deleted", "*")
    assert (status, cli.data()) == (0, [7])


def test_a_new_row_at_the_top_is_not_taken_for_an_expired_one(cli):
    expire_six(cli, undated)
    assert cli.load(undated(7))[0] == 0
    assert "--assume-new" in refused(cli, undated(8, 7), "--skip-deleted")


def test_a_growing_file_without_ids_needs_no_decision(cli):
    for count in range(1, 6):
        status, printed = cli.load(without_ids(*range(1, count + 1)), "--skip-deleted")
        assert (status, cli.data()) == (0, [count]), printed
        expire(cli, count + 1)


@pytest.mark.parametrize("seed", range(6))
def test_the_latest_rows_of_a_source_are_stored_once_under_retention(cli, seed):
    random, rows, last, first = Random(seed), (undated, dated)[seed % 2], 0, 1
    for _ in range(8):
        start, last = random.randint(1, max(last, 1)), last + random.randint(1, 3)
        status, printed = cli.load(rows(*range(start, last + 1)), "--new-times", "--assume-deleted", "*")
        assert status == 0, printed
        assert [(e.version, e.json()) for e in cli.events()] == [(n, n) for n in range(first, last + 1)]
        expire(cli, first := random.choice([last + 1, random.randint(first + 1, last + 1)]))


def test_rows_after_a_recently_deleted_one_are_new(tmp_path, capsys):
    with Node(partitions=1) as node:
        cli = Commands(node, tmp_path, capsys)
        expire_six(cli, undated)
        node.advance(timedelta(days=2))
        assert cli.load(undated(7))[0] == 0
        expire(cli, 8)
        assert (cli.load(undated(7, 8), "--assume-deleted", "s")[0], cli.data()) == (0, [8])
