"""Which store the plugin gives a test."""

import subprocess
import sys

import pytest

from allsource.testing.node import MemoryNode
from allsource.testing.store import MemoryStore


async def test_a_test_gets_no_node_by_default(allsource_store, allsource_client):
    assert isinstance(allsource_store, MemoryStore)
    assert (await allsource_client.cluster())["nodes"] == []


async def test_a_test_that_names_the_node_has_no_other_store(
    allsource_client, allsource_store, allsource_node
):
    assert allsource_store is allsource_node
    assert len((await allsource_client.cluster())["nodes"]) == 1


def test_a_node_cannot_join_a_test_that_has_a_store(allsource_store, request):
    with pytest.raises(pytest.fail.Exception):
        request.getfixturevalue("allsource_node")


class TestRedefinedNode:
    @pytest.fixture
    def allsource_node(self):
        with MemoryNode(partitions=2) as node:
            yield node

    async def test_the_client_uses_it(self, allsource_client):
        assert len((await allsource_client.cluster())["partitions"]) == 2


def test_a_project_may_import_only_the_client_and_the_node(tmp_path):
    (tmp_path / "test_it.py").write_text(
        "import pytest\n"
        "from allsource.testing import allsource_client, allsource_node\n"
        "@pytest.mark.asyncio\n"
        "async def test_it(allsource_client):\n"
        "    assert (await allsource_client.cluster())['nodes']\n"
    )
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-p", "pytest_asyncio.plugin"]
    run = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout
