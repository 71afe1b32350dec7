"""File descriptors are divided so that the database and the peers always have their share."""

import pytest

from allsource.cluster.budgets.descriptors import (
    CLIENTS_MAX,
    DESCRIPTORS_WANTED,
    HTTP_MAX,
    PER_PEER,
    RESERVED,
    TooFewDescriptors,
    caps_for,
    wanted,
    with_growth,
)
from allsource.config.schema import NODES_MAX
from allsource.storage.files.descriptors import database_files

UNLIMITED = -1


@pytest.mark.parametrize("nodes", [1, 3, 5, 15])
@pytest.mark.parametrize("descriptors", [512, 1024, 4096, 65_536, 1 << 20, 1 << 30])
def test_the_shares_never_exceed_the_limit(descriptors: int, nodes: int) -> None:
    caps = caps_for(descriptors, nodes)
    sockets = caps.http + caps.clients + caps.unauthenticated + PER_PEER * nodes
    assert sockets + database_files(descriptors) + RESERVED <= descriptors
    assert min(caps) >= 16


@pytest.mark.parametrize("descriptors", [4096, 65_536, 1 << 20])
def test_a_usual_limit_lets_a_running_cluster_grow_to_the_largest(descriptors: int) -> None:
    sockets = sum(caps_for(descriptors, with_growth(3, descriptors))) + PER_PEER * NODES_MAX
    assert sockets + database_files(descriptors) + RESERVED <= descriptors


def test_a_low_limit_runs_a_small_cluster_and_is_rejected_for_the_largest() -> None:
    assert min(caps_for(512, with_growth(3, 512))) >= 16
    with pytest.raises(TooFewDescriptors):
        caps_for(1024, with_growth(NODES_MAX, 1024))


def test_a_high_descriptor_limit_allows_many_connections() -> None:
    caps = caps_for(1024, 3)
    assert caps.http >= 200
    assert caps.clients >= 200
    assert caps_for(1 << 20, 3)[:2] == (HTTP_MAX, CLIENTS_MAX)


@pytest.mark.parametrize("descriptors", [0, 64, 256])
def test_too_few_descriptors_are_rejected_with_advice(descriptors: int) -> None:
    with pytest.raises(TooFewDescriptors, match=r"ulimit -n"):
        caps_for(descriptors, 3)


@pytest.mark.parametrize(
    ("soft", "hard", "expected"),
    [
        (1024, 4096, 4096),
        (1024, 1 << 30, DESCRIPTORS_WANTED),
        (1024, UNLIMITED, DESCRIPTORS_WANTED),
        (1 << 21, 1 << 22, 1 << 21),
        (UNLIMITED, UNLIMITED, UNLIMITED),
    ],
)
def test_the_limit_is_raised_to_the_system_maximum(soft: int, hard: int, expected: int) -> None:
    assert wanted(soft, hard, UNLIMITED) == expected
