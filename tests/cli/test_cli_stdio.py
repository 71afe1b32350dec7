"""Commands whose caller has closed their standard input, output or error."""

import os
import subprocess
import sys

import pytest

from allsource.testing.node import MemoryNode

pytestmark = pytest.mark.process

ALLSOURCE = f"{sys.executable} -m allsource"


def status_of(command: str, **environment: str) -> int:
    """Run a shell command to completion."""
    return subprocess.run(
        ["sh", "-c", command], env={**os.environ, **environment}, timeout=120, check=False
    ).returncode


@pytest.mark.parametrize("closed", [">&-", "2>&-", "<&-", "<&- >&- 2>&-"])
def test_a_command_needs_none_of_its_standard_streams(closed: str) -> None:
    """Guards against the event loop reusing a closed descriptor and aborting (status 134) after the
    append."""
    with MemoryNode(partitions=1) as node:
        asked = f"{ALLSOURCE} append s 1 --node {node.address}"
        assert status_of(f"{asked} {closed}", ALLSOURCE_SECRET=node.secret) == 0
        with node.blocking_client() as client:
            assert len(client.read_stream("s").events) == 1


@pytest.mark.parametrize("source", ["<&-", "</dev/null"])
def test_a_type_without_data_stores_nothing(source: str) -> None:
    with MemoryNode(partitions=1) as node:
        asked = f"{ALLSOURCE} append s --type T --node {node.address} {source} 2>&1 | grep 'missing DATA'"
        assert status_of(asked, ALLSOURCE_SECRET=node.secret) == 0
        with node.blocking_client() as client:
            assert not list(client.scan())


def test_data_cannot_come_from_an_input_that_is_closed() -> None:
    asked = f"{ALLSOURCE} append s - --node 127.0.0.1:1 <&-"
    assert status_of(asked, ALLSOURCE_SECRET="any") == 2
