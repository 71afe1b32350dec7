"""Durations, and the files of tokens, users and certificates, as people type and save them."""

import os
import ssl
import subprocess
import textwrap
from contextlib import ExitStack
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from allsource import RocksDBEventStreamRepository, open_repository
from allsource.cli.certs.command import certs
from allsource.cli.certs.files import read_certificates
from allsource.cli.control.scratch import copy_config
from allsource.cli.preflight import reject_pipes
from allsource.cli.targets import DurationOption, given_secret
from allsource.cli.users.edit import UsersDocument
from allsource.client import InvalidRequest, tls_context
from allsource.cluster.transport.certificates import BadCertificates, CertificateFiles, read_contexts
from allsource.config.load import ConfigFault, load_settings
from allsource.node.admission.file import read_users, users_in
from allsource.node.admission.users import User
from allsource.repository.cluster import read_cluster_address

CONFIG = """\
cluster_name: demo
secret: correct horse
nodes: [{id: n1, host: 127.0.0.1, port: 7001, http_port: 8001}]
"""
USERS = "- name: ann\n  certificate: true\n  grants:\n    - roles: [read]\n      streams: [orders]\n"


@pytest.mark.parametrize(("text", "seconds"), [("0", 0), ("500ms", 0.5), ("2 s", 2), ("2min", 120)])
def test_a_duration_has_a_unit(text, seconds):
    assert DurationOption(0, 600).convert(text, None, None) == seconds


@pytest.mark.parametrize("text", ["1.5", "1h", "1,5", "nan", "soon"])
def test_an_invalid_duration(text):
    with pytest.raises(click.BadParameter):
        DurationOption(0, 600).convert(text, None, None)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_token_file(tmp_path, encoding):
    (tmp_path / "token").write_bytes("the token\xa0\r\n".encode(encoding))
    assert given_secret(tmp_path / "token") == "the token"


def test_an_endless_token_file():
    with pytest.raises(click.UsageError, match="too large"):
        given_secret(Path("/dev/zero"))


def test_a_repository_address():
    found = read_cluster_address("\ufeffallsource://a:1, b:2\r\n", {"ALLSOURCE_SECRET": "the key\r"})
    assert (found.hosts, found.secret) == (("a:1", "b:2"), "the key")
    with pytest.raises(InvalidRequest, match="%24"):
        read_cluster_address("allsource://a:1?secret=${KEY}", {})
    assert read_cluster_address("allsource://a:1?secret=%24{KEY}", {}).secret == "${KEY}"


@pytest.mark.parametrize("name", ["$STORE", "events "])
def test_a_mistyped_rocksdb_path_is_rejected_unless_it_exists(tmp_path, name):
    with pytest.raises(InvalidRequest, match="%24"):
        open_repository(f"rocksdb://{tmp_path}/{name}")
    (tmp_path / name).mkdir()
    assert isinstance(open_repository(f"rocksdb://{tmp_path}/{name}"), RocksDBEventStreamRepository)


def test_a_scratch_cluster_copies_any_config_file(tmp_path):
    (tmp_path / "key").write_text("${KEPT_AS_IT_IS}")
    text = CONFIG.replace("correct horse", "{file: key}") + "partitions:\t4\n---\n"
    (tmp_path / "source.yaml").write_text(text, "utf-16")
    copy = load_settings(copy_config(tmp_path / "source.yaml", tmp_path))
    assert (copy.secret, copy.partitions) == ("${KEPT_AS_IT_IS}", 4)


def test_a_users_file(tmp_path):
    typed = USERS.replace("true", "True").replace("[read]", "[Read]").replace(": ", ":\t")
    (tmp_path / "users").write_text(typed, "utf-16", newline="\r\n")
    assert list(read_users(tmp_path / "users")) == list(users_in(USERS, []))


