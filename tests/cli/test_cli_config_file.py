"""How commands find the config file when the command line names none."""

import json
import os
from pathlib import Path

import pytest

from allsource.cli.app import run
from allsource.cli.config_file import CONFIG_VARIABLE, DEFAULT_CONFIG, LOCAL_CONFIG
from allsource.cli.init.files import found_or_temporary_config
from allsource.cli.targets import SECRET_VARIABLE, find_target
from allsource.config.load import load_settings

NEED_A_FILE = [
    *("node --id n1", "status", "append s 1", "read s", "streams", "tail s", "groups list", "checkpoint x"),
    *("config check", "config client-secret", "verify --id n1", "unsafe-recover --id n1", "restore ."),
    *("cluster apply", "cluster status", "cluster remove n1", "cluster replace n1"),
    *("certs init", "certs check", "certs node n1", "certs node n1 n2", "certs client ada"),
    *("certs new-authority nodes", "certs drop-authority nodes"),
    *("users add ada", "users rotate ada", "users remove ada bob", "users list", "users check"),
    *("users grant ada --role ops", "users revoke ada --role ops", "users limit ada --inflight 1"),
    *("namespaces add a --prefix a-", "namespaces set a --bytes 1GiB", "namespaces remove a"),
    *("drill kill-node --running", "bench --running"),
]


@pytest.fixture(autouse=True)
def _in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv(SECRET_VARIABLE, raising=False)


def user_names(capsys, *file):
    capsys.readouterr()
    assert run(["users", "list", *file, "--json"]) == 0
    return [one["user"] for one in json.loads(capsys.readouterr().out)]


@pytest.mark.parametrize("line", NEED_A_FILE)
def test_a_command_says_how_to_get_a_file_and_reads_it_once_it_exists(line, capsys, monkeypatch):
    assert run(line.split()) == 2
    said = capsys.readouterr().err
    assert all(word in said for word in ("allsource init", CONFIG_VARIABLE, "FILE"))
    assert os.listdir() == []
    LOCAL_CONFIG.write_text("local_marker: 1\n")
    assert run(line.split()) != 0
    assert "local_marker" in capsys.readouterr().err
    Path("other.yaml").write_text("variable_marker: 1\n")
    monkeypatch.setenv(CONFIG_VARIABLE, "other.yaml")
    assert run(line.split()) != 0
    assert "variable_marker" in capsys.readouterr().err


def test_the_order_is_argument_variable_directory_example(capsys, monkeypatch):
    def found(*file):
        capsys.readouterr()
        assert run(["config", "client-secret", *file]) == 0
        return capsys.readouterr().out.strip()

    for directory in ("config", "local", "variable", "argument"):
        assert run(["init", directory]) == 0
    example, local, variable, argument = (
        found(f"{one}/allsource.yaml") for one in ("config", "local", "variable", "argument")
    )
    Path("config", "allsource.yaml").rename(DEFAULT_CONFIG)
    assert found() == example
    LOCAL_CONFIG.symlink_to("local/allsource.yaml")
    monkeypatch.setenv(CONFIG_VARIABLE, "")
    assert found() == local
    monkeypatch.setenv(CONFIG_VARIABLE, "variable/allsource.yaml")
    assert found() == variable
    monkeypatch.setenv(CONFIG_VARIABLE, "missing.yaml")
    assert found("argument/allsource.yaml") == argument


@pytest.mark.parametrize("line", ["launch", "drill kill-node", "bench", "status", "users add ada"])
@pytest.mark.parametrize("named", ["missing.yaml", "."])
def test_a_wrong_variable_is_an_error_and_creates_nothing(line, named, capsys, monkeypatch):
    monkeypatch.setenv(CONFIG_VARIABLE, named)
    assert run(line.split()) == 2
    assert f"${CONFIG_VARIABLE} names {named}" in capsys.readouterr().err
    assert os.listdir() == []


def test_a_broken_link_does_not_select_another_cluster(capsys):
    DEFAULT_CONFIG.parent.mkdir()
    DEFAULT_CONFIG.write_text("example_marker: 1\n")
    LOCAL_CONFIG.symlink_to("unmounted/allsource.yaml")
    assert run(["launch"]) == 2
    assert "symbolic link" in capsys.readouterr().err


def test_the_first_word_is_a_name_unless_it_is_the_file(capsys):
    assert run(["init", "--hosts", "a,b,c"]) == 0
    Path("ada").touch()  # as after `allsource users add ada > ada`
    Path("cluster").symlink_to(LOCAL_CONFIG)
    for words in ("ada", "--role read bob", "cluster cyd", "allsource.yaml --role read dan", "-- eve"):
        assert run(["users", "add", *words.split()]) == 0
    everyone = ["admin", "ada", "bob", "cyd", "dan", "eve"]
    assert user_names(capsys) == everyone
    for words in (["add", "allsource.yaml"], ["add", "typo", "fay"], ["remove", "typo.yaml", "bob"]):
        assert run(["users", *words]) == 2
    assert run(["users", "add", "", "fay"]) == 2  # an unset shell variable
    assert user_names(capsys) == everyone
    for words in ("bob cyd", "cluster dan eve", "ada"):
        assert run(["users", "remove", *words.split()]) == 0
    assert user_names(capsys, "cluster") == ["admin"]


def test_node_uses_the_found_file_only_without_other_credentials(monkeypatch):
    assert run(["init"]) == 0
    settings, nodes = load_settings(LOCAL_CONFIG), ("127.0.0.1:1",)
    target = find_target(None, nodes, None, 1.0)
    assert (target.addresses, target.secret) == (nodes, settings.client_secret)
    monkeypatch.setenv(SECRET_VARIABLE, "of-another-cluster")
    target = find_target(None, nodes, None, 1.0)
    assert (target.secret, target.cluster_id) == ("of-another-cluster", "")


def test_a_drill_without_a_file_gets_a_temporary_one():
    with found_or_temporary_config(None, running=False) as file:
        assert len(load_settings(file).nodes) == 3
    assert not file.parent.exists()
    assert os.listdir() == []
