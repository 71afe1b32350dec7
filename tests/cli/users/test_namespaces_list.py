"""What `namespaces list`, `status` and the metrics show of the namespaces."""

import json
import re
import time
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

import pytest

from allsource.cli.app import run
from allsource.cli.users.usage import _row
from allsource.client import NewEvent, QuotaExceeded
from allsource.node import group_states
from allsource.storage.model.stream_names.groups import CREATED, PARKED, parked_stream, stream_of_group
from allsource.testing.node import MemoryNode
from tests.cli.users.shop import Shop
from tests.node.users import grant, listed, token_of, write_users
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.long

LINK = {"stream": "s", "version": 1, "position": 1, "type": "T", "attempts": 1, "error": "refused"}


def member(name, namespace, *roles):
    return listed(name, []) | {"grants": [{"roles": list(roles), "namespace": namespace}]}


def eventually(condition):
    deadline = time.monotonic() + DEADLINE_S
    while not (found := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return found


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """`shop` is above its quota and has had a rejection, `bank` has a stuck group, and `mail` is fine."""
    users = write_users(
        tmp_path_factory.mktemp("users") / "users.yaml",
        {"namespace": "shop", "prefixes": ["shop-"], "bytes": "1KiB"},
        *[{"namespace": name, "prefixes": [f"{name}-"]} for name in ("bank", "mail")],
        *[member(name, name, "read", "consume") for name in ("shop", "bank", "mail")],
        member("reader", "bank", "read"),
        listed("watch", [grant("ops"), grant("read")]),
    )
    with MemoryNode(partitions=2, users_file=users) as node, node.blocking_client() as client:
        for group in ("bank-stuck", "bank-fine"):
            client.append(stream_of_group(group), NewEvent.json(CREATED))
        client.append(parked_stream("bank-stuck", 0, 2), NewEvent.json(PARKED, LINK))

        def is_rejected():
            try:
                client.append("shop-1", NewEvent.json("T", "x" * 2000))
            except QuotaExceeded:
                return True

        def is_reported():
            views = client.cluster()["namespaces"]
            return views[0]["rejections"] and not any(view["counting"] for view in views)

        eventually(is_rejected)
        eventually(is_reported)
        yield node


@pytest.fixture
def ask(node, capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)

    def ask(user, line, status=0):
        monkeypatch.setenv("ALLSOURCE_SECRET", token_of(user).text)
        ended = run([*line.split(), "--node", node.address, "--timeout", str(DEADLINE_S)])
        said = capsys.readouterr()
        assert ended == status, said
        return said.err if status else said.out

    return ask


def test_an_operator_sees_the_figures_of_every_namespace(ask):
    shop, bank, mail = json.loads(ask("watch", "namespaces list --json"))
    assert shop["size_bytes"] > shop["quota_bytes"] == 1024
    assert shop["rejections"] == 1
    assert shop.keys() >= {"growth_bytes_per_s", "events_per_s", "bytes_per_s", "counting", "waiting_bytes"}
    assert [each["stuck_groups"] for each in (shop, bank, mail)] == [[], ["bank-stuck"], []]
    _, shop, bank, _ = ask("watch", "namespaces list").splitlines()
    assert re.match(r"shop +shop- +\d+K +1K +\d{3,}%", shop)
    assert bank.endswith("bank-stuck")


def test_a_team_sees_only_its_namespace(ask):
    (bank,) = json.loads(ask("bank", "namespaces list --json"))
    assert (bank["name"], bank["stuck_groups"]) == ("bank", ["bank-stuck"])


def test_groups_that_a_user_may_not_see_are_unknown(ask):
    (bank,) = json.loads(ask("reader", "namespaces list --json"))
    assert bank["stuck_groups"] is None


def test_the_check_fails_for_a_full_namespace_and_for_stuck_or_unknown_groups(ask):
    ask("mail", "namespaces list --check")
    for user, reason in {"shop": "quota", "bank": "bank-stuck", "reader": "consume"}.items():
        assert reason in ask(user, "namespaces list --check", status=3)


def test_the_status_names_a_namespace_near_its_quota(ask):
    assert re.search(r"(?m)^NAMESPACE: .*shop.*quota", ask("watch", "status"))


def test_the_metrics_count_the_stuck_groups_of_each_namespace(node, monkeypatch):
    monkeypatch.setattr(group_states, "REFRESH_S", 0.05)
    request = Request(f"{node.http}/metrics", headers={"authorization": f"Bearer {token_of('watch').text}"})

    def stuck():
        with build_opener(ProxyHandler({})).open(request, timeout=DEADLINE_S) as response:
            found = re.findall(r'stuck_groups\{namespace_name="(\w+)"\} (\d)', response.read().decode())
        return dict(found)

    eventually(lambda: stuck() == {"shop": "0", "bank": "1", "mail": "0"})


def test_a_provisional_size_is_marked(ask):
    (view,) = json.loads(ask("shop", "namespaces list --json"))
    row = _row(view | {"counting": True, "growth_bytes_per_s": -1024.0}, [])
    assert "counting" in row[2]
    assert "-3.5M" in row


def test_without_a_node_it_shows_what_the_file_declares(tmp_path: Path, capsys):
    shop = Shop(tmp_path, capsys)
    shop.run("namespaces", "add", "shop", "--prefix", "shop-", "--bytes", "1GiB")
    table, note = shop.run("namespaces", "list", "--timeout", "50ms")
    assert table.splitlines()[1].split()[:4] == ["shop", "shop-", "?", "1.0G"]
    assert "users.yaml" in note
    (view,) = json.loads(shop.run("namespaces", "list", "--timeout", "50ms", "--json")[0])
    assert (view["quota_bytes"], view["size_bytes"], view["stuck_groups"]) == (1 << 30, None, None)
    shop.run("namespaces", "list", "--timeout", "50ms", "--check", status=1)