@pytest.mark.parametrize("marker", ["...", "---"])
def test_a_user_is_added_before_a_closing_marker(marker):
    text = f"---\n{USERS}{marker}\n"
    after = UsersDocument(text, tuple(users_in(text, []))).with_user(User("bob"))
    assert [user.name for user in users_in(after.text, [])] == ["ann", "bob"]


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (USERS.replace("orders", "\u201corders\u201d"), "\u201corders\u201d"),
        (
            f"- &u {{name: a, grants: [&g {{roles: [{'read,' * 500}]}}{', *g' * 500}]}}\n" + "- *u\n" * 500,
            "aliases",
        ),
    ],
    ids=["quotes", "aliases"],
)
def test_a_users_file_is_rejected_with_its_cause(tmp_path, text, cause):
    (tmp_path / "users").write_text(text, "utf-8")
    with pytest.raises(ConfigFault) as caught:
        read_users(tmp_path / "users")
    assert any(cause in fault.message for fault in caught.value.faults)


@pytest.fixture
def files(tmp_path):
    config = tmp_path / "cluster.yaml"
    config.write_text(CONFIG + "tls: {cert: n1.pem, key: n1.key, peer_ca: ca.pem}\n")
    assert CliRunner().invoke(certs, ["init", str(config)]).exit_code == 0
    return CertificateFiles(*load_settings(config, {}).tls.files("n1"))


def test_certificates_from_notepad(files):
    trusted = read_contexts(files).peers
    for path in files[:3]:
        path.write_text(path.read_text(), "utf-8-sig", newline="\r\n")
    assert read_contexts(files).peers == trusted
    assert set(tls_context(files.peer_ca, files.cert, files.key).get_ca_certs(True)) == trusted


def test_a_certificate_can_be_commented_out(files):
    trusted, retired = read_contexts(files).peers, files.cert.read_text()
    files.peer_ca.write_text(textwrap.indent(retired, "# ") + files.peer_ca.read_text())
    assert read_contexts(files).peers == trusted
    assert set(tls_context(files.peer_ca).get_ca_certs(True)) == trusted
    assert len(read_certificates(files.peer_ca)) == len(trusted)


NOT_PEM = {
    "DER": ssl.PEM_cert_to_DER_cert,
    "UTF-16": lambda pem: pem.encode("utf-16"),
    "cut off": lambda pem: pem[:200].encode(),
    "a second block that is indented": lambda pem: (pem + textwrap.indent(pem, "  ")).encode(),
    "a second block in UTF-16": lambda pem: pem.encode() + pem.encode("utf-16-le"),
    "two blocks on one line": lambda pem: (pem.strip() + pem).encode(),
}


@pytest.mark.parametrize("form", NOT_PEM)
def test_a_file_that_openssl_would_not_read_completely_is_named(files, form):
    files.peer_ca.write_bytes(NOT_PEM[form](files.peer_ca.read_text()))
    with pytest.raises(BadCertificates, match=r"ca\.pem is not PEM"):
        read_contexts(files)
    with pytest.raises(InvalidRequest, match=r"ca\.pem is not PEM"):
        tls_context(files.peer_ca)


@pytest.mark.process
def test_a_client_reads_its_files_from_pipes(files):
    with ExitStack() as stack:
        pipes = [
            stack.enter_context(subprocess.Popen(["cat", path], stdout=subprocess.PIPE)).stdout
            for path in (files.peer_ca, files.cert, files.key)
        ]
        context = tls_context(*(f"/dev/fd/{pipe.fileno()}" for pipe in pipes))
    assert set(context.get_ca_certs(True)) == read_contexts(files).peers


def test_a_node_rejects_a_certificate_from_a_pipe(files):
    files.cert.unlink()
    os.mkfifo(files.cert)
    with pytest.raises(BadCertificates, match="is a pipe"):
        read_contexts(files)


def test_an_endless_certificate():
    with pytest.raises(InvalidRequest, match="too large"):
        tls_context("/dev/zero")


@pytest.mark.parametrize("piped", ["config", "secret", "users"])
def test_a_supervisor_rejects_a_pipe_that_its_nodes_could_not_read(tmp_path, piped):
    paths = {name: tmp_path / name for name in ("config", "secret", "users")}
    paths["secret"].write_text("correct horse")
    paths["config"].write_text(
        CONFIG.replace("correct horse", "{file: secret}") + "auth: {users_file: users}"
    )
    settings = load_settings(paths["config"], {})
    reject_pipes(settings, paths["config"], settings.nodes)
    paths[piped].unlink(missing_ok=True)
    os.mkfifo(paths[piped])
    with pytest.raises(click.UsageError, match=f"{piped} is a pipe"):
        reject_pipes(settings, paths["config"], settings.nodes)
