"""Giving a log to other voters by force, while nobody has it open (RULES.md rule 30).

Normally the voters of a log agree on who comes after them. Where they cannot, because the log is to begin a
new cluster or because most of them are gone for good, somebody has to say it for them. What is written
then: an entry that says for ever what was done, and a configuration, both in a term that the old voters
have never been in, and both committed. Everything before them is committed with them, whether it had been
or not.
"""

from __future__ import annotations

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
from allsource.storage.model.history import Fork
from allsource.storage.model.log import HardState, PartitionState, PartitionWrite, forks_in

FORCED = "forced/"
"""Before a partition's number, a key of `Storage.put_meta`: what was done to it, until the node's log has
told it."""
RESTORED = "restored"
"""A key of `Storage.put_meta`, in a restored data directory: a digest of what the whole cluster was
restored from. The founders compare it before any of them votes."""
COPY_OFFSET = "copy-offset"
"""A key of `Storage.put_meta`, in a restored data directory: the number, in decimal, of the founders'
replicas. It is above every replica number in the restored logs."""


def forced(
    state: PartitionState, voters: Iterable[str], why: str, *, term: int = 0, history: int = 0
) -> PartitionWrite:
    """The write after which the log that `state` describes has these voters. `why` is what the log says of
    it. `term`: the newest that an old voter may have been in, where `state` does not know it.
    `history`: the id of the history that starts here, if the log may have lost entries (`history`)."""
    term = max(term, state.hard.term, state.last_term) + 1
    fork = Fork(_confirmed(state), history) if history else None
    entry = make_entry(
        partition=state.partition,
        index=state.last_index + 1,
        term=term,
        kind=CONFIG,
        first_position=state.next_position,
        timestamp_us=state.last_timestamp_us,
        payload=Configuration(tuple(sorted(voters)), fork=fork).encode(why),
    )
    return PartitionWrite(state.partition, HardState(term, "", entry.index), None, [entry])


def _confirmed(state: PartitionState) -> int:
    """The last index up to which the log is known to be what readers have seen. The other voters may have
    replaced later entries, and committed theirs."""
    for index, last in state.configurations[-1:]:
        if index <= state.hard.commit and len(last.members()) < 3:  # no quorum without this replica
            return state.last_index
    return state.hard.commit


def start_history(state: PartitionState, voters: Iterable[str], history: int) -> list[PartitionWrite]:
    """The write that starts this history in a log that was taken from a checkpoint; none if it has."""
    if any(fork.history == history for fork in forks_in(state.configurations)):
        return []
    return [forced(state, voters, "continued from a checkpoint", history=history)]


def own_events(
    state: PartitionState, stream: str, first_version: int, events: Sequence[NewEvent]
) -> PartitionWrite:
    """The write that appends events to a log that is one node's alone, committed."""
    chunks = pack_events(events, compress=False)
    types = tuple(dict.fromkeys(event.type for event in events))
    part = Part(stream, first_version, len(events), events[0].id, 0, types, chunk_heads(chunks))
    entry = make_entry(
        partition=state.partition,
        index=state.last_index + 1,
        term=state.last_term,
        kind=EVENTS,
        first_position=state.next_position,
        timestamp_us=state.last_timestamp_us,
        appends=[NewAppend(Append((part,), ()), tuple(chunk.data for chunk in chunks))],
    )
    return PartitionWrite(state.partition, state.hard._replace(commit=entry.index), None, [entry])
