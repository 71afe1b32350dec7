"""The status reports versions and settings that differ, and a node that cannot catch up."""

import json
from dataclasses import replace

import pytest

from allsource.cli.control.status import ClusterStatus
from allsource.cli.members.progress import ChangeProgress
from allsource.cli.members.report import Degraded, check_health
from allsource.cli.nodes.status import _show_status
from allsource.cluster.consensus.messages import Append
from allsource.config.compared import CHARACTERS_MAX, compared_settings
from allsource.config.load import load_settings
from allsource.config.schema import AuthSettings, HttpSettings, StorageSettings, TlsSettings
from allsource.config.version import VERSION
from allsource.node import assembly
from allsource.node.activity import stalls
from allsource.node.admission.redaction import _public_status
from allsource.node.admission.users import User
from allsource.node.differences import differences
from allsource.node.status import own_profile
from tests.node.appends import append, events
from tests.node.members import Cluster, Link, settings_for, streams_in, until, with_limits
from tests.releases.builds import PREVIOUS, build_of
from tests.support.nodes import Nodes, settings_in


def messages(view):
    return [warning["message"] for warning in view["warnings"]]


def check(view):
    check_health(ChangeProgress(ClusterStatus.read(view), late=(), silent=()))


def private(text):
    secrets = ("secret", "client_secret", "previous_secret", "previous_client_secret")
    return replace(
        settings_for(3),
        **dict.fromkeys(secrets, text),
        listen=text,
        storage=StorageSettings("postgres", dsn=f"postgresql://{text}@db/events"),
        tls=TlsSettings(text, text, text, text),
        auth=AuthSettings(text),
    )


def test_secrets_and_paths_are_neither_sent_nor_compared():
    one, other = own_profile(private("private-1")), own_profile(private("private-2"))
    assert "private" not in json.dumps(one)
    assert not [key for key in one.settings if "secret" in key or "dsn" in key]
    assert list(differences({"n1": one, "n2": other})) == []


def test_two_spellings_of_a_value_are_equal():
    one = settings_for(3, tls=TlsSettings("c", mode="require"), http=HttpSettings(("a", "b")))
    other = settings_for(3, tls=TlsSettings("c"), http=HttpSettings(("b", "a")))
    assert compared_settings(one) == compared_settings(other)


@pytest.mark.tooling
def test_the_defaults_of_the_previous_release_cause_no_warning(tmp_path):
    file = tmp_path / "allsource.yaml"
    node = "{id: n1, host: 127.0.0.1, port: 7101, http_port: 8101, data_dir: d}"
    file.write_text(f"cluster_name: c\nsecret: {'s' * 32}\nnodes: [{node}]\n")
    script = """
import json, pathlib, sys
from allsource.config.compared import compared_settings
from allsource.config.load import load_settings
print(json.dumps(compared_settings(load_settings(pathlib.Path(sys.argv[1])))))
"""
    own = own_profile(load_settings(file))
    previous = own._replace(settings=json.loads(build_of(PREVIOUS).run("-c", script, str(file))))
    assert list(differences({"n1": own, "n2": previous})) == []


def test_long_values_are_shortened_and_still_differ():
    hosts = tuple(f"host-{number}" for number in range(1000))
    one, other = (
        compared_settings(settings_for(3, http=HttpSettings((*hosts, last))))["http.allowed_hosts"]
        for last in "yz"
    )
    assert one != other
    assert len(one) == CHARACTERS_MAX


async def test_a_rolling_change_is_shown_until_it_is_complete(tmp_path, monkeypatch, capsys):
    nodes = Nodes(before := settings_in(tmp_path, 3))
    after = with_limits(before, checkpoints_max=3, append_events_max=500)
    events_differ = "The nodes differ in limits.append_events_max: 500 on n1, n2; 10000 on n3"
    checkpoints_differ = "The nodes differ in limits.checkpoints_max: 3 on n1, n2; 16 on n3"
    try:
        with monkeypatch.context() as patch:
            profile = assembly.own_profile(before)._replace(version="99.0.0")
            patch.setattr(assembly, "own_profile", lambda settings: profile)
            await nodes.start("n3")
        nodes.settings = after
        await nodes.start("n1", "n2")
        versions = f"The nodes run different versions: {VERSION} on n1, n2; 99.0.0 on n3"
        both = [events_differ, checkpoints_differ]
        await nodes.shows("n1", lambda view: messages(view) == [versions, *both])

        await nodes.stop("n3")
        await nodes.shows("n1", lambda view: not view["warnings"])
        nodes.settings = before
        await nodes.start("n3")
        for node in nodes.running:
            await nodes.shows(node, lambda view: messages(view) == both)
        _, view = await nodes.http("n1", "/v1/cluster")
        _show_status(ClusterStatus.read(view), view, [])
        assert f"SETTINGS: {events_differ}" in " ".join(capsys.readouterr().out.split())
        assert not any(warning["fails_check"] for warning in view["warnings"])
        assert _public_status(view, User("app"))["warnings"] == []

        await nodes.stop("n3")
        nodes.settings = after
        await nodes.start("n3")
        await nodes.shows("n1", lambda view: view["nodes"][2]["state"] == "up" and not view["warnings"])
    finally:
        await nodes.stop()


async def test_the_check_fails_while_a_running_node_receives_no_entries(monkeypatch):
    monkeypatch.setattr(stalls, "INTERVAL_US", 50_000)
    send = Link.send_messages

    def without_entries(link, peer, sent):
        if kept := [message for message in sent if peer != "n3" or not isinstance(message, Append)]:
            send(link, peer, kept)

    async with Cluster(3, partitions=1) as cluster:
        views = cluster.views.values()
        with monkeypatch.context() as patch:
            patch.setattr(Link, "send_messages", without_entries)
            await cluster.ask("n1", append((streams_in(0, 1, partitions=1)[0], events(1))))
            await until(lambda: all(view.describe()["warnings"] for view in views))
            for view in views:
                with pytest.raises(Degraded, match="n3 cannot catch up"):
                    check(_public_status(view.describe(), User("app")))
        await until(lambda: not any(view.describe()["warnings"] for view in views))
        check(cluster.views["n1"].describe())
