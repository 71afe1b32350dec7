"""A cluster's file whose certificates are made and looked at, by the commands that a person would type."""

from __future__ import annotations

from pathlib import Path

import pytest

from allsource.cli.app import run
from allsource.cli.certs.places import Places, places_of

HEAD = "cluster_name: shop\nsecret: long enough\n"
TLS = (
    "tls:\n  cert: certs/{node}.pem\n  key: certs/{node}.key\n"
    "  peer_ca: certs/nodes-ca.pem\n  ca: certs/clients-ca.pem\n"
)


class Cluster:
    """A file, the commands about it, and what they name."""

    def __init__(self, file: Path, capsys: pytest.CaptureFixture[str]) -> None:
        file.parent.mkdir(exist_ok=True)
        self.file = file
        self._capsys = capsys
        self.write("127.0.0.1", "127.0.0.1", "127.0.0.1")

    def write(self, *hosts: str, tls: str = TLS) -> None:
        """Write the file for nodes n1, n2, ... at these hosts."""
        nodes = "".join(
            f"  - {{id: n{number}, host: '{host}', port: {7000 + number}, http_port: {8000 + number}}}\n"
            for number, host in enumerate(hosts, 1)
        )
        self.file.write_text(f"{HEAD}{tls}nodes:\n{nodes}")

    @property
    def places(self) -> Places:
        """Where its certificates are."""
        return places_of(self.file)

    def certs(self, command: str, *arguments: str, status: int = 0) -> str:
        """What `allsource certs COMMAND FILE ...` says; it must end with this status."""
        ended = run(["certs", command, str(self.file), *arguments])
        said = self._capsys.readouterr()
        assert ended == status, said
        return said.out + said.err

    def files(self) -> dict[str, bytes]:
        """Everything beside the file, by its path from there."""
        folder = self.file.parent
        return {str(p.relative_to(folder)): p.read_bytes() for p in folder.rglob("*") if p.is_file()}


@pytest.fixture
def cluster(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Cluster:
    """Three nodes on one machine, without any certificate so far."""
    return Cluster(tmp_path / "cluster.yaml", capsys)
