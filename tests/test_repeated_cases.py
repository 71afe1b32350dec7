"""Which cases CI leaves out, and that it never leaves out a whole test."""

import os
import shutil
import subprocess
import sys

import pytest

from tests import repeated_cases
from tests.repeated_cases import COSTLY_S, LIST, Case, parse, repeated_among


def case(test, cpu_s, *reached):
    return Case(test, cpu_s, frozenset(reached))


def test_the_costliest_cases_go_while_the_others_reach_everything():
    cases = [case("a[1]", 3, "x"), case("a[2]", 2, "x"), case("a[3]", 1, "x"), case("a[4]", 9, "x", "y")]
    assert repeated_among(cases) == ["a[1]", "a[2]", "a[3]"]
    assert repeated_among([*cases, case("b", 1, "y")]) == ["a[1]", "a[2]", "a[4]"]


def test_each_test_keeps_a_case_and_cheap_cases_stay():
    cheap = [case(f"c[{number}]", COSTLY_S / 2, "x") for number in range(2)]
    assert repeated_among([case("a", 1, "x"), case("b[1]", 1, "x"), case("b[2]", 2, "x"), *cheap]) == [
        "b[2]"
    ]


@pytest.mark.completeness
def test_every_listed_module_exists():
    for module, cases in parse(LIST.read_text()).items():
        assert (LIST.parents[1] / module).exists(), module
        assert all("[" in name for name in cases), "only a case of a parametrized test can be listed"


TESTS = """
import pytest

@pytest.mark.parametrize("number", [1, 2, pytest.param(3, marks=pytest.mark.regression)])
def test_some(number): ...

class TestClass:
    @pytest.mark.parametrize("number", [pytest.param(1, marks=pytest.mark.slow), 2, 3])
    def test_all(self, number): ...
"""
LISTED = """test_cases.py
    TestClass::test_all[2]
    TestClass::test_all[3]
    test_some[1]
    test_some[3]
    test_some[9]
"""


@pytest.mark.process
def test_listed_cases_are_slow_except_the_last_one_of_a_test(tmp_path):
    shutil.copy(repeated_cases.__file__, tmp_path)
    (tmp_path / LIST.name).write_text(LISTED)
    (tmp_path / "test_cases.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "-p", "repeated_cases", "--collect-only", "-qm", "not slow"]
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    lines = subprocess.check_output(command, cwd=tmp_path, env=environment, text=True).splitlines()
    selected = [line.partition("::")[2] for line in lines if "::" in line]
    assert selected == ["test_some[2]", "test_some[3]", "TestClass::test_all[2]"]
