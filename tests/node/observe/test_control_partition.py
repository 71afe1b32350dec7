"""Users read a name for the control partition, and not a number after those of their partitions."""

import asyncio

import pytest

from allsource.cluster.protocol.requests import ReadStream
from allsource.node.observe.control_partition import rename_in_line
from allsource.storage.model.partition import AUDIT_STREAM
from allsource.storage.model.printable import describe_partitions, name_control_partition
from tests.node.members import Cluster

NAME = "the control partition (cluster map and audit log)"


async def test_a_request_without_a_majority_names_the_control_partition():
    async with Cluster(3) as cluster:
        cluster.kill("n2")
        cluster.kill("n3")
        for stream, is_control in ((AUDIT_STREAM, True), ("order-1", False)):
            answer = asyncio.get_running_loop().create_future()
            cluster.members["n1"].requests.service.submit(
                ReadStream(stream), timeout_ms=50, forwarded=False, reply=answer.set_result
            )
            error = await answer
            assert (NAME in str(error)) == ("allsource status" in error.message) == is_control
            assert (f"partition {error.details['partition']}" in error.message) != is_control


@pytest.mark.parametrize(
    ("line", "renamed"),
    [
        ({"partition": 32}, {"control_partition": True}),
        ({"partitions": [3, 32]}, {"partitions": [3], "control_partition": True}),
        ({"reason": "partition 32 has no entry 7"}, {"reason": f"{NAME} has no entry 7"}),
        ({"partition": 3, "partitions": 32}, {"partition": 3, "partitions": 32}),
    ],
)
def test_a_log_line_names_the_control_partition(line, renamed):
    assert rename_in_line(32, None, "info", line) == renamed


@pytest.mark.parametrize("text", ["partition 320 has no leader", "partition 32 is out of range: 0 to 31"])
def test_other_numbers_stay(text):
    assert name_control_partition(text, 32) == text


def test_a_list_of_partitions_does_not_count_the_control_partition():
    assert describe_partitions([30, 31, 32], 32) == f"2 partitions (30-31) and {NAME}"
    assert describe_partitions([32], 32) == NAME
