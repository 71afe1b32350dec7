"""Worker processes return every result in order, report their failures, and do not outlive their use."""

import os

import pytest

from allsource.storage.concurrency.processes import in_processes

pytestmark = pytest.mark.process


def test_each_item_gives_its_results_in_order():
    results = list(in_processes(iter, ["abc", "", "xy", "z"], 2))
    assert sorted(results) == list("abcxyz")
    assert [each for each in results if each < "x"] == list("abc")


def test_a_worker_that_dies_is_an_error():
    with pytest.raises(OSError, match="status 3"):
        list(in_processes(os._exit, [3, 3], 2))


def test_closing_ends_the_workers():
    results = in_processes(iter, [iter(os.getpid, 0)] * 2, 2)
    worker = next(results)
    results.close()
    with pytest.raises(ProcessLookupError):
        os.kill(worker, 0)
