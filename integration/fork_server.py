"""A process that imports allsource once and forks for each command, and the `Popen` that sends it commands.

    python -P integration/fork_server.py DESCRIPTOR node|command

`forking.py` starts it, and explains why. A request has the command's arguments, environment and working
directory, and carries its three standard streams. The new process answers with its pid.

This module runs as a program, so it imports nothing from the tests.
"""

import ctypes
import gc
import json
import os
import runpy
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from typing import Any

_Popen = subprocess.Popen
_ALLSOURCE = [sys.executable, "-m", "allsource"]
_SUPPORTED = {"stdin", "stdout", "stderr", "bufsize", "text", "env", "cwd", "process_group"}
"""The options of `Popen` that a fork server honours."""
_LARGEST_REQUEST = 1 << 20
_PR_SET_CHILD_SUBREAPER = 36


def starts_nodes(arguments: Sequence[str]) -> bool:
    """Whether this command may start nodes as its children."""
    name = arguments[0] if arguments else ""
    return name in ("launch", "drill", "bench") or (name == "node" and "--single" not in arguments)


# -- the parent's side


class Server:
    """The connection to one server, which exits when the connection closes."""

    def __init__(self, channel: socket.socket) -> None:
        self._channel, self._lock = channel, threading.Lock()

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
        name: value for name, value in environment.items() if name.startswith(("PYTHON", "ALLSOURCE_PURE"))
    }


def popen_with(server_for: Callable[[list[str]], Server]) -> type[subprocess.Popen]:
    """A replacement for `subprocess.Popen` that forks where it can. The caller must be a subreaper."""
    variables = _read_at_import(os.environ)

    def can_fork(args: Any, options: dict[str, Any]) -> bool:
        return (
            isinstance(args, list | tuple)
            and list(args[:3]) == _ALLSOURCE
            and not any(value for name, value in options.items() if name not in _SUPPORTED)
            and _read_at_import(options.get("env") or os.environ) == variables
        )

    class ForkingPopen(_Popen):
        """Replaces only the step that creates the process. `Popen` makes the pipes, and waits."""

        def __init__(self, args: Any, **options: Any) -> None:
            self._forks, self._options = can_fork(args, options), options
            super().__init__(args, **options)

        def _execute_child(self, args: Any, *rest: Any) -> None:
            if not self._forks:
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
            self.pid = server_for(request["arguments"]).fork(
                request, [number if stream == -1 else stream for number, stream in enumerate(streams)]
            )
            self._child_created = True
            self._close_pipe_fds(*pipes)

    return ForkingPopen


# -- the server's side


def import_commands(names: Sequence[str] = ()) -> None:
    """Import these commands, or all."""
    from allsource.cli.app import cli

    context = cli.context_class(cli)
    for name in names or cli.list_commands(context):
        cli.get_command(context, name)


def import_node() -> None:
    from allsource.node.compiled import loading

    loading.use()  # as `allsource node` does before any other import
    import_commands(["node", "launch", "drill"])
    for name in ("node.daemon", "storage.rocksdb.storage"):
        import_module(f"allsource.{name}")


def serve(channel: socket.socket) -> None:
    """Fork for each request. Returns in the new process only, which is then ready to run its command."""
    request, streams = next_command(channel)
    own_server = None
    if starts_nodes(request["arguments"]):
        # Only an ancestor can adopt a process, so this command needs a server below itself.
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        if not os.fork():
            for stream in (*streams, channel.detach(), ours.detach()):
                os.close(stream)
            return serve(theirs)
        theirs.close()
        own_server = Server(ours)
    become(request, streams)
    if own_server is not None:
        subprocess.Popen = popen_with(lambda _: own_server)
    with channel:
        channel.send(b"%d" % os.getpid())
    return None


def next_command(channel: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """Returns a request and its streams in the new process only."""
    while True:
        try:
            request, streams, _, _ = socket.recv_fds(channel, _LARGEST_REQUEST, 3)
        except ConnectionResetError:  # the parent was killed before it had read a pid
            request = b""
        if not request:
            os._exit(0)
        if fork_orphan():
            return json.loads(request), streams
        for stream in streams:
            os.close(stream)


def fork_orphan() -> bool:
    """Fork twice, so that the nearest subreaper adopts the new process. True in that process."""
    if middle := os.fork():
        os.waitpid(middle, 0)
        return False
    middle = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == middle:
        time.sleep(0.001)
    return True


def become(request: dict[str, Any], streams: list[int]) -> None:
    """Take on the state that `exec` would have given the command."""
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    sys.stdin = sys.__stdin__ = open(0, closefd=False, errors=sys.stdin.errors)  # noqa: SIM115
    sys.stdout = sys.__stdout__ = open(1, "w", closefd=False, errors=sys.stdout.errors)  # noqa: SIM115
    sys.stderr = sys.__stderr__ = open(2, "w", 1, closefd=False, errors=sys.stderr.errors)  # noqa: SIM115
    os.setpgid(0, request["process_group"])
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["environment"])
    sys.argv[1:] = request["arguments"]


if __name__ == "__main__":
    {"node": import_node, "command": import_commands}[sys.argv[2]]()
    gc.freeze()  # a collection would make each copy write to every page
    first = socket.socket(fileno=int(sys.argv[1]))
    first.send(b"ready")
    serve(first)
    runpy.run_module("allsource", run_name="__main__", alter_sys=True)
