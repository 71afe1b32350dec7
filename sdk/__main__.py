"""`python -m allsource` is the `allsource` command."""

from allsource.cli import main

main()
