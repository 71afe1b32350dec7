"""Starts `python -m allsource` by forking a process that has imported it already.

The integration tests start about a thousand nodes and commands, and most of them would spend more CPU time
on their imports than on their work. A forked process is a real one in every other respect. It is a child
of the test process, with its own streams, environment, signals and exit status.

Only the test's own `subprocess.Popen` forks. These still start a new interpreter, and so cover the imports:
commands in a shell, `launch`, the nodes of `drill` and `bench`, installed wheels, and earlier releases.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from allsource.node.compiled.loading import PURE_VARIABLE
from tests.orphans import adopt_orphans

_Popen = subprocess.Popen
_ALLSOURCE = [sys.executable, "-m", "allsource"]
_SUPPORTED = {"stdin", "stdout", "stderr", "bufsize", "text", "env", "cwd", "process_group"}
"""The options of `Popen` that a fork server honours."""
_NODE_SERVERS = 3
"""Copies of one process share its hash seed, which could hide that nodes disagree on the order of a set."""


class _Server:
    """The connection to one `fork_server.py`, which exits when the connection closes."""

    def __init__(self, kind: str, stack: ExitStack) -> None:
        self._lock = threading.Lock()
        self._channel, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            program = [sys.executable, "-P", Path(__file__).with_name("fork_server.py")]
            stack.enter_context(_Popen([*program, str(theirs.fileno()), kind], pass_fds=[theirs.fileno()]))
        stack.enter_context(self._channel)

    def fork(self, request: dict[str, Any], streams: list[int]) -> int:
        with self._lock:
            socket.send_fds(self._channel, [json.dumps(request).encode()], streams)
            return int(self.receive())

    def receive(self) -> bytes:
        message = self._channel.recv(32)
        assert message, "the fork server has exited"
        return message


def _read_at_import(environment: Mapping[str, str]) -> dict[str, str]:
    """The variables that would come too late for a forked process."""
    return {
        name: value for name, value in environment.items() if name.startswith(("PYTHON", PURE_VARIABLE))
    }


@contextmanager
def forking_popen() -> Iterator[type[subprocess.Popen]]:
    """A replacement for `subprocess.Popen` that forks where it can."""
    if sys.platform != "linux" or "COVERAGE_FILE" in os.environ:  # no subreaper; imports must be measured
        yield _Popen
        return
    adopt_orphans()
    with ExitStack() as stack:
        commands = _Server("command", stack)
        nodes = [_Server("node", stack) for _ in range(_NODE_SERVERS)]
        for server in (commands, *nodes):
            server.receive()  # it has imported everything, so a fork will not block a test's event loop
        variables = _read_at_import(os.environ)

        def server_for(args: Any, options: dict[str, Any]) -> _Server | None:
            if (
                not isinstance(args, list | tuple)
                or list(args[:3]) != _ALLSOURCE
                or "launch" in args[3:4]  # a drill recognizes it by its command line in /proc
                or any(value for name, value in options.items() if name not in _SUPPORTED)
                or _read_at_import(options.get("env") or os.environ) != variables
            ):
                return None
            if "node" not in args[3:4]:
                return commands
            return nodes[sum(os.fsencode(args[-1])) % len(nodes)]  # n1, n2 and n3 each have their own

        class ForkingPopen(_Popen):
            """Replaces only the step that creates the process. `Popen` makes the pipes, and waits."""

            def __init__(self, args: Any, **options: Any) -> None:
                self._server, self._options = server_for(args, options), options
                super().__init__(args, **options)

            def _execute_child(self, args: Any, *rest: Any) -> None:
                if self._server is None:
                    super()._execute_child(args, *rest)
                    return
                pipes = rest[9:15]  # the read and write ends of each standard stream, or -1
                streams = (pipes[0], pipes[3], pipes[5])
                group = self._options.get("process_group")
                request = {
                    "arguments": list(map(os.fspath, args[3:])),
                    "environment": dict(self._options.get("env") or os.environ),
                    "cwd": os.path.abspath(self._options.get("cwd") or "."),
                    "process_group": os.getpgrp() if group is None else group,
                }
                self.pid = self._server.fork(
                    request, [number if stream == -1 else stream for number, stream in enumerate(streams)]
                )
                self._child_created = True
                self._close_pipe_fds(*pipes)

        yield ForkingPopen
