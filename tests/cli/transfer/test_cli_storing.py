"""An import stores every event once and in order, whatever the existing data and the batch size."""

import random
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import pytest

from allsource.cli.transfer.destination import Destination, StreamMismatch
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.exporter.newest import newest_events
from allsource.cli.transfer.exporter.selection import EndPositions
from allsource.cli.transfer.importer.batching import appends_of
from allsource.cli.transfer.importer.options import Options
from allsource.cli.transfer.importer.storing import Storing
from allsource.cli.transfer.stream_state.later_lines import LaterLines
from allsource.client import Client, EventIdConflict, NewEvent
from allsource.storage.model.reads.subscriptions import selection_of
from tests.support.nodes import Nodes, settings_in


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[Client]:
    async with Nodes(settings_in(tmp_path, 1)) as nodes, nodes.client() as client:
        yield client


def events(stream: str, count: int, first: int = 1) -> list[Stored]:
    return [Stored(stream, version, NewEvent.json("T", version)) for version in range(first, first + count)]


def mixed(*streams: Sequence[Stored], seed: int = 1) -> list[Stored]:
    """The events of several streams, each in its order."""
    drawn = random.Random(seed)
    left = [list(stream) for stream in streams]
    found = []
    while any(left):
        found.append(drawn.choice([stream for stream in left if stream]).pop(0))
    return found


async def store(
    client: Client, given: Sequence[Stored], *, whole: bool = True, behind: bool = False, cut: int = 7
) -> tuple[int, int]:
    """Import these events in batches of the given size. Return the counts of new and existing events."""
    later = LaterLines(notes_events=False)
    storing = Storing(Destination(client, 32), Options(behind=behind), later, whole=whole)
    for at in range(0, len(given), cut):
        await storing.store(given[at : at + cut])
    return storing.counts.new, storing.counts.known


async def ids(client: Client, stream: str) -> list[bytes]:
    return [event.id for event in await client_events(client, stream)]


async def client_events(client: Client, stream: str) -> list[NewEvent]:
    return [NewEvent.again(event) async for event in client.stream(stream)]


def ids_of(given: Sequence[Stored]) -> list[bytes]:
    return [one.event.id for one in given]


def test_appends_keep_the_order_of_the_partition() -> None:
    given = mixed(*[events(f"s{number}", 300) for number in range(8)])
    appends = list(appends_of(given, whole=True))
    assert [one for some in appends for one in some] == given
    assert len(appends) == 3
    twice = [*events("s", 3), *events("s", 3)]
    assert [len(some) for whole in (True, False) for some in appends_of(twice, whole=whole)] == [3, 3, 3, 3]


async def test_whole_streams_get_their_versions_and_are_stored_once(client: Client) -> None:
    given = mixed(events("{t}a", 20), events("{t}b", 20), events("c", 20))
    assert await store(client, given[:40]) == (40, 0)
    for cut in (7, 5, 60):  # batched differently than before
        new, known = await store(client, given, cut=cut)
        assert new + known == 60
    for stream in ("{t}a", "{t}b", "c"):
        assert await ids(client, stream) == ids_of([one for one in given if one.stream == stream])
    page = await client.read_tag("t", limit=100)
    assert [event.id for event in page.events] == ids_of([one for one in given if one.stream != "c"])


async def test_a_stream_with_other_events_stops_the_import_or_is_appended_to(client: Client) -> None:
    own = NewEvent.json("Own", None)
    await client.append("s", own)
    given = events("s", 12)
    with pytest.raises(StreamMismatch, match="stream 's' has other events"):
        await store(client, given)
    assert await ids(client, "s") == [own.id]
    assert await store(client, given[:9], behind=True) == (9, 0)
    later = NewEvent.json("Own", None)
    await client.append("s", later)
    for _ in range(2):
        await store(client, given, behind=True, cut=4)
        assert await ids(client, "s") == [own.id, *ids_of(given[:9]), later.id, *ids_of(given[9:])]


async def test_a_gap_in_whole_streams_is_noticed(client: Client) -> None:
    with pytest.raises(StreamMismatch):
        await store(client, [*events("s", 2), *events("s", 2, first=4)])
    assert len(await ids(client, "s")) == 2


async def test_a_partial_stream_is_stored_once_too(client: Client) -> None:
    own = NewEvent.json("Own", None)
    await client.append("s", own)
    given = events("s", 30)[::3]
    for cut in (3, 4, 10):
        new, known = await store(client, given, whole=False, cut=cut)
        assert (new, known) == ((10, 0) if cut == 3 else (0, 10))
    assert await ids(client, "s") == [own.id, *ids_of(given)]


@pytest.mark.parametrize("whole", [True, False])
async def test_a_repeated_import_does_not_read_each_stream(
    client: Client, monkeypatch: pytest.MonkeyPatch, whole: bool
) -> None:
    given = mixed(*[events(f"{{t}}{number}", 3) for number in range(40)])
    await store(client, given, whole=whole, cut=50)
    reads, read_stream = [], Client.read_stream
    monkeypatch.setattr(Client, "read_stream", lambda *a, **k: reads.append(a) or read_stream(*a, **k))
    assert await store(client, given, whole=whole, cut=60) == (0, 120)
    assert len(reads) <= 2


async def test_an_event_that_belongs_before_stored_ones_does_not_repeat_them(client: Client) -> None:
    given = events("s", 4)
    await store(client, given[::2], whole=False)
    with pytest.raises(StreamMismatch):
        await store(client, given, behind=True)
    assert await ids(client, "s") == ids_of(given[::2])


@pytest.mark.long
@pytest.mark.parametrize("cut", [1, 2, 3])
@pytest.mark.parametrize("stored", [(0, 3, 4), (0, 2, 3, 4, 1), (3, 4, 0, 1, 2)])
async def test_stored_events_are_not_repeated_by_a_later_batch(
    client: Client, stored: tuple[int, ...], cut: int
) -> None:
    given = events("s", 5)
    await client.append("s", [given[number].event for number in stored])
    with pytest.raises(StreamMismatch):
        await store(client, given, whole=False, cut=cut)
    found = await ids(client, "s")
    assert len(found) == len(set(found))


async def test_ids_that_are_in_another_stream_are_rejected(client: Client) -> None:
    given = events("{t}a", 3)
    await store(client, given)
    with pytest.raises(EventIdConflict):
        await store(client, [one._replace(stream="{t}b") for one in given])


async def test_an_oversized_batch_is_split(client: Client) -> None:
    given = [Stored("s", version, NewEvent.json("T", "x" * 900_000)) for version in range(1, 13)]
    assert await store(client, given, cut=12) == (12, 0)
    assert await ids(client, "s") == ids_of(given)


async def test_the_newest_events_of_all_partitions(client: Client) -> None:
    appended = []
    for number in range(30):
        event = NewEvent.json("Rare" if number % 10 == 0 else "T", number)
        appended.append((await client.append(f"s{number % 7}", event)) and event.id)
    everything = selection_of(None, None, None, None, (), ())
    now = await EndPositions.of(client, everything)
    await client.append("s1", NewEvent.json("T", "later"))
    found = await newest_events(client, everything, now, 12)
    assert [event.id for event in found] == appended[-12:]
    rare = selection_of(None, None, None, "s", ("Rare",), ())
    found = await newest_events(client, rare, now, 2)
    assert [event.json() for event in found] == [10, 20]
    assert len(await newest_events(client, rare, now, 10)) == 3
    assert await newest_events(client, rare, now, 0) == []
