"""A config file whose certificates are created and inspected with the commands that a user would type."""

from pathlib import Path

import pytest

from allsource.cli.app import run
from allsource.cli.certs.places import TlsPaths, places_of

HEAD = "cluster_name: shop\nsecret: long enough\n"
TLS = (
    "tls:\n  cert: certs/{node}.pem\n  key: certs/{node}.key\n"
    "  peer_ca: certs/nodes-ca.pem\n  ca: certs/clients-ca.pem\n"
)


class Cluster:
    """A config file, the commands that act on it, and the files that they name."""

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
    def places(self) -> TlsPaths:
        """Where its certificates are."""
        return places_of(self.file)

    def certs(self, command: str, *arguments: str, status: int = 0) -> str:
        """The output of `allsource certs COMMAND FILE ...`, which must exit with this status."""
        ended = run(["certs", command, str(self.file), *arguments])
        said = self._capsys.readouterr()
        assert ended == status, said
        return said.out + said.err

    def files(self) -> dict[str, bytes]:
        """All files next to the config file, by relative path."""
        folder = self.file.parent
        return {str(p.relative_to(folder)): p.read_bytes() for p in folder.rglob("*") if p.is_file()}


@pytest.fixture
def cluster(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Cluster:
    """Three nodes on one machine, without any certificate so far."""
    return Cluster(tmp_path / "cluster.yaml", capsys)
