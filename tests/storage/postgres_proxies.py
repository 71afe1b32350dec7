"""What may stand between a process and its PostgreSQL server: PgBouncer, and a network that goes silent."""

import os
import select
import shutil
import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from time import monotonic, sleep

import pytest

from tests.storage.postgres_server import DEADLINE_S, PostgresServer, as_owner


@contextmanager
def pgbouncer(server: PostgresServer, mode: str, more: str = "") -> Iterator[str]:
    """The URL of a PgBouncer in front of the server. `more` holds lines for its config file."""
    program = shutil.which("pgbouncer") or shutil.which("/usr/sbin/pgbouncer")
    if program is None:
        assert not os.environ.get("CI_TOOLS_REQUIRED"), "run scripts/deploy-tools"
        pytest.skip("PgBouncer is not installed; on Debian: apt-get install pgbouncer")
    directory = server.directory
    (directory / "users.txt").write_text('"postgres" ""\n')
    (directory / "pgbouncer.ini").write_text(
        f"[databases]\n* = host={directory}\n[pgbouncer]\nunix_socket_dir = {directory}\n"
        f"listen_port = 6432\nauth_type = trust\nauth_file = users.txt\npool_mode = {mode}\n{more}\n"
    )
    for name in ("users.txt", "pgbouncer.ini"):
        (directory / name).chmod(0o644)  # PgBouncer may run as another user
    process = subprocess.Popen(**as_owner(program, "-q", "pgbouncer.ini"), cwd=directory)
    try:
        deadline = monotonic() + DEADLINE_S
        while not _accepts(f"{directory}/.s.PGSQL.6432"):
            assert process.poll() is None
            assert monotonic() < deadline
            sleep(0.01)
        yield f"{server.dsn}&port=6432"
    finally:
        process.kill()
        process.wait()


def _accepts(path: str) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(path) == 0


class Relay:
    """A TCP port that leads to `server`. After `go_silent`, its connections stay open and carry nothing."""

    def __init__(self, server: PostgresServer | None, server_port: int = 5432) -> None:
        self.server, self._server_port = server, server_port
        """Where new connections lead. With None, they are silent."""
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self.url = f"postgresql://postgres@127.0.0.1:{self.port}/postgres?sslmode=disable"
        self.forgets_at: bytes | None = None
        """The next connection on which a client sends these bytes goes silent, and loses them."""
        self._peers: dict[socket.socket, socket.socket] = {}
        self._sockets = [self._listener]
        self._is_open = True
        self._thread = threading.Thread(target=self._run)

    def go_silent(self) -> None:
        self.server, self._peers = None, {}

    def forget(self) -> None:
        """Silence only the connections that are open, as a NAT gateway does."""
        self._peers = {}

    def __enter__(self) -> Relay:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_open = False
        self._thread.join()
        for one in self._sockets:
            one.close()

    def _run(self) -> None:
        while self._is_open:
            for source in select.select([self._listener, *self._peers], [], [], 0.02)[0]:
                if source is self._listener:
                    self._accept()
                else:
                    self._copy(source, self._peers)

    def _accept(self) -> None:
        near, far = self._listener.accept()[0], socket.socket(socket.AF_UNIX)
        self._sockets += [near, far]
        if (server := self.server) is not None:
            far.connect(f"{server.directory}/.s.PGSQL.{self._server_port}")
            self._peers.update({near: far, far: near})

    def _copy(self, source: socket.socket, peers: dict[socket.socket, socket.socket]) -> None:
        if (sink := peers.get(source)) is None:
            return
        with suppress(OSError):
            if data := source.recv(1 << 16):
                if self.forgets_at is not None and self.forgets_at in data:
                    self.forgets_at = None
                    del peers[source], peers[sink]
                else:
                    sink.sendall(data)
                return
        for one in (source, sink):
            del peers[one]
            one.close()
