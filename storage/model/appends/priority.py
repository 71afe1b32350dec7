"""Which appends may use the free space that `limits.disk_free_bytes_min` holds back (replication rule 24).

A nearly full disk rejects events. Two kinds of small writes must continue: consumers record their
progress, and the operator changes the cluster map to add the nodes that end the shortage. The storage
rejects each priority at a lower level of free space, so consumers cannot use up the space of the map.
"""

from enum import IntEnum

from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.deletion.deletions import LABEL_ERASURE_MARK
from allsource.storage.model.partition import (
    AUDIT_STREAM,
    CONTROL_STREAM,
    DELETIONS,
    GROUPS,
    POLICY_STREAM,
    RECEIPT_MARKS,
    USERS_STREAM,
)


class Priority(IntEnum):
    """How long an append is accepted while a disk fills up. The lowest is rejected first."""

    EVENTS = 0
    """The events and timers of applications."""
    BOOKKEEPING = 1
    """Marks and cancellations without events, the streams of consumer groups, and audit records."""
    MEMBERSHIP = 2
    """Deletions with their receipts, and retention policies. Each can end the shortage."""
    CLUSTER_MAP = 3
    """Versions of the cluster map, which followers store even when they can store no events."""


def priority_of(request: AppendRequest) -> Priority:
    """The priority of an append: the lowest of its streams."""
    if request.timers:
        return Priority.EVENTS
    # A receipt is the outcome of a request, stored in marks so that a retry gets the same response.
    if not request.parts and request.marks and request.marks[0].name.startswith(RECEIPT_MARKS):
        return Priority.MEMBERSHIP
    if not request.parts and _records_label_erasure(request):
        return Priority.MEMBERSHIP  # it completes an erasure
    return min((_of_stream(part.stream) for part in request.parts), default=Priority.BOOKKEEPING)


def _records_label_erasure(request: AppendRequest) -> bool:
    return bool(request.marks) and all(mark.name.startswith(LABEL_ERASURE_MARK) for mark in request.marks)


def _of_stream(stream: str) -> Priority:
    if stream in (CONTROL_STREAM, USERS_STREAM):
        return Priority.CLUSTER_MAP
    if stream == POLICY_STREAM or stream.startswith(DELETIONS):
        return Priority.MEMBERSHIP
    return Priority.BOOKKEEPING if stream == AUDIT_STREAM or stream.startswith(GROUPS) else Priority.EVENTS
