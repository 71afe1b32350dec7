"""An erasure by label that is interrupted or overtaken, and the labels of an `Event`."""

import asyncio
import copy
import pickle

import pytest

from allsource import open_repository
from allsource.client import Event, NewEvent, OutcomeUnknown, StoredBatch, TooLarge, Unavailable
from allsource.storage.model.expected import ANY
from tests.storage.repository_backend import new


@pytest.fixture
async def events():
    async with open_repository("memory://") as repository:
        for stream in "abc":
            await repository.append(stream, new(2), labels=["x"])
        yield repository


def before_erasing(events, monkeypatch, stream, action) -> None:
    """Run `action` once, before the stream's events are erased."""
    remove, actions = events._remove, [action]

    async def patched(command, *options):
        if (command.stream, command.expected) == (stream, ANY) and actions:
            await actions.pop()()
        return await remove(command, *options)

    monkeypatch.setattr(events, "_remove", patched)


async def test_a_repeated_erasure_erases_what_an_interrupted_one_has_left(events, monkeypatch) -> None:
    async def fail() -> None:
        raise Unavailable("no leader")

    before_erasing(events, monkeypatch, "b", fail)
    with pytest.raises(OutcomeUnknown) as raised:
        await events.erase_by_label(["x"])
    erased = sum([event.erased async for event in events.scan()])
    assert raised.value.details == {"erased": erased, "cause": "unavailable"}
    assert 0 < erased < 6
    assert (await events.erase_by_label(["x"])).events == 6 - erased
    assert all([event.erased async for event in events.scan()])


async def test_a_stream_that_is_deleted_meanwhile_does_not_stop_the_erasure(events, monkeypatch) -> None:
    before_erasing(events, monkeypatch, "b", lambda: events.delete("b", forever=True))
    await events.erase_by_label(["x"])
    assert [event.erased async for event in events.scan()] == [True] * 4


async def test_an_erasure_by_label_takes_as_many_records_as_it_needs(events) -> None:
    await asyncio.gather(*[events.append("d", new(1), labels=["xy"[n % 2]]) for n in range(5000)])
    assert (await events.erase_by_label(["x"])).streams == {"a": 2, "b": 2, "c": 2, "d": 2500}
    assert [event.erased async for event in events.stream("d")] == [True, False] * 2500
    assert (await events.erase_by_label(["y"])).events == 2500
    assert all([event.erased async for event in events.stream("d")])


async def test_a_stream_whose_erasure_is_refused_does_not_protect_the_others(events, monkeypatch) -> None:
    async def refuse() -> None:
        raise TooLarge("too many erased versions")

    before_erasing(events, monkeypatch, "a", refuse)
    with pytest.raises(OutcomeUnknown) as raised:
        await events.erase_by_label(["x"])
    assert raised.value.details == {"erased": 4, "cause": "too_large"}
    assert {event.stream async for event in events.find(["x"])} == {"a"}


async def test_labels_stay_with_an_event_but_not_with_its_copy_in_another_append(events) -> None:
    event, _ = stored = await events.read_stream("a")
    assert isinstance(event, Event)
    assert (len(event), event) == (11, Event(*event))
    for other in (copy.copy(event), copy.deepcopy(event), pickle.loads(pickle.dumps(event))):
        assert (other, other.labels) == (event, ("x",))
    assert (event._replace(version=7).version, event._replace(version=7).labels) == (7, ("x",))
    assert event._replace(data=b"").labels == ()
    assert eval(repr(event)).labels == ("x",)
    batch = StoredBatch.of_events([*stored, Event(*event)])
    assert (batch.labels, batch[1:].labels) == ((("x",), ("x",), ()), (("x",), ()))
    async with open_repository("memory://") as other:
        await other.append("one", NewEvent.again(event))
        await other.append("two", batch[1:2], labels=["y"])
        assert [event.labels async for event in other.scan()] == [(), ("y",)]
