"""The content of an event in `$audit`.

Its type is `ActDone`, `ActFailed` or `TurnedAway`, and its data is a JSON object::

    at        the time, by the clock of the recording node
    node      the recording node
    who       the user, or the secret that was presented; "(nobody)" without authentication
    address   the caller's address; empty for the node's own actions
    what      such as "remove n3", "make checkpoint daily", "ask over HTTP"
    result    "done", the error code, or what was wrong with the credential
    times     for `TurnedAway`: the rejections since that address's previous record
    missing   if any: how many earlier records of this node are only in its log

An action may add fields, such as `users`: the users that a reloaded file adds, removes and changes.
A deletion adds `operation`, `stream`, and one of `before`, `forever` and `versions`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from allsource.storage.model.events import NewEvent
from allsource.storage.model.printable import printable
from allsource.storage.model.times import rfc3339

TEXT_BYTES_MAX = 300
"""The limit for each string. The log line has the full text."""


class Record(NamedTuple):
    """An audit event to be stored. `facts` holds the fields besides node and time, after `fitting`."""

    kind: str
    node: str
    at_us: int
    facts: Mapping[str, object]
    missing: int = 0
    """Earlier records that were dropped."""

    @property
    def is_deletion(self) -> bool:
        """Whether it records a truncation, deletion or erasure, or an attempt at one."""
        return "operation" in self.facts and "stream" in self.facts

    def event(self) -> NewEvent:
        """The event, with a new id."""
        data = {"at": rfc3339(self.at_us), "node": self.node, **self.facts}
        if self.missing:
            data["missing"] = self.missing
        return NewEvent(self.kind, msgspec.json.encode(data))


def fitting(facts: Mapping[str, object]) -> dict[str, object]:
    """The fields, with strings made printable and truncated to `TEXT_BYTES_MAX`."""
    return {key: _cut(value) if isinstance(value, str) else value for key, value in facts.items()}


def _cut(text: str) -> str:
    return printable(text[:TEXT_BYTES_MAX]).encode()[:TEXT_BYTES_MAX].decode(errors="ignore")
