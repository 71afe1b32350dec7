"""A scan of a partition decodes RocksDB's records by itself, and passes over those that cannot match."""

from contextlib import closing
from itertools import product

import pytest

from allsource.config.schema import Limits
from allsource.storage.files.directory import claim_directory
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.appends.append import AppendRequest, append_part
from allsource.storage.model.deletion.deletions import deletion, erasure, truncation
from allsource.storage.model.entry import HEADER_BYTES, Mark
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.events import NewEvent
from allsource.storage.model.log import HardState, PartitionWrite
from allsource.storage.model.reads.pages import ReadPartition, of_types
from allsource.storage.reading import runs
from allsource.storage.reading.entries import RecentEntries
from allsource.storage.reading.reader import LogReader
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.storage import RocksStorage
from tests.storage.contract import PARTITIONS, P
from tests.storage.scavenge_contract import ALWAYS, STREAMS, A, Writer

LONG = "an.application.with.long.names.Ünusual"
TYPES = ("Usual", "Usual", "Usual", "Rare", "Rarer", LONG)
FILTERS = (
    {},
    {"types": ("Rare",)},
    {"types": (LONG, "Rarer")},
    {"types": ("Absent", *map(str, range(20)), "Rare")},
    {"types": ("Rare",), "prefix": A, "notices": True},
    {"not_types": ("Usual",)},
    {"prefix": A},
    {"prefixes": tuple(sorted(STREAMS[1:4]))},
)


@pytest.fixture
def writer(tmp_path):
    directory = claim_directory(tmp_path / "data", cluster_id="c", node_id="n1", partitions=PARTITIONS)
    with closing(RocksStorage(directory)) as storage:
        yield Writer(storage)


def request(stream, *types, labels=()):
    events = [NewEvent.json(type_, number) for number, type_ in enumerate(types)]
    return AppendRequest((append_part(stream, events, "any"),), labels=(labels,) if labels else ())


def page_of(storage, read):
    reader = LogReader(storage, RecentEntries(storage), Limits())
    return reader.read_partition(read, storage.load(P).last_index)


def pages_of(storage, read):
    pages = [page_of(storage, read)]
    while pages[-1].next_from <= pages[-1].last_position:
        pages.append(page_of(storage, read._replace(from_position=pages[-1].next_from)))
    return pages


def fill(writer, entries):
    random = writer.random
    for number in range(entries):
        requests = [
            request(
                stream,
                *random.choices(TYPES, k=random.choice((1, 1, 1, 3))),
                labels=random.choice(((), ("Rare",), ("a", "b"))),
            )
            for stream in random.sample(STREAMS[:4], random.randint(0, 2))
        ]
        if not number % 7:
            requests.append(AppendRequest((), marks=(Mark("m", number + 1, 0),), partition=P))
        writer.write(*requests)


def in_memory(writer):
    """A storage with the writer's log, whose scans get entries that were decoded in full."""
    storage = MemoryStorage(partition_count=PARTITIONS)
    storage.write([PartitionWrite(P, HardState(1, "", writer.last), None, writer.entries())])
    return storage


@pytest.mark.parametrize("stage", ["intact", "deleted", "scavenged"])
@pytest.mark.parametrize("seed", range(2))
def test_a_scan_has_the_pages_of_fully_decoded_entries(writer, stage, seed):
    writer.random.seed(seed)
    fill(writer, 30)
    if stage != "intact":
        for command in (deletion(A), truncation(STREAMS[1], 4), erasure(STREAMS[2])):
            writer.remove(command)
    fill(writer, 15)
    if stage == "scavenged":
        writer.scavenge(ALWAYS)
    reference = in_memory(writer)
    for wanted, limit, until_us in product(FILTERS, (3, 1000), (0, 20)):
        read = ReadPartition(P, 1, limit, until_us=until_us, **wanted)
        assert pages_of(writer.storage, read) == pages_of(reference, read), read
    rare = [
        event
        for page in pages_of(writer.storage, ReadPartition(P, types=("Rare",)))
        for event in page.events()
    ]
    assert of_types(rare, ("Rare",), ()) == [
        event for event in writer.data.values() if event.type == "Rare"
    ]


@pytest.mark.parametrize("count", [10, 100])
def test_only_the_records_that_may_match_and_the_last_one_are_decoded(writer, count):
    for number in range(1, count + 1):
        writer.write(request(A, "Rare" if number == 3 else "Usual", labels=("a",) * (number % 2)))
    entries, sizes = writer.storage.scan(P, 1, count, 1 << 20, [b"Rare"])
    assert ([entry.index for entry in entries], len(sizes)) == ([3, count], count)


def test_the_records_that_are_passed_over_count_as_work(writer, monkeypatch):
    monkeypatch.setattr(runs, "WORK_BYTES_MAX", 100_000)
    for _ in range(300):
        writer.write(request(A, "Usual"))
    page = page_of(writer.storage, ReadPartition(P, types=("Rare",)))
    assert 1 < page.next_from <= page.last_position


def with_flipped_bit(record, at):
    return record[:at] + bytes([record[at] ^ 1]) + record[at + 1 :]


DAMAGES = {
    "the type": lambda records: with_flipped_bit(records[1], records[1].index(b"Rare")),
    "the timestamp": lambda records: with_flipped_bit(records[1], HEADER_BYTES - 5),
    "the event": lambda records: with_flipped_bit(records[1], len(records[1]) - 4),
    "another entry": lambda records: records[0],
    "a part of the header": lambda records: records[1][: HEADER_BYTES - 1],
}


@pytest.mark.parametrize("types", [(), ("Rare",)], ids=["all", "filtered"])
@pytest.mark.parametrize("damage", DAMAGES)
def test_a_corrupt_record_is_never_passed_over(writer, damage, types):
    for type_ in ("Usual", "Rare", "Usual"):
        writer.write(request(A, type_, labels=("a",)))
    damaged = DAMAGES[damage]([entry.record for entry in writer.entries()])
    writer.storage._database.events[keys.entry_key(P, 2)] = damaged
    with pytest.raises(Corrupt):
        page_of(writer.storage, ReadPartition(P, types=types))
