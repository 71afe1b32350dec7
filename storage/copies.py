"""Records each start of a store, and finds the forks that a copy needs (`model.recovery.copies`)."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from allsource.storage.interface import HasSite, Storage
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.entry import Configuration
from allsource.storage.model.errors import Corrupt, DiskFull
from allsource.storage.model.history import CONTINUED, Fork, history_id
from allsource.storage.model.log import PartitionState
from allsource.storage.model.recovery.copies import SITE, SUSPENDING_HISTORY, LastStart, next_start
from allsource.storage.model.recovery.forced import reconfigured
from allsource.storage.reading.timers import pending_count


def ids_marker(data_dir: Path) -> Path:
    """A file beside a repository's directory. It says that a store there has given out plain integers as
    positions, which name no founding history."""
    data_dir = Path(os.path.abspath(data_dir))
    return data_dir.parent / f".{data_dir.name}.ids"


def continue_predecessor(storage: Storage) -> None:
    """Begin an empty store as if a restore had lost all events of the one that it replaces."""
    partitions = range(storage.partition_count)
    with suppress(Corrupt, DiskFull):  # the calls that these errors affect report them
        if not any(storage.load(partition).last_index for partition in partitions):
            continued = Configuration(
                (), fork=Fork(0, history_id(os.urandom(8)), CONTINUED, is_intact=True)
            )
            storage.write([reconfigured(PartitionState(partition), continued) for partition in partitions])


def forks_due(
    storage: Storage, states: Mapping[int, PartitionState], *, counts_mounts: bool
) -> dict[int, Fork]:
    """By partition, the fork that must precede the next event, because the store may be an older copy.
    Without `counts_mounts`, a new mount of the same device is no reason for one."""
    if not isinstance(storage, HasSite) or (site := storage.site()) is None:
        return {}
    stored = storage.get_meta(SITE)
    last = msgspec.json.decode(stored, type=LastStart) if stored else None
    site = site if counts_mounts else site._replace(mount="")
    start = next_start(last, storage.identity.replica_id, site, states, history_id(os.urandom(8)))
    if start != last:
        values = {SITE: msgspec.json.encode(start)}
        for fork in start.forks.values():
            if fork.cause == CONTINUED and site.is_exact:
                values[SUSPENDING_HISTORY] = b"%d" % fork.history
        with suppress(DiskFull):  # the next start finds the same difference
            storage.put_meta(values)
    return start.forks


def has_timers(storage: Storage) -> bool:
    """Whether any partition has a pending timer."""
    return any(pending_count(storage, each, NUMBER_MAX) for each in range(storage.partition_count))
