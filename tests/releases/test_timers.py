"""The timers and labels that release 0.4 stored keep their state."""

from pathlib import Path

import pytest

from allsource import NewEvent, TimerFired, open_repository
from tests.releases.builds import FORMAT_4, build_of

PROGRAM = Path(__file__).with_name("programs") / "write_timers.py"


async def test_a_timer_stays_fired_cancelled_or_pending(tmp_path):
    address = f"rocksdb://{tmp_path}"
    build_of(FORMAT_4).run(PROGRAM, address)
    async with open_repository(address) as store:
        assert [event.data async for event in store.find(["customer:1"])] == [b'"fired"']
        (pending,) = await store.timers("order-1")
        assert (pending.name, pending.due.year, pending.labels) == ("pending", 3000, ("customer:1",))
        with pytest.raises(TimerFired):
            await store.append("order-1", NewEvent.json("Paid"), cancel_timers=["fired"])
        await store.append("order-1", NewEvent.json("Paid"), cancel_timers=["cancelled", "pending"])
        assert await store.timers("order-1") == []
