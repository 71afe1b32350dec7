"""`MemoryNode` in a program that does not have pytest."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.process

PROGRAM = """
import sys
sys.modules["pytest"] = None
from allsource.client import NewEvent
from allsource.testing.node import MemoryNode

with MemoryNode(partitions=1) as node, node.blocking_client() as client:
    print(client.append("s", NewEvent.json("T")).last_position)
"""


def test_a_memory_node_needs_no_pytest():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stdout) == (0, "1\n"), done.stderr
