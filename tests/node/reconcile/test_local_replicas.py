"""A copy and its number change together, wherever the process dies in between."""

from __future__ import annotations

from collections.abc import Mapping

from allsource.node.reconcile.local_replicas import LocalReplicas, founding_copies


class Disk:
    """Small values, and for each partition what its log holds."""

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
    disk.meta.update(founding_copies((0, 1)))
    disk.logs.update({0: "old", 1: "other"})
    return disk


def test_a_first_copy_needs_nothing_erased() -> None:
    disk = founder()
    copies = LocalReplicas(disk, 4)
    copies.begin({2: 5, 3: 5})
    assert (disk.steps, copies.kept) == (1, {0: 0, 1: 0, 2: 5, 3: 5})
    assert LocalReplicas(disk, 4).kept == copies.kept


def test_what_is_given_up_is_erased_and_may_begin_again() -> None:
    disk = founder()
    copies = LocalReplicas(disk, 4)
    copies.give_up([0, 3])
    assert (disk.logs, copies.kept) == ({1: "other"}, {1: 0})
    copies.begin({0: 9})
    assert LocalReplicas(disk, 4).kept == {0: 9, 1: 0}


def test_many_copies_take_one_step() -> None:
    """It is a sync, for which the whole node waits; and no old log ever has a new number."""
    disk = founder()
    copies = LocalReplicas(disk, 4)
    copies.begin({0: 7, 1: 7})
    assert (disk.steps, disk.logs, copies.kept) == (1, {}, {0: 7, 1: 7})
    copies.give_up([0, 1])
    assert (disk.steps, copies.kept) == (2, {})
    copies.give_up([0])
    copies.begin({})
    assert disk.steps == 2, "there is nothing to do"


def test_a_new_copy_takes_the_damage_of_the_old_one_away() -> None:
    disk = founder()
    disk.meta["damaged/0"] = b"a bad record"
    LocalReplicas(disk, 4).begin({0: 7})
    assert disk.meta["damaged/0"] == b""
