"""Unpacking the events of a page."""

import gc
from unittest import mock

import pytest
import zstandard

from allsource.storage.model.chunks import pack_chunks
from allsource.storage.model.events import NewEvent
from allsource.storage.model.reads.pages import ChunkSlice, PartitionPage


@pytest.mark.parametrize("unpack", [PartitionPage.events, PartitionPage.batch])
def test_an_exception_that_interrupts_decompression_reaches_the_caller(monkeypatch, unpack):
    """A signal handler raises only once, so a second attempt would hide a task's time limit."""
    (chunk,) = pack_chunks([NewEvent.json("Noted", "x" * 20_000)], compress=True)
    page = PartitionPage(0, 1, 2, True, (ChunkSlice("s", 1, 1, 0, 1, 0, 1, chunk),))
    interrupted = mock.Mock(side_effect=[TimeoutError, chunk.raw_size])
    monkeypatch.setattr(zstandard, "frame_content_size", interrupted)
    with pytest.raises(TimeoutError):
        unpack(page)


def test_the_garbage_collector_does_not_scan_slices():
    (chunk,) = pack_chunks([NewEvent.json("Noted", 1)])
    assert not gc.is_tracked(ChunkSlice("s", 1, 1, 0, 1, 0, 1, chunk))
