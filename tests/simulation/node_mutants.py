"""Mutants of the request code in `node/` (see `mutants`)."""

from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

from allsource.cluster.consensus.messages import ReadResult, RoleChange
from allsource.cluster.protocol.requests import ReadRequest
from allsource.node.replica.driver import Driver
from allsource.node.requests import context as contexts
from allsource.node.requests.context import AppendContext, ReadContext
from allsource.node.requests.read.reads import Barrier, Reads
from allsource.node.requests.write.batcher import Batcher
from allsource.node.requests.write.pending import PendingAppends, Proposed, Responder, _Rejection
from allsource.node.requests.write.proposer import Proposer
from allsource.storage.model.appends import decision
from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.appends.append_results import result_of, result_of_retry
from allsource.storage.model.appends.decision import DuplicateIds
from allsource.storage.model.entry import StoredAppend
from allsource.storage.model.errors import (
    AllsourceError,
    EventIdConflict,
    MarkRefused,
    WrongExpectedTag,
    WrongExpectedVersion,
)
from allsource.storage.model.log import MarkAt
from allsource.storage.reading.log_view import LogView

_read = Driver.read
_serve = Reads.serve


def _reject_at_once(self: Driver, partition: int, context: Barrier, min_index: int) -> None:
    if isinstance(context, _Rejection):
        context.confirmed(min_index, ok=True)
    else:
        _read(self, partition, context, min_index)


def _read_at_once(self: Reads, context: ReadContext) -> None:
    commit = self._replica.commit_index(context.partition)
    self.barriers_ended([ReadResult(context, context.partition, commit, True)])


def _serve_everything(self: Reads, context: ReadContext, bound: int) -> bool:
    return _serve(self, context, 1 << 60)


def _keep_answers(self: Batcher, change: RoleChange) -> None:
    lane = self._pending.get(change.partition)
    if lane is not None:
        lane.view.forget()
    # ... and are matched by the index alone: each of the two would save the other (rule 32).
    self._replica.entry_term = lambda partition, index: mock.ANY  # type: ignore[method-assign]


def _forget_nothing(self: LogView) -> None:
    pass


def _forget_all_but_numbers(self: LogView) -> None:
    tags = self._tags
    self._tags = type(tags)(0)
    _forget(self)
    self._tags = tags


_forget = LogView.forget


def _know_no_ids(self: LogView, first_event_id: bytes) -> None:
    return None


def _every_conflict_settles(error: AllsourceError, _request: AppendRequest | ReadRequest) -> bool:
    return isinstance(error, WrongExpectedVersion | WrongExpectedTag | EventIdConflict)


def _every_mark_settles(error: AllsourceError, request: AppendRequest | ReadRequest) -> bool:
    return isinstance(error, MarkRefused) or _settles(error, request)


_settles = contexts._settles


# -- grouping: each append of an entry is one of its own


def _answer_neighbours(self: Proposed, count_max: int, history: int) -> Any:
    if not self._answered:
        self._contexts = self._contexts[1:] + self._contexts[:1]
    return _answers(self, count_max, history)


_answers = Proposed.answers


def _answer_from_log_for_all(self: Responder, duplicate: DuplicateIds, context: AppendContext) -> None:
    place = duplicate.place
    (entry,) = self._entries.at(context.partition, [place.index])
    answer = result_of_retry(context.request, entry.stored(place.ordinal), entry.content(place.ordinal))
    if isinstance(answer, EventIdConflict):
        self.refuse(context, answer)
    else:
        whole = StoredAppend(
            entry.partition, entry.index, entry.first_position, entry.parts, entry.timestamp_us
        )
        context.finish(result_of(whole, duplicate=True))


def _drop_the_group(self: Proposer, lane: PendingAppends, index: int) -> bool:
    """A conflict in the open batch drops the rest of the batch."""
    if lane.is_open and index >= lane.index:
        lane.close()
    return True


def _heed_positions_alone(before: MarkAt, position: int, generation: int) -> bool:
    return position > before.position


def _never_in_doubt(self: AppendContext) -> None:
    self.is_sent = False


def _patched(owner: type, name: str, replacement: object) -> AbstractContextManager[object]:
    return mock.patch.object(owner, name, replacement)


def _tell_and_go_on(self: Driver, error: Exception) -> None:
    self.work.broken(error)


NODE_MUTANTS = {
    "node-rejects-at-once": ("A deposed owner rejects", lambda: _patched(Driver, "read", _reject_at_once)),
    "node-reads-at-once": (
        "An owner reads without asking whether it still leads",
        lambda: _patched(Reads, "linearizable", _read_at_once),
    ),
    "node-reads-uncommitted": (
        "A read shows what is not committed",
        lambda: _patched(Reads, "serve", _serve_everything),
    ),
    "node-keeps-answers": (
        "Answers survive the leadership that they wait on, and go to whatever is committed in their place",
        lambda: _patched(Batcher, "role_changed", _keep_answers),
    ),
    "node-stale-heads": (
        "Heads are remembered over a change of leadership",
        lambda: _patched(LogView, "forget", _forget_nothing),
    ),
    "node-stale-numbers": (
        "A tag's numbers are remembered over a change of leadership",
        lambda: _patched(LogView, "forget", _forget_all_but_numbers),
    ),
    "node-no-ids": ("A retry is stored again", lambda: _patched(LogView, "place_of_append", _know_no_ids)),
    "node-answers-neighbours": (
        "An append is answered for its neighbour in the entry",
        lambda: _patched(Proposed, "answers", _answer_neighbours),
    ),
    "node-answers-for-all": (
        "A retry is answered for the whole entry",
        lambda: _patched(Responder, "_answer_from_log", _answer_from_log_for_all),
    ),
    "node-conflict-drops": (
        "A conflict drops the rest of the entry",
        lambda: _patched(Proposer, "ensure_proposed", _drop_the_group),
    ),
    "node-unfenced": (
        "A mark obeys an older generation",
        lambda: mock.patch.object(decision, "moves", _heed_positions_alone),
    ),
    "node-goes-on": (
        "A driver whose turn broke goes on",
        lambda: _patched(Driver, "_break", _tell_and_go_on),
    ),
    "node-conflicts-settle": (
        "Any version conflict of a retry rules out its earlier attempts",
        lambda: mock.patch.object(contexts, "_settles", _every_conflict_settles),
    ),
    "node-marks-settle": (
        "A mark that has moved on is taken for a proof that a retry never moved it",
        lambda: mock.patch.object(contexts, "_settles", _every_mark_settles),
    ),
    "node-limits-retries": (
        "A retry is held to the limits of the leader that it reaches",
        lambda: mock.patch("allsource.node.requests.write.validator.first_id_of", return_value=b""),
    ),
    "node-never-in-doubt": (
        "An attempt that may have happened is forgotten",
        lambda: _patched(AppendContext, "attempt_lost", _never_in_doubt),
    ),
}
"""By name: what is broken, and how to break it temporarily."""

NODE_THEMES = {
    "node-conflicts-settle": "late_requests",
    "node-goes-on": "shell",
    "node-limits-retries": "limits",
    "node-marks-settle": "late_requests",
    "node-answers-neighbours": "node_grouped",
    "node-answers-for-all": "node_grouped",
    "node-conflict-drops": "node_grouped",
    "node-stale-numbers": "node_grouped",
    "node-unfenced": "node_grouped",
}
"""The theme that targets each mutant, if it is not `node_code`."""
