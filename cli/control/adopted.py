"""Controls a local node that another program started, for drills against a running cluster.

The process is found by its listening port in `/proc/net/tcp`, so a stale pid file cannot make a drill kill
the wrong process. A killed node is left to its supervisor. If nothing restarts it, the drill does, and
leaves it running.

If the node's parent is `launch --restart` or `allsource node`, the drill waits as long as that parent
lives: the delay depends on its backoff and on the load, and a second node would take the ports and the
directory. Other supervisors, such as systemd, get a few seconds.
"""

import os
import signal
import struct
import subprocess
import time
from collections.abc import Callable
from ipaddress import ip_address
from pathlib import Path

from allsource.cli.control.processes import cpu_seconds, node_command
from allsource.config.listening import listen_address
from allsource.config.load import load_settings
from allsource.config.schema import NodeSettings
from allsource.config.values import is_ip_address, is_unspecified

_LISTEN = "0A"
_SUPERVISOR_S = 3.0
"""How long to wait for an unknown supervisor, which may not exist."""
_LISTENS_S = 60.0
"""How long a restart may take, including the supervisor's backoff (at most 10 s) on a busy machine."""
_GONE_S = 10.0
_POLL_S = 0.02


def listener(port: int, host: str = "") -> int | None:
    """The pid of this user's process that listens on a TCP port, if there is one (Linux). If `host` is an
    IP address other than a wildcard, the process must listen on that address."""
    inodes = {f"socket:[{inode}]" for inode in _listening_inodes(port, host)}
    for process in Path("/proc").iterdir() if inodes else ():
        if process.name.isdigit() and _holds(process / "fd", inodes):
            return int(process.name)
    return None


def _is_one_address(host: str) -> bool:
    return is_ip_address(host) and not is_unspecified(host)


def _listening_inodes(port: int, host: str) -> list[str]:
    wanted = ""
    if _is_one_address(host):  # the kernel prints 32-bit words in the machine's byte order
        wanted = "".join(f"{word:08X}" for (word,) in struct.iter_unpack("=I", ip_address(host).packed))
    inodes = []
    for table in ("tcp", "tcp6"):
        path = Path("/proc/net", table)
        for line in path.read_text().splitlines()[1:] if path.exists() else ():
            fields = line.split()
            address, _, number = fields[1].rpartition(":")
            if fields[3] == _LISTEN and int(number, 16) == port and wanted in ("", address):
                inodes.append(fields[9])
    return inodes


def _holds(directory: Path, sockets: set[str]) -> bool:
    try:
        return any(os.readlink(file) in sockets for file in directory.iterdir())
    except OSError:  # another user's, or gone meanwhile
        return False


def restarter(pid: int) -> int | None:
    """The process that will start this one again: its parent, if that is a `launch --restart` or the
    supervisor of a machine."""
    parent = _parent(pid)
    if parent is None:
        return None
    try:
        words, own = (Path(f"/proc/{each}/cmdline").read_bytes().split(b"\0") for each in (parent, pid))
    except OSError:
        return None
    is_launch = b"launch" in words and b"--restart" in words
    return parent if is_launch or (b"node" in words and b"--single" in own) else None


def _parent(pid: int) -> int | None:
    fields = _stat(pid)
    return int(fields[1]) if fields else None


def _stat(pid: int) -> list[str]:
    """The fields of `/proc/PID/stat` from the third one on (state, parent, ...); none if it is gone."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except FileNotFoundError, ProcessLookupError:
        return []
    return stat[stat.rindex(")") + 2 :].split()


def _is_alive(pid: int) -> bool:
    """Whether the process exists and is not merely waiting to be reaped by its parent. It shows as a
    zombie once its main thread has ended, but keeps its ports and locks until the last thread has."""
    fields = _stat(pid)
    return bool(fields) and (fields[0] not in "ZX" or int(fields[17]) > 1)


class AdoptedNode:
    """A node that another program started, with the interface of `processes.NodeProcess`."""

    def __init__(self, settings: NodeSettings, config: Path) -> None:
        """Raises `LookupError` unless this node, and no other, listens on its port here."""
        self.node_id = settings.id
        cluster = load_settings(config)
        self._host, self._port = listen_address(cluster, settings)
        for other in cluster.nodes:
            host, port = listen_address(cluster, other)
            is_distinct = port != self._port or (host != self._host and _is_one_address(self._host))
            if other.id != settings.id and not is_distinct:
                raise LookupError(
                    f"{settings.id} and {other.id} both listen on port {port}, so their processes cannot be"
                    " told apart: do all nodes run on this machine?"
                )
        self._config = config
        self._log = settings.data_dir.parent / f"{settings.id}.drill.log"
        pid = listener(self._port, self._host)
        if pid is None:
            raise LookupError(
                f"no process of this user listens on port {self._port}: is {settings.id} running here?"
            )
        self._found(pid)

    def _found(self, pid: int) -> None:
        self.pid = pid
        self._restarter = restarter(pid)

    @property
    def running(self) -> bool:
        """Whether the process exists and is not merely waiting to be reaped by its parent."""
        return _is_alive(self.pid)

    @property
    def exit_status(self) -> None:
        """Always None: only the parent can know the status."""
        return None

    def start(self) -> None:
        """Wait for its supervisor to restart it; otherwise start it as a detached process."""
        if not self._is_started_again():
            self._log.parent.mkdir(parents=True, exist_ok=True)
            with self._log.open("ab") as log:
                subprocess.Popen(
                    node_command(self._config, self.node_id),
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=subprocess.STDOUT,
                    start_new_session=True,
                )
            _wait(self._listens, _LISTENS_S)
        self._found(listener(self._port, self._host) or self.pid)

    def _listens(self) -> bool:
        return listener(self._port, self._host) is not None

    def _is_started_again(self) -> bool:
        known = self._restarter
        if known is None:
            return _wait(self._listens, _SUPERVISOR_S)
        _wait(lambda: self._listens() or not _is_alive(known), _LISTENS_S)
        return self._listens() or _is_alive(known)

    def kill(self) -> None:
        """`kill -9`."""
        os.kill(self.pid, signal.SIGKILL)

    def reap(self) -> None:
        """Wait until the process is gone."""
        _wait(lambda: not self.running, _GONE_S)

    def terminate(self) -> None:
        """SIGTERM."""
        os.kill(self.pid, signal.SIGTERM)

    def pause(self) -> None:
        """SIGSTOP."""
        os.kill(self.pid, signal.SIGSTOP)

    def resume(self) -> None:
        """SIGCONT."""
        os.kill(self.pid, signal.SIGCONT)

    def cpu_seconds(self) -> float:
        """CPU time that it has used."""
        return cpu_seconds(self.pid)


def _wait(condition: Callable[[], bool], timeout_s: float) -> bool:
    deadline = time.monotonic() + timeout_s
    while not (met := condition()) and time.monotonic() < deadline:
        time.sleep(_POLL_S)
    return met
