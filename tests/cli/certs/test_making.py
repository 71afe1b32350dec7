"""`allsource certs init`, `node` and `client`: the files that they create, and those that they leave
alone."""

import os
import stat
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509

from allsource.cli.certs.files import read_certificates, read_key
from allsource.cli.certs.issue import hosts_in, uris_in
from allsource.config.load import load_settings
from allsource.storage.files import atomic as put
from tests.cli.certs.conftest import HEAD, TLS, Cluster

AUTHORITIES = {"authority/shop/nodes.key", "authority/shop/clients.key"}
PUBLIC = {"certs/nodes-ca.pem", "certs/clients-ca.pem", *(f"certs/n{i}.pem" for i in (1, 2, 3))}
KEYS = {f"certs/n{i}.key" for i in (1, 2, 3)}


def certificate(cluster: Cluster, name: str) -> x509.Certificate:
    return read_certificates(cluster.file.parent / name)[0]


def test_files_are_created_at_the_configured_paths(cluster: Cluster) -> None:
    said = cluster.certs("init")
    assert cluster.files().keys() == {"cluster.yaml"} | AUTHORITIES | PUBLIC | KEYS
    assert "authority/shop off the machines that run nodes" in said
    assert uris_in(certificate(cluster, "certs/n2.pem")) == ["allsource://shop/node/n2"]
    assert cluster.certs("check").count("authority of nodes") == 4  # its own and three certificates


