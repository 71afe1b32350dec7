"""Protects a process that was started with a standard stream closed (`>&-`).

The next file opened would get the missing descriptor. That could be a database file, which a library then
prints into, or the event loop, which aborts the process when it closes that descriptor.
"""

from __future__ import annotations

import os
import sys

_HIGHEST = 2


def fill_standard_streams() -> None:
    """Open the null device for each missing stream. Call this before anything else is opened.

    `sys.stdin` stays None, which tells commands that nothing is piped in.
    """
    while (number := os.open(os.devnull, os.O_RDWR)) <= _HIGHEST:
        os.set_inheritable(number, True)
    os.close(number)
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, "w"))  # noqa: SIM115
