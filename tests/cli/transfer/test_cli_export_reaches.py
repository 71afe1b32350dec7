"""An export finds the events that cancellations name, and an import keeps those cancellations."""

import asyncio
from random import Random

from allsource import NewEvent
from allsource.cli.transfer.stream_state.reaches import ExportedEvents
from allsource.storage.model.reads.subscriptions import Selection
from allsource.storage.model.timer_rules.timer_plan import Plan
from allsource.storage.model.timer_state.timer_causes import consumer_of, row_in
from allsource.storage.model.timer_state.timer_reaches import Reach, packed_reaches, with_imported
from allsource.storage.model.timer_state.timer_records import StreamTimers, key_of
from allsource.storage.model.timers import Cause, point_of
from allsource.testing.node import MemoryNode


async def test_a_filtered_export_searches_no_event_twice(monkeypatch):
    with MemoryNode(partitions=1) as node:
        async with node.client(timeout_s=60) as client:
            for number in range(60):
                await client.append("in", NewEvent.json("Rare" if number in (10, 40) else "Other", number))
            stored, ranges, read = await client.read_stream("in"), [], client.read_partition
            times = {event.timestamp_us for event in stored.events}

            def watched(partition, **options):
                since, until = (round(options[key].timestamp() * 1e6) for key in ("since", "until"))
                page = read(partition, **options)
                ranges.append({time for time in times if since <= time <= until})
                return page

            monkeypatch.setattr(client, "read_partition", watched)
            selection, last = Selection(types=("Rare",)), stored.events[-1].position
            events = ExportedEvents(client, selection, lambda stream: True, {0: last})

            async def versions_for(event):
                reach = Reach(bytes(6), 0, point_of(event.timestamp_us, 0, event.position))
                return [each.version for each in await events.exported(packed_reaches([reach]))]

            asked = stored.events[:30] + Random(0).sample(stored.events[30:], 30)
            found = await asyncio.gather(*map(versions_for, asked))
    assert found == [[] if e.version < 11 else [11] if e.version < 41 else [41] for e in asked]
    assert all(len(one) == 1 for one in ranges[:30])
    assert len(ranges) < 45


def test_a_repeated_cancellation_without_a_timer_evicts_no_imported_row():
    point = point_of(5, 0, 1)
    cause = Cause(consumer_of("g", 0), point, point, 1, True)
    reach = Reach(row_in({}, cause.consumer, key_of("t")).key[:6], 0, point)
    plan = Plan(
        StreamTimers("s", causes=with_imported({}, packed_reaches([reach]))), cause, (), has_events=False
    )
    assert plan.cancel("t", is_known=False)
    assert plan.rows == []
    assert plan.cancel("other", is_known=False)
    assert len(plan.rows) == 1
