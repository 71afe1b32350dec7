"""Forced reconfiguration of an offline log (replication rule 30).

Normally a log's voters agree on their successors. They cannot when the log starts a new cluster, or when a
majority is permanently lost, so an operator forces the change. `forced` appends a committed entry with the
new voters and the reason, in a term that the old voters never reached. That entry also commits all earlier
entries, whether or not they were committed before.
"""

from collections.abc import Iterable, Sequence

from allsource.storage.model.chunks import pack_events
from allsource.storage.model.entry import (
    CONFIG,
    EVENTS,
    Append,
    Configuration,
    NewAppend,
    Part,
    chunk_heads,
    make_entry,
)
from allsource.storage.model.events import NewEvent
from allsource.storage.model.history import CONTINUED, FOUNDED, Fork
from allsource.storage.model.log import HardState, PartitionState, PartitionWrite, forks_in

FORCED = "forced/"
"""The prefix of a per-partition key of `Storage.put_meta`. Its value describes the forced change, and is
kept until the node has logged it."""
RESTORED = "restored"
"""A key of `Storage.put_meta`, in a restored data directory: a digest of the backup or checkpoints. The
initial members compare it before any of them votes."""
GENERATION_OFFSET = "copy-offset"
"""A key of `Storage.put_meta`, in a restored data directory: the replica number, in decimal, that the
initial members use. It is above every replica number in the restored logs, so that no new replica is
mistaken for an old voter. "Generation" and "copy" both mean that number here."""


def forced(
    state: PartitionState,
    voters: Iterable[str],
    why: str,
    *,
    term: int = 0,
    history: int = 0,
    cause: str = "",
    is_complete: bool = False,
) -> PartitionWrite:
    """Return the write that makes `voters` the only voters of the log that `state` describes.

    `why` is a note that is stored in the entry. `term` is the highest term that an old voter may have
    reached. If the log may have lost entries, pass the id of a new `history`, so that readers can detect
    reused positions. That history's `cause` is `FOUNDED` for a new store, and otherwise `CONTINUED`.
    `is_complete` says that the log has the deletion record of each gap.
    """
    fork = Fork(_last_certain_index(state), history, cause, is_complete=is_complete) if history else None
    return reconfigured(state, Configuration(tuple(sorted(voters)), fork=fork), why, term)


def reconfigured(
    state: PartitionState, configuration: Configuration, why: str = "", term: int = 0
) -> PartitionWrite:
    """Return the write that appends and commits this configuration, in a new term above `term`."""
    term = max(term, state.hard.term, state.last_term) + 1
    entry = make_entry(
        partition=state.partition,
        index=state.last_index + 1,
        term=term,
        kind=CONFIG,
        first_position=state.next_position,
        timestamp_us=state.last_timestamp_us,
        payload=configuration.encode(why),
    )
    return PartitionWrite(state.partition, HardState(term, vote="", commit=entry.index), None, [entry])


def _last_certain_index(state: PartitionState) -> int:
    """The last index up to which no other replica can have committed different entries. That is normally
    the commit index. With fewer than three members, every quorum includes this replica, so it is the end of
    the log."""
    committed = [logged for logged in state.configurations if logged.index <= state.hard.commit]
    # The member sets of the last committed configuration and of all later ones.
    in_force = {logged.configuration.members() for logged in state.configurations[len(committed) - 1 :]}
    if committed and len(in_force) == 1 and len(in_force.pop()) < 3:  # no quorum without this replica
        return state.last_index
    return state.hard.commit


def start_history(
    state: PartitionState, voters: Iterable[str], history: int, *, is_complete: bool
) -> list[PartitionWrite]:
    """The write that starts a new history in a log from a checkpoint. The list is empty if the log already
    has that history."""
    if any(fork.history == history for fork in forks_in(state.configurations)):
        return []
    why = "continued from a checkpoint"
    return [forced(state, voters, why, history=history, cause=CONTINUED, is_complete=is_complete)]


def found_history(partition: int, history: int) -> PartitionWrite:
    """The write that starts this history in the empty log of a store without a cluster."""
    return forced(PartitionState(partition), voters=(), why="", history=history, cause=FOUNDED)


def own_events(
    state: PartitionState, stream: str, first_version: int, events: Sequence[NewEvent]
) -> PartitionWrite:
    """Return the write that appends and commits events, such as a cluster map, in a log that was forced to
    a single voter."""
    chunks = pack_events(events, compress=False)
    types = tuple(dict.fromkeys(event.type for event in events))
    no_tag_number = 0
    part = Part(stream, first_version, len(events), events[0].id, no_tag_number, types, chunk_heads(chunks))
    return committed_append(state, NewAppend(Append((part,), ()), tuple(chunk.data for chunk in chunks)))


def committed_append(state: PartitionState, append: NewAppend) -> PartitionWrite:
    """Return the write that appends and commits one entry, in a log that no node has open."""
    entry = make_entry(
        partition=state.partition,
        index=state.last_index + 1,
        term=state.last_term,
        kind=EVENTS,
        first_position=state.next_position,
        timestamp_us=state.last_timestamp_us,
        appends=[append],
    )
    return PartitionWrite(state.partition, state.hard._replace(commit=entry.index), None, [entry])
