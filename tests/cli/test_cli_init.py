"""`allsource init`: the files that it writes and the steps that it prints."""

import errno
import os
import re
import stat
import subprocess
from pathlib import Path

import pytest

from allsource.cli.app import run
from allsource.cli.certs.files import read_certificates
from allsource.cli.certs.issue import hosts_in
from allsource.cli.config_file import CONFIG_VARIABLE, LOCAL_CONFIG
from allsource.cli.control.scratch import copy_config
from allsource.cli.users.files import UsersFiles
from allsource.cluster.protocol.user_proof import read_access_token
from allsource.config.listening import ALL_ADDRESSES, listen_address
from allsource.config.load import load_settings
from allsource.config.values import is_loopback

HOSTS = ["--hosts", "a,b,c"]


@pytest.fixture(autouse=True)
def _in_an_empty_directory(tmp_path, monkeypatch):
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")


def tree(directory=Path()):
    """Every path below a directory, with the content of the files."""
    return {
        path.relative_to(directory).as_posix(): path.read_bytes() if path.is_file() else None
        for path in directory.rglob("*")
    }


@pytest.mark.parametrize("count", [1, 2, 3, 4, 15])
def test_local_nodes_get_distinct_ports_and_a_file_without_warnings(count, capsys):
    assert run(["init", "new/cluster", "--nodes", str(count)]) == 0
    settings = load_settings(Path("new/cluster/allsource.yaml"))
    assert [node.host for node in settings.nodes] == ["127.0.0.1"] * count
    assert len({port for node in settings.nodes for port in (node.port, node.http_port)}) == 2 * count
    assert f":{settings.nodes[0].http_port}/v1/streams/" in capsys.readouterr().out
    assert run(["config", "check", "new/cluster/allsource.yaml"]) == 0
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(
    ("arguments", "nodes", "partitions"),
    [
        ("", 3, 32),
        ("--nodes 9", 9, 64),
        ("--nodes 1 --processes 4", 4, 32),
        ("--processes 8", 24, 128),
        ("--processes auto", 3, 128),
        ("--hosts a,b,c --processes 4", 12, 64),
    ],
)
def test_the_partitions_grow_with_the_nodes(arguments, nodes, partitions):
    assert run(["init", *arguments.split()]) == 0
    settings = load_settings(LOCAL_CONFIG)
    assert (len(settings.nodes), settings.partitions) == (nodes, partitions)


@pytest.mark.parametrize("processes", ["0", "many", "22"])
def test_a_wrong_number_of_processes_creates_nothing(processes):
    assert run(["init", *HOSTS, "--processes", processes]) == 2
    assert tree() == {}


@pytest.mark.parametrize("processes", ["2", "auto"])
def test_every_process_gets_a_certificate_that_is_copied_and_renewed_with_its_machine(processes, capsys):
    assert run(["init", *HOSTS, "--processes", processes]) == 0
    (copying,) = (line for line in capsys.readouterr().out.splitlines() if "| ssh b " in line)
    ids = [node.id for node in load_settings(LOCAL_CONFIG).nodes_of("n2")]
    files = {f"certs/{node_id}.{kind}" for node_id in ids for kind in ("pem", "key")}
    assert "n2-2" in ids
    assert {word for word in copying.split() if re.match(r"certs/n\d", word)} == files
    before = tree()
    assert run(["certs", "node", str(LOCAL_CONFIG), "n2"]) == 0
    assert {name for name, content in tree().items() if content != before[name]} == files
    assert run(["certs", "check", str(LOCAL_CONFIG)]) == 0
    Path("certs/n2-2.pem").write_bytes(before["certs/n2.pem"])
    assert run(["certs", "check", str(LOCAL_CONFIG)]) == 1


def test_each_cluster_has_its_own_id_and_secrets_which_are_not_printed(capsys):
    assert run(["init", "one"]) == run(["init", "two", *HOSTS]) == 0
    said = capsys.readouterr().out
    both = [load_settings(Path(name) / LOCAL_CONFIG) for name in ("one", "two")]
    values = {value for one in both for value in (one.secret, one.client_secret, one.cluster_id)}
    assert len(values) == 6
    assert not any(value in said for value in values)


