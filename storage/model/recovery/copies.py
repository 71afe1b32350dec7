"""Decides whether a store that opens may be an older copy of itself, and so must start a new history.

A copy cannot know whether its original went on. It need not: a fork at its own end rejects exactly the
positions that lie beyond it, so a store that was only moved rejects none. Each start therefore records its
`Facts`, and compares them with the previous ones (`restores.continuity`).

- The fork of a copy has the cause `CONTINUED`.
- The fork of an interruption has no cause, so that `eventsourcing` keeps its range of ids.
"""

from collections.abc import Mapping

import msgspec

from allsource.storage.model.history import CONTINUED, Fork, unused_history
from allsource.storage.model.log import PartitionState, forks_in
from allsource.storage.model.recovery.restores import Continuity, Facts, Server, Site, continuity

SITE = "site"
"""A key of `Storage.put_meta`: the `LastStart`, as JSON."""
SUSPENDING_HISTORY = "suspending_history"
"""A key of `Storage.put_meta`: the history that a copy or a forced recovery starts, until retention and
timers have been suspended for it (rule 132)."""
RESTART_FORKS_MAX = 500
"""A log with this many forks gets no more for a restart. Readers fetch and store the whole lineage."""


class LastStart(msgspec.Struct, frozen=True):
    """What a store records when it opens."""

    replica_id: str
    """A restored store inherits the record, but has another id, and a new history already."""
    site: Site
    due: dict[int, tuple[int, int, str, bool]] = msgspec.field(default_factory=dict, name="forks")
    """The first fields of `forks`. Release 0.13 reads no more."""
    server: Server = Server()

    @classmethod
    def of(cls, replica_id: str, site: Site, forks: Mapping[int, Fork], server: Server) -> LastStart:
        """The record of a start after which these forks are due."""
        return cls(replica_id, site, {partition: fork[:4] for partition, fork in forks.items()}, server)

    @property
    def forks(self) -> dict[int, Fork]:
        """By partition, the fork with which the log must continue. It is void once the log has grown."""
        return {partition: Fork(*fields) for partition, fields in self.due.items()}


def next_start(
    last: LastStart | None,
    replica_id: str,
    found: Facts,
    states: Mapping[int, PartitionState],
    history: int,
) -> tuple[LastStart, Continuity]:
    """The record of this start, and what has preceded it. `history` is a random id for its forks."""
    site, server, _ = found
    if last is None or last.replica_id != replica_id:
        last = LastStart(replica_id, site, server=server)
    due = {p: fork for p, fork in last.forks.items() if p in states and states[p].last_index == fork.after}
    if (verdict := continuity(Facts(last.site, last.server), found)) == "unbroken":
        return LastStart.of(replica_id, site, due, server), verdict
    may_be_copy = verdict == "copied" or site.files != last.site.files
    lineages = {partition: forks_in(state.configurations) for partition, state in states.items()}
    history = unused_history(history, {fork.history for each in lineages.values() for fork in each})
    forks = {}
    for partition, state in states.items():
        is_copy = may_be_copy or (partition in due and due[partition].cause == CONTINUED)
        if state.last_index and (is_copy or len(lineages[partition]) < RESTART_FORKS_MAX):
            forks[partition] = Fork(state.last_index, history, CONTINUED if is_copy else "", is_intact=True)
    return LastStart.of(replica_id, site, forks, server), verdict
