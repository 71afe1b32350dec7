"""The command `allsource serve`: its checks before the start, its config file, and its process."""

import json
import os
import re
import shlex
import signal
import ssl
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

import httpx
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from allsource.cli.app import run
from allsource.cli.serve.server import _handed_over
from allsource.config.document import ConfigFault
from allsource.config.server import load_server_settings
from tests.examples import fenced, page
from tests.support.command_line import ALLSOURCE
from tests.support.postgres import sql
from tests.waiting import DEADLINE_S

UNUSED = "--node postgresql://ada:hunter2@/shop?host=/nonexistent"
USERS = "auth: {users_file: users.yaml}\n"


@pytest.fixture(autouse=True)
def _directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("options", "file", "says"),
    [
        ("", "", "$ALLSOURCE_NODE"),
        ("--node 127.0.0.1:7101", "", "postgresql://"),
        (f"{UNUSED} --create --read-only", "", "cannot --create"),
        (f"{UNUSED} --host 0.0.0.0", "", "needs users"),
        (f"{UNUSED} --host ''", "", "is empty"),
        (f"{UNUSED} --host ::", "auth: {users_file: u.yaml, anonymous: allow}", "needs users"),
        (f"{UNUSED} --host ::", USERS + "client_secret: change-me-please", "of your own"),
        (f"{UNUSED} --host ::", USERS + "nodes: []", "needs users"),
        (f"{UNUSED} --host ::", "insecure: true", "needs users"),
        (f"{UNUSED} --host ::", USERS, "needs TLS"),
        (f"{UNUSED} --host ::", "client_secret: a-long-secret", "needs TLS"),
        (f"{UNUSED} --host ::", USERS + "tls: {cert: a, key: b, mode: allow}", "needs TLS"),
        (UNUSED, "auht: {users_file: users.yaml}", "did you mean auth"),
    ],
)
def test_it_refuses_before_it_connects(options, file, says, capsys):
    if file:
        Path("allsource.yaml").write_text(file)
    assert run(["serve", *shlex.split(options)]) == 2
    error = capsys.readouterr().err
    assert says in error
    assert "hunter2" not in error


@pytest.mark.parametrize(
    "file",
    [USERS + "insecure: true", USERS + "tls: {cert: a, key: b}", "client_secret: long-one\ninsecure: true"],
)
def test_other_machines_may_connect_with_a_credential_and_tls_or_its_waiver(file, monkeypatch):
    started = []
    monkeypatch.setattr("allsource.cli.serve.server.run_server", lambda *given, **_: started.append(given))
    Path("allsource.yaml").write_text(file)
    assert run(["serve", *UNUSED.split(), "--host", "::", "--create"]) == 0
    [(_, settings, *_)] = started
    assert not settings.allows_anonymous


@pytest.mark.postgres
@pytest.mark.process
def test_without_a_file_only_the_holder_of_the_printed_link_is_served(own_url):
    command = [*ALLSOURCE, "serve", "--node", own_url, "--port", "0", "--create"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as server:
        try:
            file = Path(re.search(r"private file (.+)", server.stdout.readline())[1])
            assert file.stat().st_mode & 0o777 == 0o600
            url, token = re.search(r"(http://\S+)/ui/#token=(\S+)", file.read_text()).groups()
            with httpx.Client(base_url=url, timeout=DEADLINE_S, trust_env=False) as http:
                assert http.get("/v1/streams").status_code == 401
                assert http.get("/v1/streams", headers={"Authorization": f"Bearer {token}"}).is_success
        finally:
            server.terminate()
            log = "".join(server.communicate())
    assert token not in log
    assert not file.exists()


def test_a_read_only_file_system_does_not_end_the_server(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    with _handed_over("token", "the-credential"):
        printed = capsys.readouterr().out
    assert "client_secret" in printed
    assert "the-credential" not in printed


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ("nodes: []", "nodes"),
        ("limits: {checkpoints_max: 3}", "limits.checkpoints_max"),
        ("limits: {event_bytes_max: 9MiB}", "limits.append_bytes_max"),
        ("tls: {cert: a.pem}", "tls.key"),
        ("tls: {ca: a.pem}", "tls.cert"),
        ("client_secret: a-long-secret\nauth: {anonymous: allow}", "auth.anonymous"),
    ],
)
def test_a_setting_that_cannot_take_effect_is_an_error(text, key):
    Path("serve.yaml").write_text(text)
    with pytest.raises(ConfigFault) as raised:
        load_server_settings(Path("serve.yaml"), {})
    assert [fault.key for fault in raised.value.faults] == [key]


