"""CA rotation: nodes accept each other at each step, and with the files of any two steps mixed."""

import shutil
import ssl
from io import StringIO
from itertools import product
from pathlib import Path
from typing import NamedTuple

import pytest

from allsource.cli.certs.checking import Peer, mutual_handshake
from allsource.cli.certs.files import read_certificates
from tests.cli.certs.conftest import Cluster

pytestmark = pytest.mark.long

NODES = ("n1", "n2", "n3")


class Step(NamedTuple):
    """The files as they were after a command."""

    folder: Path

    def speaks(self, node_id: str, *, trusting: Step) -> Peer:
        """A node that presents its certificate from this step, and trusts the CAs from another step."""
        certs = self.folder / "certs"
        return Peer(
            certs / f"{node_id}.pem", certs / f"{node_id}.key", trusting.folder / "certs" / "nodes-ca.pem"
        )


@pytest.fixture
def steps(tmp_path: Path) -> Path:
    """Where copies of the files are kept, beside the cluster's own folder."""
    folder = tmp_path.with_name(f"{tmp_path.name}-steps")
    folder.mkdir()
    return folder


def after(cluster: Cluster, steps: Path, command: str, *arguments: str) -> Step:
    """Run a command, and save a copy of the resulting files."""
    cluster.certs(command, *arguments)
    cluster.certs("check")
    folder = steps / str(len(list(steps.iterdir())))
    shutil.copytree(cluster.file.parent, folder)
    return Step(folder)


def all_accept_each_other(shown: list[Step], trusted: list[Step]) -> None:
    """Check any two nodes, with any combination of certificates and trusted CAs from these steps."""
    sides = [
        step.speaks(node, trusting=other) for step, other, node in product(shown, trusted, ("n1", "n2"))
    ]
    for server, client in product(sides, repeat=2):
        mutual_handshake(server, client)


def test_at_no_step_does_a_node_reject_another(cluster: Cluster, steps: Path) -> None:
    begin = after(cluster, steps, "init")
    both = after(cluster, steps, "new-authority", "nodes")
    some = after(cluster, steps, "node", "n1")
    assert "n2, n3 would be rejected" in cluster.certs("drop-authority", "nodes", "--yes", status=1)
    renewed = after(cluster, steps, "node", "n2", "n3")
    # Files may reach the machines in any order, even certificates before the CA bundles.
    all_accept_each_other([begin, both, some, renewed], [begin, both])
    end = after(cluster, steps, "drop-authority", "nodes", "--yes")
    all_accept_each_other([renewed, end], [begin, both, end])
    # And this is why all nodes need their new certificates first.
    with pytest.raises(ssl.SSLCertVerificationError):
        mutual_handshake(begin.speaks("n1", trusting=end), end.speaks("n2", trusting=end))


def test_a_client_that_missed_a_whole_rotation_still_connects(cluster: Cluster, steps: Path) -> None:
    """The client's CA bundle is from before the rotations."""
    begin = after(cluster, steps, "init")
    for _ in range(2):
        cluster.certs("new-authority", "nodes")
        cluster.certs("node", *NODES)
        end = after(cluster, steps, "drop-authority", "nodes", "--yes")
    assert len(read_certificates(end.folder / "certs" / "nodes-ca.pem")) == 1
    all_accept_each_other([end], [begin, end])


def test_the_client_ca_can_be_rotated_too(cluster: Cluster) -> None:
    cluster.certs("init")
    folder = cluster.file.parent
    before = cluster.files()
    cluster.certs("client", "orders", "--out", str(folder / "old"))
    cluster.certs("new-authority", "clients")
    cluster.certs("client", "orders", "--out", str(folder / "new"))
    (folder / "before.pem").write_bytes(before["certs/clients-ca.pem"])
    node = cluster.places.pair("n1")

    def greets(client: str, authorities: str) -> None:
        nodes = folder / "certs" / "nodes-ca.pem"
        mutual_handshake(
            Peer(*node, folder / authorities),
            Peer(folder / client / "orders.pem", folder / client / "orders.key", nodes),
        )

    for client, authorities in product(("old", "new"), ("before.pem", "certs/clients-ca.pem")):
        greets(client, authorities)
    cluster.certs("drop-authority", "clients", "--yes")
    greets("new", "certs/clients-ca.pem")
    with pytest.raises(ssl.SSLCertVerificationError):
        greets("old", "certs/clients-ca.pem")
    assert cluster.files()["certs/nodes-ca.pem"] == before["certs/nodes-ca.pem"]


def test_a_lost_ca_cannot_cross_sign(cluster: Cluster, steps: Path) -> None:
    """Without cross-signing, the order of the steps matters, and the command says so."""
    begin = after(cluster, steps, "init")
    cluster.places.authority("nodes").unlink()
    assert "cannot cross-sign" in cluster.certs("new-authority", "nodes")
    renewed = after(cluster, steps, "node", *NODES)
    all_accept_each_other([begin, renewed], [renewed])
    with pytest.raises(ssl.SSLCertVerificationError):
        mutual_handshake(renewed.speaks("n1", trusting=renewed), begin.speaks("n2", trusting=begin))


def test_nothing_is_dropped_without_confirmation(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster.certs("init")
    assert "Nothing to drop" in cluster.certs("drop-authority", "nodes")
    cluster.certs("new-authority", "nodes")
    cluster.certs("node", *NODES)
    before = cluster.files()
    monkeypatch.setattr("sys.stdin", StringIO("n\n"))
    assert "--yes" in cluster.certs("drop-authority", "nodes", status=2)
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    assert "To be dropped" in cluster.certs("drop-authority", "nodes", status=130)
    assert "To be dropped" in cluster.certs("drop-authority", "nodes", "--dry-run", "--yes")
    assert cluster.files() == before
