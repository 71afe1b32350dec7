"""Checks deletions: each hides exactly its events from its commit on, and responses are consistent with it.

An operation may see any state of a stream from the newest one that was known when it began to the last one
that was requested before it ended.
"""

from collections.abc import Iterator

from allsource.storage.model.deletion.deletions import Deletion
from allsource.storage.model.errors import NotFound, StreamDeleted
from tests.simulation.evidence import Evidence, name_of
from tests.simulation.history import (
    LINEARIZABLE,
    OK,
    REJECTED,
    AppendOperation,
    Denied,
    ReadOperation,
)
from tests.simulation.ledger import State

Operation = AppendOperation | ReadOperation


def removals(evidence: Evidence) -> list[str]:
    """Checker 11: a read lacks an event, or its data, exactly if a deletion has removed it."""
    complaints = [fault for ledger in evidence.ledgers.values() for fault in ledger.faults]
    if not any(operation.deletion for operation in evidence.history.appends):
        reads = [read for read in evidence.history.reads if read.gone or read.blank or None in read.ids]
    else:
        reads = evidence.history.reads
    for read in reads:
        if read.outcome == OK:
            complaints += _bad_read(evidence, read)
    for append in evidence.history.appends:
        if append.outcome == REJECTED and isinstance(denied := append.conflict, Denied):
            states = possible_states(evidence, append, denied.stream)
            if not any(_explains(state, denied.code, append.deletion) for state in states):
                complaints.append(f"{name_of(append)} was rejected without cause: {denied}")
    return complaints


def possible_states(evidence: Evidence, operation: Operation, stream: str) -> list[State]:
    """The states of a stream that the operation may have seen."""
    states = evidence.ledgers[operation.partition].states.get(stream, [State()])
    known = _known_index(evidence, operation)
    oldest = max(at for at, state in enumerate(states) if state.index <= known)
    return [state for state in states[oldest:] if evidence.was_requested(state, operation.returned)]


def _explains(state: State, code: str, command: Deletion | None) -> bool:
    if code == StreamDeleted.code:
        return state.forever and command is None
    if command is None:
        return False
    if code == NotFound.code:
        return state.version == 0
    return max([command.before - 1, *(high for _, high in command.versions)]) > state.version


def _known_index(evidence: Evidence, operation: Operation) -> int:
    """The log index up to which the operation must see every entry."""
    if isinstance(operation, ReadOperation) and operation.kind != LINEARIZABLE:
        return operation.token
    known = evidence.known_commits[operation.partition]
    return max((index for at, index in known if at < operation.invoked), default=0)


def _bad_read(evidence: Evidence, read: ReadOperation) -> Iterator[str]:
    ledger = evidence.ledgers[read.partition]
    if read.gone:
        states = possible_states(evidence, read, read.stream)
        if not any(not one.visible and one.forever == (read.gone == StreamDeleted.code) for one in states):
            yield f"{name_of(read)} of {read.stream} ended with {read.gone}, and it was {states}"
        return
    known = _known_index(evidence, read)
    for number, (seen, event_id) in enumerate(zip(read.ids, evidence.events_of(read), strict=False), 1):
        key = evidence.key_of(event_id)
        if seen is None:
            if not evidence.was_requested(ledger.removable.get(key), read.returned):
                yield f"{name_of(read)} skipped the live event {key}"
        elif key in ledger.deleted and ledger.deleted[key].index <= known:
            yield f"{name_of(read)} returned the deleted event {key}"
        elif number in read.blank:
            if not evidence.was_requested(ledger.blanked.get(key), read.returned):
                yield f"{name_of(read)} lacks the data of the live event {key}"
        elif key in ledger.blanked and ledger.blanked[key].index <= known:
            yield f"{name_of(read)} returned the data of the erased event {key}"
