"""Stacks are printed for a test that exceeds its own timeout, and for no other."""

import sys
from subprocess import DEVNULL, PIPE, Popen

TESTS = """
import signal, time, pytest

@pytest.mark.timeout(600)
def test_is_slow():
    time.sleep(4)

def test_hangs():
    signal.signal(signal.SIGALRM, signal.SIG_IGN)  # so that the dump cannot come too late
    time.sleep(600)
"""


def test_the_stacks_follow_each_tests_timeout(tmp_path, pytestconfig):
    assert pytestconfig.pluginmanager.has_plugin("tests.stack_dumps")
    assert not float(pytestconfig.getini("faulthandler_timeout"))
    (tmp_path / "test_two.py").write_text(TESTS)
    plugins = ["--disable-plugin-autoload", "-p", "pytest_timeout", "-p", "tests.stack_dumps"]
    options = ["--timeout=3", "-o", "timeout_func_only=true"]
    command = [sys.executable, "-m", "pytest", *plugins, *options, str(tmp_path)]
    with Popen(command, cwd=pytestconfig.rootpath, stdout=DEVNULL, stderr=PIPE, text=True) as run:
        try:
            assert "in test_hangs" in next(line for line in run.stderr if "test_two.py" in line)
        finally:
            run.kill()
