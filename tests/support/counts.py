"""Drives a partition's count of the namespaces over a `Writer`'s log."""

from allsource.storage.model.cleanup.namespace_sizes import PartitionSizes
from allsource.storage.model.cleanup.scavenge import Scavenge
from allsource.storage.model.stream_names.namespaces import Namespace, Namespaces
from tests.storage.contract import P
from tests.storage.scavenge_contract import NEVER, TAG

A, B = Namespace("a", ("a",)), Namespace("b", ("b",))
IN_A, IN_B = f"a{{{TAG}}}", f"b{{{TAG}}}"


def opened(writer, *namespaces, number=0):
    count = PartitionSizes(writer.storage, P, number, writer.last)
    count.namespaces = Namespaces(namespaces)
    return count


def finish(count, writer):
    count.bound = writer.last
    while count.step():
        pass


def save(count, writer):
    count.bound = count.save_at = writer.last
    while count.saved < writer.last:
        assert count.step()


def scavenge(count, writer, forget_until_us=NEVER, **options):
    """A run, as a node makes it."""
    save(count, writer)
    list((run := Scavenge(writer.storage, P, writer.last, forget_until_us, **options)).steps())
    count.note_scavenged(run)


def waiting_of(count, namespace):
    return count.tallies[namespace.prefixes[0]].waiting.total


def size_of(count, namespace):
    return count.tallies[namespace.prefixes[0]].size
