"""The groups of a client share the requests that save their positions, and not their failures."""

import asyncio

import pytest

from allsource import NewEvent
from allsource.client.consuming.saves import MARKS_MAX, Saves
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import MarkRefused
from allsource.storage.model.stream_names.groups import mark_of_group
from tests.client.consuming.members import running
from tests.waiting import DEADLINE_S


class Groups:
    def __init__(self):
        self.saves, self.requests = Saves(), []

    def save(self, name, partition=0, history=0):
        return asyncio.create_task(self.saves.save(partition, history, [Mark(name, 1, 1)], self._move))

    async def _move(self, marks):
        self.requests.append(names := [mark.name for mark in marks])
        if "fenced" in names:
            raise MarkRefused("fenced", 0, 2)
        if "hung" in names:
            await asyncio.Event().wait()


async def test_only_saves_of_one_partition_and_history_share_a_request():
    groups = Groups()
    await asyncio.gather(
        groups.save("a"), groups.save("b", partition=1), groups.save("c", history=1), groups.save("d")
    )
    assert groups.requests == [["a", "d"], ["b"], ["c"]]


async def test_a_request_is_bounded():
    groups = Groups()
    await asyncio.gather(*[groups.save(str(number)) for number in range(MARKS_MAX + 2)])
    assert list(map(len, groups.requests)) == [MARKS_MAX, 2]


@pytest.mark.parametrize("names", [("fenced", "a"), ("a", "fenced")])
async def test_only_the_fenced_group_is_refused(names):
    groups = Groups()
    saves = {name: groups.save(name) for name in names}
    await saves["a"]
    with pytest.raises(MarkRefused):
        await saves["fenced"]
    assert ["a"] in groups.requests


@pytest.mark.parametrize("iterations", [1, 2], ids=["before sending", "after sending"])
async def test_a_cancelled_sender_leaves_the_others_to_save_alone(iterations):
    groups = Groups()
    sender, other = groups.save("hung"), groups.save("a")
    for _ in range(iterations):
        await asyncio.sleep(0)
    sender.cancel()
    await other
    await groups.save("later")
    assert groups.requests[iterations - 1 :] == [["a"], ["later"]]


async def test_groups_that_handle_one_event_save_it_together(new_store, monkeypatch):
    both_saved = asyncio.Event()

    async def handle(event, context): ...

    async def move_and_tell(partition, marks):
        result = await move_marks(partition, marks)
        if {mark.name for mark in marks} == {mark_of_group("a"), mark_of_group("b")}:
            both_saved.set()
        return result

    with new_store(partitions=2) as store:
        async with store.client(timeout_s=60) as client:
            move_marks = client.move_marks
            monkeypatch.setattr(client, "move_marks", move_and_tell)
            async with running(client.consumer("a")(handle)), running(client.consumer("b")(handle)):
                async with asyncio.timeout(DEADLINE_S):
                    while not both_saved.is_set():
                        appended = await client.append("s", NewEvent.json("T"))
                        for name in "ab":
                            await client.group(name).wait_for(appended, timeout_s=DEADLINE_S)
