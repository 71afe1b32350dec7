"""How every repository stores the labels of an append. `RepositoryContract` includes it."""

import pytest

from allsource import EventStreamRepository
from allsource.common.appending.outputs import batch_handler
from allsource.config.schema import Limits
from allsource.storage.model.answers import StreamAppend
from allsource.storage.model.errors import EventIdConflict, TooLarge
from tests.storage.repository_backend import RepositoryBackend, new

A, B = "a{t}", "b{t}"


class LabellingContract:
    """Needs the fixtures of `RepositoryContract`."""

    async def test_a_retry_must_repeat_the_labels(self, events: EventStreamRepository) -> None:
        labelled, plain = new(2), new(1)
        await events.append(A, labelled, labels=["x", "größe"])
        await events.append(B, plain)
        assert (await events.append(A, labelled, labels=["größe", "x"])).duplicate
        for stream, same, labels in ((A, labelled, ["x"]), (A, labelled, []), (B, plain, ["x"])):
            with pytest.raises(EventIdConflict):
                await events.append(stream, same, labels=labels)
        assert [event.labels for event in await events.read_tag("t")] == [("x", "größe")] * 2 + [()]

    async def test_each_part_of_a_stream_has_its_own_labels(self, events: EventStreamRepository) -> None:
        first, second, third = new(3)

        def parts(*labels: list[str]) -> list[StreamAppend]:
            pairs = zip((first, second, third), labels, strict=True)
            return [StreamAppend(A, event, labels=own) for event, own in pairs]

        await events.append_many(parts(["x"], [], ["y"]))
        assert (await events.append_many(parts(["x"], [], ["y"]))).duplicate
        with pytest.raises(EventIdConflict):
            await events.append_many(parts(["y"], [], ["x"]))
        assert [event.labels for event in await events.read_stream(A)] == [("x",), (), ("y",)]

    async def test_a_batch_handler_keeps_each_events_labels(self, events: EventStreamRepository) -> None:
        ours, others, last = new(3), new(2), new(1)
        with batch_handler():
            await events.append(A, ours[:2], labels=["x"])
            parts = [StreamAppend(A, ours, labels=["x"]), StreamAppend(B, others)]
            await events.append_many([*parts, StreamAppend(B, last, labels=["y"])])
            with pytest.raises(EventIdConflict):
                await events.append(A, ours[1:], labels=["y"])
        assert [event.labels for event in await events.read_tag("t")] == [("x",)] * 3 + [(), (), ("y",)]

    async def test_labels_count_towards_the_size_of_an_append(self, backend: RepositoryBackend) -> None:
        async with backend.make(limits=Limits(append_bytes_max=2048, event_bytes_max=1024)) as events:
            labels = [f"{number:02}" + "é" * 49 for number in range(21)]
            with pytest.raises(TooLarge):
                await events.append(A, new(1), labels=labels)
            await events.append(A, new(1), labels=labels[:10])
