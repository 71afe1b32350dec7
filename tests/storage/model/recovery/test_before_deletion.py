"""Forgetting keeps the record that `restore --before-deletion` needs (rules 114 and 130)."""

from allsource.storage.memory import MemoryStorage
from allsource.storage.model.deletion.deletions import deletion, erasure, expiry, truncation
from allsource.storage.model.recovery.before_deletion import newest_of, user_deletions
from tests.seeds import draw_seed
from tests.storage.contract import PARTITIONS, P
from tests.storage.scavenge_contract import ALWAYS, A, Writer


def new_writer(seed=0):
    return Writer(MemoryStorage(cluster_id="c", node_id="n1", partition_count=PARTITIONS), seed)


def deletions_in(writer):
    return [found for entry in writer.entries() for found in user_deletions(entry, A)]


def test_the_newest_deletion_by_a_user_is_found_whatever_is_forgotten():
    writer = new_writer(draw_seed())
    random, version = writer.random, 2
    writer.write(writer.request(A, version))
    writer.remove(deletion(A))
    newest_index = writer.last
    for _ in range(150):
        if random.random() < 0.6:
            writer.write(writer.request(A, 2))
            version += 2
        first = writer.log.deletion(A).first_version
        before = random.randint(first, version + 1)
        commands = [truncation(A, before), expiry(A, before), erasure(A)]
        command = random.choice([*commands, deletion(A)] if first <= version else commands)
        writer.remove(command)
        if not command.by_retention and writer.log.deletion(A).first_version > first:
            newest_index = writer.last
        if random.random() < 0.4:
            writer.scavenge(random.choice((ALWAYS, writer.last - 3)), steps=random.choice((None, None, 5)))
        assert newest_of(deletions_in(writer)).log_index == newest_index
    assert not list(writer.storage.verify(P))


def test_the_earlier_deletions_by_a_user_are_forgotten():
    writer = new_writer()
    for version in (3, 6, 9):
        writer.write(writer.request(A, 3))
        start = writer.last
        for command in (expiry(A, version), truncation(A, version + 1), deletion(A), deletion(A)):
            writer.remove(command)
            writer.scavenge(ALWAYS)
        assert [found.log_index for found in deletions_in(writer)] == [start + 2, start + 3]
