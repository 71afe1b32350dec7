"""`python -m allsource.testing.serve`: a `MemoryNode` for tests in other languages.

It prints the node's HTTP address, and runs until its standard input closes, so it ends with the test's
process. Each line of input is a number of milliseconds for `advance`, and gets the response `ok`.
"""

import sys
from datetime import timedelta

from allsource.testing.node import MemoryNode


def _respond(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def _serve() -> None:
    with MemoryNode() as node:
        _respond(node.http)
        for line in sys.stdin:
            node.advance(timedelta(milliseconds=float(line)))
            _respond("ok")


if __name__ == "__main__":
    _serve()
