"""A node announces the expiry of its certificate and of its CAs."""

import math
import subprocess
import sys
from datetime import UTC, datetime, timedelta

import pytest
import structlog
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from structlog.testing import LogCapture

from allsource.cli.certs.issue import Validity, create_authority
from allsource.cli.control.status import ClusterStatus
from allsource.cli.members import api, command
from allsource.cli.members.report import problems
from allsource.cli.nodes.member_views import ask_members, with_warnings_of_members
from allsource.cli.web import web_of
from allsource.cluster.transport.certificates import BadCertificates, read_contexts
from allsource.config.schema import TlsSettings
from allsource.node.observe.certificate_watch import CertificateWatch
from allsource.node.running import start_node
from tests.cluster.certificates import CLUSTER, CertificateAuthorities
from tests.support.nodes import Nodes, _quiet, settings_in
from tests.support.tls import certificates
from tests.waiting import until

__all__ = ["_quiet"]

NOW = datetime.now(UTC).replace(microsecond=0)
DAY = 86_400


def days(begin, end):
    return Validity(NOW + timedelta(days=begin), NOW + timedelta(days=end))


LONG = days(-100, 20_000)  # from 2050 on, a certificate has another time format


def new_ca(period=LONG, predecessor=None, key=None):
    key = key or ec.generate_private_key(ec.SECP256R1())
    return create_authority(key, CLUSTER, "nodes", period, predecessor)


class Site:
    """The files of a node, and a clock that the test sets."""

    def __init__(self, place):
        self.files, self.ca, self.day = CertificateAuthorities(place), new_ca(), 0
        self.files.write("nodes-ca.pem", self.ca)
        self.files.write("clients-ca.pem", new_ca())

    def watch(self, period=LONG, by=None):
        loaded = certificates(
            self.files.files("n1", by=by or self.ca, period=period), lambda: self.day * DAY
        )
        return CertificateWatch("n1", lambda: loaded.now.expiries, lambda: NOW.timestamp() + self.day * DAY)


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def gauge(watch, name):
    return {use: value for metric, value, use in watch.samples() if metric == f"certificate_{name}"}


def announced(watch):
    return {use for use, value in gauge(watch, "expiring").items() if value}


@pytest.mark.parametrize(("life", "notice"), [(365, 30), (90, 30), (9, 3)])
def test_the_notice_is_30_days_or_a_third_of_the_life(site, life, notice):
    watch = site.watch(days(0, life))
    site.day = life - notice - 0.001
    assert (announced(watch), watch.warnings()) == (set(), [])
    site.day = life - notice
    assert (announced(watch), len(watch.warnings()), watch.faults()) == ({"node"}, 1, [])
    assert gauge(watch, "expiry_seconds")["node"] == notice * DAY
    assert gauge(watch, "expiry_seconds")["peer_ca"] == (20_000 - site.day) * DAY


def test_a_node_without_tls_has_nothing_to_announce():
    watch = CertificateWatch("n1")
    assert (announced(watch), watch.warnings()) == (set(), [])
    assert all(map(math.isnan, gauge(watch, "expiry_seconds").values()))


def test_the_log_repeats_daily_and_reports_the_expiry_at_once(site):
    watch, capture = site.watch(days(-100, 1.5)), LogCapture()
    log, lines = structlog.wrap_logger(None, processors=[capture]), []
    for site.day in (0, 0.9, 1, 1.4, 1.5, 1.6):
        watch.log_due(log)
        lines.append(len(capture.entries))
    assert lines == [1, 1, 2, 2, 3, 3]
    assert [entry["log_level"] for entry in capture.entries] == ["warning", "warning", "error"]


def test_reloaded_files_end_a_fault_and_start_a_warning(site):
    watch = site.watch(days(-100, 1))
    site.day = 2
    assert len(watch.faults()) == 1
    site.files.files("n1", by=site.ca, period=LONG)
    site.files.write("clients-ca.pem", new_ca(days(-100, 10)))
    site.day = 3
    assert (watch.faults(), announced(watch)) == ([], {"client_ca"})


def test_an_intermediate_is_announced(site):
    signer = new_ca(days(-100, 10), predecessor=site.ca)
    watch = site.watch(by=signer)
    assert announced(watch) == {"issuing_ca"}
    assert "authority of nodes" in watch.warnings()[0].message
    site.day = 11
    assert len(watch.faults()) == 1


@pytest.mark.parametrize("is_renewed", [False, True])
def test_the_old_ca_of_a_rotation_is_a_fault_only_while_the_node_depends_on_it(site, is_renewed):
    old = new_ca(days(-100, 10))
    new = new_ca(predecessor=old)
    site.files.write("nodes-ca.pem", old, new)
    watch = site.watch(by=new if is_renewed else old)
    assert (announced(watch), len(watch.warnings())) == ({"peer_ca" if is_renewed else "issuing_ca"}, 1)
    site.day = 11
    assert bool(watch.faults()) is not is_renewed


def test_a_finished_rotation_is_silent_although_the_cross_signature_expires(site):
    new = new_ca(predecessor=new_ca(days(-100, 10)))
    site.files.write("nodes-ca.pem", new)
    assert site.watch(by=new).warnings() == []


