"""Runs a node that prints its workers' ids and kills itself at the Nth call of a function.

The standard input has the pickled settings, the node's id, the function's name and N.
"""

import asyncio
import itertools
import os
import pickle
import pkgutil
import signal
import sys
from pathlib import Path
from unittest.mock import patch

import structlog

from allsource.node.running import start_node


async def main() -> None:
    settings, node_id, name, fatal = pickle.load(sys.stdin.buffer)
    function, calls = pkgutil.resolve_name(name), itertools.count(1)

    def counted(*arguments, **options):
        if next(calls) == fatal:
            print(*(path.read_text() for path in Path("/proc/self/task").glob("*/children")), flush=True)
            os.kill(os.getpid(), signal.SIGKILL)
        return function(*arguments, **options)

    with patch(name, counted), patch("allsource.node.replica.assembly.usable_cores", lambda: 1):
        await start_node(settings, node_id, structlog.wrap_logger(structlog.PrintLogger(sys.stderr)))
        await asyncio.sleep(120)


if __name__ == "__main__":
    asyncio.run(main())
