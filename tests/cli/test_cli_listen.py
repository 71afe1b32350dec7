"""Commands with a config file that has listen settings, and `node` without `--id`."""

import os
import socket

import click
import pytest
from click.testing import CliRunner

from allsource.cli.control.adopted import AdoptedNode
from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.ports import free_ports
from allsource.cli.control.scratch import copy_config
from allsource.cli.nodes import node as node_module
from allsource.config.listening import reachable_nodes
from allsource.config.load import load_settings
from allsource.node import daemon
from tests.support.config_files import file_of


def written(directory, *nodes, **top):
    path = directory / "given.yaml"
    path.touch(mode=0o600)
    path.write_text(file_of(*nodes, insecure=True, **top))
    return path


@pytest.fixture
def chosen(tmp_path, monkeypatch):
    """`chosen(host_name, *arguments)` returns the id that `allsource node` would run."""
    config = written(tmp_path, {"host": "db.east.example"}, {"host": "db.west.example"}, {"host": "c"})
    monkeypatch.setattr(daemon, "run_node", lambda settings, node_id, **_: node_id)

    def run(host_name, *arguments, variable=None):
        monkeypatch.setattr(socket, "gethostname", lambda: host_name)
        return (
            CliRunner(env={"ALLSOURCE_NODE_ID": variable})
            .invoke(
                node_module.node, [str(config), *arguments], standalone_mode=False, catch_exceptions=False
            )
            .return_value
        )

    return run


def test_the_option_precedes_the_variable_and_that_the_host_name(chosen):
    assert chosen("c.lan") == chosen("c.lan", variable="") == "n3"
    assert chosen("c.lan", variable="n2") == "n2"
    assert chosen("c.lan", "--id", "n1", variable="n2") == "n1"


@pytest.mark.parametrize(
    ("host_name", "told"), [("db", "several.*n1.*n2[^3]*$"), ("x", "none.*n1.*n2.*n3")]
)
def test_a_host_name_must_match_one_node(chosen, host_name, told):
    with pytest.raises(click.UsageError, match=told):
        chosen(host_name)


@pytest.mark.parametrize("in_file", [True, False])
def test_a_temporary_cluster_listens_only_on_loopback(tmp_path, monkeypatch, in_file):
    if not in_file:
        monkeypatch.setenv("ALLSOURCE__LISTEN", "0.0.0.0")
    source = written(tmp_path, {"listen": ":7000"}, {}, **({"http_listen": "::"} if in_file else {}))
    assert not reachable_nodes(load_settings(copy_config(source, tmp_path)))


def test_only_local_nodes_are_polled_at_their_listeners(tmp_path):
    config = written(tmp_path, {"listen": ":7000", "http_listen": ":8000"})
    here, elsewhere = ClusterProcess(config), ClusterProcess(config, nodes={})
    assert (here.addresses, here.url("n1")) == (["127.0.0.1:7000"], "http://127.0.0.1:8000")
    assert (elsewhere.addresses, elsewhere.url("n1")) == (["db:7101"], "http://db:8101")


def test_a_drill_adopts_the_process_at_the_listen_address(tmp_path):
    (port,) = free_ports(1)
    config = written(tmp_path, {"listen": f"127.0.0.2:{port}"}, {"listen": f"127.0.0.3:{port}"})
    first, second = load_settings(config).nodes
    with socket.create_server(("127.0.0.2", port)):
        assert AdoptedNode(first, config).pid == os.getpid()
        with pytest.raises(LookupError, match="is n2 running here"):
            AdoptedNode(second, config)
        written(tmp_path, {"listen": f":{port}"}, {"listen": f":{port}"})
        with pytest.raises(LookupError, match="n1 and n2"):
            AdoptedNode(load_settings(config).nodes[0], config)
