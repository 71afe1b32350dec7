"""A replica and its number change atomically, wherever the process crashes."""

from collections.abc import Mapping

from allsource.node.reconcile.local_replicas import LocalReplicas, founding_replicas


class Disk:
    """A fake storage: metadata, and the log contents of each partition."""

    def __init__(self) -> None:
        self.meta: dict[str, bytes] = {}
        self.logs: dict[int, str] = {}
        self.steps = 0

    def get_meta(self, key: str) -> bytes | None:
        return self.meta.get(key)

    def drop(self, *partitions: int, meta: Mapping[str, bytes] | None = None) -> None:
        self.steps += 1
        self.meta.update(meta or {})
        for partition in partitions:
            self.logs.pop(partition, None)


def founder() -> Disk:
    disk = Disk()
    disk.meta.update(founding_replicas((0, 1)))
    disk.logs.update({0: "old", 1: "other"})
    return disk


def test_a_first_replica_needs_nothing_erased() -> None:
    disk = founder()
    copies = LocalReplicas(disk, 4)
    copies.begin({2: 5, 3: 5})
    assert (disk.steps, copies.kept) == (1, {0: 0, 1: 0, 2: 5, 3: 5})
    assert LocalReplicas(disk, 4).kept == copies.kept


def test_a_released_replica_is_erased_and_can_be_created_again() -> None:
    disk = founder()
    copies = LocalReplicas(disk, 4)
    copies.give_up([0, 3])
    assert (disk.logs, copies.kept) == ({1: "other"}, {1: 0})
    copies.begin({0: 9})
    assert LocalReplicas(disk, 4).kept == {0: 9, 1: 0}


def test_many_replicas_change_in_one_step() -> None:
    """Each step is a sync that blocks the whole node. An old log never gets a new number."""
    disk = founder()
    copies = LocalReplicas(disk, 4)
    copies.begin({0: 7, 1: 7})
    assert (disk.steps, disk.logs, copies.kept) == (1, {}, {0: 7, 1: 7})
    copies.give_up([0, 1])
    assert (disk.steps, copies.kept) == (2, {})
    copies.give_up([0])
    copies.begin({})
    assert disk.steps == 2, "there is nothing to do"


def test_a_new_replica_clears_the_corruption_of_the_old_one() -> None:
    disk = founder()
    disk.meta["damaged/0"] = b"a bad record"
    LocalReplicas(disk, 4).begin({0: 7})
    assert disk.meta["damaged/0"] == b""
