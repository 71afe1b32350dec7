"""Audits deletions on both ports: who, which operation, which stream, and the result.

The node that the client reached writes the record. A record holds the command, never event data.
"""

from __future__ import annotations

from allsource.cluster.protocol.requests import AppendRequest, Result
from allsource.node.admission.redaction import Reply
from allsource.node.observe.audit import Audit
from allsource.storage.model.append import deletion_in
from allsource.storage.model.deletions import Deletion
from allsource.storage.model.errors import AllsourceError, InvalidRequest, WrongExpectedVersion
from allsource.storage.model.expected import NEVER_MET
from allsource.storage.model.partition import DELETIONS


def _record(audit: Audit, who: str, address: str, command: Deletion, result: str) -> None:
    """Record the `result` of a deletion: `done` or an error code. A check that passed is not recorded."""
    if command.expected == NEVER_MET and result == WrongExpectedVersion.code:
        return
    facts: dict[str, object] = {"operation": command.operation, "stream": command.stream}
    if command.operation == "truncate":
        facts["before"] = command.before
    elif command.operation == "delete":
        facts["forever"] = command.forever
    else:
        ranges = (str(low) if low == high else f"{low}-{high}" for low, high in command.versions)
        facts["versions"] = ",".join(ranges) or "all"
    audit.acted(who, address, f"{command.operation} {command.stream}", result, **facts)


def auditing(audit: Audit, who: str, address: str, request: AppendRequest, reply: Reply) -> Reply:
    """Wrap `reply` to record the outcome, if the request is a well-formed deletion."""
    if not request.parts or not request.parts[0].stream.startswith(DELETIONS):
        return reply
    try:
        command = deletion_in(request)
    except InvalidRequest:
        return reply
    if command is None:
        return reply

    def recorded(outcome: Result | AllsourceError) -> None:
        result = outcome.code if isinstance(outcome, AllsourceError) else "done"
        _record(audit, who, address, command, result)
        reply(outcome)

    return recorded
