"""A store in which release 0.4 has dated entries 1970 is repaired when it opens."""

import asyncio
from datetime import UTC, datetime
from unittest import mock

import pytest

from allsource import RetentionPolicy, open_repository
from allsource.storage import local_stores
from allsource.storage.embedded import log_engine
from allsource.storage.migration import undated
from allsource.storage.model.partition import partition_of
from tests.storage.timer_contract import event, timer


@pytest.mark.parametrize(("later", "is_rollback"), [(0, False), (5, False), (5, True)])
async def test_undated_events_are_found_by_time_and_outlast_retention(tmp_path, later, is_rollback):
    began, address = datetime.now(UTC), f"rocksdb://{tmp_path}"
    if is_rollback:
        async with open_repository(address):
            pass
    with mock.patch.object(local_stores, "repair_undated"):
        async with open_repository(address) as events:
            await events.append("{a}-timed", [], timers=[timer("t")])
            for _ in range(5):
                await events.append("{a}-old", event())
            with mock.patch.object(log_engine, "time_of_append", return_value=0):
                appends = [events.append(stream, event()) for stream in ("{a}-old", "{a}-new")]
                await asyncio.gather(*appends, events.delete("{a}-timed"))
            for _ in range(later):
                await events.append("{a}-old", event())
            assert list(events._engine._storage.verify(partition_of("{a}")))
    async with open_repository(address) as events:
        assert list(events._engine._storage.verify(partition_of("{a}"))) == []
        await events.set_retention([RetentionPolicy("{a}", max_age="30d")])
        await events.scavenge()
        assert len([each async for each in events.scan(prefix="{a}", since=began)]) == 7 + later
    with mock.patch.object(undated, "_repair") as repair:
        async with open_repository(address):
            assert not repair.called
