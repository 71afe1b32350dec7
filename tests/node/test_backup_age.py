"""A node remembers when the newest backup was taken."""

import math

from allsource.node.backups import Backups, backup_age_s
from allsource.storage.memory import MemoryStorage


async def test_a_backup_replaces_one_that_is_dated_ahead_but_not_a_newer_one():
    storage, times = MemoryStorage(), iter([900_000_000, 100_000_000, 110_000_000])
    backups = Backups(storage, lambda: None, lambda: next(times))
    for age_s in (0, 0, 50):
        await backups.completed(age_s)
    assert backup_age_s(storage, 130) == 30
    assert math.isnan(backup_age_s(storage, 50))