@pytest.mark.process
def test_secrets_are_private_and_ignored_by_git_whatever_the_umask():
    before = os.umask(0)
    try:
        assert run(["init", *HOSTS]) == 0
    finally:
        os.umask(before)
    private = [name for name in tree() if name.endswith((".yaml", ".key"))]
    assert len(private) == 7
    assert {stat.S_IMODE(Path(name).stat().st_mode) for name in private} == {0o600}
    data = load_settings(LOCAL_CONFIG).nodes[0].data_dir
    data.mkdir(parents=True)
    (data / "events").touch()
    listing = "git init -q && git ls-files --others --exclude-standard"
    unignored = subprocess.check_output(listing, shell=True, text=True).split()
    assert [name for name in unignored if not name.endswith(".pem")] == [".gitignore"]


def test_an_existing_gitignore_keeps_its_lines():
    Path(".gitignore").write_bytes(b"/allsource.yaml\r\n\xe9t\xe9")
    assert run(["init"]) == 0
    lines = Path(".gitignore").read_bytes().splitlines()
    assert [line for line in lines if line[:1] != b"#"] == [
        b"/allsource.yaml",
        b"\xe9t\xe9",
        b"/data/allsource/",
    ]


@pytest.mark.parametrize(
    ("given", "hosts"),
    [
        ("DB1.example.com., db2 ,10.0.0.3", ["db1.example.com", "db2", "10.0.0.3"]),
        ("[fd00::1],FD00:0::2,10.0.0.3", ["fd00::1", "fd00::2", "10.0.0.3"]),
        ("no,null,2026-13-45", ["no", "null", "2026-13-45"]),
    ],
)
def test_hosts_are_advertised_and_certified_while_nodes_listen_everywhere(given, hosts):
    assert run(["init", "--hosts", given, "--name", "1.0"]) == 0
    settings = load_settings(LOCAL_CONFIG)
    assert (settings.cluster_name, [node.host for node in settings.nodes]) == ("1.0", hosts)
    for node in settings.nodes:
        assert listen_address(settings, node) == (ALL_ADDRESSES, node.port)
        assert list(hosts_in(read_certificates(settings.tls.files(node.id)[0])[0])) == [node.host]
    assert run(["certs", "node", "n1"]) == run(["certs", "check"]) == run(["users", "check"]) == 0


def test_the_token_is_printed_once_and_stored_nowhere(capsys, monkeypatch):
    monkeypatch.setattr("allsource.cli.init.command.may_show_credential", lambda: True)
    assert run(["init", *HOSTS, "--user", "ada"]) == 0
    said = capsys.readouterr().out
    (text,) = re.findall(r"export ALLSOURCE_SECRET=(\S+)", said)
    assert said.count(text) == 1
    assert not any(text.encode() in content for content in tree().values() if content)
    (user,) = UsersFiles(LOCAL_CONFIG, "", (Path("users.yaml"),)).read().users
    assert (user.name, user.tokens) == ("ada", (read_access_token(text).digest,))


def test_outside_a_terminal_the_token_goes_to_a_private_file(capsys):
    assert run(["init", *HOSTS]) == 0
    said = "".join(capsys.readouterr())
    (file,) = map(Path, re.findall(r'export ALLSOURCE_SECRET="\$\(cat (\S+)\)"', said))
    token = file.read_text().strip()
    assert (token in said, file.stat().st_mode & 0o777) == (False, 0o600)
    (user,) = UsersFiles(LOCAL_CONFIG, "", (Path("users.yaml"),)).read().users
    assert user.tokens == (read_access_token(token).digest,)


