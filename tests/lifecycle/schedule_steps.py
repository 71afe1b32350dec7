"""An hourly schedule in a lifecycle run. Its events join the model, so all other steps apply to them."""

from datetime import datetime
from typing import Any
from unittest.mock import patch

from allsource.client import AppendResult, NewEvent
from allsource.client.due_times import due_of, id_of
from allsource.client.schedules import Series
from tests.lifecycle.steps import HOUR_S, TYPES, new_event, note_stored, only_if, pass_time, step
from tests.lifecycle.world import World, expect, require

NAME = "hourly"


@step(3)
async def run_schedule(world: World) -> None:
    """Start two workers, and let time pass. They repeat nothing, and miss only times before their start."""
    only_if(world.cluster.is_complete and not world.wrong_clock and not world.model.may_be_postdated)
    made: list[NewEvent] = []
    send = world.client._append_reserved

    def make(due: datetime) -> NewEvent:
        made.append(new_event(world, TYPES[0], id_of(NAME, int(due.timestamp()))))
        return made[-1]

    async def noted(*arguments: Any) -> AppendResult:
        note_stored(world, schedule.stream, made[-1:], result := await send(*arguments))
        world.seen["due time"] += 1
        return result

    def hour(margin_s: int) -> int:
        """The margin allows for the delay with which nodes learn each other's clocks."""
        return (world.now_us() // 1_000_000 + margin_s) // HOUR_S

    def stored() -> list[int]:
        events = [event for event in world.model.events.values() if event.stream == schedule.stream]
        return [due_s // HOUR_S for event in events if (due_s := due_of(NAME, event.id))]

    async def work() -> None:
        wanted = set(range(first, hour(-5) + 1))
        with patch.object(world.client, "_append_reserved", noted):
            for worker in workers:
                await schedule._persist(worker.append_due)
        expect(wanted <= set(stored()), f"the schedule has the hours {stored()}, and needs {wanted}")

    schedule = world.client.schedule(NAME, "0 * * * *", event=make)
    workers, before, earliest = [Series(schedule), Series(schedule)], stored(), hour(-5)
    for worker in workers:
        await schedule._persist(worker.start)
    first = hour(5) + (not world.model.live(schedule.stream) or bool(world.model.policies))
    await pass_time(world)
    await world.eventually(work)
    new = stored()[len(before) :]
    allowed = range(max(earliest, max(before, default=0) + 1), hour(5) + 1)
    require(new == sorted(set(new) & set(allowed)), f"after {before}, the schedule appends {new}")
