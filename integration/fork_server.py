"""A process that imports allsource once, and forks a copy of itself for each command that it is sent.

    python -P integration/fork_server.py DESCRIPTOR node|command

`forking.py` starts it, and explains why. A request has the command's arguments, environment and working
directory, and carries its three standard streams. The new process answers with its pid.
"""

from __future__ import annotations

import gc
import json
import os
import runpy
import socket
import sys
import time
from importlib import import_module
from typing import Any

_LARGEST_REQUEST = 1 << 20


def import_node() -> None:
    from allsource.node.compiled import loading

    loading.use()  # as `allsource node` does before any other import
    for name in ("cli.app", "cli.nodes.node", "node.daemon", "storage.rocksdb.storage"):
        import_module(f"allsource.{name}")


def import_commands() -> None:
    from allsource.cli.app import cli

    context = cli.context_class(cli)
    for name in cli.list_commands(context):
        cli.get_command(context, name)


def serve(channel: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """Fork for each request. Returns the request and its streams in the new process only."""
    gc.freeze()  # a collection would make each copy write to every page
    channel.send(b"ready")
    while True:
        request, streams, _, _ = socket.recv_fds(channel, _LARGEST_REQUEST, 3)
        if not request:
            sys.exit()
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
    with socket.socket(fileno=int(sys.argv[1])) as channel:
        become(*serve(channel))
        channel.send(b"%d" % os.getpid())
    runpy.run_module("allsource", run_name="__main__", alter_sys=True)
