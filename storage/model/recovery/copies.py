"""Decides whether a store that opens may be an older copy of itself, and so must start a new history.

A copy cannot know whether its original went on. It need not: a fork at its own end rejects exactly the
positions that lie beyond it, so a store that was only moved rejects none. Each start therefore records its
`Site`, and compares it with the previous one.

- Other files are a copy. Its fork has the cause `CONTINUED`, and it suspends retention and timers.
- A snapshot of a disk has the same files, but reaches the store through another boot, device or mount. So
  does many a plain restart. That fork has no cause, so that `eventsourcing` keeps its range of ids.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from allsource.storage.model.history import CONTINUED, Fork, unused_history
from allsource.storage.model.log import PartitionState, forks_in

SITE = "site"
"""A key of `Storage.put_meta`: the `LastStart`, as JSON."""
SUSPENDING_HISTORY = "suspending_history"
"""A key of `Storage.put_meta`: the history that a copy or a forced recovery starts, until retention and
timers have been suspended for it (rule 132)."""
RESTART_FORKS_MAX = 500
"""A log with this many forks gets no more for a restart. Readers fetch and store the whole lineage."""


class Site(NamedTuple):
    """Where a store is. The values mean nothing, except that they change."""

    files: str
    """Changes when the files are copied."""
    device: str
    """Changes with the machine's boot and the device, and when the files are overwritten in place."""
    mount: str = ""
    """Changes whenever the device is mounted, as at each start of a container."""
    is_exact: bool = True
    """Whether only a copy changes `files`. Some file systems renumber their files at each mount."""


class LastStart(msgspec.Struct, frozen=True):
    """What a store records when it opens."""

    replica_id: str
    """A restored store inherits the record, but has another id, and a new history already."""
    site: Site
    forks: dict[int, Fork] = {}
    """By partition, the fork with which the log must continue. It is void once the log has grown."""


def next_start(
    last: LastStart | None, replica_id: str, site: Site, states: Mapping[int, PartitionState], history: int
) -> LastStart:
    """The record of this start. `history` is a random id for the forks that it needs."""
    if last is None or last.replica_id != replica_id:
        return LastStart(replica_id, site)
    due = {p: fork for p, fork in last.forks.items() if p in states and states[p].last_index == fork.after}
    if site == last.site:
        return LastStart(replica_id, site, due)
    lineages = {partition: forks_in(state.configurations) for partition, state in states.items()}
    history = unused_history(history, {fork.history for each in lineages.values() for fork in each})
    forks = {}
    for partition, state in states.items():
        is_copy = site.files != last.site.files or (partition in due and due[partition].cause == CONTINUED)
        if state.last_index and (is_copy or len(lineages[partition]) < RESTART_FORKS_MAX):
            forks[partition] = Fork(state.last_index, history, CONTINUED if is_copy else "", is_intact=True)
    return LastStart(replica_id, site, forks)
