"""Timers in a cluster that comes from release 0.4, which kept no history of them."""

import asyncio
import json
from datetime import timedelta
from uuid import UUID

import pytest

from allsource.client import NewEvent, Timer, TimerFired
from allsource.common.appending.outputs import batch_handler
from tests.releases.stores import config_in, running, succeed
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.long

STREAMS = [f"order-{number}" for number in range(6)]
DAY = timedelta(days=1)


async def test_the_timers_of_release_04_are_continued(case, tmp_path):
    """Each stream has had the append that is repeated here, and its timer `fires-0` has fired."""
    config = config_in(case("0.4-timers"), size=3, partitions=3)
    async with running(config) as (_, client):
        for at, stream in enumerate(STREAMS):
            placed, due, never = (UUID(int=3 * at + n) for n in (1, 2, 3))
            fires = Timer("fires-0", timedelta(0), NewEvent.json("Due", 0, id=due))
            waits = Timer("waits-0", DAY, NewEvent.json("Due", "never", id=never))
            with batch_handler():
                again = await client.append(
                    stream, NewEvent.json("Placed", id=placed), timers=[fires, waits]
                )
            assert again.duplicate
            fires = Timer("fires-1", timedelta(0), NewEvent.json("Due", 1))
            waits = Timer("waits-1", DAY, NewEvent.json("Due", "never"))
            await client.append(
                stream, NewEvent.json("Placed"), timers=[fires, waits], cancel_timers=["waits-0"]
            )
        async with asyncio.timeout(DEADLINE_S):
            while [each.name async for each in client.scan_timers()] != ["waits-1"] * len(STREAMS):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        for stream in STREAMS:
            assert [each.json() async for each in client.stream(stream) if each.type == "Due"] == [0, 1]
            with pytest.raises(TimerFired):
                await client.append(stream, [], cancel_timers=["fires-0"])
        await succeed("export", tmp_path / "all.jsonl", "--config", config, "--timeout", 60)
    lines = list(map(json.loads, (tmp_path / "all.jsonl").read_text().splitlines()))
    assert [sum(key in line for line in lines) for key in ("timer", "ended_timers")] == [len(STREAMS)] * 2


async def test_a_longer_batch_knows_the_timers_that_were_pending_at_the_upgrade(case):
    """A batch handler of release 0.12 has set the timers `old`."""
    old = [
        Timer(name, DAY, NewEvent.json("Due", id=UUID(int=len(name)))) for name in ("stays", "is cancelled")
    ]
    async with running(config_in(case("0.4-batch"))) as (_, client):
        await client.append("order", [], cancel_timers=["is cancelled"])
        before = await client.timers("order")
        with batch_handler():
            await client.append("order", [], timers=[*old, Timer("new", 2 * DAY, old[0].event)])
        *after, new = await client.timers("order")
        assert ([each.name for each in before], after, new.name) == (["stays"], before, "new")


@pytest.mark.parametrize(
    "target", ["imported", "empty"], ids=["imported by 0.4", "imported after the upgrade"]
)
async def test_a_new_export_ends_the_copies_of_timers_that_release_04_has_set(case, target, capsys):
    """`old.jsonl` has the timers `stays`, `cancelled`, `cancelled by 0.4` and `fires`, which is due in 2300
    there. In the source, the third was then cancelled, and the last has fired."""
    directory = case("0.4-copied-timers")
    source, new = config_in(directory / "source"), directory / "new.jsonl"
    async with running(source) as (_, client):
        await client.append("order", [], cancel_timers=["cancelled"])
        await succeed("export", new, "--config", source, "--timeout", 60)
    config = config_in(directory / target, cluster_name="other")
    options = "--new-times", "--config", config, "--timeout", 60
    async with running(config) as (_, client):
        if target == "empty":
            await succeed("import", directory / "old.jsonl", *options)
        await client.append("order", [], timers=[Timer("own", DAY, NewEvent.json("Due", "own"))])
        for _ in range(2):
            capsys.readouterr()
            await succeed("import", new, *options)
            assert {each.name for each in await client.timers("order")} == {
                "stays",
                "own",
                "cancelled by 0.4",
            }
            assert (
                "1 pending timer that the export lacks, such as 'cancelled by 0.4'"
                in capsys.readouterr().err
            )
            with pytest.raises(TimerFired):
                await client.append("order", [], cancel_timers=["fires"])
