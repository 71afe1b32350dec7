"""An embedded repository stores each event of a batch handler once."""

import pytest

from allsource import open_repository
from allsource.common.appending.outputs import batch_handler
from allsource.storage.model.errors import EventIdConflict
from allsource.storage.model.events import NewEvent


@pytest.fixture(params=["memory", "rocksdb", pytest.param("postgres", marks=pytest.mark.postgres)])
def address(request, tmp_path):
    if request.param == "postgres":
        return request.getfixturevalue("postgres_url")
    return "memory://" if request.param == "memory" else f"rocksdb://{tmp_path / 'store'}"


@pytest.mark.parametrize("stream", ["out", "out{t}"])
async def test_overlapping_batches_store_each_event_once(address, stream):
    events = [NewEvent.json("Out", number) for number in range(12)]
    async with open_repository(address) as store:
        with batch_handler():
            for first, end in ((0, 4), (2, 6), (6, 7), (0, 9), (3, 5), (8, 11)):
                done = await store.append_to_stream(stream, events[first:end])
                assert done.streams[0][1:] == (first + 1, end)
            with pytest.raises(EventIdConflict):
                await store.append_to_stream(stream, [events[10]._replace(data=b"0"), events[11]])
        assert [event.json() for event in await store.read_stream(stream)] == list(range(11))
