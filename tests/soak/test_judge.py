"""The soak test's checks detect each failure that they are meant to detect."""

from dataclasses import replace

import pytest

from tests.soak.judge import MIB, NodeUsage, judge_nodes, judge_terms, judge_writer

WELL = NodeUsage(rss=100 * MIB, descriptors=80, log_bytes=1000)


def test_a_quiet_run_passes() -> None:
    assert judge_nodes({"n1": WELL}, {"n1": replace(WELL, rss=120 * MIB, descriptors=85)}) == []
    assert judge_writer([0.001] * 100, [0.002] * 100, {}) == []
    assert judge_terms([1, 1, 3], [1, 1, 3]) == []


@pytest.mark.parametrize(
    ("now", "word"),
    [
        (replace(WELL, rss=400 * MIB), "memory"),
        (replace(WELL, descriptors=400), "descriptors"),
        (replace(WELL, log_bytes=2_000_000), "log"),
    ],
)
def test_a_node_that_leaks_resources_fails(now: NodeUsage, word: str) -> None:
    (complaint,) = judge_nodes({"n1": WELL}, {"n1": now})
    assert complaint.startswith("n1: ")
    assert word in complaint


def test_memory_for_the_writers_appends_is_allowed() -> None:
    after = {"n1": replace(WELL, rss=330 * MIB)}
    assert judge_nodes({"n1": WELL}, after, appends=40_000) == []
    assert len(judge_nodes({"n1": WELL}, after, appends=10_000)) == 1


def test_a_slow_or_rejected_writer_fails() -> None:
    assert judge_writer([0.001] * 100, [0.001] * 97 + [0.3] * 3, {}) == [
        "the writer's p99 is 300 ms, 300.0 times that of alone"
    ]
    assert judge_writer([0.001], [0.001], {"no_owner": 2}) == ["the writer got no_owner, 2 times"]
    assert judge_writer([0.001], [], {}) == ["the writer wrote nothing"]


def test_an_election_fails_the_run() -> None:
    assert judge_terms([1, 1, 3, 1], [1, 2, 4, 1]) == ["elections in partitions 1-2"]
    assert judge_terms([1, 1], [1]) == ["2 partitions told their term before, 1 after"]
