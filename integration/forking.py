"""Starts `python -m allsource` by forking a process that has imported it already.

The integration tests start about a thousand nodes and commands, and most of them would spend more CPU time
on their imports than on their work. A forked process is a child of whoever has started it, with its own
streams, environment, signals and exit status. A forked `launch`, drill, benchmark or supervisor forks its
nodes too. Those four run on the compiled modules, and no forked process shows its command line in /proc.

These still start a new interpreter, and so cover the imports: tests that are marked `fresh`, commands that
need a shell, containers, installed wheels, and earlier releases.
"""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from integration import fork_server
from integration.fork_server import Server, popen_with, starts_nodes
from tests.orphans import adopt_orphans

_NODE_SERVERS = 3
"""Copies of one process share its hash seed, which could hide that nodes disagree on the order of a set."""


def _start_server(kind: str, stack: ExitStack) -> Server:
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        command = [sys.executable, "-P", fork_server.__file__, str(theirs.fileno()), kind]
        stack.enter_context(subprocess.Popen(command, pass_fds=[theirs.fileno()]))
    return Server(stack.enter_context(ours))


@contextmanager
def forking_popen() -> Iterator[type[subprocess.Popen]]:
    """A replacement for `subprocess.Popen` that forks where it can."""
    if sys.platform != "linux" or "COVERAGE_FILE" in os.environ:  # no subreaper; imports must be measured
        yield subprocess.Popen
        return
    adopt_orphans()
    with ExitStack() as stack:
        commands = _start_server("command", stack)
        nodes = [_start_server("node", stack) for _ in range(_NODE_SERVERS)]
        for server in (commands, *nodes):
            server.receive()  # it has imported everything, so a fork will not block a test's event loop

        def server_for(arguments: list[str]) -> Server:
            if arguments[:1] != ["node"] and not starts_nodes(arguments):
                return commands
            return nodes[sum(os.fsencode(arguments[-1])) % len(nodes)]  # n1, n2 and n3 each have their own

        yield popen_with(server_for)
