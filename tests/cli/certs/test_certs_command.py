"""`allsource certs` adds no import cost to other commands."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.process


def test_no_other_command_loads_cryptography() -> None:
    """Not even the help of `certs`."""
    line = (
        "import sys; from allsource.cli.app import cli, run;"
        " failed = any(run([name, '--help']) for name in cli.list_commands(None));"
        " sys.exit(failed or 'cryptography' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", line], capture_output=True, text=True, check=False)
    assert "allsource certs " in done.stdout
    assert done.returncode == 0, done.stderr
