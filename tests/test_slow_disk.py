"""The slow disk of the tests counts the reads that stop the loop, and no others."""

import asyncio
from contextlib import closing

import pytest

from allsource.storage.rocksdb.keys import entry_key
from tests.support.rocksdb import flushed, open_rocks
from tests.support.slow_disk import slow_disk


async def test_only_uncached_reads_that_stop_the_loop_lengthen_a_step(tmp_path):
    flushed(tmp_path / "n1")
    keys = [entry_key(0, index) for index in range(1, 200, 10)]
    with closing(open_rocks(tmp_path / "n1")) as storage, slow_disk(0) as disk:
        events = storage._database.events
        await asyncio.to_thread(events.get, keys[:5])
        events.get(keys[:5])
        assert disk.reads >= 5
        assert disk.loop_reads == 0
        for key in keys[5:10]:
            await asyncio.to_thread(events.get, key)
        assert disk.loop_reads == 5
        await asyncio.sleep(0)
        disk.assert_short_steps(2)
        for key in keys[10:]:
            events.iter().seek(key)
        with pytest.raises(AssertionError, match="waited for 10 reads"):
            disk.assert_short_steps(2)
