"""Records each start of a store, and finds the forks that a copy needs (`model.recovery.copies`)."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress

import msgspec

from allsource.storage.interface import HasSite, Storage
from allsource.storage.model.errors import DiskFull
from allsource.storage.model.history import Fork, history_id
from allsource.storage.model.log import PartitionState
from allsource.storage.model.recovery.copies import SITE, LastStart, next_start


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
        with suppress(DiskFull):  # the next start finds the same difference
            storage.put_meta({SITE: msgspec.json.encode(start)})
    return start.forks
