"""A step of scavenging is short, however many streams share an entry."""

from unittest.mock import patch

from allsource.storage.memory import MemoryStorage
from allsource.storage.model.cleanup.scavenge import Scavenge
from allsource.storage.model.deletion.deletions import deletion
from tests.storage.contract import PARTITIONS, P
from tests.storage.scavenge_contract import NEVER, TAG, Writer


def test_the_deletions_of_an_entry_with_many_streams_are_read_in_steps():
    storage = MemoryStorage(partition_count=PARTITIONS)
    writer, streams = Writer(storage), [f"{number}{{{TAG}}}" for number in range(300)]
    writer.write(*map(writer.request, streams))
    for stream in streams:
        writer.remove(deletion(stream))
    with patch.object(storage, "entries_at", wraps=storage.entries_at) as reads:
        for _ in Scavenge(storage, P, writer.last, NEVER).steps():
            assert reads.call_count < 100
            reads.reset_mock()
    assert reads.call_count < 100
    assert list(storage.entries_at(P, [1])[0].events()) == []
