"""Runs the command for `python -m allsource.node.cli`, which released versions start their nodes with."""

from allsource.cli import main

main()
