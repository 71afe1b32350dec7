"""Stream listings, stream statistics, and reads by prefix, type and time, through the client."""

from datetime import UTC, datetime
from typing import Any

import pytest

from allsource.client import Client, InvalidRequest, NewEvent, Unavailable, UnreadableAnswer
from allsource.cluster.protocol.requests import ReadPartition, ReadStream, ReadTag, StatsPage, StreamsPage
from allsource.storage.model.partition import partition_of
from tests.client.fake_node import FakeCluster
from tests.support.refusals import refuse_with, swallow
from tests.toy_service import START_US

NAMES = sorted([f"order-{number}" for number in range(40)] + ["user-é", "user-z", "a"], key=str.encode)


def new(count: int = 1, type: str = "T") -> list[NewEvent]:
    return [NewEvent.json(type, number) for number in range(count)]


def asked(cluster: FakeCluster, kind: type[Any]) -> list[Any]:
    return [one for node in cluster.nodes.values() for one in node.requests if isinstance(one, kind)]


async def test_streams_of_all_partitions_in_one_order(client: Client) -> None:
    for name in NAMES:
        await client.append(name, new())
    assert [info.stream for info in await client.list_streams()] == NAMES
    assert [info.stream for info in await client.list_streams(limit=None)] == NAMES
    assert [info.stream for info in await client.list_streams(after="order-3", limit=7)] == [
        name for name in NAMES if name.encode() > b"order-3"
    ][:7]
    assert [info.stream for info in await client.list_streams(prefix="user-")] == ["user-z", "user-é"]
    partition = partition_of("a")
    listed = await client.list_streams(partition=partition, consistency="local")
    assert [info.stream for info in listed] == [name for name in NAMES if partition_of(name) == partition]
    assert listed[0] == await client.stream_info("a")


async def test_statistics_are_aggregated_from_pages(client: Client) -> None:
    for number in range(5):
        await client.append(f"{{t}}{number}", new(number + 1))
    stats = await client.partition_stats(partition_of("{t}0"))
    assert stats[1:] == (5, 15, 3.0, 5, START_US, START_US + 4)
    assert (await client.partition_stats(0))[1:] == (0, 0, 0.0, 0, None, None)


async def test_invalid_arguments_are_rejected_before_anything_is_sent(
    client: Client, cluster: FakeCluster
) -> None:
    before = len(asked(cluster, object))
    for wrong in (
        {"partition": 32},
        {"prefix": 7},
        {"prefix": "x" * 129},
        {"after": "\n"},
        {"limit": 0},
        {"consistency": "eventual"},
    ):
        with pytest.raises(InvalidRequest):
            await client.list_streams(**wrong)
    with pytest.raises(InvalidRequest):
        await client.partition_stats(-1)
    with pytest.raises(InvalidRequest, match="time zone"):
        await client.read_partition(0, since=datetime(2026, 1, 1))
    assert len(asked(cluster, object)) == before


async def test_a_list_ends_at_its_deadline(client: Client, cluster: FakeCluster) -> None:
    await client.append("a", new())
    for node in cluster.nodes.values():
        node.service.meet = swallow([])
    with pytest.raises(Unavailable):
        await client.list_streams(timeout_s=0.05)


async def test_a_page_that_makes_no_progress_ends_a_list(client: Client, cluster: FakeCluster) -> None:
    partition = partition_of("a")
    for node in cluster.nodes.values():
        node.service.meet = refuse_with(StreamsPage(partition, (), "b"))
    with pytest.raises(UnreadableAnswer):
        await client.list_streams(partition=partition, after="b")
    for node in cluster.nodes.values():
        node.service.meet = refuse_with(StatsPage(partition, 0, 0, 0, 0, 0, "b"))
    with pytest.raises(UnreadableAnswer):
        await client.partition_stats(partition)


async def test_filters_reach_the_nodes_and_the_client_drops_non_matching_events(
    client: Client, cluster: FakeCluster
) -> None:
    await client.append("{t}a", [*new(3, "A"), *new(2, "B"), *new(1, "C")])
    await client.append("{t}b", new(1, "A"))
    partition, day = partition_of("{t}a"), datetime(2026, 1, 1, tzinfo=UTC)
    day_us = int(day.timestamp()) * 1_000_000
    page = await client.read_partition(
        partition, prefix="{t}a", types=["A", "B"], not_types=["B"], since=day, until=day, backward=True
    )
    assert [event.version for event in page.events] == [3, 2, 1]
    (request,) = asked(cluster, ReadPartition)
    assert request == ReadPartition(
        partition, 0, 1000, False, "{t}a", ("A", "B"), ("B",), day_us, day_us, False, ""
    )
    stream = await client.read_stream("{t}a", not_types=["A"], as_of=day)
    assert [event.type for event in stream.events] == ["B", "B", "C"]
    assert asked(cluster, ReadStream)[-1].until_us == day_us
    tag = await client.read_tag("t", not_types=["A"])
    assert [event.type for event in tag.events] == ["B", "B", "C"]
    assert asked(cluster, ReadTag)[-1].not_types == ("A",)


async def test_iterators_continue_after_empty_pages(client: Client) -> None:
    await client.append("{t}a", [*new(5, "A"), *new(1, "B"), *new(5, "A"), *new(1, "B")])
    partition = partition_of("{t}a")
    for backward, expected in ((False, [6, 12]), (True, [12, 6])):
        found = [event async for event in client.stream("{t}a", types=["B"], backward=backward, page=2)]
        assert [event.version for event in found] == expected
    scanned = [event async for event in client.scan([partition], types=["B"], page=2)]
    assert [event.version for event in scanned] == [6, 12]
    assert [event async for event in client.scan(prefix="none", page=2)] == []