def test_private_keys_are_readable_only_by_their_owner(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also while they are written, and whatever the umask."""
    seen: dict[str, int] = {}
    replace = os.replace

    def watched(source: str, target: Path) -> None:
        seen[str(target.relative_to(cluster.file.parent))] = stat.S_IMODE(os.stat(source).st_mode)
        replace(source, target)

    monkeypatch.setattr(put.os, "replace", watched)
    for umask in (0o000, 0o077):
        before = os.umask(umask)
        try:
            cluster.certs("init")
            cluster.certs("node", "n1", "n2", "n3")
        finally:
            os.umask(before)
        assert {path for path, mode in seen.items() if mode == 0o600} == (AUTHORITIES | KEYS) & seen.keys()
        assert {path for path, mode in seen.items() if mode == 0o644} == PUBLIC & seen.keys()
    assert seen.keys() == AUTHORITIES | PUBLIC | KEYS
    assert stat.S_IMODE((cluster.file.parent / "authority" / "shop").stat().st_mode) == 0o700


def test_a_key_is_never_exposed_while_it_is_written(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The file is private before its first byte is written."""
    modes = []
    fill = put._fill

    def watched(descriptor: int, name: str, file: put.NewFile) -> None:
        modes.append(stat.S_IMODE(os.fstat(descriptor).st_mode))
        fill(descriptor, name, file)

    monkeypatch.setattr(put, "_fill", watched)
    cluster.certs("init")
    assert set(modes) == {0o600}


def test_a_second_run_replaces_nothing(cluster: Cluster) -> None:
    cluster.certs("init")
    before = cluster.files()
    said = cluster.certs("init")
    assert cluster.files() == before
    assert said.count("unchanged") == 7
    assert "new" not in said


def test_a_second_run_makes_what_is_missing(cluster: Cluster) -> None:
    cluster.certs("init")
    before = cluster.files()
    (cluster.file.parent / "certs/clients-ca.pem").unlink()
    cluster.write(*["127.0.0.1"] * 4)
    cluster.certs("init")
    after = cluster.files()
    assert {name for name in after if after[name] != before.get(name)} == {
        "cluster.yaml",
        "certs/n4.pem",
        "certs/n4.key",
    }
    cluster.certs("check")


def test_an_incomplete_pair_is_an_error(cluster: Cluster) -> None:
    cluster.certs("init")
    (cluster.file.parent / "certs/n2.key").unlink()
    before = cluster.files()
    said = cluster.certs("init", status=1)
    assert f"allsource certs node {cluster.file} n2" in said
    assert cluster.files() == before
    cluster.certs("node", "n2")
    cluster.certs("check")


def test_without_a_tls_section_it_says_what_to_write(cluster: Cluster) -> None:
    cluster.write("127.0.0.1", tls="")
    for command, *arguments in (["node", "n1"], ["client", "orders"], ["check"]):
        assert f"allsource certs init {cluster.file}" in cluster.certs(command, *arguments, status=2)
    _, _, lines = cluster.certs("init").partition("tls:\n")
    cluster.write("127.0.0.1", tls=f"tls:\n{lines}")
    cluster.certs("check")
    assert "certs/shop/n1.key" in cluster.files()


def test_each_node_needs_files_of_its_own(cluster: Cluster) -> None:
    cluster.write("10.0.0.1", "10.0.0.2", "10.0.0.3", tls=TLS.replace("certs/{node}.key", "node.key"))
    assert "Put {node} in the path" in cluster.certs("init", status=2)
    cluster.write("10.0.0.1", tls=TLS.replace("clients-ca", "nodes-ca"))
    assert "tls.ca and tls.peer_ca" in cluster.certs("init", status=2)
    assert cluster.files().keys() == {"cluster.yaml"}


def test_nothing_can_be_signed_without_the_ca(cluster: Cluster, tmp_path: Path) -> None:
    """The CA is stored elsewhere, and a new one would not be trusted."""
    cluster.certs("init")
    (tmp_path / "authority" / "shop").rename(tmp_path / "stick")
    cluster.write(*["127.0.0.1"] * 4)
    before = cluster.files()
    for command, *arguments in (["init"], ["node", "n1"], ["client", "orders"]):
        assert "--authority" in cluster.certs(command, *arguments, status=1)
    assert cluster.files() == before
    cluster.certs("init", "--authority", str(tmp_path / "stick"))
    cluster.certs("check")


def test_the_ca_of_another_cluster_signs_nothing(cluster: Cluster, tmp_path: Path) -> None:
    """Anything that the wrong CA signed would be rejected."""
    cluster.certs("init")
    other = Cluster(tmp_path / "other" / "cluster.yaml", cluster._capsys)
    other.certs("init")
    before = cluster.files()
    wrong = ("--authority", str(other.places.authorities))
    for command, *arguments in (["node", "n1"], ["client", "orders"], ["drop-authority", "nodes"]):
        assert "another cluster" in cluster.certs(command, *arguments, *wrong, status=1)
    assert cluster.files() == before


# -- names


@pytest.mark.parametrize(
    ("host", "names"),
    [
        ("127.0.0.1", ["localhost", "127.0.0.1", "::1"]),
        ("localhost", ["localhost", "127.0.0.1", "::1"]),
        ("10.0.0.1", ["10.0.0.1"]),
        ("fd00::1", ["fd00::1"]),
        ("n1.example.org.", ["n1.example.org"]),
    ],
)
def test_a_node_certificate_names_its_host(cluster: Cluster, host: str, names: list[str]) -> None:
    cluster.write(host)
    cluster.certs("init")
    assert hosts_in(certificate(cluster, "certs/n1.pem")) == names


def test_a_node_on_a_wildcard_address_needs_a_name(cluster: Cluster) -> None:
    cluster.write("0.0.0.0")
    assert "--name" in cluster.certs("init", status=2)
    assert cluster.files().keys() == {"cluster.yaml"}
    assert "a host name or an IP address" in cluster.certs("init", "--name", "a b", status=2)
    cluster.certs("init", "--name", "shop.example.org")
    assert "shop.example.org" in hosts_in(certificate(cluster, "certs/n1.pem"))
    cluster.certs("check")


def test_a_new_certificate_keeps_the_names_of_the_old_one(cluster: Cluster) -> None:
    cluster.certs("init", "--name", "shop.example.org")
    cluster.certs("node", "n1")
    assert "shop.example.org" in hosts_in(certificate(cluster, "certs/n1.pem"))
    cluster.certs("node", "n1", "--name", "10.0.0.7")
    assert hosts_in(certificate(cluster, "certs/n1.pem")) == ["localhost", "127.0.0.1", "::1", "10.0.0.7"]


# -- renewal


def test_a_renewed_node_has_a_new_key(cluster: Cluster) -> None:
    cluster.certs("init")
    before = cluster.files()
    cluster.certs("node", "n1", "n3", "--days", "90")
    after = cluster.files()
    assert {name for name in after if after[name] != before[name]} == {
        f"certs/{node}.{kind}" for node in ("n1", "n3") for kind in ("key", "pem")
    }
    left = certificate(cluster, "certs/n1.pem").not_valid_after_utc - datetime.now(UTC)
    assert timedelta(89) < left <= timedelta(90)
    cluster.certs("check")
    assert "there are n1, n2, n3" in cluster.certs("node", "n1", "n9", status=2)
    assert cluster.files() == after


def test_a_pair_changes_atomically(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster.certs("init")
    before = cluster.files()
    replaced: list[str] = []
    written = []

    def watched(source: str, target: Path) -> None:
        written.append(len(cluster.files().keys() - before.keys()))
        replaced.append(target.name)
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(put.os, "replace", watched)
    assert "No space left" in cluster.certs("node", "n1", status=1)
    assert (replaced, written) == (["n1.key"], [2])  # key first; the certificate was ready too
    assert cluster.files() == before


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
def test_a_renewed_key_still_belongs_to_the_user_of_the_node(cluster: Cluster) -> None:
    cluster.certs("init")
    for path in cluster.places.pair("n1"):
        os.chown(path, 12345, 12345)
    cluster.certs("node", "n1")
    assert {path.stat().st_uid for path in cluster.places.pair("n1")} == {12345}


def test_no_certificate_outlives_its_ca(cluster: Cluster) -> None:
    cluster.certs("init")
    cluster.certs("node", "n1", "--days", "3650")
    authority = certificate(cluster, "certs/nodes-ca.pem")
    assert certificate(cluster, "certs/n1.pem").not_valid_after_utc <= authority.not_valid_after_utc


# -- clients


def test_a_client_certificate_names_a_user_and_no_host(cluster: Cluster, tmp_path: Path) -> None:
    cluster.certs("init")
    said = cluster.certs("client", "orders", "--out", str(tmp_path / "for-orders"))
    assert "nodes-ca.pem" in said
    made = certificate(cluster, "for-orders/orders.pem")
    assert uris_in(made) == ["allsource://shop/user/orders"]
    assert hosts_in(made) == []
    purposes = made.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert list(purposes) == [x509.ExtendedKeyUsageOID.CLIENT_AUTH]
    made.verify_directly_issued_by(certificate(cluster, "certs/clients-ca.pem"))
    assert read_key(tmp_path / "for-orders/orders.key").public_key() == made.public_key()


def test_a_client_does_not_overwrite_the_files_of_others(cluster: Cluster, tmp_path: Path) -> None:
    cluster.certs("init")
    before = cluster.files()
    assert "--out" in cluster.certs("client", "n1", "--out", str(tmp_path / "certs"), status=1)
    assert cluster.files() == before
    cluster.certs("client", "orders", "--out", str(tmp_path))
    first = cluster.files()["orders.key"]
    cluster.certs("client", "orders", "--out", str(tmp_path))
    assert cluster.files()["orders.key"] != first


def test_a_client_has_a_name_that_can_be_certified(cluster: Cluster) -> None:
    cluster.certs("init")
    assert "1 to 64 letters" in cluster.certs("client", "../orders", status=2)
    cluster.write("127.0.0.1", tls=TLS.replace("  ca: certs/clients-ca.pem\n", ""))
    assert "has no `tls.ca`" in cluster.certs("client", "orders", status=2)


def test_the_longest_names_fit_into_a_certificate(cluster: Cluster) -> None:
    longest = "x" * 64
    cluster.write("127.0.0.1")
    text = cluster.file.read_text().replace("id: n1", f"id: {longest}")
    cluster.file.write_text(text.replace(HEAD, HEAD.replace("shop", longest)))
    assert load_settings(cluster.file).cluster_name == longest
    cluster.certs("init")
    cluster.certs("check")