def test_the_file_of_a_cluster_and_that_of_a_server_are_not_confused(monkeypatch, capsys):
    Path("serve.yaml").write_text(USERS)
    assert run(["read", "a", "--config", "serve.yaml"]) == 2
    assert "names no store" in capsys.readouterr().err
    Path("cluster.yaml").write_text(USERS + "nodes: []")
    monkeypatch.setenv("ALLSOURCE_CONFIG", "cluster.yaml")
    assert run(["serve", *UNUSED.split()]) == 2
    assert "only a node" in capsys.readouterr().err


def test_a_user_with_a_certificate_is_told_its_uri(capsys):
    Path("serve.yaml").write_text(USERS)
    assert run(["users", "add", "serve.yaml", "ada", "--role", "read", "--certificate"]) == 0
    assert "allsource://database/user/ada" in capsys.readouterr().err


def test_the_environment_needs_no_file_and_the_limits_of_nodes_bound_nothing():
    settings = load_server_settings(None, {"ALLSOURCE__LIMITS__APPEND_BYTES_MAX": "64MiB"})
    assert settings.limits.append_bytes_max == 64 << 20


@pytest.mark.postgres
def test_it_creates_no_store_by_accident(own_url, capsys):
    assert run(["serve", "--node", own_url]) == 1
    assert "--create" in capsys.readouterr().err
    assert sql(own_url, "SELECT to_regclass('store')") is None


def write_certificate():
    """One that names no node, and that expires soon."""
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=localhost")
    begin, end = (datetime.now(UTC) + timedelta(days) for days in (-80, 10))
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, begin, end)
    pem, form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    Path("fullchain.pem").write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(pem))
    Path("key.pem").write_bytes(key.private_bytes(pem, form, serialization.NoEncryption()))
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trusting.check_hostname = False
    trusting.load_verify_locations("fullchain.pem")
    return trusting


@pytest.mark.postgres
@pytest.mark.process
def test_the_manuals_file_gives_users_and_tls(own_url, capsys):
    manual, trusting, tokens = page("operating/serve"), write_certificate(), []
    Path("serve.yaml").write_text(fenced(manual, "yaml")[0] + "log: {format: json}\n")
    for line in (re.search("users add .*", manual)[0], "users add serve.yaml shop --role append"):
        assert run(line.split()) == 0
        tokens.append({"Authorization": f"Bearer {capsys.readouterr().out.strip()}"})
    support, shop = tokens
    with Path("users.yaml").open("a") as users:
        users.write("  limits: {tag_bytes: 1MiB}\n")
    assert run(["config", "check", "serve.yaml"]) == 0

    command = [*ALLSOURCE, "serve", "--config", "serve.yaml", "--port", "0", "--create"]
    environment = {**os.environ, "ALLSOURCE_NODE": own_url}
    with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE) as server:
        try:
            url = next(line["url"] for line in map(json.loads, server.stderr) if "url" in line)
            server.send_signal(signal.SIGHUP)  # it reloads, and goes on
            with httpx.Client(base_url=url, verify=trusting, timeout=DEADLINE_S, trust_env=False) as http:

                def append(stream, headers):
                    body = {"events": [{"type": "T", "data": 1}]}
                    return http.post(f"/v1/streams/{stream}/events", json=body, headers=headers).status_code

                assert [append("a", headers) for headers in ({}, support, shop)] == [401, 403, 201]
                assert append("{t}a", shop) == 501
                assert append("a", {**shop, "Host": "events.example.com"}) == 201
                assert append("a", {**shop, "Host": "other.example.com"}) == 403
                assert append("a", {"Authorization": "Bearer"}) == 401
                assert http.get("/v1/checkpoints").status_code == 401
                assert http.get("/v1/cluster", headers=shop).json()["stored_bytes"] is None
                view = http.get("/v1/cluster", headers=support).json()
                assert view["stored_bytes"] > 0
                assert [warning["kind"] for warning in view["warnings"]] == ["certificate"]
        finally:
            server.terminate()
            server.communicate()
    assert server.returncode == 0
