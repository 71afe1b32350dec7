"""Listen addresses, the safety checks that follow them, and the node that belongs to a host name."""

import pytest

from allsource.config.fields import describe
from allsource.config.listening import (
    exposure_of,
    http_listen_address,
    listen_address,
    local_address,
    local_http_address,
    nodes_named,
)
from tests.support.config_files import file_of


@pytest.mark.parametrize(
    ("top", "node", "native", "http"),
    [
        ({}, {}, ("db", 7101), ("db", 8101)),
        ({"listen": "0.0.0.0"}, {}, ("0.0.0.0", 7101), ("0.0.0.0", 8101)),
        ({"listen": "[::]", "http_listen": "::1"}, {}, ("::", 7101), ("::1", 8101)),
        ({"http_listen": "localhost"}, {}, ("db", 7101), ("localhost", 8101)),
        ({"listen": "::"}, {"listen": "10.0.0.5:7000"}, ("10.0.0.5", 7000), ("10.0.0.5", 8101)),
        ({"listen": "10.0.0.5"}, {"listen": ":7", "http_listen": ":8"}, ("10.0.0.5", 7), ("10.0.0.5", 8)),
        ({"http_listen": "::1"}, {"listen": "fd00::5"}, ("fd00::5", 7101), ("::1", 8101)),
        ({}, {"listen": "[fd00::5]:7", "http_listen": ":8"}, ("fd00::5", 7), ("fd00::5", 8)),
        ({}, {"listen": ":7"}, ("::", 7), ("::", 8101)),
        ({}, {"http_listen": ":8"}, ("db", 7101), ("::", 8)),
    ],
)
def test_the_most_specific_setting_decides(load, top, node, native, http):
    settings = load(file_of(node, insecure=True, **top), whole=True)
    (one,) = settings.nodes
    assert (listen_address(settings, one), http_listen_address(settings, one)) == (native, http)
    assert (one.host, one.port, one.http_port) == ("db", 7101, 8101)
    again = load(
        describe(settings).replace("'***'", "a long secret", 1).replace("'***'", "another one"), whole=True
    )
    assert (again.listen, again.http_listen, again.nodes) == (settings.listen, settings.http_listen, (one,))


@pytest.mark.parametrize(
    "text",
    ["", ":", "a:", "a:0", "a:65536", "a:x", "7101", "[a]:1", "[::1", "1.2.3:4", "http://a:1", "a b"],
)
def test_an_invalid_address_is_the_only_error(faults, text):
    assert [fault.key for fault in faults(file_of({"listen": text}), whole=True)] == ["nodes[0].listen"]


@pytest.mark.parametrize("text", ["0.0.0.0:7101", ":7101"])
def test_the_default_for_all_nodes_has_no_port(faults, text):
    assert [fault.key for fault in faults(env={"ALLSOURCE__LISTEN": text})] == ["listen"]


@pytest.mark.parametrize("node", [{"listen": "0.0.0.0"}, {"http_listen": "::"}, {"listen": ":7"}])
def test_a_loopback_host_does_not_hide_an_open_listener(faults, node):
    found = faults(file_of({"host": "127.0.0.1", **node}, secret="change-me-now"), whole=True)
    assert {fault.key for fault in found} == {"secret", "insecure"}


@pytest.mark.parametrize("variable", ["ALLSOURCE__LISTEN", "ALLSOURCE__HTTP_LISTEN"])
def test_the_environment_cannot_open_a_listener_unnoticed(faults, variable):
    assert [fault.key for fault in faults(env={variable: "0.0.0.0"})] == ["insecure"]


def test_a_loopback_listener_exposes_nothing(load):
    assert not exposure_of(load(file_of({}, listen="127.0.0.1", secret="change-me-now"), whole=True))


def test_a_local_http_port_needs_no_users(load, faults):
    tls = {"cert": "c", "key": "k", "peer_ca": "p"}
    auth = {"anonymous": "allow"}
    assert not exposure_of(load(file_of({}, tls=tls, auth=auth, http_listen="127.0.0.1"), whole=True))
    assert [fault.key for fault in faults(file_of({}, tls=tls, auth=auth), whole=True)] == ["insecure"]


def test_nodes_behind_one_host_may_share_a_listen_address_and_a_path(load, faults):
    inside = {"listen": "0.0.0.0:7000", "http_listen": ":8000", "data_dir": "/data"}
    assert len(load(file_of(inside, inside, inside, insecure=True), whole=True).nodes) == 3
    found = faults(file_of(inside, {**inside, "port": 7101}, insecure=True), whole=True)
    assert [fault.key for fault in found] == ["nodes[1].port"]


def test_the_two_listeners_of_a_node_need_two_addresses(load, faults):
    found = faults(file_of({"listen": ":7", "http_listen": "127.0.0.1:7"}, insecure=True), whole=True)
    assert [fault.key for fault in found] == ["nodes[0].http_listen"]
    assert load(file_of({"listen": "127.0.0.2:7", "http_listen": "127.0.0.1:7"}), whole=True)


def test_local_commands_connect_to_the_listener(load):
    settings = load(file_of({"listen": ":7", "http_listen": "127.0.0.2"}, {}, insecure=True), whole=True)
    mapped, plain = settings.nodes
    assert local_address(settings, mapped) == ("127.0.0.1", 7)
    assert local_http_address(settings, mapped) == ("127.0.0.2", 8101)
    assert local_address(settings, plain) == ("db", 7102)


@pytest.mark.parametrize(
    ("host_name", "ids"),
    [
        ("n1", ["n1"]),
        ("N1.lan.", ["n1"]),
        ("allsource-1", ["n1"]),
        ("allsource-10.allsource.prod.svc.cluster.local", ["n2"]),
        ("db.east.example", ["n3"]),
        ("db", ["n3", "n4"]),
        ("db.north.example", []),
        ("allsource", []),
        ("10", []),
    ],
)
def test_a_host_name_selects_nodes(load, host_name, ids):
    hosts = [
        "allsource-1.allsource",
        "allsource-10.allsource",
        "db.east.example",
        "db.west.example",
        "10.0.0.1",
    ]
    settings = load(file_of(*[{"host": host} for host in hosts], insecure=True), whole=True)
    assert [node.id for node in nodes_named(settings, host_name)] == ids
