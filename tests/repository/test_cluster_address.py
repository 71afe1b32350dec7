"""`allsource://...` addresses: valid forms, errors, and redaction of the secret."""

import traceback

import pytest

from allsource.client import ConnectionRefused, Unavailable
from allsource.repository import ClusterRepository, open_repository
from allsource.repository.cluster import ClusterAddress, read_cluster_address
from allsource.storage.model.errors import CheckpointsUnsupported, InvalidRequest, StorageFault
from allsource.testing.node import MemoryNode

SECRET = "hunter2/+=%"
ESCAPED = "hunter2/+=%25"


@pytest.mark.parametrize(
    ("address", "hosts"),
    [
        ("allsource://a:1", ("a:1",)),
        ("ALLSOURCE://a:1/", ("a:1",)),
        ("allsource://a:1,b.example:2", ("a:1", "b.example:2")),
        ("allsource://[::1]:1,a:2,[fe80::1%25eth0]:3", ("[::1]:1", "a:2", "[fe80::1%eth0]:3")),
    ],
)
def test_hosts(address: str, hosts: tuple[str, ...]) -> None:
    found = read_cluster_address(f"{address}?secret={ESCAPED}", {})
    assert found == ClusterAddress(hosts, SECRET, "", "", 5.0)
    assert isinstance(open_repository(f"{address}?secret={ESCAPED}"), ClusterRepository)


def test_options() -> None:
    text = f"allsource://a:1?timeout_s=2.5&cluster_id=c%C3%A9&name=shop%201&secret={ESCAPED}"
    assert read_cluster_address(text, {"ALLSOURCE_SECRET": "another"}) == ClusterAddress(
        ("a:1",), SECRET, "cé", "shop 1", 2.5
    )


def test_a_certificate_can_replace_the_secret() -> None:
    found = read_cluster_address("allsource://a:1?ca=nodes-ca.pem&cert=orders.pem&key=orders.key", {})
    assert (found.secret, found.cert) == ("", "orders.pem")
    for none in ("", "&cert="):
        with pytest.raises(InvalidRequest, match="has no secret"):
            read_cluster_address(f"allsource://a:1?ca=nodes-ca.pem{none}", {})


def test_the_secret_may_come_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ALLSOURCE_SECRET", raising=False)
    for address in ("allsource://a:1", "allsource://a:1?secret="):
        with pytest.raises(InvalidRequest, match="ALLSOURCE_SECRET"):
            open_repository(address)
        assert read_cluster_address(address, {"ALLSOURCE_SECRET": SECRET}).secret == SECRET
    monkeypatch.setenv("ALLSOURCE_SECRET", SECRET)
    assert isinstance(open_repository("allsource://a:1"), ClusterRepository)


WRONG = {
    "allsource:a:1": "invalid cluster address",
    "allsource:///?secret=hunter2": "names no node",
    "allsource://?secret=hunter2": "names no node",
    "allsource://a?secret=hunter2": "host:port",
    "allsource://a:1,?secret=hunter2": "host:port",
    "allsource://a:0?secret=hunter2": "host:port",
    "allsource://::1:5?secret=hunter2": "host:port",
    "allsource://a:1/shop?secret=hunter2": "path",
    "allsource://hunter2@a:1": "@",
    "allsource://a:1&secret=hunter2": "without a [?]",
    "allsource://a:1?secret=hunter2#hunter2": "%23",
    "allsource://a:1?hunter2": "name=value",
    "allsource://a:1?hunter2=": "unknown",
    "allsource://a:1?secret=hunter&hunter2": "%26",
    "allsource://a:1?secret=hunter2&secret=hunter2": "secret twice",
    "allsource://a:1?secret=%FF": "UTF-8",
    "allsource://a:1?secret=hunter2&timeout_s=soon": "timeout_s",
    "allsource://a:1?secret=hunter2&timeout_s=0": "timeout_s",
    "allsource://a:1?secret=hunter2&cluster_id=%00": "cluster_id",
    "allsource://a:1?secret=hunter2&cert=a.pem&key=a.key": "add ca=FILE",
    "allsource://a:1?cert=a.pem": "add ca=FILE",
    "allsource://a:1?secret=hunter2&ca=ca.pem&key=a.key": "no cert=FILE",
}


@pytest.mark.parametrize("address", WRONG)
def test_errors_do_not_contain_the_secret(address: str) -> None:
    with pytest.raises(InvalidRequest, match=WRONG[address]) as caught:
        open_repository(address)
    assert "hunter2" not in str(caught.value.details) + caught.value.message


async def test_the_secret_is_never_displayed(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(0)
    with MemoryNode() as node:
        events = open_repository(f"allsource://{node.address}?secret={ESCAPED}")
        assert repr(events) == f"<ClusterRepository {node.address}>"
        assert SECRET not in repr(read_cluster_address(f"allsource://a:1?secret={ESCAPED}", {}))
        with pytest.raises(ConnectionRefused) as caught:
            await events.__aenter__()
    told = "".join(traceback.format_exception(caught.value)) + caplog.text
    assert SECRET not in told
    assert ESCAPED not in told


async def test_opening_an_unreachable_cluster_raises(unused_tcp_port: int) -> None:
    events = open_repository(f"allsource://127.0.0.1:{unused_tcp_port}?secret=s&timeout_s=0.05")
    for _ in range(2):  # a failed open can be retried
        with pytest.raises(Unavailable):
            await events.__aenter__()
    with pytest.raises(StorageFault, match="async with"):
        await events.count_streams()


async def test_only_nodes_can_take_a_checkpoint() -> None:
    with MemoryNode() as node:
        async with open_repository(f"allsource://{node.address}?secret={node.secret}") as events:
            with pytest.raises(CheckpointsUnsupported, match="allsource checkpoint"):
                await events.checkpoint("copy")