def test_a_ca_that_was_extended_with_its_key_is_silent(site):
    old = new_ca(days(-100, 10))
    site.files.write("nodes-ca.pem", old, new_ca(key=old.key))
    watch = site.watch(by=old)
    site.day = 11
    assert watch.warnings() == []


def test_a_node_that_cannot_start_names_the_invalid_certificate(site):
    with pytest.raises(BadCertificates, match="the certificate of n1 expired on"):
        site.watch(days(-3, -2))
    with pytest.raises(BadCertificates, match="the certificate of n1 is not valid before"):
        site.watch(days(2, 3))
    expired = new_ca(days(-3, -2))
    path = site.files.write("nodes-ca.pem", expired)
    with pytest.raises(BadCertificates, match=r"the issuing CA .* of n1 expired on"):
        site.watch(by=expired)
    path.write_bytes(site.ca.certificate.public_bytes(Encoding.PEM))
    with pytest.raises(BadCertificates, match="this node's certificate would be refused"):
        site.watch(by=new_ca())


def test_the_dates_are_read_without_the_cryptography_package(site):
    files = site.files.files("n1", by=site.ca, period=days(-1, 5))
    program = (
        "import sys; sys.modules['cryptography'] = None\n"
        "from pathlib import Path\n"
        "from allsource.cluster.transport.certificates import *\n"
        "files = CertificateFiles(*map(Path, sys.argv[1:]))\n"
        f"print(NodeCertificates(files, CertificateSubject({CLUSTER!r}, 'node', 'n1')).now.expiries[0].end)"
    )
    output = subprocess.check_output([sys.executable, "-c", program, *files])
    assert float(output) == NOW.timestamp() + 5 * DAY


async def shown_by_both_commands(settings, view, capsys):
    """The view of `status`, after a check that `cluster status` has the same warnings."""
    answers = await ask_members(web_of(settings), ClusterStatus.read(view).nodes, 60)
    view = with_warnings_of_members(view, answers)
    now = await command._status(settings, watching=False, as_json=False)
    assert now.newest.warnings == ClusterStatus.read(view).warnings
    shown = " ".join(capsys.readouterr().out.split())
    for warning in now.newest.warnings:
        assert f"{warning.kind.upper()}: {warning.message}" in shown
        assert (warning.message in problems(now)) == warning.fails_check
    return view


async def test_a_running_node_reports_an_expiry_everywhere(site, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(api, "OTHERS_S", 60.0)  # as long as a busy machine may need
    site.files.files("n1", by=site.ca, period=LONG)
    site.files.files("n2", by=site.ca, period=days(-100, 5))
    paths = {"cert": "{node}.pem", "key": "{node}.key", "peer_ca": "nodes-ca.pem"}
    tls = TlsSettings(**{name: str(tmp_path / path) for name, path in paths.items()})
    nodes, capture = Nodes(settings_in(tmp_path, 2, cluster_name=CLUSTER, tls=tls)), LogCapture()
    try:
        await nodes.start("n1")
        log = structlog.wrap_logger(None, processors=[capture])
        nodes.running["n2"] = await start_node(nodes.settings, "n2", log)
        n1, n2 = (node.parts.participation for node in nodes.running.values())
        await until(lambda: not n1.waits_for() and not n2.waits_for())
        await until(lambda: any("certificate of n2 expires" in line["event"] for line in capture.entries))
        assert ("certificate_expiring", True, "node") in n2.view.samples()

        view = await shown_by_both_commands(nodes.settings, n1.view.describe(), capsys)
        (warning,) = (warning for warning in view["warnings"] if warning["kind"] == "certificate")
        assert ("n2" in warning["message"], warning["fails_check"]) == (True, False)

        n2.view.ports.certificates._clock = lambda: NOW.timestamp() + 6 * DAY
        for reasons in (n2.waits_for(), n2.waits_for_in_part()):
            assert any("certificate of n2 expired" in reason for reason in reasons)

        expired = read_contexts(site.files.files("n2", by=site.ca, period=days(-3, -2)))
        nodes.running["n2"].parts.certificates._contexts = expired  # a node would not load these files
        view = await shown_by_both_commands(nodes.settings, n1.view.describe(), capsys)
        (warning,) = (warning for warning in view["warnings"] if warning["kind"] == "certificate")
        assert ("n2" in warning["message"], warning["fails_check"]) == (True, True)
    finally:
        await nodes.stop()


async def test_certificates_that_cannot_be_reloaded_are_reported(site, tmp_path, monkeypatch):
    monkeypatch.setattr("allsource.cluster.transport.certificates.LOOK_S", 0)
    site.files.files("n1", by=site.ca, period=LONG)
    paths = {"cert": "n1.pem", "key": "n1.key", "peer_ca": "nodes-ca.pem"}
    tls = TlsSettings(**{name: str(tmp_path / path) for name, path in paths.items()})
    nodes = Nodes(settings_in(tmp_path, 1, cluster_name=CLUSTER, tls=tls))
    try:
        await nodes.start()
        view = nodes.running["n1"].parts.participation.view
        (tmp_path / "n1.pem").write_text("truncated")
        assert "reload" in [warning["kind"] for warning in view.describe()["warnings"]]
        assert ("reload_failed", True, "certificates") in view.samples()
        site.files.files("n1", by=site.ca, period=LONG)
        assert ("reload_failed", False, "certificates") in view.samples()
    finally:
        await nodes.stop()
