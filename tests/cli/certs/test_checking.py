"""`allsource certs check` reports each problem with its remedy, and nothing else."""

import json
import os
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    PrivateFormat,
    load_pem_private_key,
)

from allsource.cli.certs import issue
from allsource.cli.certs.files import write_authority, write_pair
from allsource.cli.certs.issue import Authority, Validity, create_authority
from allsource.cli.certs.making import new_key, signer_of
from allsource.cluster.protocol.certificate_names import CertificateSubject
from tests.cli.certs.conftest import Cluster

pytestmark = pytest.mark.long

NOW = datetime.now(UTC)
RENEW = "allsource certs node"


def issue_with_validity(cluster: Cluster, begin: int, end: int, authority: Authority | None = None) -> None:
    """Give n1 a certificate whose validity starts and ends the given numbers of days from now."""
    key, whom = new_key(), CertificateSubject("shop", "node", "n1")
    period = Validity(NOW + timedelta(days=begin), NOW + timedelta(days=end))
    signer = authority or signer_of(cluster.places, "nodes")
    chain = issue.issue(signer, key.public_key(), whom, ["127.0.0.1"], period)
    write_pair(*cluster.places.pair("n1"), chain, key)


def authority_lasting(days: int) -> Authority:
    """A CA that expires in the given number of days."""
    period = Validity(NOW - timedelta(days=100), NOW + timedelta(days=days))
    return create_authority(new_key(), "shop", "nodes", period)


def with_authority(cluster: Cluster, authority: Authority) -> None:
    """Make this CA the trusted signer for nodes."""
    write_authority(cluster.places.authority("nodes"), authority)
    cluster.places.trusted("nodes")[0].unlink(missing_ok=True)
    cluster.certs("init")


def swapped(cluster: Cluster, *kinds: str) -> None:
    """Let n1 have the files of n2."""
    for kind in kinds:
        other = cluster.file.parent / "certs" / f"n2.{kind}"
        (cluster.file.parent / "certs" / f"n1.{kind}").write_bytes(other.read_bytes())


def encrypted(cluster: Cluster) -> None:
    path = cluster.places.pair("n1").key
    key = load_pem_private_key(path.read_bytes(), None)
    path.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(b"x")))


def unreadable(cluster: Cluster) -> None:
    path = cluster.places.pair("n1").cert
    path.unlink()
    path.mkdir()


def for_clients_alone(cluster: Cluster) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(issue._PURPOSES, "node", issue._PURPOSES["user"])
        cluster.certs("node", "n1")


Hurt = Callable[[Cluster], object]

FAULTS: dict[str, tuple[Hurt, str, str]] = {
    "no certificate": (lambda c: c.places.pair("n1").cert.unlink(), "n1.pem is missing", RENEW),
    "no key": (lambda c: c.places.pair("n1").key.unlink(), "n1.key is missing", RENEW),
    "unreadable": (unreadable, "n1.pem cannot be read: Is a directory", "the user"),
    "another text": (
        lambda c: c.places.pair("n1").cert.write_text("x"),
        "n1.pem contains no readable PEM certificate",
        RENEW,
    ),
    "another text as key": (
        lambda c: c.places.pair("n1").key.write_text("x"),
        "n1.key contains no readable PEM private key",
        RENEW,
    ),
    "encrypted": (encrypted, "n1.key is encrypted", RENEW),
    "another key": (lambda c: swapped(c, "key"), "n1.key is not the key of", RENEW),
    "another node": (
        lambda c: swapped(c, "key", "pem"),
        "n1.pem does not name n1: it needs the URI allsource://shop/node/n1, and has allsource://shop/node/n2",
        RENEW,
    ),
    "expired": (lambda c: issue_with_validity(c, -10, -1), "n1.pem expired on", RENEW),
    "not yet valid": (lambda c: issue_with_validity(c, 1, 90), "n1.pem is not valid before", RENEW),
    "expires soon": (lambda c: issue_with_validity(c, -10, 20), "n1.pem expires on", RENEW),
    "another host": (
        lambda c: c.write("10.0.0.1", "127.0.0.1", "127.0.0.1"),
        "n1.pem does not name the host 10.0.0.1, so clients reject it; it names localhost",
        RENEW,
    ),
    "a stranger's": (
        lambda c: issue_with_validity(c, -1, 90, authority_lasting(90)),
        "not signed by any CA",
        RENEW,
    ),
    "not for servers": (for_clients_alone, "n1.pem needs an extended key usage", RENEW),
    "open to others": (
        lambda c: c.places.pair("n1").key.chmod(0o640),
        "n1.key can be read by others (mode 0640)",
        "run: chmod 600",
    ),
    "no authorities of clients": (
        lambda c: c.places.trusted("clients")[0].unlink(),
        "clients-ca.pem is missing",
        "allsource certs init",
    ),
}


