"""`read --prefix` and `tail --ordered` print causes before their effects."""

import json

import pytest

from allsource import NewEvent
from allsource.testing.node import MemoryNode


@pytest.fixture(scope="module")
def node():
    with MemoryNode(partitions=8) as node, node.blocking_client() as client:
        for number in range(30):
            stream = f"{('order', 'payment', 'other')[number % 3]}-{number % 7}"
            client.append(stream, NewEvent.json("Odd" if number % 2 else "Even", number))
        yield node


def numbers(cli, *arguments):
    status, printed = cli(*arguments, "--json")
    assert status == 0, printed
    return [json.loads(line)["data"] for line in printed.splitlines() if line.startswith("{")]


def test_read_merges_the_streams_with_a_prefix(cli):
    assert numbers(cli, "read", "--all-streams") == list(range(30))
    both = ("--prefix", "order-", "--prefix", "payment-")
    assert numbers(cli, "read", *both, "--limit", "5") == [0, 1, 3, 4, 6]
    assert numbers(cli, "read", "--prefix", "order-", "--type", "Odd") == [3, 9, 15, 21, 27]
    assert cli("read", "--prefix", "payment-", "--limit", "1")[1].startswith("payment-1\t1\t")


@pytest.mark.parametrize("other", ["order-1", "--partition=1", "--from=2", "--backward", "--local"])
def test_read_rejects_what_a_prefix_cannot_have(cli, other):
    assert cli("read", "--prefix", "order-", other)[0] == 2


def test_tail_prints_in_order_from_any_start(cli):
    assert numbers(cli, "tail", "--ordered", "--from", "start") == list(range(30))
    assert numbers(cli, "tail", "--ordered") == list(range(20, 30))
    assert numbers(cli, "tail", "--ordered", "-n", "3", "--prefix", "order-") == [21, 24, 27]
    assert numbers(cli, "tail", "--ordered", "-n", "0") == []
    cursor = cli("tail", "--ordered", "--from", "start")[1].split()[-1]
    assert numbers(cli, "tail", "--ordered", "--after", cursor) == []
