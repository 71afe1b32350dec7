"""The report of the most expensive modules, and the samples that keep modules cheap."""

import os
import subprocess
import sys

import pytest

from tests import costs
from tests.support.checkout import ROOT
from tests.support.samples import ALL_VARIABLE, sample

TESTS = """
import subprocess, sys, pytest

BURN = "import time\\nwhile time.process_time() < 0.3: pass\\nprint(flush=True); input()"

@pytest.fixture(scope="session")
def child():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", BURN], **pipes) as child:
        yield child
        child.communicate(b"\\n")

def test_with_a_running_child(child):
    child.stdout.readline()

def test_that_ends_it(child): ...
"""


@pytest.mark.process
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows running children")
def test_a_childs_cpu_time_counts_once_and_for_the_test_that_ran_it(tmp_path):
    (tmp_path / "test_child.py").write_text(TESTS)
    options = ["-p", "tests.costs", "--costs", "costs", "-p", "xdist.plugin", "-n", "1"]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    subprocess.run([sys.executable, "-m", "pytest", *options], cwd=tmp_path, env=environment, check=True)
    first, second = [float(line.split()[0]) for line in (tmp_path / "costs").read_text().splitlines()]
    assert first > 0.25 > second


def test_the_report_sums_the_runs_of_a_module_and_shows_the_first_twenty():
    lines = [f"{number}\t1\tm{number}.py::test[a\tb]" for number in range(30)] + ["40\t2\tm1.py::test"]
    _, *rows, total = [row.split() for row in costs.most_expensive(lines).splitlines()]
    assert rows[:2] == [["41.0", "3.0", "2", "m1.py"], ["29.0", "1.0", "1", "m29.py"]]
    assert (len(rows), total[:3]) == (20, ["475.0", "32.0", "31"])


def test_a_sample_is_fixed_and_all_ends_it(monkeypatch):
    monkeypatch.delenv(ALL_VARIABLE, raising=False)
    drawn = sample(range(95), one_in=10)
    assert (len(set(drawn)), sorted(drawn)) == (10, sample(range(95), one_in=10))
    monkeypatch.setenv(ALL_VARIABLE, "1")
    assert sample(range(95), one_in=10) == list(range(95))
