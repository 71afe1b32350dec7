"""Standard input, output and error of a process that was started without some of them (`>&-`).

The next thing that is opened gets the number of one that is missing. That may be a file of the database,
into which a library then prints, or the event loop, which ends the process when it has to close it.
"""

from __future__ import annotations

import os
import sys

_HIGHEST = 2


def fill_standard_streams() -> None:
    """Put the null device where one is missing. To be called before anything else is opened.

    `sys.stdin` stays None, by which commands know that nothing is piped in."""
    while (number := os.open(os.devnull, os.O_RDWR)) <= _HIGHEST:
        os.set_inheritable(number, True)
    os.close(number)
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, "w"))  # noqa: SIM115
