"""The lines in which commands name their stores, which `tests/cli/test_cli_design.py` checks."""

import re


def after_store_names(stderr: str) -> str:
    """What a command has printed after it named the stores that it changes."""
    return re.sub(r"\A(allsource: using .*\n)+", "", stderr)
