"""A node remembers when the newest backup was taken."""

import math

from allsource.node.backups import Backups, backup_age_s
from allsource.node.replica.last_backup import note_backup, stored_backup_us
from allsource.storage.memory import MemoryStorage


def test_a_backup_replaces_one_that_is_dated_ahead_but_not_a_newer_one():
    storage = MemoryStorage()
    for at_s, now_s in ((900, 900), (100, 100), (60, 110)):
        note_backup(storage, at_s * 1_000_000, now_s * 1_000_000)
    assert backup_age_s(storage, 130) == 30
    assert math.isnan(backup_age_s(storage, 50))


async def test_a_node_that_has_not_joined_expects_backups_but_dates_none():
    storage = MemoryStorage()
    await Backups(storage, lambda: None, lambda: 100_000_000).completed(0)
    assert stored_backup_us(storage)
    assert math.isnan(backup_age_s(storage, 130))
