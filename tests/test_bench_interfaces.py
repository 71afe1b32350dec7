"""`scripts/bench.py interfaces` without processes: its rows, its events and its figures."""

import json

import pytest

from scripts.benchmarks.interfaces import command
from scripts.benchmarks.interfaces.meter import Cost
from scripts.benchmarks.interfaces.rows import all_rows, select
from scripts.benchmarks.interfaces.samples import make_samples
from scripts.benchmarks.interfaces.side import RowFailed, Side
from scripts.benchmarks.manual import views
from scripts.benchmarks.manual.tables import rows_of


@pytest.fixture
def runs(monkeypatch):
    """A run costs 1 s, and 6 us for each unit of a client's row or 2 us of another. `ts.append` fails.
    Everything costs twice as much on the side that runs second."""
    made, sides = [], []

    async def measure(side, name, size):
        sides.extend({side} - {*sides})
        made.append((sides.index(side), name, size))
        if name == "ts.append":
            raise RowFailed(name)
        seconds = 1 + size * (6e-6 if name.startswith("client.") else 2e-6)
        return Cost(size, seconds * (1 + sides.index(side)))

    monkeypatch.setattr(Side, "measure", measure)
    return made


@pytest.mark.completeness
def test_each_baseline_and_each_row_of_the_manual_exists():
    assert {row.baseline for row in all_rows().values()} - {""} <= all_rows().keys()
    assert all(all_rows()[name].baseline for name in views.INTERFACES)


def test_patterns_select_each_row_once_and_must_match():
    assert select(["timer.set", "timer.*"]) == ["timer.set", "timer.fire"]
    with pytest.raises(SystemExit, match="timers"):
        select(["timer.*", "timers"])


def test_the_events_depend_only_on_the_seed():
    assert make_samples(1, 50) == make_samples(1, 50) != make_samples(2, 50)


async def test_the_manual_shows_the_cost_without_start_up_and_a_failure_stops_no_row(runs, capsys):
    assert await command.run("ts.append", "client.scan", "client.event_json") == 1
    rows = rows_of(views.interfaces(capsys.readouterr().out))
    assert [(row["CPU µs"], row["ratio"]) for row in rows] == [("6.0", "3.0")] * 2
    assert runs.count((0, "plain.decode", 20_000)) == 1


async def test_two_checkouts_take_turns(runs, capsys, tmp_path):
    (tmp_path / ".venv/bin").mkdir(parents=True)
    (tmp_path / ".venv/bin/python").touch()
    assert await command.run("client.scan", against=str(tmp_path), rounds=2, scale=0.5, json=True) == 0
    assert json.loads(capsys.readouterr().out)["ratio"] == pytest.approx(0.5)
    assert [side for side, _, size in runs if size == 10_000] == [0, 1, 1, 0]
