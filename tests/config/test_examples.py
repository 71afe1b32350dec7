"""The example config files load unchanged, can run side by side, and match their descriptions."""

from dataclasses import replace
from itertools import combinations
from pathlib import Path

import pytest

from allsource.config.load import load_settings

CONFIG = Path(__file__).resolve().parents[2] / "config"
SIZES = {
    "one-node": 1,
    "two-nodes": 2,
    "three-nodes": 3,
    "three-nodes-tls": 3,
    "four-nodes": 4,
    "five-nodes": 5,
    "eight-nodes": 8,
}


def example(name: str) -> Path:
    return CONFIG / f"{name}.yaml"


def test_every_example_file_is_covered() -> None:
    assert sorted(CONFIG.glob("*.yaml")) == sorted(example(name) for name in SIZES)


@pytest.mark.parametrize("name", SIZES)
def test_an_example_starts_as_it_is(name: str) -> None:
    settings = load_settings(example(name), {})
    assert settings.cluster_name == name
    assert [node.id for node in settings.nodes] == [f"n{i}" for i in range(1, SIZES[name] + 1)]
    assert {node.host for node in settings.nodes} == {"127.0.0.1"}
    assert settings.durability == "fsync"
    assert {node.data_dir.parent for node in settings.nodes} == {CONFIG / "data" / settings.cluster_name}
    assert f"scripts/launch config/{name}.yaml" in example(name).read_text()


def test_examples_can_run_beside_each_other() -> None:
    ports = [
        {port for node in load_settings(example(name), {}).nodes for port in (node.port, node.http_port)}
        for name in SIZES
    ]
    assert not any(one & other for one, other in combinations(ports, 2))


def test_the_three_node_example_shows_the_defaults(tmp_path: Path) -> None:
    """three-nodes.yaml spells out the defaults, so it must change when they do."""
    written = load_settings(example("three-nodes"), {})
    head, _, nodes = example("three-nodes").read_text().partition("\nnodes:")
    own = ("cluster_name:", "secret:", "client_secret:")
    name_and_secret = [line for line in head.splitlines() if line.startswith(own)]
    assert len(name_and_secret) == 3
    bare = tmp_path / "bare.yaml"
    bare.write_text("\n".join([*name_and_secret, "nodes:" + nodes]))
    loaded = load_settings(bare, {})
    assert [CONFIG / node.data_dir.relative_to(tmp_path) for node in loaded.nodes] == [
        node.data_dir for node in written.nodes
    ]
    assert replace(loaded, nodes=written.nodes, auth=written.auth) == written
