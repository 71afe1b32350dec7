"""`allsource certs` adds no import cost to other commands."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.process


def test_no_other_command_loads_cryptography() -> None:
    """Not even the help, for which every command is imported."""
    line = (
        "import sys; from allsource.cli.app import run; status = run(['--help']);"
        " sys.exit(status or 'cryptography' in sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", line], capture_output=True, text=True, check=False)
    assert "  certs " in done.stdout
    assert done.returncode == 0, done.stderr