@pytest.mark.parametrize("name", FAULTS)
def test_a_problem_is_reported_with_its_remedy(cluster: Cluster, name: str) -> None:
    hurt, says, remedy = FAULTS[name]
    cluster.certs("init")
    hurt(cluster)
    (line,) = cluster.certs("check", status=1).splitlines()
    assert says in line
    assert remedy in line


def test_renewal_fixes_every_problem_of_a_node(cluster: Cluster) -> None:
    for hurt, _, remedy in FAULTS.values():
        if remedy == RENEW:
            cluster.write(*["127.0.0.1"] * 3)
            cluster.certs("init")
            hurt(cluster)
            cluster.certs("node", "n1")
            cluster.certs("check")


def test_all_problems_are_reported_at_once(cluster: Cluster) -> None:
    cluster.certs("init")
    swapped(cluster, "pem", "key")
    cluster.places.pair("n1").key.chmod(0o644)
    cluster.places.pair("n3").cert.unlink()
    cluster.places.trusted("clients")[0].unlink()
    told = cluster.certs("check", status=1).splitlines()
    assert [line.partition(":")[0] for line in told] == ["trusted for clients", "n1", "n1", "n3"]
    found = json.loads(cluster.certs("check", "--json", status=1))
    assert not found["ok"]
    assert [fault["of"] for fault in found["faults"]] == [line.partition(":")[0] for line in told]
    assert found["faults"][2]["remedy"].startswith("run: chmod 600")


def test_without_problems_it_reports_the_expiry_date(cluster: Cluster) -> None:
    cluster.certs("init", "--days", "100")
    table = cluster.certs("check").splitlines()
    assert len(table) == 6
    assert f"{NOW + timedelta(days=100):%Y-%m-%d}" in table[-1]
    found = json.loads(cluster.certs("check", "--json"))
    assert found["ok"]
    assert [one["of"] for one in found["certificates"]][2:] == ["n1", "n2", "n3"]
    assert datetime.fromisoformat(found["certificates"][2]["until"]) > NOW + timedelta(days=99)


def test_on_the_machine_of_a_node_its_files_are_enough(cluster: Cluster) -> None:
    cluster.certs("init")
    for node in ("n1", "n3"):
        for path in cluster.places.pair(node):
            path.unlink()
    cluster.certs("check", status=1)
    assert "n2" in cluster.certs("check", "--id", "n2")
    assert "there are n1, n2, n3" in cluster.certs("check", "--id", "n4", status=2)


def test_an_expiring_ca_can_be_replaced(cluster: Cluster) -> None:
    with_authority(cluster, authority_lasting(20))
    told = cluster.certs("check", status=1)
    assert "expires on" in told
    assert f"allsource certs new-authority {cluster.file} nodes" in told
    cluster.certs("new-authority", "nodes")
    cluster.certs("node", "n1", "n2", "n3")
    (line,) = cluster.certs("check", status=1).splitlines()
    assert f"allsource certs drop-authority {cluster.file} nodes" in line
    cluster.certs("drop-authority", "nodes", "--yes")
    cluster.certs("check")


def test_an_expired_ca_signs_nothing(cluster: Cluster) -> None:
    cluster.certs("init")
    with_authority(cluster, authority_lasting(-1))
    before = cluster.files()
    assert f"new-authority {cluster.file} nodes" in cluster.certs("node", "n1", status=1)
    assert cluster.files() == before
    assert "cannot cross-sign" in cluster.certs("new-authority", "nodes")
    cluster.certs("node", "n1")


@pytest.mark.parametrize(
    "flaw", ["", "all can read", "group can write", "other group", "writable", "no pod"]
)
def test_a_key_may_be_readable_only_by_the_group_of_its_pod(cluster: Cluster, monkeypatch, flaw) -> None:
    cluster.certs("init")
    folder = cluster.places.pair("n1").key.parent
    files, link = list(folder.iterdir()), "current" if flaw == "no pod" else "..data"
    (folder / "..2027_01_01").mkdir()
    (folder / link).symlink_to("..2027_01_01")
    for file in files:
        file.chmod({"all can read": 0o444, "group can write": 0o460}.get(flaw, 0o440))
        file.rename(folder / link / file.name)
        file.symlink_to(f"{link}/{file.name}")
    flags = 0 if flaw == "writable" else os.ST_RDONLY
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=flags))
    group = files[0].stat().st_gid
    monkeypatch.setattr(os, "getegid", lambda: group + 1)
    monkeypatch.setattr(os, "getgroups", lambda: [] if flaw == "other group" else [group])
    told = cluster.certs("check", status=1 if flaw else 0)
    assert told.count("can be read by others") == (3 if flaw else 0)
