"""The import of an export keeps causes before their effects."""

import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from allsource import NewEvent
from tests.support.transfers import starting


@pytest.fixture
def start(tmp_path, capsys):
    with starting(tmp_path, capsys) as start:
        yield start


def add_chain(cluster, numbers):
    """Each event is the effect of the one before it."""
    for number in numbers:
        cluster.add(f"s{number % 7}", number)


def chain_in(cluster):
    return [event.json() for event in cluster.db.scan(ordered=True) if event.type == "T"]


@pytest.mark.parametrize("batch_bytes", [500, 1 << 20])
@pytest.mark.parametrize("partitions", [1, 3, 4])
def test_a_used_cluster_of_any_size_gets_causes_first(start, monkeypatch, partitions, batch_bytes):
    monkeypatch.setattr("allsource.cli.transfer.causes.BATCH_BYTES", batch_bytes)
    source, target = start(4), start(partitions)
    target.db.append("own", NewEvent.json("Own"))
    for numbers in (range(20), range(20, 40)):
        add_chain(source, numbers)
        source.export()
    assert target.load() == "40 events imported"
    assert target.load("--again") == "0 events imported, 40 were there already"
    assert chain_in(target) == list(range(40))


def test_an_import_that_stops_has_stored_no_effect_without_its_cause(start):
    source, target = start(4), start(4)
    add_chain(source, range(20))
    source.add("taken", 20)
    add_chain(source, range(21, 40))
    source.export()
    target.db.append("taken", NewEvent.json("Own"))
    assert "--behind" in target.load(status=1)
    assert chain_in(target) == list(range(20))
    target.load("--behind")
    assert chain_in(target) == list(range(40))


def test_an_unordered_import_keeps_the_order_of_each_stream(start):
    source, target = start(4), start(3)
    add_chain(source, range(40))
    source.export()
    assert target.load("--unordered") == "40 events imported"
    assert target.load("--again") == "0 events imported, 40 were there already"
    assert [target.state(f"s{n}") for n in range(7)] == [source.state(f"s{n}") for n in range(7)]


def test_a_finished_run_is_stored_while_its_pipe_stays_open(start, tmp_path):
    source, target = start(4), start(4)
    add_chain(source, range(20))
    source.export()
    first = source.file.read_bytes()
    add_chain(source, range(20, 40))
    source.export()
    os.mkfifo(pipe := tmp_path / "pipe")

    def write():
        with pipe.open("wb") as opened:
            opened.write(first)
            opened.flush()
            for _ in range(6000):
                if len(chain_in(target)) == 20:
                    opened.write(source.file.read_bytes().removeprefix(first))
                    return
                time.sleep(0.01)

    with ThreadPoolExecutor(1) as writer:
        writer.submit(write)
        assert target.run("import", pipe) == (0, "40 events imported")
    assert chain_in(target) == list(range(40))


@pytest.mark.parametrize("options", [(), ("--keep-times",)], ids=["new times", "kept times"])
def test_an_export_that_is_cut_off_changes_nothing(start, options):
    source, target = start(4), start(4)
    add_chain(source, range(20))
    source.export()
    source.write(source.lines()[:-1])
    assert "--partial" in target.load(*options, status=1)
    assert chain_in(target) == []
    assert target.load(*options, "--partial") == "20 events imported"


def test_a_sorted_export_is_finished_with_new_times(start):
    source, target = start(4), start(3)
    add_chain(source, range(20))
    source.export()
    target.db.append("own", NewEvent.json("Own"))
    assert "Add --new-times" in target.load("--sort", status=1)
    assert target.load("--sort", "--new-times") == "20 events imported"
    assert target.load() == "0 events imported, 20 were there already"
    assert chain_in(target) == list(range(20))
