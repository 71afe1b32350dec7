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


@pytest.fixture
def base_url(allsource_node):
    return allsource_node.http


def test_a_fixture_that_names_the_node_gets_one(allsource_store, base_url):
    assert allsource_store.http == base_url


def test_a_node_can_be_requested_at_run_time(request):
    assert isinstance(request.getfixturevalue("allsource_node"), MemoryNode)


class TestRedefinedNode:
    @pytest.fixture(params=[2])
    def allsource_node(self, request):
        with MemoryNode(partitions=request.param) as node:
            yield node

    async def test_the_client_uses_it(self, allsource_client):
        assert len((await allsource_client.cluster())["partitions"]) == 2


def test_a_project_may_import_only_the_client_and_the_node(tmp_path):
    (tmp_path / "test_it.py").write_text(
        "import pytest\n"
        "from allsource.testing import allsource_client, allsource_node\n"
        "@pytest.mark.asyncio\n"
        "async def test_it(allsource_client):\n"
        "    assert await allsource_client.cluster()\n"
    )
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-p", "pytest_asyncio.plugin"]
    run = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout
