"""The options that several commands share, so that each has one spelling and one meaning."""

from __future__ import annotations

import click

check_option = click.option(
    "--check",
    is_flag=True,
    help="Exit with status 1 if some partition accepts no writes, and with 3 if all do but a node is down,"
    " damaged or nearly full.",
)