@pytest.mark.process
def test_the_printed_commands_give_each_machine_only_its_own_key(tmp_path, capsys):
    assert run(["init", "my cluster", *HOSTS]) == 0
    steps = [one for one in capsys.readouterr().out.splitlines() if one.startswith(("  cd '", "  tar "))]
    ssh = 'ssh() (mkdir "$MACHINES/$1" && cd "$MACHINES/$1" && sh -c "$2")'
    environment = {**os.environ, "MACHINES": str(tmp_path)}
    subprocess.run(["sh", "-ec", "\n".join([ssh, *steps])], check=True, env=environment)
    for host, node_id in zip("abc", ("n1", "n2", "n3"), strict=True):
        there = tmp_path / host / "allsource"
        keys = [name for name, content in tree(there).items() if b"PRIVATE KEY" in (content or b"")]
        assert keys == [f"certs/{node_id}.key"]
        assert run(["certs", "check", str(there / LOCAL_CONFIG), "--id", node_id]) == 0
        assert run(["users", "check", str(there / LOCAL_CONFIG)]) == 0
        assert "chmod" not in capsys.readouterr().err


def test_launch_refuses_a_cluster_for_several_machines(capsys):
    assert run(["init", *HOSTS]) == 0
    assert run(["launch"]) == 2
    assert "allsource node allsource.yaml --id n1" in capsys.readouterr().err
    assert not Path("data").exists()


def test_a_drill_of_a_cluster_for_several_machines_stays_on_loopback(tmp_path):
    assert run(["init", *HOSTS]) == 0
    settings = load_settings(copy_config(LOCAL_CONFIG, tmp_path))
    assert all(is_loopback(listen_address(settings, node)[0]) for node in settings.nodes)


@pytest.mark.parametrize(
    "options",
    [
        *(["--nodes", count] for count in ("0", "65", "three")),
        *(["--hosts", hosts] for hosts in ("", "a,,b", "a,b,", "a b c", "a,A.", "fd00::1,[fd00:0::1]")),
        *(["--hosts", hosts] for hosts in ("a:7101", "https://a", "me@a", "-a", "bücher", "10.0.0.256")),
        *(["--hosts", hosts] for hosts in ("0.0.0.0", "::", "fe80::1%eth0", "localhost,b,c")),
        ["--hosts", ",".join(f"h{number}" for number in range(65))],
        [*HOSTS, "--nodes", "3"],
        [*HOSTS, "--user", "a b"],
        [*HOSTS, "--user", ""],
        ["--user", "ada"],
        ["--name", "../up"],
    ],
    ids=" ".join,
)
def test_bad_arguments_change_nothing(options):
    assert run(["init", "new", *options]) == 2
    assert tree() == {}


@pytest.mark.parametrize(
    "existing",
    ["allsource.yaml", "users.yaml", "certs/n3.key", "authority/allsource/nodes.key", "data/allsource/n1"],
)
def test_nothing_is_overwritten(existing, capsys):
    Path(existing).parent.mkdir(parents=True, exist_ok=True)
    Path(existing).write_text("mine")
    before = tree()
    assert run(["init", *HOSTS]) == 2
    assert existing.removesuffix("/n1") in capsys.readouterr().err
    assert tree() == before


def test_a_failure_removes_what_was_written(monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    Path("certs").mkdir()
    Path("certs/mine.pem").write_text("mine")
    before = tree()
    monkeypatch.setattr(UsersFiles, "change", fail)
    assert run(["init", *HOSTS]) == run(["init", "new/cluster", *HOSTS]) == 1
    assert tree() == before


def test_the_environment_does_not_change_the_files_and_a_competing_variable_is_reported(
    monkeypatch, capsys
):
    monkeypatch.setenv(CONFIG_VARIABLE, "/etc/other.yaml")
    monkeypatch.setenv("ALLSOURCE__CLUSTER_NAME", "other")
    assert run(["init", *HOSTS]) == 0
    assert "/etc/other.yaml" in capsys.readouterr().out
    monkeypatch.delenv("ALLSOURCE__CLUSTER_NAME")
    assert run(["certs", "check", str(LOCAL_CONFIG)]) == 0
