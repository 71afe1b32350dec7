"""Records each start of a store, and finds the forks that a copy needs (`model.recovery.copies`)."""

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from time import time

import msgspec

from allsource.storage.interface import HasSite, Storage
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.entry import Configuration
from allsource.storage.model.errors import Corrupt, DiskFull
from allsource.storage.model.history import CONTINUED, Fork, history_id
from allsource.storage.model.log import PartitionState
from allsource.storage.model.partition import POLICY_STREAM, partition_of
from allsource.storage.model.recovery.copies import SITE, SUSPENDING_HISTORY, LastStart, next_start
from allsource.storage.model.recovery.forced import reconfigured
from allsource.storage.model.recovery.restores import WAITS_SINCE, retention_waits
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
    It also records what retention and timers must do (rule 132). Without `counts_mounts`, a new mount of
    the same device is no interruption."""
    if not isinstance(storage, HasSite) or (found := storage.facts()) is None:
        return {}
    stored = storage.get_meta(SITE)
    last = msgspec.json.decode(stored, type=LastStart) if stored else None
    if not counts_mounts:
        found = found._replace(site=found.site._replace(mount=""))
    history = history_id(os.urandom(8))
    start, verdict = next_start(last, storage.identity.replica_id, found, states, history)
    with suppress(DiskFull):  # the next start finds the same difference
        if start != last:
            values = {SITE: msgspec.json.encode(start)}
            copied = [fork.history for fork in start.forks.values() if fork.cause == CONTINUED]
            if copied and (verdict == "copied" or storage.get_meta(SUSPENDING_HISTORY)):
                values[SUSPENDING_HISTORY] = b"%d" % copied[0]
            if verdict == "interrupted" and _may_have_policies(storage, states):
                values[WAITS_SINCE] = storage.get_meta(WAITS_SINCE) or b"%d" % time()
            storage.put_meta(values)
        storage.note_start()
    return start.forks


def _may_have_policies(storage: Storage, states: Mapping[int, PartitionState]) -> bool:
    partition = partition_of(POLICY_STREAM, storage.partition_count)
    with suppress(Corrupt):  # the calls that it affects report it
        return partition not in states or storage.head(partition, POLICY_STREAM) is not None
    return True


def is_retention_waiting(storage: Storage) -> bool:
    """Whether retention still waits after an interruption. Ends the wait otherwise."""
    if since := storage.get_meta(WAITS_SINCE):
        if retention_waits(since, time()):
            return True
        storage.stage_meta({WAITS_SINCE: b""})
    return False


def has_timers(storage: Storage) -> bool:
    """Whether any partition has a pending timer."""
    return any(pending_count(storage, each, NUMBER_MAX) for each in range(storage.partition_count))
